//! The real network layer on one [`Socket`], with a handler that notes each request and answers at once.

use std::cell::RefCell;
use std::fmt::Debug;
use std::rc::Rc;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use daymark_api::daymark::v1;
use daymark_api::etcdserverpb::{self as pb, request_op};
use daymark_api::mvccpb::KeyValue;
use daymark_core::error::Error;
use daymark_core::limits;
use daymark_core::metrics::Metrics;
use daymark_core::request::{Context, MessageParts, Reply, Request, RequestStream, Sink, StreamRequest};
use daymark_core::subject::Client;
use daymark_net::NetOptions;
use daymark_net::handler::{Condition, Handler, Served};
use daymark_net::internals::{self, Protocol};
use daymark_net::options::TransportOptions;
use futures_util::StreamExt;
use tokio::runtime::{Builder, Runtime};
use tokio::task::LocalSet;

use crate::socket::Socket;

/// Above the window of a stream, and above what is decompressed on the net thread.
pub const MESSAGE_BYTES_MAX: usize = 100_000;
pub const TXN_OPS_MAX: usize = 2;

/// What has happened on a connection.
pub struct Outcome {
    /// The requests that have reached the handler, as `Debug` prints them.
    pub requests: Vec<String>,
    pub written: Vec<u8>,
}

/// Serves the connection to its end.
pub fn serve(protocol: Protocol, socket: Socket) -> Outcome {
    static METRICS: LazyLock<Arc<Metrics>> = LazyLock::new(|| Metrics::new(1, false, Arc::new(|_, _| {})));
    thread_local! {
        static RUNTIME: Runtime = Builder::new_current_thread().enable_time().build().expect("a runtime");
    }
    let (handler, written) = (Rc::new(Recorder::default()), socket.written.clone());
    let serving = internals::serve(handler.clone(), options(), METRICS.clone(), protocol, socket);
    RUNTIME.with(|runtime| {
        let _entered = runtime.enter();
        LocalSet::new().block_on(runtime, serving);
    });
    Outcome { requests: handler.requests.take(), written: std::mem::take(&mut *written.lock()) }
}

fn options() -> NetOptions {
    let hour = Duration::from_secs(3600);
    NetOptions {
        tenant_domains: ["example.org".to_owned()].into(),
        proxy_names: Vec::new(),
        answers: Arc::default(),
        threads: 1,
        host: None,
        adapts_policy: false,
        transport: TransportOptions {
            max_concurrent_streams: 16,
            message_bytes_max: MESSAGE_BYTES_MAX,
            keepalive_interval: hour,
            keepalive_timeout: hour,
            keepalive_min_time: hour,
        },
        txn_ops_max: TXN_OPS_MAX,
        warning_unary_request: hour,
        warning_apply: hour,
        cors: Vec::new(),
        host_whitelist: Vec::new(),
        gateway: true,
        console: None,
        grace: hour,
        tls: None,
        tracer: None,
    }
}

#[derive(Default)]
struct Recorder {
    requests: RefCell<Vec<String>>,
}

impl Recorder {
    fn note(&self, request: &impl Debug) {
        self.requests.borrow_mut().push(format!("{request:?}"));
    }

    /// Answers each message with an empty one.
    async fn answer_each<M: Debug>(&self, mut requests: RequestStream<M>, sink: Sink) {
        while let Some(request) = requests.next().await {
            match request {
                Ok(request) => self.note(&request),
                Err(error) => return sink.finish(Err(error)),
            }
            sink.push(MessageParts::from_iter([bytes::Bytes::new()]));
        }
    }
}

/// The compares and operations of a transaction, with those of nested ones.
fn parts_of(txn: &pb::TxnRequest) -> usize {
    let parts = txn.success.iter().chain(&txn.failure).map(|operation| match &operation.request {
        Some(request_op::Request::RequestTxn(nested)) => 1 + parts_of(nested),
        _ => 1,
    });
    txn.compare.len() + parts.sum::<usize>()
}

impl Handler for Recorder {
    async fn call(self: &Rc<Self>, _: &Context, request: Request) -> Result<Reply, Error> {
        self.note(&request);
        match request {
            Request::Put(_) => Ok(Reply::Put(pb::PutResponse::default())),
            // The input chooses the size of this response, up to more than a window.
            Request::Range(range) => {
                let value = vec![7; range.limit.clamp(0, 70_000) as usize].into();
                let kvs = vec![KeyValue { key: range.key, value, ..Default::default() }];
                Ok(Reply::Range(pb::RangeResponse { kvs, ..Default::default() }))
            }
            Request::Txn(txn) => {
                assert!(parts_of(&txn) <= limits::txn_parts_max(TXN_OPS_MAX), "a transaction above its limit");
                Ok(Reply::Txn(pb::TxnResponse::default()))
            }
            // This call stays open for some turns, so that it can be cancelled.
            Request::Lock(_) => {
                for _ in 0..4 {
                    tokio::task::yield_now().await;
                }
                Err(Error::NoLeader)
            }
            _ => Err(Error::NotCapable),
        }
    }

    async fn watch(self: &Rc<Self>, _: Context, requests: RequestStream<pb::WatchRequest>, sink: Sink) {
        self.answer_each(requests, sink).await;
    }

    async fn watch_bookmark(self: &Rc<Self>, _: Context, requests: RequestStream<v1::WatchRequest>, sink: Sink) {
        self.answer_each(requests, sink).await;
    }

    async fn lease_keep_alive(
        self: &Rc<Self>,
        _: Context,
        requests: RequestStream<pb::LeaseKeepAliveRequest>,
        sink: Sink,
    ) {
        self.answer_each(requests, sink).await;
    }

    async fn stream(self: &Rc<Self>, _: Context, _: StreamRequest, sink: Sink) {
        self.note(&"a stream");
        sink.push(MessageParts::from_iter([bytes::Bytes::new()]));
    }

    async fn probe(self: &Rc<Self>, _: bool) -> Result<(), Error> {
        Ok(())
    }

    fn condition(&self) -> Condition {
        Condition { has_leader: true, ..Condition::default() }
    }

    fn client(&self, _: &Context) -> Client {
        Client::default()
    }

    fn count(&self, _: &Served<'_>) {}
}
