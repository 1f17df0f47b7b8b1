//! Describes the client at the other end of a connection. A [`ClientConnection`] is created once for each connection, after the
//! TLS handshake if there is one. The HTTP and gRPC layers consult the `ClientConnection` for every request, to decide what may
//! be served and who is calling.

use std::net::SocketAddr;
use std::sync::Arc;

use daymark_core::request::Caller;
use daymark_core::response::ResponseMemory;

use super::listener::Role;
use super::routes::Routes;

/// The content type of every gRPC request contains this text.
const GRPC: &[u8] = b"application/grpc";

/// What is known about a client from its connection alone.
#[derive(Debug)]
pub(crate) struct ClientConnection {
    /// The address of the client. Unix sockets have none.
    pub peer: Option<SocketAddr>,
    /// The role of the listener that accepted the connection. The role determines which requests are served.
    pub role: Role,
    /// Whether the connection is encrypted.
    pub is_secure: bool,
    /// The common name in the client's certificate, or `None` if `--client-cert-auth` is not set. The name identifies a
    /// user in gRPC calls, but not in calls through the JSON gateway.
    pub certificate_name: Option<Arc<str>>,
    /// What the requests say about their tenant.
    pub routes: Routes,
    /// Counts the responses that the client has not read.
    pub responses: Arc<ResponseMemory>,
}

impl ClientConnection {
    /// The caller of a request without metadata.
    pub fn caller(&self) -> Caller {
        Caller { peer: self.peer, connection_responses: Some(self.responses.clone()), ..Caller::default() }
    }

    /// Whether an HTTP/2 request with this content type is treated as gRPC. As in etcd, the content type matters only
    /// if the listener serves both gRPC and other HTTP, and the connection is encrypted. On an unencrypted connection,
    /// such a listener treats every HTTP/2 request as gRPC.
    pub fn is_for_grpc(&self, content_type: &[u8]) -> bool {
        match self.role {
            Role::ClientGrpc => true,
            Role::Client => !self.is_secure || content_type.windows(GRPC.len()).any(|window| window == GRPC),
            Role::ClientHttp | Role::Metrics | Role::Starting | Role::Console | Role::Peer => false,
        }
    }

    /// Whether gRPC's limit on the rate of HTTP/2 pings applies. As in etcd, the limit does not apply to HTTP/2
    /// connections that may also carry HTTP requests other than gRPC.
    pub fn has_ping_policy(&self) -> bool {
        self.role == Role::ClientGrpc || !self.is_secure
    }
}
