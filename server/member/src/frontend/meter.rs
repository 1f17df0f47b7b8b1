//! Feeds the [`Recorder`] of a net thread with what its clients do: unary calls, messages of streams, and events. Also
//! answers when the Load service asks this thread.

use std::rc::Rc;
use std::time::Duration;

use daymark_api::daymark::v1;
use daymark_api::daymark::v1::trouble::Outcome;
use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::watch_request::RequestUnion;
use daymark_core::any_request::watched_range;
use daymark_core::error::Code;
use daymark_core::metrics::CODE_NAMES;
use daymark_core::metrics::admission::Stage;
use daymark_core::request::{Context, RequestStream, Sink, StreamRequest};
use daymark_core::rpc::Rpc;
use daymark_core::subject::{Client, Subject};
use daymark_diagnostics::load::Amounts;
use daymark_diagnostics::load::recorder::{Recorder, Source};
use daymark_diagnostics::load::report::{SLOW_MAX, ThreadLoad};
use daymark_diagnostics::load::troubles::{self, Troubled};
use daymark_net::handler::Served;
use daymark_state::watch::load::{OnEvents, SlowStream, slow_streams};
use daymark_storage::mvcc::{KeyRange, RangeEnd};
use futures_util::StreamExt;
use prost::Message;
use tokio::time::Instant;

use super::{Frontend, Shared};

/// The method that events count for.
const EVENTS: &str = "WatchEvents";
/// A client that cancels a call after this long has waited in vain.
const GIVEN_UP_AFTER: Duration = Duration::from_millis(500);
/// A larger call may be slow by its size alone.
const SMALL_BYTES_MAX: usize = 256 << 10;

impl Frontend {
    /// Counts a unary call that has ended. `client` tells who has made it.
    #[inline]
    pub fn count_call(&self, call: &Served<'_>, client: impl Fn() -> Client) {
        let bytes = (call.request_bytes + call.response_bytes) as f64;
        let source = || Source {
            client: client(),
            subject: Subject::copy_of(call.range.0, call.range.1),
            method: call.rpc.name(),
        };
        self.recorder.count(Amounts { requests: 1.0, bytes, seconds: call.took.as_secs_f64() }, source);
        if call.is_slow || call.trouble.is_some() {
            count_trouble(&self.shared, call, &client);
        }
        if (call.code == Code::InvalidArgument as u8 || call.code == Code::PermissionDenied as u8)
            && troubles::counts(call.rpc)
        {
            self.count_if_unknown(call.context, client());
        }
        if call.is_slow {
            self.recorder.note_slow(call.took, || {
                let (request_bytes, response_bytes) = (call.request_bytes as u64, call.response_bytes as u64);
                let code = CODE_NAMES.get(usize::from(call.code)).copied().unwrap_or_default().into();
                (source(), v1::SlowRequest { request_bytes, response_bytes, code, ..Default::default() })
            });
        }
    }

    /// Counts a refused call as a rejected login if authentication is enabled and the caller is no user. A caller with a
    /// token has been one, and logs in again. Calls in tenants are not counted.
    #[cold]
    pub(super) fn count_if_unknown(&self, context: &Context, client: Client) {
        let table = self.shared.published.auth.load();
        if !table.is_enabled()
            || client.is_tenant
            || context.caller.token.is_some()
            || table.user(&client.user).is_some()
        {
            return;
        }
        let reason = match client.user.is_empty() {
            true => "authentication is enabled, and the client has no credentials",
            false => "no user has the common name of the client's certificate",
        };
        self.count_rejected_login(context, &String::from_utf8_lossy(&client.user), reason);
    }

    /// Counts a caller who has failed to authenticate as `user`.
    pub fn count_rejected_login(&self, context: &Context, user: &str, reason: &str) {
        self.shared.work.top.admission.reject(
            Stage::Login,
            context.caller.peer,
            user,
            reason,
            Instant::now().into_std(),
        );
    }

    /// Notes in `sink` who reads it. That is looked up now, because a stream may outlive its token.
    pub(super) fn note_client(&self, context: &Context, sink: &Sink) {
        sink.set_client(self.access.client(context));
        sink.set_piece_reader(self.piece_reader(context));
    }

    /// Counts each of the `requests` of a stream when it is read. `subject` returns the keys of one.
    pub(super) fn counted<M: Message + 'static>(
        &self,
        rpc: Rpc,
        requests: RequestStream<M>,
        sink: &Sink,
        subject: fn(&M) -> Subject,
    ) -> RequestStream<M> {
        let (recorder, sink) = (self.recorder.clone(), sink.clone());
        Box::pin(requests.inspect(move |request| {
            let Ok(request) = request else { return };
            let amounts = Amounts { requests: 1.0, bytes: request.encoded_len() as f64, seconds: 0.0 };
            recorder.count(amounts, || Source { client: sink.client(), subject: subject(request), method: rpc.name() });
        }))
    }

    /// Answers the questions of the Load service about this thread. Never returns.
    pub(super) async fn answer_about_load(self: Rc<Self>) {
        let mut asked = self.shared.work.top.add_thread();
        while let Some((window, answer)) = asked.recv().await {
            let slow_watchers = slow_streams(&self.engine.borrow(), SLOW_MAX).into_iter().map(|stream| {
                let SlowStream { sink, watchers, range, revisions_behind, is_blocked: blocked } = stream;
                (
                    sink.client(),
                    subject_of(&range),
                    v1::SlowWatcher { origin: None, revisions_behind, watchers, blocked },
                )
            });
            let (samples, slow_requests) = (self.recorder.samples(window), self.recorder.slow_requests());
            // This fails if the caller has gone.
            let _ = answer.send(ThreadLoad { samples, slow_requests, slow_watchers: slow_watchers.collect() });
        }
    }
}

/// Counts a unary call that is slow, or has failed through no fault of its request.
#[cold]
fn count_trouble(shared: &Shared, call: &Served<'_>, client: &dyn Fn() -> Client) {
    let (outcome, reason) = match call.trouble {
        // Clients cancel calls for reasons of their own, too.
        Some(_) if call.code == Code::Canceled as u8 && call.took < GIVEN_UP_AFTER => return,
        Some(trouble) => trouble,
        None if call.code == 0 && call.request_bytes + call.response_bytes <= SMALL_BYTES_MAX => (Outcome::Slow, ""),
        None => return,
    };
    if troubles::counts(call.rpc) {
        let call = Troubled { client: client(), rpc: call.rpc, range: call.range, outcome, reason, took: call.took };
        shared.work.top.troubles.note(call, Instant::now());
    }
}

/// Counts a call of which only the error is known.
pub fn count_refusal(shared: &Shared, rpc: Rpc, client: Client, outcome: Outcome, reason: &str) {
    if troubles::counts(rpc) {
        let call = Troubled { client, rpc, range: (&[], &[]), outcome, reason, took: Duration::ZERO };
        shared.work.top.troubles.note(call, Instant::now());
    }
}

/// Counts a call with one request and a stream of responses when it is dropped, so also if the client cancels it.
pub(super) struct CountedStream<'a> {
    recorder: &'a Recorder,
    sink: Sink,
    rpc: Rpc,
    subject: Subject,
    begun: Instant,
}

impl<'a> CountedStream<'a> {
    pub(super) fn begin(recorder: &'a Recorder, request: &StreamRequest, sink: &Sink) -> Self {
        let (rpc, subject) = match request {
            StreamRequest::RangeStream(range) => (Rpc::RangeStream, Subject::copy_of(&range.key, &range.range_end)),
            StreamRequest::Observe(observe) => (Rpc::Observe, Subject::copy_of(&observe.name, &[])),
            StreamRequest::Snapshot(_) => (Rpc::Snapshot, Subject::default()),
        };
        Self { recorder, sink: sink.clone(), rpc, subject, begun: Instant::now() }
    }
}

impl Drop for CountedStream<'_> {
    fn drop(&mut self) {
        // `Observe` waits for other clients.
        let took = if self.rpc == Rpc::Observe { Duration::ZERO } else { self.begun.elapsed() };
        let amounts = Amounts { requests: 1.0, bytes: self.sink.pushed_bytes() as f64, seconds: took.as_secs_f64() };
        let source = || Source { client: self.sink.client(), subject: self.subject.clone(), method: self.rpc.name() };
        self.recorder.count(amounts, source);
    }
}

/// Returns the callback with which the watch engine counts events.
pub(super) fn count_events(recorder: Rc<Recorder>) -> OnEvents {
    Rc::new(move |sink, bytes, is_live, range| {
        sink.meter_events(bytes, is_live);
        let source = || Source { client: sink.client(), subject: subject_of(&range()), method: EVENTS };
        recorder.count(Amounts { bytes: bytes as f64, ..Amounts::default() }, source);
    })
}

/// The keys of a request that creates a watcher.
pub(super) fn watched_keys(request: &pb::WatchRequest) -> Subject {
    match &request.request_union {
        Some(RequestUnion::CreateRequest(create)) => {
            let (key, range_end) = watched_range(create);
            Subject::copy_of(key, range_end)
        }
        _ => Subject::default(),
    }
}

fn subject_of(range: &KeyRange) -> Subject {
    let range_end = match &range.end {
        RangeEnd::Point => &[][..],
        RangeEnd::Before(end) => &end[..],
        RangeEnd::Open => &[0],
    };
    Subject::copy_of(if range.start.is_empty() { &[0] } else { &range.start }, range_end)
}
