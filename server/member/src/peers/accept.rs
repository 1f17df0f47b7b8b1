//! Accepts connections on `--listen-peer-urls`, performs the TLS handshake on encrypted ones, and hands the connections
//! of other members to Raft. The sockets belong to the Tokio runtime of the Raft thread, so nothing here may block. TLS
//! handshakes run on a thread of their own, so that they do not delay Raft.
//!
//! An unencrypted TCP port also receives HTTP requests, such as `/version`. They are recognized by their first bytes,
//! and go to the threads that serve clients.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use daymark_core::eviction::EvictionQueue;
use daymark_core::limits;
use daymark_net::listen::accept::Accepted;
use daymark_net::listen::handshake::{HANDSHAKE_TIMEOUT, HandshakeThread, took_too_long};
use daymark_net::listen::listener::{
    AcceptedSocket, BoundListener, Listener, Role, Security, TLS_HANDSHAKE, first_byte,
};
use daymark_net::listen::rejections::RejectionLog;
use daymark_net::listen::socket::close_refused;
use daymark_net::listen::tls::errors::explain_peer;
use daymark_raft::{Handle, PeerStream};
use daymark_tls::Secure;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use super::connect::{KEEPALIVE_INTERVAL, KEEPALIVE_TIME};
use super::tls::PeerTls;

/// How long an incoming connection on the peer port may take to send its first bytes.
const FIRST_BYTES_TIMEOUT: Duration = Duration::from_secs(10);

/// A slot for the function that passes an HTTP connection from the peer port to the threads that serve clients. The
/// member fills the slot once those threads run. Until then, HTTP connections are closed.
pub type HttpHandover = Arc<OnceLock<Box<dyn Fn(Accepted) + Send + Sync>>>;

/// Accepts the connections of other members and hands them to Raft.
pub struct PeerAcceptor {
    raft: Handle,
    tls: Option<Arc<PeerTls>>,
    http: HttpHandover,
    /// Connections that were accepted and that raft has not received yet.
    pending: Arc<EvictionQueue>,
    rejections: RejectionLog,
}

/// A socket that is registered with the runtime of raft's thread.
enum PeerSocket {
    Tcp(TcpStream),
    Unix(UnixStream),
}

impl TryFrom<AcceptedSocket> for PeerSocket {
    type Error = io::Error;

    fn try_from(socket: AcceptedSocket) -> io::Result<Self> {
        match socket {
            AcceptedSocket::Tcp(stream) => TcpStream::from_std(stream).map(Self::Tcp),
            AcceptedSocket::Unix(stream) => UnixStream::from_std(stream).map(Self::Unix),
        }
    }
}

impl PeerAcceptor {
    /// `tls` is `None` if this member has no certificates for connections between members.
    pub fn new(raft: Handle, tls: Option<Arc<PeerTls>>, http: HttpHandover) -> Arc<Self> {
        let pending = EvictionQueue::new(limits::PENDING_PEERS_MAX);
        let rejections = RejectionLog::new("peer");
        Arc::new(Self { raft, tls, http, pending, rejections })
    }

    /// Spawns one task for each listener in `bound`. These tasks run on the Raft thread and accept connections until
    /// Raft stops.
    pub fn listen(self: &Arc<Self>, bound: Vec<BoundListener>) {
        let is_secure = bound.iter().any(BoundListener::is_secure);
        // Anybody may start a handshake, and the CPU time for it must not delay raft.
        let handshakes = is_secure.then(|| HandshakeThread::start("peer-tls", 0)).transpose();
        let handshakes = handshakes.unwrap_or_else(|error| {
            tracing::warn!(%error, "TLS handshakes delay raft: raise the limit of threads of this user");
            None
        });
        for bound in bound {
            let address = bound.address();
            match bound.is_secure() {
                true => tracing::info!(address, "serving peer traffic securely"),
                false => tracing::info!(address, "serving peer traffic insecurely"),
            }
            let (acceptor, handshakes) = (self.clone(), handshakes.clone());
            self.raft.spawn_io(Box::pin(async move {
                let security = bound.security;
                if let Some(listener) = bound.listen() {
                    acceptor.accept_all(listener, security, handshakes).await;
                }
            }));
        }
    }

    async fn accept_all(self: Arc<Self>, listener: Listener, security: Security, handshakes: Option<HandshakeThread>) {
        loop {
            let (socket, remote) = listener.next(KEEPALIVE_TIME, KEEPALIVE_INTERVAL).await;
            let (acceptor, socket) = (self.clone(), PeerSocket::try_from(socket));
            let connection = async move {
                let identified = async { acceptor.identify(socket?, remote, security).await };
                match acceptor.pending.run(identified).await {
                    Some(Ok(Some(stream))) => acceptor.raft.accept_peer(stream),
                    Some(Ok(None)) => {}
                    Some(Err(error)) => acceptor.rejections.add(remote, &error),
                    None => {
                        let error = io::Error::other("it had to make room for others before it sent who it is");
                        acceptor.rejections.add(remote, &error);
                    }
                }
            };
            // Other tasks run before the next connection is accepted. So an evicted connection has closed its file by
            // then. And connections are not accepted faster than handshakes make progress, because members would be
            // evicted before their turn.
            match &handshakes {
                Some(handshakes) => {
                    handshakes.spawn(Box::pin(connection));
                    handshakes.turn().await;
                }
                None => {
                    self.raft.spawn_io(Box::pin(connection));
                    tokio::task::yield_now().await;
                }
            }
        }
    }

    /// Returns the connection of a member, decrypted. `None` if it is HTTP, which goes elsewhere.
    async fn identify(
        &self,
        socket: PeerSocket,
        remote: Option<SocketAddr>,
        security: Security,
    ) -> io::Result<Option<PeerStream>> {
        let stream = match socket {
            PeerSocket::Unix(stream) => {
                let is_secure = match security {
                    Security::Either => before_timeout(first_byte(&stream)).await? == TLS_HANDSHAKE,
                    _ => security == Security::Tls,
                };
                return Ok(Some(if is_secure { self.decrypt(stream, remote).await? } else { Box::new(stream) }));
            }
            PeerSocket::Tcp(stream) if security == Security::Tls => {
                return self.decrypt(stream, remote).await.map(Some);
            }
            PeerSocket::Tcp(stream) => stream,
        };
        match before_timeout(first_bytes(&stream)).await? {
            [TLS_HANDSHAKE, ..] if security == Security::Either => self.decrypt(stream, remote).await.map(Some),
            // A member's first message begins with its length, a small little-endian `u32`. Text has no zero bytes.
            [_, _, 0, 0] => Ok(Some(Box::new(stream))),
            _ => {
                let socket = AcceptedSocket::Tcp(stream.into_std()?);
                if let Some(give) = self.http.get() {
                    give(Accepted { socket, peer: remote, role: Role::Peer, security: Security::Plain });
                }
                Ok(None)
            }
        }
    }

    async fn decrypt<S>(&self, stream: S, remote: Option<SocketAddr>) -> io::Result<PeerStream>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let tls = self.tls.as_ref().ok_or_else(|| io::Error::other("no certificate for members has been read"))?;
        let acceptor = TlsAcceptor::from(tls.fresh().await.server.clone());
        let handshake = timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream).into_fallible()).await;
        let stream = match handshake.map_err(|_| took_too_long())? {
            Ok(stream) => stream,
            Err((error, refused)) => {
                close_refused(refused).await;
                return Err(explain_peer(error));
            }
        };
        if let Some(remote) = remote
            && let Some(certificate) = stream.get_ref().1.peer_certificates().and_then(|shown| shown.first())
        {
            let checked = timeout(HANDSHAKE_TIMEOUT, tls.check_origin(certificate, remote.ip())).await;
            checked.map_err(|_| took_too_long())??;
        }
        Ok(Box::new(Secure::new(stream, explain_peer)))
    }
}

/// Fails if the first bytes of a connection do not arrive within [`FIRST_BYTES_TIMEOUT`].
async fn before_timeout<T>(first: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(FIRST_BYTES_TIMEOUT, first).await.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "it sent nothing"))?
}

/// Returns the first four bytes, which stay in the socket.
async fn first_bytes(stream: &TcpStream) -> io::Result<[u8; 4]> {
    let mut bytes = [0; 4];
    loop {
        match stream.peek(&mut bytes).await? {
            4.. => return Ok(bytes),
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            // The socket stays readable, so it cannot tell when more bytes arrive.
            _ => tokio::time::sleep(Duration::from_millis(5)).await,
        }
    }
}
