//! The parsers of this crate, for the fuzzers in `tests/fuzz`. The functions here are generic or inline, so the program
//! gets no code from them.

use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use daymark_core::metrics::Metrics;
use tokio::sync::watch;

use crate::connection::ClientStreams;
use crate::handler::Handler;
pub use crate::http::gateway::internals::{json_to_protobuf, protobuf_to_json, split_documents};
pub use crate::http2::{Decoder, put_field};
use crate::listen::client::ClientConnection;
use crate::listen::listener::Role;
use crate::listen::routes::Routes;
use crate::listen::socket::Stream;
use crate::thread::{NetOptions, NetThread};
use crate::{http, http2};
use daymark_core::eviction::EvictionQueue;

/// What a connection speaks.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Protocol {
    Http1,
    /// HTTP/2 as without TLS, which carries only gRPC.
    Grpc,
    /// HTTP/2 as after a TLS handshake, which also carries plain HTTP.
    Http2,
}

/// Serves one connection of a client port until it ends.
pub async fn serve<D: Handler>(
    handler: Rc<D>,
    options: NetOptions,
    metrics: Arc<Metrics>,
    protocol: Protocol,
    socket: impl Stream + 'static,
) {
    let (_stop, stopping) = watch::channel(false);
    let routes = Routes::new(options.tenant_domains.clone());
    let thread = Rc::new(NetThread::new(
        handler,
        Arc::new(options),
        metrics,
        0,
        stopping,
        EvictionQueue::new(1),
        Default::default(),
    ));
    let is_secure = protocol == Protocol::Http2;
    let client = Rc::new(ClientConnection {
        peer: None,
        role: Role::Client,
        is_secure,
        certificate_name: None,
        routes,
        responses: Default::default(),
    });
    if protocol == Protocol::Http1 {
        return http::http1::serve(thread, Box::new(socket), Bytes::new(), client).await;
    }
    let pings = client.has_ping_policy().then(|| http2::PingPolicy::new(thread.options.transport.keepalive_min_time));
    let context = thread.http2.clone();
    http2::serve(ClientStreams::new(thread, client), context, Box::new(socket), Bytes::new(), pings).await;
}
