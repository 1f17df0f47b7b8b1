//! The options and the state of a net thread. Net threads serve the connections of clients. There is one net thread for
//! each core. The member fills in one [`NetOptions`] for all threads. Each thread then creates its own `NetThread`. The
//! connections and calls of a thread share that value through an `Rc`.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use daymark_core::memory::Use;
use daymark_core::metrics::{Metrics, NetCounters};
use daymark_core::response::ResponseMemory;
use tokio::sync::watch;

use super::grpc::compression::Inflater;
use super::grpc::kept_keys::SpareBuffers;
use super::http::console::ConsoleOptions;
use super::http2;
use super::listen::handshake::HandshakeQueue;
use super::listen::rejections::RejectionLog;
use super::listen::tls::Tls;
use super::partial_requests::PartialRequests;
use crate::options::TransportOptions;
use crate::preemption::Preemption;
use crate::traces::Tracer;
use daymark_core::eviction::EvictionQueue;

/// The options of all net threads.
#[derive(Clone, Debug)]
pub struct NetOptions {
    /// The domains in which a host name selects a tenant: in lower case, and without dots at the ends.
    pub tenant_domains: Arc<[String]>,
    /// The common names of the certificates that may call for others.
    pub proxy_names: Vec<String>,
    /// Limits the total memory of the responses that wait to be sent.
    pub answers: Arc<ResponseMemory>,
    /// The number of net threads.
    pub threads: usize,
    /// The runtime of Raft, if the first thread shares it.
    pub host: Option<Arc<daymark_core::threads::Host>>,
    /// Whether a busy thread may change its scheduling policy.
    pub adapts_policy: bool,
    /// The options of client connections, such as the maximum message size and keepalive times.
    pub transport: TransportOptions,
    /// The maximum number of operations in a transaction (`--max-txn-ops`).
    pub txn_ops_max: usize,
    /// Unary requests that take longer than this are logged (`--warning-unary-request-duration`).
    pub warning_unary_request: Duration,
    /// Reads that take longer than this are logged and counted as slow (`--warning-apply-duration`).
    pub warning_apply: Duration,
    /// The origins that CORS allows for HTTP requests other than gRPC. An empty list allows all.
    pub cors: Vec<String>,
    /// The allowed `Host` headers of unencrypted HTTP requests other than gRPC. An empty list allows all.
    pub host_whitelist: Vec<String>,
    /// Whether the JSON gateway is served.
    pub gateway: bool,
    /// The options of the web console; `None` if no listener serves it.
    pub console: Option<ConsoleOptions>,
    /// How long running calls may take to finish when the member stops.
    pub grace: Duration,
    /// The TLS configuration of the encrypted listeners; `None` if TLS for clients is not configured.
    pub tls: Option<Arc<Tls>>,
    /// Sends traces of calls; `None` if tracing is off.
    pub tracer: Option<Arc<Tracer>>,
}

/// The state that the connections of one net thread share. `D` is the type of the handler, which serves the decoded
/// requests.
pub(crate) struct NetThread<D> {
    /// Serves the decoded requests of this thread.
    pub handler: Rc<D>,
    pub options: Arc<NetOptions>,
    /// The metrics of the whole member, for `/metrics`.
    pub metrics: Arc<Metrics>,
    /// This thread's own counters within `metrics`.
    pub counters: Arc<NetCounters>,
    /// Becomes true when the member stops. Then no new calls begin, and streams end.
    pub stopping: watch::Receiver<bool>,
    /// Limits the memory of requests whose bodies are still arriving.
    pub partial_requests: Rc<PartialRequests>,
    /// Decompresses gRPC messages that clients send with gzip.
    pub inflater: Inflater,
    /// Memory in which calls keep their keys.
    pub key_buffers: SpareBuffers,
    /// The number of streaming calls that are open on this thread.
    pub streams: Cell<usize>,
    /// The connections whose clients have not begun a request yet. All net threads share this queue. When too many
    /// connections are open, the one that has waited longest in this queue is closed.
    pub pending: Arc<EvictionQueue>,
    /// Limits the number of TLS handshakes that this thread performs at a time.
    pub handshakes: HandshakeQueue,
    /// Logs rejected connections, at a limited rate.
    pub rejections: RejectionLog,
    /// The state that the HTTP/2 connections of this thread share.
    pub http2: Rc<http2::ThreadContext>,
    /// `None` if the thread must keep its scheduling policy.
    pub preemption: Option<Preemption>,
}

impl<D> NetThread<D> {
    /// Creates the state of the net thread with this `number`, counted from 0.
    pub fn new(
        handler: Rc<D>,
        options: Arc<NetOptions>,
        metrics: Arc<Metrics>,
        number: usize,
        stopping: watch::Receiver<bool>,
        pending: Arc<EvictionQueue>,
        requests: PartialRequests,
    ) -> Self {
        let partial_requests = Rc::new(requests);
        let inflater = Inflater::new(Use::InflatedRequests.bytes_per_thread(options.threads));
        let http2 = http2::ThreadContext::new(
            options.transport,
            options.answers.clone(),
            partial_requests.clone(),
            Use::UnreadRequests.bytes_per_thread(options.threads),
            stopping.clone(),
        );
        Self {
            handler,
            preemption: options.adapts_policy.then(|| Preemption::new(std::time::Instant::now())),
            options,
            counters: metrics.net(number).clone(),
            metrics,
            stopping,
            partial_requests,
            inflater,
            key_buffers: SpareBuffers::default(),
            streams: Cell::new(0),
            pending,
            handshakes: HandshakeQueue::default(),
            rejections: RejectionLog::new("client"),
            http2: Rc::new(http2),
        }
    }
}
