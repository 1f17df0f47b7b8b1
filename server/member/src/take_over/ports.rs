//! What a member serves during a take-over. It answers probes on its client and metrics ports, in HTTP/1 with one request
//! per connection, so a gRPC client fails to connect and tries another member. For gRPC clients on the same machine,
//! see [`ask_to_reconnect`]. Whoever passes the TLS checks of the peer port gets the member's [`Status`].

use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use daymark_api::daymark::v1::MemberStatus;
use daymark_api::daymark::v1::member_status::{KnownMember, TakeOver};
use daymark_core::eviction::EvictionQueue;
use daymark_core::limits;
use daymark_core::metrics::admission::STATUS_MARK;
use daymark_core::metrics::exposition::Exposition;
use daymark_core::version::VERSION;
use daymark_diagnostics::health::exposition::expose;
use daymark_net::listen::listener::{AcceptedSocket, BoundListener, Role, Security, TLS_HANDSHAKE, bind};
use daymark_net::listen::tls::Tls;
use daymark_raft::{MemberInfo, PeerStream};
use parking_lot::Mutex;
use prost::Message;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::sync::{Notify, oneshot};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use super::agreement::Status;
use super::survey::Dialer;
use crate::bootstrap::start_error::StartError;
use crate::config::Config;
use crate::member::current_thread_runtime;
use crate::peers::tls::PeerTls;
use crate::peers::wire::TAKE_OVER_QUESTION;

/// A member whose status arrives from this path, but not in the peer protocol, is behind an HTTP proxy.
pub(super) const STATUS_PATH: &str = "/daymark/take-over";
const REQUEST_BYTES_MAX: u64 = 64 << 10;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// kubeadm's startup probe kills a member that is not ready within four minutes, so a longer conversion would never
/// finish. Once a conversion or a transfer has taken this long, the kubelet alone is told that the member is ready.
const STARTUP_PROBE_GRACE: Duration = Duration::from_secs(120);
/// How often a gRPC client on the same machine reconnects.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);
/// How long the waiting clients get for their last handshake before the ports close.
const CLOSING_GRACE: Duration = Duration::from_millis(20);
/// Two HTTP/2 frames: an empty SETTINGS, and a GOAWAY without an error, which says that no stream was processed.
const SETTINGS_AND_GOAWAY: &[u8] = b"\0\0\0\x04\0\0\0\0\0\0\0\x08\x07\0\0\0\0\0\0\0\0\0\0\0\0\0";

/// What the ports tell.
#[derive(Default)]
pub(super) struct Bulletin {
    /// The members according to etcd's files.
    pub members: Vec<MemberInfo>,
    /// A pledge is published only after it is durable.
    pub status: Option<Status>,
    /// What the member does or waits for.
    pub activity: String,
    /// When the current conversion or transfer began.
    pub working_since: Option<Instant>,
}

/// The open ports. Dropping this value closes them.
pub(super) struct Ports {
    pub server: Arc<Server>,
    running: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

/// What all connections share.
pub(super) struct Server {
    pub bulletin: Mutex<Bulletin>,
    pub peer_tls: Option<Arc<PeerTls>>,
    client_tls: Option<Arc<Tls>>,
    closing: Notify,
}

impl Ports {
    /// Binds all ports and reads the certificates, so that a wrong setting is refused before anything changes.
    pub fn open(config: &Config, members: Vec<MemberInfo>) -> Result<Self, StartError> {
        let mut bound = bind(&config.listen_peer, Role::Peer, config.socket)?;
        bound.extend(bind(&config.listen_client, Role::Client, config.socket)?);
        bound.extend(bind(&config.listen_client_http, Role::ClientHttp, config.socket)?);
        bound.extend(bind(&config.listen_metrics, Role::Metrics, config.socket)?);
        bound.extend(bind(&config.listen_console, Role::Console, config.socket)?);
        let server = Arc::new(Server {
            bulletin: Mutex::new(Bulletin { members, activity: "starting".into(), ..Bulletin::default() }),
            peer_tls: config.peer_tls.as_ref().map(PeerTls::open).transpose()?,
            client_tls: config.client_tls.as_ref().filter(|_| config.needs_tls()).map(Tls::open).transpose()?,
            closing: Notify::new(),
        });
        let failed = |error: io::Error| StartError::new(error, "see the limits of this process");
        let runtime = current_thread_runtime().map_err(failed)?;
        for listener in bound {
            runtime.spawn(server.clone().accept_all(listener));
        }
        let (stop, stopped) = oneshot::channel();
        let shared = server.clone();
        let serving = async move {
            _ = stopped.await;
            shared.closing.notify_waiters();
            tokio::time::sleep(CLOSING_GRACE).await;
        };
        let thread = std::thread::Builder::new().name("take-over".into()).spawn(move || runtime.block_on(serving));
        Ok(Self { server, running: Some((stop, thread.map_err(failed)?)) })
    }

    /// Connects to other members with the same certificates.
    pub fn dialer(&self, config: &Config) -> Dialer<'_> {
        Dialer::repeating(config, self.server.peer_tls.as_deref())
    }
}

impl Drop for Ports {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.running.take() {
            drop(stop);
            // A panic ends the process.
            let _ = thread.join();
        }
    }
}

impl Server {
    async fn accept_all(self: Arc<Self>, bound: BoundListener) {
        let (role, security) = (bound.role(), bound.security);
        let Some(listener) = bound.listen() else { return };
        let pending = EvictionQueue::new(limits::PENDING_PEERS_MAX);
        loop {
            let (socket, remote) = listener.next(CONNECTION_TIMEOUT, CONNECTION_TIMEOUT).await;
            let is_local_client = role == Role::Client && remote.is_none_or(|it| it.ip().to_canonical().is_loopback());
            let (server, pending) = (self.clone(), pending.clone());
            // Most connections are those of etcd and of clients, so a failure is no news.
            tokio::spawn(async move {
                pending.run(timeout(CONNECTION_TIMEOUT, server.serve(socket, role, security, is_local_client))).await
            });
            tokio::task::yield_now().await;
        }
    }

    async fn serve(
        &self,
        socket: AcceptedSocket,
        role: Role,
        security: Security,
        is_local_client: bool,
    ) -> io::Result<()> {
        let (socket, first_byte) = socket.adopt(security == Security::Either).await?;
        let mut stream: PeerStream = Box::new(socket);
        if security == Security::Tls || first_byte == TLS_HANDSHAKE {
            let mut settings = match (role == Role::Peer, &self.peer_tls, &self.client_tls) {
                (true, Some(tls), _) => tls.fresh().await.server.clone(),
                (false, _, Some(tls)) => tls.fresh().await,
                _ => return Ok(()),
            };
            let protocols = &mut Arc::make_mut(&mut settings).alpn_protocols;
            protocols.retain(|protocol| protocol != b"h2");
            // `daymark status` then speaks HTTP/1.
            protocols.push(STATUS_MARK.into());
            // As the last choice, so that probes which offer both versions get HTTP/1.
            protocols.extend(is_local_client.then(|| b"h2".to_vec()));
            stream = Box::new(TlsAcceptor::from(settings).accept(stream).await?);
        }
        let mut stream = BufReader::new(stream);
        if role == Role::Peer && !stream.fill_buf().await?.starts_with(b"G") {
            let status = || self.bulletin.lock().status.as_ref().map(|status| status.to_answer().to_string().into());
            let respond = |question| (question == TAKE_OVER_QUESTION).then(status).flatten();
            return daymark_raft::answer_ask(Box::new(stream), respond).await;
        }
        let mut request = String::new();
        let mut reader = (&mut stream).take(REQUEST_BYTES_MAX);
        while !request.ends_with("\r\n\r\n") {
            let length = reader.read_line(&mut request).await?;
            if is_local_client && request == "PRI * HTTP/2.0\r\n" {
                return ask_to_reconnect(stream.into_inner(), &self.closing).await;
            }
            if length == 0 || !request.starts_with("GET ") {
                return Ok(());
            }
        }
        let (code, content_type, body) = self.bulletin.lock().page(&request, role);
        let head = format!(
            "HTTP/1.1 {code}\r\nContent-Type: {content_type}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        stream.write_all(&[head.into_bytes(), body].concat()).await?;
        stream.shutdown().await
    }
}

/// Completes the HTTP/2 handshake and ends the connection, which resets a gRPC client's backoff. After failed attempts,
/// the client would wait up to two minutes, however soon the member serves. That matters for a client with no other
/// endpoint, such as the API server on a kubeadm node. Remote clients are refused instead, because some keep to the
/// first endpoint that completes a handshake.
async fn ask_to_reconnect(mut stream: PeerStream, closing: &Notify) -> io::Result<()> {
    _ = timeout(RECONNECT_INTERVAL, closing.notified()).await;
    stream.write_all(SETTINGS_AND_GOAWAY).await?;
    stream.flush().await?;
    // Closing a socket with unread bytes resets the connection, and the client could lose the frames.
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.map(drop)
}

impl Bulletin {
    /// The status code, the content type and the body of the response.
    fn page(&self, request: &str, role: Role) -> (&'static str, &'static str, Vec<u8>) {
        if let (Some(status), Some(daymark_core::status::PAGE), Role::Client | Role::ClientHttp | Role::Metrics) =
            (&self.status, request.split(' ').nth(1), role)
        {
            return ("200 OK", daymark_core::status::CONTENT_TYPE, self.member_status(status).encode_to_vec());
        }
        let (code, text) = self.respond(request, role, Instant::now());
        (code, "text/plain", text.into_bytes())
    }

    fn respond(&self, request: &str, role: Role, now: Instant) -> (&'static str, String) {
        let path = request.split([' ', '?']).nth(1).unwrap_or_default();
        match (&self.status, path, role) {
            (Some(status), STATUS_PATH, Role::Peer) => return ("200 OK", status.to_answer().to_string()),
            (Some(status), "/metrics", Role::Client | Role::ClientHttp | Role::Metrics) => {
                let mut out = Exposition::default();
                expose(&self.member_status(status), &mut out);
                return ("200 OK", out.finish());
            }
            _ => {}
        }
        let reason = format!("taking over etcd's data: {}", self.activity);
        let is_slow = self.working_since.is_some_and(|since| now - since >= STARTUP_PROBE_GRACE);
        match path {
            "/livez" => ("200 OK", "ok\n".into()),
            _ if is_slow && request.contains("kube-probe/") => ("200 OK", reason),
            "/health" => {
                ("503 Service Unavailable", serde_json::json!({"health": "false", "reason": reason}).to_string())
            }
            _ => ("503 Service Unavailable", reason + "\n"),
        }
    }

    /// What `daymark status` and the alerts need. The cluster may have users, so this contains no addresses.
    fn member_status(&self, status: &Status) -> MemberStatus {
        let known = |it: &MemberInfo| KnownMember {
            id: it.id,
            name: it.name.clone(),
            is_learner: it.is_learner,
            ..Default::default()
        };
        MemberStatus {
            member_id: status.id,
            cluster_id: status.cluster_id,
            name: self.members.iter().find(|it| it.id == status.id).map(|me| me.name.clone()).unwrap_or_default(),
            version: VERSION.to_owned(),
            is_waiting: true,
            take_over: Some(TakeOver { is_under_way: true, activity: self.activity.clone() }),
            members: self.members.iter().map(known).collect(),
            ..Default::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_local_grpc_client_is_asked_to_reconnect() {
        let bulletin = Mutex::new(Bulletin::default());
        let server = Server { bulletin, peer_tls: None, client_tls: None, closing: Notify::new() };
        for (is_local, expected) in [(true, SETTINGS_AND_GOAWAY), (false, &[][..])] {
            let (mut client, accepted) = tokio::net::UnixStream::pair().unwrap();
            client.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
            client.shutdown().await.unwrap();
            let socket = AcceptedSocket::Unix(accepted.into_std().unwrap());
            server.serve(socket, Role::Client, Security::Either, is_local).await.unwrap();
            let mut response = Vec::new();
            client.read_to_end(&mut response).await.unwrap();
            assert_eq!(response, expected);
        }
    }

    #[test]
    fn only_long_work_passes_the_startup_probe() {
        let begun = Instant::now();
        for (working_since, secs, path, agent, passes) in [
            (None, 999, "/livez", "curl/8", true),
            (None, 999, "/readyz", "kube-probe/1.34", false),
            (Some(begun), 60, "/readyz", "kube-probe/1.34", false),
            (Some(begun), 200, "/readyz", "curl/8", false),
            (Some(begun), 200, "/health?serializable=false", "kube-probe/1.30", true),
            (None, 0, STATUS_PATH, "curl/8", false),
        ] {
            let bulletin = Bulletin { status: Some(Status::default()), working_since, ..Bulletin::default() };
            let request = format!("GET {path} HTTP/1.1\r\nUser-Agent: {agent}\r\n\r\n");
            let (code, _) = bulletin.respond(&request, Role::Metrics, begun + Duration::from_secs(secs));
            assert_eq!(code == "200 OK", passes, "{request}");
        }
    }
}
