//! Holds back the client connections that arrive while the member (this server) is still starting. During that time the
//! member waits for its cluster. The accept loop passes each such connection to `hold`, and the connection is served
//! only after `hold` has returned it.
//!
//! As in etcd, clients receive nothing until the member is ready, so that they choose another member meanwhile. The
//! exception is the command `daymark status`: it may read the member's metrics at once, because the metrics show what
//! the member is waiting for.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

use daymark_core::metrics::admission::STATUS_MARK;
use rustix::net::{RecvFlags, recv};
use tokio::io::{Interest, Ready};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::watch;

use super::accept::Accepted;
use super::listener::{AcceptedSocket, Role};

/// The maximum number of connections that one listener holds back. Further ones wait in the kernel's listen backlog.
pub(super) const HELD_MAX: usize = 4096;
/// The interval at which a waiting connection is checked for [`STATUS_MARK`].
const LOOK_INTERVAL: Duration = Duration::from_millis(500);
/// How long a connection is held after its client has closed it, or its sending side.
const HALF_CLOSED_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the connection once `serving` is `true`, which means that the member is ready. A connection of
/// `daymark status` is returned at once, with the role [`Role::Starting`], which allows only metrics and health checks.
/// Returns `None` if the client gives up or the member fails to start.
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
