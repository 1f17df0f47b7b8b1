//! etcd's Watch service. The front end, the layer that receives client requests, calls [`serve`] for each call of the
//! Watch RPC. That function has each request for a new watcher admitted, passes the requests to the
//! watch [`Engine`], and runs the timer for progress notifications. Each thread that serves client connections has one
//! engine, which owns the watchers of those connections. The engine pushes responses and events into the call's send
//! queue, the [`Sink`].
//!
//! While that queue is full, requests are read only as fast as the client reads responses. So a client that does not
//! read cannot make the queue grow without limit.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::watch_request::RequestUnion;
use daymark_core::request::{Context, RequestStream, Sink};
use daymark_state::watch::{Engine, StreamId};
use futures_util::StreamExt;
use rand::RngExt;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

use crate::access::Refusal;
use crate::admission::Admitted;

/// How many requests may be read each time the client has made room in a full send queue. The engine may fill that room
/// with events before this task runs. Without this allowance, a client could not cancel the watcher that floods it.
const REQUESTS_PER_REFILL: usize = 32;

type Verdict = Result<Admitted<pb::WatchCreateRequest>, Refusal>;

/// Serves one call of the Watch RPC, and creates only the watchers that `admit` allows.
///
/// Returns when the connection is closed, a request cannot be decoded, the caller cannot be identified, or the engine
/// ends the call. As in etcd, the call continues after the client has sent its last request.
pub async fn serve(
    engine: Rc<RefCell<Engine>>,
    context: &Context,
    requests: Admitted<RequestStream<pb::WatchRequest>>,
    sink: Sink,
    admit: impl AsyncFn(pb::WatchCreateRequest) -> Verdict,
) {
    let call = Call::open(engine, context, sink);
    let Some(changed) = call.engine.borrow().changed(call.stream) else { return };
    let mut requests = requests.into_request();
    let mut half_closed = false;
    let mut progress = progress_ticks(call.engine.borrow().options.progress_interval);
    let mut allowance = 0_usize;
    while !call.sink.is_closed() {
        let reads = !half_closed && (call.sink.credit() > 0 || allowance > 0);
        tokio::select! {
            biased;
            () = changed.notified() => allowance = REQUESTS_PER_REFILL,
            _ = progress.tick() => call.engine.borrow_mut().on_progress_timeout(call.stream),
            request = requests.next(), if reads => {
                allowance = allowance.saturating_sub(1);
                match request {
                    Some(Ok(request)) => call.handle(request, &admit).await,
                    Some(Err(error)) => call.sink.finish(Err(error)),
                    None => half_closed = true,
                }
            }
        }
    }
}

/// A stream of the engine. Dropping it closes the stream.
struct Call {
    engine: Rc<RefCell<Engine>>,
    stream: StreamId,
    sink: Sink,
}

impl Call {
    fn open(engine: Rc<RefCell<Engine>>, context: &Context, sink: Sink) -> Self {
        let stream = engine.borrow_mut().open(sink.clone());
        engine.borrow_mut().set_caller(stream, context);
        Self { engine, stream, sink }
    }

    async fn handle(&self, request: pb::WatchRequest, admit: &impl AsyncFn(pb::WatchCreateRequest) -> Verdict) {
        let request_union = match request.request_union {
            // The engine refuses a negative start revision for every caller.
            Some(RequestUnion::CreateRequest(create)) if create.start_revision >= 0 => match admit(create).await {
                Ok(create) => Some(RequestUnion::CreateRequest(create.into_request())),
                Err(Refusal::Denied(reason)) => return self.engine.borrow_mut().refuse(self.stream, reason),
                Err(Refusal::Unidentified(error)) => return self.sink.finish(Err(error)),
            },
            other => other,
        };
        self.engine.borrow_mut().handle_request(self.stream, pb::WatchRequest { request_union });
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        // The engine never runs the future of a call, so it is not borrowed now.
        self.engine.borrow_mut().close(self.stream);
    }
}

/// Ticks at the progress interval plus up to a tenth, so that streams that were opened together are
/// not served at the same moment.
fn progress_ticks(interval: Duration) -> Interval {
    let interval = interval.max(PROGRESS_INTERVAL_MIN);
    let period = interval.mul_f64(1.0 + rand::rng().random_range(0.0..0.1));
    let mut ticks = interval_at(Instant::now() + period, period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// As in etcd, this is the shortest interval.
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use std::pin::{Pin, pin};
    use std::task::Waker;

    use bytes::Bytes;
    use daymark_storage::backend::mem::MemBackend;
    use daymark_storage::mvcc::Keyspace;
    use futures_util::poll;
    use prost::Message;
    use tokio::sync::mpsc;

    use super::*;
    use daymark_core::error::{Code, Error};
    use daymark_core::request::NextMessage;
    use daymark_state::published::headers::Responder;
    use daymark_state::published::mailbox::Mailbox;
    use daymark_state::watch::{Options, WatchTurn};

    type Stream = Admitted<RequestStream<pb::WatchRequest>>;
    type Requests = mpsc::UnboundedSender<Result<pb::WatchRequest, Error>>;

    fn engine() -> Rc<RefCell<Engine>> {
        let (keyspace, _) = Keyspace::open(MemBackend::new()).expect("an empty keyspace");
        let options = Options {
            ring_bytes_max: 1000,
            fragment_bytes: 1000,
            backlog_bytes_max: 64 << 20,
            progress_interval: Duration::from_secs(600),
        };
        let pool = Rc::new(tokio::runtime::Handle::current());
        Engine::new(keyspace, Mailbox::new(1000), Responder::new(1, 2, None), || (3, None), options, pool)
    }

    /// Serves a caller who may watch every key.
    async fn serve_all(engine: Rc<RefCell<Engine>>, context: Context, requests: Stream, sink: Sink) {
        serve(engine, &context, requests, sink, async |create| Ok(Admitted::unchecked(create))).await;
    }

    fn requests() -> (Requests, Stream) {
        let (sender, mut receiver) = mpsc::unbounded_channel();
        (sender, Admitted::unchecked(futures_util::stream::poll_fn(move |cx| receiver.poll_recv(cx)).boxed_local()))
    }

    fn create() -> pb::WatchRequest {
        let create = pb::WatchCreateRequest { key: Bytes::from_static(b"a"), ..Default::default() };
        pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
    }

    fn read(sink: &Sink) -> Option<pb::WatchResponse> {
        match sink.take(Waker::noop()) {
            NextMessage::Message(parts) => Some(pb::WatchResponse::decode(&parts.concat()[..]).expect("a response")),
            NextMessage::Long(_) | NextMessage::End(_) | NextMessage::Pending => None,
        }
    }

    /// Runs the call until it waits. Returns whether it has ended.
    async fn runs(call: &mut Pin<&mut impl Future<Output = ()>>) -> bool {
        // The first poll may end in a branch that asks to be polled again.
        poll!(&mut *call).is_ready() || poll!(&mut *call).is_ready()
    }

    fn block_on(test: impl Future<Output = ()>) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
        runtime.block_on(test);
    }

    #[test]
    fn half_close_leaves_the_stream_open() {
        block_on(async {
            let (engine, sink, (sender, stream)) = (engine(), Sink::new(1000), requests());
            let mut call = pin!(serve_all(engine.clone(), Context::default(), stream, sink.clone()));
            sender.send(Ok(create())).expect("the call listens");
            drop(sender);
            assert!(!runs(&mut call).await && read(&sink).is_some_and(|response| response.created));
            assert_eq!((sink.is_closed(), engine.borrow().stats().watchers), (false, 1));
            sink.close();
            assert!(runs(&mut call).await, "the transport has gone");
        });
    }

    #[test]
    fn a_dropped_call_leaves_nothing_behind() {
        block_on(async {
            let (engine, sink, (sender, stream)) = (engine(), Sink::new(1000), requests());
            {
                let mut call = pin!(serve_all(engine.clone(), Context::default(), stream, sink.clone()));
                sender.send(Ok(create())).expect("the call listens");
                assert!(!runs(&mut call).await);
                assert_eq!(engine.borrow().stats().watchers, 1);
            }
            let stats = engine.borrow().stats();
            assert_eq!((stats.streams, stats.watchers, stats.groups), (0, 0, 0));
        });
    }

    #[test]
    fn a_client_that_does_not_read_is_not_read() {
        block_on(async {
            let (engine, sink, (sender, stream)) = (engine(), Sink::new(1), requests());
            let mut call = pin!(serve_all(engine.clone(), Context::default(), stream, sink.clone()));
            for _ in 0..3 * REQUESTS_PER_REFILL {
                sender.send(Ok(create())).expect("the call listens");
            }
            for refills in 0..3 {
                assert!(!runs(&mut call).await && !runs(&mut call).await);
                assert_eq!(engine.borrow().stats().watchers, 1 + refills * REQUESTS_PER_REFILL);
                while read(&sink).is_some() {}
            }
        });
    }

    #[test]
    fn a_flooded_client_can_cancel() {
        block_on(async {
            let (engine, sink, (sender, stream)) = (engine(), Sink::new(1), requests());
            let mut call = pin!(serve_all(engine.clone(), Context::default(), stream, sink.clone()));
            let cancel = RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: 0 });
            for request in [create(), pb::WatchRequest { request_union: Some(cancel) }] {
                sender.send(Ok(request)).expect("the call listens");
            }
            assert!(!runs(&mut call).await && read(&sink).is_some_and(|response| response.created));
            // As the engine does for a watcher that is behind, before the call runs again.
            sink.push(daymark_state::watch::encode::message(&pb::WatchResponse::default()));
            assert!(!runs(&mut call).await);
            assert_eq!(engine.borrow().stats().watchers, 0);
        });
    }

    #[test]
    fn a_watch_without_permission_is_refused_in_band() {
        block_on(async {
            let (engine, sink, (sender, stream)) = (engine(), Sink::new(1000), requests());
            let reason = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
            let forbid = async |_| Err(Refusal::Denied(reason.into()));
            let context = Context::default();
            let mut call = pin!(serve(engine.clone(), &context, stream, sink.clone(), forbid));
            sender.send(Ok(create())).expect("the call listens");
            assert!(!runs(&mut call).await);
            let refused = read(&sink).expect("an answer");
            assert!(refused.created && refused.canceled && refused.watch_id == -1);
            assert_eq!((&refused.cancel_reason[..], engine.borrow().stats().watchers), (reason, 0));
        });
    }

    #[test]
    fn a_watch_of_whose_caller_nothing_is_known_yet_ends_the_call() {
        block_on(async {
            let (engine, sink, (sender, stream)) = (engine(), Sink::new(1000), requests());
            let wait = async |_| Err(Refusal::Unidentified(Error::TimedOut));
            let context = Context::default();
            let mut call = pin!(serve(engine, &context, stream, sink.clone(), wait));
            sender.send(Ok(create())).expect("the call listens");
            assert!(runs(&mut call).await);
            assert!(matches!(sink.take(Waker::noop()), NextMessage::End(Err(Error::TimedOut))));
        });
    }

    /// The client of etcd tries again only at this code, and not if there is no leader.
    #[test]
    fn who_cannot_be_identified_now_is_told_to_come_back() {
        let internal = Error::internal("broken");
        for error in [Error::Stopped, Error::NoLeader, Error::TooManyRequests, Error::NoSpace, internal] {
            let Refusal::Unidentified(told) = Refusal::from(error.clone()) else { panic!("{error} is no denial") };
            assert!(told.code() == Code::Unavailable && told != Error::NoLeader, "{error} is told as {told}");
        }
    }

    #[test]
    fn a_malformed_request_or_a_lost_leader_ends_the_call() {
        block_on(async {
            let (engine, sink, (sender, stream)) = (engine(), Sink::new(1000), requests());
            let mut call = pin!(serve_all(engine.clone(), Context::default(), stream, sink.clone()));
            sender.send(Err(Error::Malformed("bits".into()))).expect("the call listens");
            assert!(runs(&mut call).await);
            let end = sink.take(Waker::noop());
            assert!(matches!(end, NextMessage::End(Err(Error::Malformed(_)))));

            let (sink, (_sender, stream)) = (Sink::new(1000), requests());
            let context = Context::from(daymark_core::request::Caller { requires_leader: true, ..Default::default() });
            let mut call = pin!(serve_all(engine.clone(), context, stream, sink.clone()));
            assert!(!runs(&mut call).await);
            engine.borrow_mut().cut_leaderless();
            engine.borrow_mut().turn();
            assert!(runs(&mut call).await);
            assert!(matches!(sink.take(Waker::noop()), NextMessage::End(Err(Error::NoLeader))));
        });
    }
}
