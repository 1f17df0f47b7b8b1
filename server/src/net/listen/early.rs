//! Connections that arrive while a member still waits for its cluster.
//!
//! As in etcd, clients get no byte until the member serves, so that they choose another member meanwhile. Only
//! `daymark status` is let through, to the metrics, because they say what the member waits for.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

use rustix::net::{RecvFlags, recv};
use tokio::io::{Interest, Ready};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::watch;

use super::accept::Accepted;
use super::listener::{AcceptedSocket, Role};

/// The first bytes of `daymark status` contain this: as its user agent, or as a protocol in its TLS handshake. It is no
/// secret, and grants nothing that the port does not grant later.
pub const STATUS_MARK: &str = "daymark-status";
/// The most connections that one listener holds. Further ones wait in the system's queue.
pub(super) const HELD_MAX: usize = 4096;
/// Time between two looks at a held connection.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);
/// How long a connection is held after its client has closed it, or its sending side.
const HALF_CLOSED_TIMEOUT: Duration = Duration::from_secs(20);

/// Holds a connection until it may be served. Returns `None` if its client gives up, or the start fails.
pub(super) async fn hold(accepted: Accepted, serving: watch::Receiver<bool>) -> Option<Accepted> {
    let (role, socket) = match accepted.socket {
        AcceptedSocket::Tcp(stream) => {
            let stream = TcpStream::from_std(stream).ok()?;
            let role = wait(stream.as_fd(), || stream.ready(Interest::READABLE), accepted.role, serving).await?;
            (role, AcceptedSocket::Tcp(stream.into_std().ok()?))
        }
        AcceptedSocket::Unix(stream) => {
            let stream = UnixStream::from_std(stream).ok()?;
            let role = wait(stream.as_fd(), || stream.ready(Interest::READABLE), accepted.role, serving).await?;
            (role, AcceptedSocket::Unix(stream.into_std().ok()?))
        }
    };
    Some(Accepted { socket, role, ..accepted })
}

/// Waits until the member serves or the client has sent the mark. Returns the role of the connection.
async fn wait<F: Future<Output = io::Result<Ready>>>(
    socket: BorrowedFd<'_>,
    readable: impl Fn() -> F,
    role: Role,
    mut serving: watch::Receiver<bool>,
) -> Option<Role> {
    let marked = async {
        while !readable().await.ok()?.is_read_closed() {
            if role.serves_http() && has_mark(socket) {
                return Some(Role::Starting);
            }
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
        // A client that has closed only its sending side still waits for the answer.
        tokio::time::sleep(HALF_CLOSED_TIMEOUT).await;
        None
    };
    tokio::select! {
        biased;
        serves = serving.wait_for(|serves| *serves) => serves.ok().map(|_| role),
        role = marked => role,
    }
}

/// Looks at the first bytes without taking them.
fn has_mark(socket: BorrowedFd<'_>) -> bool {
    let mut first = [0; 4096];
    let bytes = recv(socket, &mut first, RecvFlags::PEEK | RecvFlags::DONTWAIT).map_or(0, |(bytes, _)| bytes);
    first[..bytes].windows(STATUS_MARK.len()).any(|window| window == STATUS_MARK.as_bytes())
}
