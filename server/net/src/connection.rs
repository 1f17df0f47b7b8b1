//! Serves one client connection from its first byte to its end. Each connection belongs to one net thread (one of the
//! threads that serve clients). That thread runs [`serve`] as a task for the connection.
//!
//! The task performs the TLS handshake if the connection is encrypted. It then reads the first bytes to distinguish
//! HTTP/2 from HTTP/1, and runs the matching HTTP server. On HTTP/2, [`ClientStreams`] passes each request either to
//! the gRPC server or to the code for other HTTP requests.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use daymark_core::error::Error;
use daymark_core::request::HangUp;
use tokio::io::AsyncReadExt;
use tokio::time::timeout;

use super::handler::Handler;
use super::http2::{Answer, Body, Head, PREFACE, PingPolicy, Service};
use super::listen::accept::{self, Accepted, Ticket};
use super::listen::client::ClientConnection;
use super::listen::listener::{Role, Security, TLS_HANDSHAKE};
use super::listen::reserve::{self, ReservedPlace};
use super::listen::socket::Socket;
use super::listen::{FIRST_REQUEST_TIMEOUT, handshake};
use super::thread::NetThread;
use super::{grpc, http, http2};
use crate::grpc::headers::LastHead;
use crate::listen::routes::Routes;
use daymark_core::eviction::EvictionQueue;

/// Serves one connection until it closes or the member stops. Some ports serve only gRPC, and some only other HTTP. The
/// connection is closed at once if its port does not serve the protocol that the client speaks.
pub(crate) async fn serve<D: Handler>(thread: Rc<NetThread<D>>, accepted: Accepted, ticket: &Ticket) {
    let mut stopping = thread.stopping.clone();
    let identifying = async {
        match ticket {
            Ticket::Limit { .. } => identify(&thread, accepted, &thread.pending).await,
            Ticket::Reserve(place) => Box::pin(identify_operator(&thread, accepted, place)).await,
        }
    };
    let identified = tokio::select! {
        identified = identifying => identified,
        _ = stopping.wait_for(|stop| *stop) => return,
    };
    // Silent and closed connections are not logged: load balancers probe the port like that.
    let Some(Identified { socket, received, client }) = identified else { return };
    let (is_http2, role, client) = (received.starts_with(PREFACE), client.role, Rc::new(client));
    if !is_http2 && role != Role::ClientGrpc {
        http::http1::serve(thread, socket, received, client).await;
    // Unencrypted HTTP/2 is for gRPC only, as in etcd.
    } else if is_http2 && (role.serves_grpc() || client.is_secure) {
        let pings = client.has_ping_policy().then(|| PingPolicy::new(thread.options.transport.keepalive_min_time));
        let context = thread.http2.clone();
        http2::serve(ClientStreams::new(thread, client), context, socket, received, pings).await;
    }
}

/// A connection whose protocol is known by its first bytes.
struct Identified {
    socket: Socket,
    received: Bytes,
    client: ClientConnection,
}

/// Performs the TLS handshake, if there is one, and waits for the first bytes. Returns `None` if either fails, or if
/// the connection is evicted from `pending` meanwhile, to make room for others.
async fn identify<D: Handler>(
    thread: &Rc<NetThread<D>>,
    accepted: Accepted,
    pending: &Arc<EvictionQueue>,
) -> Option<Identified> {
    let Accepted { socket, peer, role, security } = accepted;
    let is_either = security == Security::Either;
    let (socket, first) = match pending.run(timeout(FIRST_REQUEST_TIMEOUT, socket.adopt(is_either))).await?.ok()? {
        Ok(adopted) => adopted,
        Err(error) => {
            thread.rejections.add(peer, &error);
            return None;
        }
    };
    let is_secure = security == Security::Tls || is_either && first == TLS_HANDSHAKE;
    let (mut socket, certificate_name) =
        if is_secure { handshake::accept(thread, socket, peer, pending).await? } else { (socket as Socket, None) };
    let received = pending.run(timeout(FIRST_REQUEST_TIMEOUT, first_bytes(&mut socket))).await?.ok()??;
    let routes = Routes::new(thread.options.tenant_domains.clone());
    let routes = routes.trusting(&thread.options.proxy_names, certificate_name.as_deref());
    let responses = thread.options.answers.of_connection();
    Some(Identified {
        socket,
        received,
        client: ClientConnection { peer, role, is_secure, certificate_name, routes, responses },
    })
}

/// As [`identify`], for a connection beyond the limit. Also returns `None` if it is not an operator's.
async fn identify_operator<D: Handler>(
    thread: &Rc<NetThread<D>>,
    accepted: Accepted,
    place: &ReservedPlace,
) -> Option<Identified> {
    let peer = accepted.peer;
    let identifying = async {
        // Not the thread's queue: closing this connection would make no room within the limit.
        let mut found = identify(thread, accepted, &EvictionQueue::new(usize::MAX)).await?;
        found.client.role = reserve::admit(&mut found.socket, &mut found.received, found.client.role).await?;
        Some(found)
    };
    let outcome = place.unidentified.run(timeout(handshake::HANDSHAKE_TIMEOUT, identifying)).await;
    let identified = outcome.and_then(Result::ok).flatten();
    if identified.is_none() {
        accept::reject(&thread.metrics.admission, peer);
    }
    identified
}

/// Reads until it has the preface of HTTP/2, or bytes that differ from it. Returns `None` if the connection is closed
/// earlier.
async fn first_bytes(socket: &mut Socket) -> Option<Bytes> {
    let mut bytes = BytesMut::new();
    while bytes.len() < PREFACE.len() && PREFACE.starts_with(&bytes) {
        bytes.reserve(256);
        if socket.read_buf(&mut bytes).await.ok()? == 0 {
            return None;
        }
    }
    Some(bytes.freeze())
}

/// The HTTP/2 server calls this service for each new stream of one client connection. The service passes the stream's
/// request either to the gRPC server or to the code for other HTTP requests. `D` is the type of the [`Handler`], which
/// serves the decoded requests.
pub(crate) struct ClientStreams<D> {
    /// The net thread that serves the connection.
    thread: Rc<NetThread<D>>,
    /// The client at the other end of the connection.
    client: Rc<ClientConnection>,
    last_head: LastHead,
}

impl<D> ClientStreams<D> {
    pub fn new(thread: Rc<NetThread<D>>, client: Rc<ClientConnection>) -> Self {
        Self { thread, client, last_head: LastHead::default() }
    }
}

impl<D: Handler> Service for ClientStreams<D> {
    fn begin(
        &self,
        head: &Rc<Head>,
        body: Body<'_>,
        received_at: Instant,
    ) -> Option<impl Future<Output = Answer> + 'static> {
        let content_type = head.fields().find(|(name, _)| *name == b"content-type");
        if self.client.is_for_grpc(content_type.map_or(&b""[..], |(_, value)| value)) {
            return grpc::begin(&self.thread, self.last_head.read(head, &self.client), head, body, received_at);
        }
        http::http2::begin(&self.thread, &self.client, head, body);
        None
    }

    fn hang_up(&self) -> Arc<HangUp> {
        self.client.routes.hang_up.clone()
    }

    fn carries_many_clients(&self) -> bool {
        self.client.routes.forwarded.is_some()
    }

    fn error_trailers(error: Error) -> Vec<u8> {
        grpc::error_trailers(error)
    }
}
