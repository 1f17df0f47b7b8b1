//! Opens the listening sockets of a member, over TCP or unix sockets, and accepts connections on them.
//!
//! A starting member calls [`bind`] for its `--listen-*-urls` before it changes anything. So if a port is in use, the
//! failed start leaves no trace. Later the member moves each [`BoundListener`] to the thread that will accept
//! connections. That thread turns the `BoundListener` into a `Listener`.

use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::os::unix::net::UnixListener as StdUnixListener;
use std::path::{Path, PathBuf};
use std::time::Duration;

use daymark_core::values::Url;
use rustix::net::RecvFlags;
use socket2::{Domain, Protocol, SockRef, Socket, TcpKeepalive, Type};
use tokio::io::Interest;
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};

use crate::options::SocketOptions;

/// The first byte of every TLS connection: the record type "handshake". Neither HTTP nor the protocol between members
/// begins with this byte.
pub const TLS_HANDSHAKE: u8 = 0x16;
/// Bytes that the system holds for a connection beyond those in flight. Nothing can overtake them. With its default of
/// megabytes, events would wait behind the lists on their connection. And a narrow link would take nothing for many
/// seconds, which looks like a member that has stopped reading.
const UNSENT_BYTES_MAX: u32 = 128 << 10;

/// What a listener serves. "Plain HTTP" means all HTTP other than gRPC: the JSON gateway, health checks, metrics and
/// `/version`. Plain HTTP may be encrypted; the term is unrelated to `Security::Plain`.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Role {
    /// gRPC and plain HTTP (`--listen-client-urls`).
    Client,
    /// Only gRPC (`--listen-client-urls`, if `--listen-client-http-urls` is given too).
    ClientGrpc,
    /// Only plain HTTP (`--listen-client-http-urls`).
    ClientHttp,
    /// Only metrics and health checks (`--listen-metrics-urls`).
    Metrics,
    /// Only metrics and health checks, on a client port of a member that is still starting or is at its connection
    /// limit. No listener has this role, only individual connections.
    Starting,
    /// The web console (`--listen-console-urls`).
    Console,
    /// Connections of other members, and `/version` over HTTP (`--listen-peer-urls`).
    Peer,
}

impl Role {
    /// Whether this role serves all of plain HTTP, including the JSON gateway.
    pub(crate) fn serves_http(self) -> bool {
        matches!(self, Self::Client | Self::ClientHttp)
    }

    pub(crate) fn serves_grpc(self) -> bool {
        matches!(self, Self::Client | Self::ClientGrpc)
    }
}

/// Whether the connections of a listener are encrypted.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Security {
    Plain,
    Tls,
    /// The address is configured with both http and https. The first byte of a connection tells whether that connection
    /// is encrypted.
    Either,
}

/// A listening socket that is bound to its address, but not yet registered with a Tokio runtime. Connections wait in
/// the kernel's backlog meanwhile.
#[derive(Debug)]
pub struct BoundListener {
    socket: BoundSocket,
    role: Role,
    pub security: Security,
    /// `host:port` or the path of a unix socket, as configured.
    address: String,
}

#[derive(Debug)]
enum BoundSocket {
    Tcp(std::net::TcpListener),
    Unix(StdUnixListener, SocketFile),
}

/// The path of a unix socket. Dropping this value removes the file.
#[derive(Debug)]
pub struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        // If this fails, the next start replaces the file.
        let _ = std::fs::remove_file(&self.0);
    }
}

impl BoundListener {
    /// The bound address; `None` for a unix socket. If port 0 was configured, the system has chosen the port.
    pub fn local_address(&self) -> Option<SocketAddr> {
        match &self.socket {
            BoundSocket::Tcp(listener) => listener.local_addr().ok(),
            BoundSocket::Unix(..) => None,
        }
    }

    pub fn role(&self) -> Role {
        self.role
    }

    /// `host:port` or the path of a unix socket, as configured.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Whether the listener accepts TLS connections.
    pub fn is_secure(&self) -> bool {
        self.security != Security::Plain
    }

    /// Whether the listener accepts unencrypted connections. A listener may accept both kinds.
    pub fn is_plain(&self) -> bool {
        self.security != Security::Tls
    }

    /// Registers the socket with the Tokio runtime of the calling thread. If that fails, logs the error and returns
    /// `None`.
    pub fn listen(self) -> Option<Listener> {
        let listener = match self.socket {
            BoundSocket::Tcp(listener) => TcpListener::from_std(listener).map(Listener::Tcp),
            BoundSocket::Unix(listener, file) => {
                UnixListener::from_std(listener).map(|listener| Listener::Unix(listener, file))
            }
        };
        let address = &self.address;
        listener.inspect_err(|error| tracing::error!(%error, address, "cannot serve a listener")).ok()
    }
}

/// A listener could not be opened. The error has no `source`, because its text already contains the cause.
#[derive(Debug)]
pub struct BindError {
    url: String,
    cause: io::Error,
}

impl BindError {
    /// The error number of the operating system, if it has refused.
    pub fn errno(&self) -> Option<rustix::io::Errno> {
        match self.cause.kind() {
            io::ErrorKind::AddrInUse => Some(rustix::io::Errno::ADDRINUSE),
            _ => rustix::io::Errno::from_io_error(&self.cause),
        }
    }

    /// Returns advice for the operator on how to fix the error.
    pub fn remedy(&self) -> &'static str {
        match self.cause.kind() {
            io::ErrorKind::AddrInUse => "stop the process that listens there, or choose another listen URL",
            io::ErrorKind::AddrNotAvailable => "listen on an address of this machine, or on 0.0.0.0",
            io::ErrorKind::PermissionDenied => "choose a port above 1023, or give the process the right to it",
            _ => "correct the listen URL",
        }
    }
}

impl fmt::Display for BindError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot listen on {}: {}", self.url, self.cause)
    }
}

impl std::error::Error for BindError {}

/// Opens one listener with this `role` for each distinct address in `urls`. If an address appears with both `http` and
/// `https`, its listener accepts both kinds of connections.
pub fn bind(urls: &[Url], role: Role, options: SocketOptions) -> Result<Vec<BoundListener>, BindError> {
    let mut bound: Vec<BoundListener> = Vec::new();
    for url in urls {
        let security = if url.scheme.is_secure() { Security::Tls } else { Security::Plain };
        if let Some(other) = bound.iter_mut().find(|other| other.address == url.address) {
            if other.security != security {
                other.security = Security::Either;
            }
            continue;
        }
        let socket = match url.host_and_port() {
            Some((host, port)) => bind_tcp(host, port, options).map(BoundSocket::Tcp),
            None => {
                let path = PathBuf::from(&url.address);
                bind_unix(&path).map(|listener| BoundSocket::Unix(listener, SocketFile(path)))
            }
        };
        let socket = socket.map_err(|cause| BindError { url: url.to_string(), cause })?;
        bound.push(BoundListener { socket, role, security, address: url.address.clone() });
    }
    Ok(bound)
}

fn bind_tcp(host: &str, port: u16, options: SocketOptions) -> io::Result<std::net::TcpListener> {
    if !host.is_empty() {
        return bind_address(resolve(host, port)?, options);
    }
    // Without a host, listen on all addresses of both families, if the machine has both.
    let any6 = SocketAddr::new(IpAddr::V6(Ipv6Addr::UNSPECIFIED), port);
    bind_address(any6, options).or_else(|error| match error.kind() {
        io::ErrorKind::AddrInUse => Err(error),
        _ => bind_address(SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), port), options),
    })
}

/// Resolves a host. IPv4 addresses take precedence, as in Go for `localhost`.
fn resolve(host: &str, port: u16) -> io::Result<SocketAddr> {
    let addresses: Vec<_> = (host, port).to_socket_addrs()?.collect();
    let first = addresses.iter().find(|address| address.is_ipv4()).or(addresses.first());
    first.copied().ok_or_else(|| io::Error::new(io::ErrorKind::AddrNotAvailable, format!("{host} has no address")))
}

fn bind_address(address: SocketAddr, options: SocketOptions) -> io::Result<std::net::TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    if address.is_ipv6() {
        socket.set_only_v6(!address.ip().is_unspecified())?;
    }
    // As in Go, a restarted member does not wait until old connections time out. On Linux, two processes can listen on
    // one port only with `reuse_port`.
    socket.set_reuse_address(true)?;
    if options.reuse_port {
        socket.set_reuse_port(true)?;
    }
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    // The longest backlog that the system allows, as in Go: thousands may connect at once.
    socket.listen(i32::MAX)?;
    Ok(socket.into())
}

/// Opens a unix socket. Replaces the file of a dead process, but fails if another process may still listen there, or
/// if the file has data.
fn bind_unix(path: &Path) -> io::Result<StdUnixListener> {
    if let Ok(found) = path.metadata() {
        match std::os::unix::net::UnixStream::connect(path) {
            Ok(_) => return Err(io::ErrorKind::AddrInUse.into()),
            // Only this error shows that nobody listens. The socket of another user gives another one.
            Err(error) if error.kind() != io::ErrorKind::ConnectionRefused => return Err(error),
            Err(_) if found.len() > 0 => return Err(io::Error::other("a file that is no socket has this name")),
            Err(_) => std::fs::remove_file(path)?,
        }
    }
    let listener = StdUnixListener::bind(path)?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// A listening socket that is registered with a Tokio runtime and can accept connections.
pub enum Listener {
    Tcp(TcpListener),
    Unix(UnixListener, SocketFile),
}

/// An accepted socket that is not registered with any Tokio runtime, so that it can move to the thread that will serve
/// it.
pub enum AcceptedSocket {
    Tcp(std::net::TcpStream),
    Unix(std::os::unix::net::UnixStream),
}

impl AcceptedSocket {
    /// Registers the socket with the Tokio runtime of the calling thread, and returns the socket and a byte. If `peeks`
    /// is set, that is the first byte from the other end: the call waits for the byte and leaves it in the socket.
    /// Otherwise the returned byte is 0.
    pub async fn adopt(self, peeks: bool) -> io::Result<(super::socket::PlainSocket, u8)> {
        let mut first = [0];
        match self {
            Self::Tcp(stream) => {
                let stream = TcpStream::from_std(stream)?;
                if peeks {
                    stream.peek(&mut first).await?;
                }
                Ok((Box::new(stream), first[0]))
            }
            Self::Unix(stream) => {
                let stream = UnixStream::from_std(stream)?;
                if peeks {
                    first[0] = first_byte(&stream).await?;
                }
                Ok((Box::new(stream), first[0]))
            }
        }
    }
}

/// Waits for the first byte from the other end, and leaves it in the socket. Returns 0 if the connection is closed
/// earlier.
pub async fn first_byte(stream: &UnixStream) -> io::Result<u8> {
    let mut first = [0];
    stream.async_io(Interest::READABLE, || Ok(rustix::net::recv(stream, &mut first, RecvFlags::PEEK)?)).await?;
    Ok(first[0])
}

impl Listener {
    /// Accepts the next connection, and returns it with the remote address, which unix sockets lack. After an error,
    /// logs it and tries again. TCP keepalive probes begin after the idle time `silence` and repeat at `interval`.
    pub async fn next(&self, silence: Duration, interval: Duration) -> (AcceptedSocket, Option<SocketAddr>) {
        loop {
            match self.accept(silence, interval).await {
                Ok(accepted) => return accepted,
                Err(error) => {
                    // The usual cause is too many open files. Some may be closed soon.
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            }
        }
    }

    async fn accept(&self, silence: Duration, interval: Duration) -> io::Result<(AcceptedSocket, Option<SocketAddr>)> {
        match self {
            Self::Tcp(listener) => {
                let (stream, peer) = listener.accept().await?;
                set_options(&stream, silence, interval)?;
                Ok((AcceptedSocket::Tcp(stream.into_std()?), Some(peer)))
            }
            Self::Unix(listener, _) => {
                let (stream, _) = listener.accept().await?;
                Ok((AcceptedSocket::Unix(stream.into_std()?), None))
            }
        }
    }
}

/// Disables Nagle's algorithm, limits the bytes that wait in the socket, and enables TCP keepalive. The probes begin
/// after the connection has been idle for `silence`, and repeat at `interval`.
pub fn set_options(stream: &TcpStream, silence: Duration, interval: Duration) -> io::Result<()> {
    stream.set_nodelay(true)?;
    // Sandboxes such as gVisor may refuse, and the connection works without it.
    let _ = SockRef::from(stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
    SockRef::from(stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(silence).with_interval(interval))
}

#[cfg(test)]
mod tests {
    use super::*;
    use daymark_core::values::parse_url;

    #[test]
    fn a_failed_connection_alone_deletes_no_file() {
        let dir = tempfile::tempdir().expect("a directory");
        let [live, file] = ["live", "file"].map(|name| dir.path().join(name));
        // As with the socket of another user, a connection fails although the socket is in use.
        let _live = std::os::unix::net::UnixDatagram::bind(&live).expect("bound");
        std::fs::write(&file, "data").expect("written");
        assert!(bind_unix(&live).is_err() && bind_unix(&file).is_err());
        assert_eq!(std::fs::read(&file).expect("it is kept"), b"data");
    }

    #[test]
    fn a_taken_port_is_an_error_with_a_remedy() {
        let any = parse_url("http://127.0.0.1:0").expect("url");
        let first = bind(&[any], Role::Client, SocketOptions::default()).expect("free port");
        let port = first[0].local_address().expect("address").port();
        let taken = parse_url(&format!("http://127.0.0.1:{port}")).expect("url");
        let error = bind(&[taken], Role::Client, SocketOptions::default()).expect_err("taken");
        assert!(error.to_string().contains("in use"), "{error}");
        assert!(error.remedy().contains("stop the process"));
    }

    #[test]
    fn only_a_dead_unix_socket_is_replaced() {
        let directory = tempfile::tempdir().expect("directory");
        let path = directory.path().join("m0");
        drop(bind_unix(&path).expect("first"));
        let live = bind_unix(&path).expect("the file is there, nobody listens");
        assert_eq!(bind_unix(&path).expect_err("in use").kind(), io::ErrorKind::AddrInUse);
        drop(live);
    }

    /// The client's end of a new connection, and the one that a listener has accepted.
    async fn connect(silence: Duration) -> (TcpStream, std::net::TcpStream) {
        let listener = bind_tcp("127.0.0.1", 0, SocketOptions::default()).expect("port");
        let address = listener.local_addr().expect("address");
        let listener = Listener::Tcp(TcpListener::from_std(listener).expect("listener"));
        let client = TcpStream::connect(address).await.expect("connected");
        let (accepted, _) = listener.next(silence, Duration::from_secs(7)).await;
        let AcceptedSocket::Tcp(stream) = accepted else { panic!("no TCP") };
        (client, stream)
    }

    #[tokio::test]
    async fn the_system_probes_silent_clients() {
        let silence = Duration::from_secs(77);
        let (_client, stream) = connect(silence).await;
        let stream = SockRef::from(&stream);
        assert!(stream.keepalive().expect("an option") && stream.tcp_nodelay().expect("an option"));
        assert_eq!(stream.tcp_keepalive_time().expect("an option"), silence);
    }

    #[tokio::test]
    async fn little_waits_in_the_socket_of_a_slow_client() {
        let (client, stream) = connect(Duration::from_secs(60)).await;
        SockRef::from(&client).set_recv_buffer_size(64 << 10).expect("an option");
        let taken: usize = std::iter::from_fn(|| SockRef::from(&stream).send(&[0; 16 << 10]).ok()).sum();
        assert!((128 << 10..512 << 10).contains(&taken), "the system has taken {taken} bytes");
    }

    #[test]
    fn localhost_means_ipv4_and_no_host_means_all() {
        assert!(resolve("localhost", 1).expect("localhost").is_ipv4());
        let all = bind_tcp("", 0, SocketOptions::default()).expect("all");
        assert!(all.local_addr().expect("address").ip().is_unspecified());
    }
}
