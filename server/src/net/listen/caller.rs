//! The client at the other end of a connection, and which of its requests are gRPC.

use std::net::SocketAddr;
use std::sync::Arc;

use super::listener::Role;

/// Part of the content type of every call.
const GRPC: &[u8] = b"application/grpc";

/// The client of a connection.
#[derive(Debug)]
pub(crate) struct Caller {
    /// The address of the client. Unix sockets have none.
    pub peer: Option<SocketAddr>,
    /// What the listener that accepted the connection serves.
    pub role: Role,
    /// Whether the connection is encrypted.
    pub is_secure: bool,
    /// The user that the client's certificate names. Calls through the JSON gateway ignore it.
    pub certificate_name: Option<Arc<str>>,
}

impl Caller {
    /// Whether a request is gRPC. Encrypted connections carry gRPC and plain HTTP; as in etcd, the content type tells
    /// them apart.
    pub fn is_for_grpc(&self, content_type: &[u8]) -> bool {
        match self.role {
            Role::ClientGrpc => true,
            Role::Client => !self.is_secure || content_type.windows(GRPC.len()).any(|window| window == GRPC),
            Role::ClientHttp | Role::Metrics | Role::Starting | Role::Console | Role::Peer => false,
        }
    }

    /// Whether the rate of pings is limited. As in etcd, it is not limited on connections that also carry plain HTTP.
    pub fn has_ping_policy(&self) -> bool {
        self.role == Role::ClientGrpc || !self.is_secure
    }
}
