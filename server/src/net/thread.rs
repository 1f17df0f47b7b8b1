//! What the connections of one net thread share.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::grpc::compression::Inflater;
use super::http::console::ConsoleOptions;
use super::http2;
use super::listen::eviction::EvictionQueue;
use super::listen::handshake::HandshakeQueue;
use super::listen::rejections::RejectionLog;
use super::listen::tls::Tls;
use super::partial_requests::PartialRequests;
use crate::budget::Budget;
use crate::config::TransportOptions;
use crate::metrics::{Metrics, NetCounters};

/// The options of all net threads.
#[derive(Clone, Debug)]
pub struct NetOptions {
    /// Bounds the memory of answers that wait to be sent.
    pub answers: Arc<Budget>,
    pub threads: usize,
    pub transport: TransportOptions,
    /// The most operations of a transaction.
    pub txn_ops_max: usize,
    /// Slower unary requests are logged.
    pub warning_unary_request: Duration,
    /// Slower reads are logged and counted.
    pub warning_apply: Duration,
    /// The allowed origins of plain HTTP; all if it is empty.
    pub cors: Vec<String>,
    /// The allowed `Host` headers of plain HTTP; all if it is empty.
    pub host_whitelist: Vec<String>,
    /// Whether the JSON gateway is served.
    pub gateway: bool,
    /// `None` if no listener serves the console.
    pub console: Option<ConsoleOptions>,
    /// How long calls may take to end when the member stops.
    pub grace: Duration,
    /// The TLS configuration of encrypted listeners.
    pub tls: Option<Arc<Tls>>,
}

/// One net thread.
pub(crate) struct NetThread<D> {
    pub handler: Rc<D>,
    pub options: Arc<NetOptions>,
    pub metrics: Arc<Metrics>,
    pub counters: Arc<NetCounters>,
    /// Becomes true when the member stops. Then no new calls begin, and streams end.
    pub stopping: watch::Receiver<bool>,
    pub partial_requests: Rc<PartialRequests>,
    pub inflater: Inflater,
    /// The number of streaming calls.
    pub streams: Cell<usize>,
    /// Pending connections of all net threads.
    pub pending: Arc<EvictionQueue>,
    pub handshakes: HandshakeQueue,
    pub rejections: RejectionLog,
    pub http2: Rc<http2::ThreadContext>,
}

impl<D> NetThread<D> {
    pub fn new(
        handler: Rc<D>,
        options: Arc<NetOptions>,
        metrics: Arc<Metrics>,
        number: usize,
        stopping: watch::Receiver<bool>,
        pending: Arc<EvictionQueue>,
    ) -> Self {
        let http2 = http2::ThreadContext::new(options.transport, options.answers.clone(), stopping.clone());
        Self {
            handler,
            options,
            counters: metrics.net(number).clone(),
            metrics,
            stopping,
            partial_requests: Rc::default(),
            inflater: Inflater::default(),
            streams: Cell::new(0),
            pending,
            handshakes: HandshakeQueue::default(),
            rejections: RejectionLog::new("client"),
            http2: Rc::new(http2),
        }
    }
}
