//! The life cycle of one RPC. Two transports share this code: the gRPC server and the JSON gateway. A transport parses
//! the request headers, opens a [`Call`], and runs the call with [`Call::unary`] or [`Call::stream`]. The call decodes
//! the protobuf request and passes it to the [`Handler`], which implements the API. The call then encodes the
//! responses, and the transport sends them. The call also enforces the deadline, updates the metrics, and logs slow
//! requests.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::task;
use std::time::{Duration, Instant};

use bytes::Bytes;
use daymark_core::context::Deadline;
use daymark_core::error::{Code, Error};
use daymark_core::limits;
use daymark_core::messages;
use daymark_core::request::{Caller, Context, NextMessage, Reply, Request, Sink};
use daymark_core::response::{LongMessage, ResponseMemory};
use daymark_core::rpc::{Lifetime, Rpc, RpcKind};
use daymark_core::subject::{self, Subject, address_text};
use daymark_core::text;
use daymark_core::window::Window;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::LocalBoxStream;
use futures_util::{FutureExt, StreamExt};
use tokio::time::{sleep_until, timeout_at};

use super::framing::{self, PREFIX_BYTES};
use super::kept_keys::KeptKeys;
use super::status::Status;
use super::{health, methods, txn_size};
use crate::handler::{Handler, Served};
use crate::partial_requests::Received;
use crate::thread::NetThread;
use crate::traces::{EndedCall, Trace};

/// A longer timeout is ignored, because it could exceed what a timer can hold.
const TIMEOUT_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 3600);
/// The size of the queue of a stream with small responses, such as lease renewals. One response may exceed it.
const SMALL_ANSWERS_QUEUE_BYTES_MAX: usize = 4 * 1024;

/// The request messages of a streaming call, as protobuf bytes without gRPC's length prefix. No item follows an error.
pub(crate) type MessageStream = LocalBoxStream<'static, Result<Bytes, Error>>;

/// A call in progress. Metrics count it as started when it is opened, and as handled when it ends. A call that is
/// dropped before its end counts as cancelled by the client.
pub(crate) struct Call<D: Handler> {
    thread: Rc<NetThread<D>>,
    rpc: Rpc,
    context: Context,
    started: Instant,
    /// The caller has certainly given up by then. Nothing else ends a call that has begun: etcd's Go client repeats a
    /// call that ends with `DeadlineExceeded` while its own time runs, and would so write twice.
    deadline: Option<Instant>,
    /// The estimated wait of the request in the sockets. It may be too long, so it only refuses work that has not begun.
    lag: Duration,
    /// The metrics have already counted the end of the call.
    is_counted: bool,
    /// The call is a transaction that only reads.
    is_read_only_txn: bool,
    /// The call may wait indefinitely for other clients, as a request for a lock does.
    waits_for_others: bool,
    /// The key range and the size of the request of a unary call, once it is decoded.
    keys: KeptKeys,
    request_bytes: u32,
    /// How many keys a range has found or deleted.
    response_count: u32,
    trace: Option<Box<Trace>>,
    /// A long response. [`Call::unary`] then returns only its prefix.
    pub rest: Option<Window>,
}

impl<D: Handler> Drop for Call<D> {
    fn drop(&mut self) {
        if self.is_counted {
            return;
        }
        match self.rpc.kind() {
            RpcKind::Unary => self.count_answer(&Err(Error::Canceled.into())),
            _ => self.count_end(Code::Canceled as u8),
        }
    }
}

impl<D: Handler> Call<D> {
    /// Creates a call of the method `rpc` and counts it as started. `timeout` is the
    /// timeout that the client has set, if any. The call's deadline is `started` plus `timeout`. `thread` is the state
    /// of the thread that serves the connection. `trace` is set if the call is traced.
    pub fn open(
        thread: &Rc<NetThread<D>>,
        rpc: Rpc,
        caller: Rc<Caller>,
        timeout: Option<Duration>,
        started: Instant,
        trace: Option<Box<Trace>>,
    ) -> Self {
        thread.counters.rpc(rpc).started.add(1);
        if let Some(preemption) = &thread.preemption {
            preemption.count_call(started);
        }
        let version = caller.client_api_version.as_ref().and_then(|version| version.as_deref().ok());
        thread.counters.client_request(rpc.kind(), version);
        let timeline = trace.as_ref().map(|trace| trace.timeline.clone());
        let context = Context {
            caller,
            deadline: Deadline::Exempt,
            trace: timeline,
            account: None,
            request_memory: Default::default(),
        };
        Self {
            thread: thread.clone(),
            rpc,
            context,
            started,
            deadline: timeout.filter(|timeout| *timeout < TIMEOUT_MAX).map(|timeout| started + timeout),
            lag: Duration::ZERO,
            is_counted: false,
            is_read_only_txn: false,
            waits_for_others: false,
            keys: KeptKeys::default(),
            request_bytes: 0,
            response_count: 0,
            trace,
            rest: None,
        }
    }

    pub fn caller(&self) -> &Rc<Caller> {
        &self.context.caller
    }

    fn count_end(&mut self, code: u8) {
        let counters = &self.thread.counters;
        let handled = &counters.rpc(self.rpc).handled;
        handled[usize::from(code).min(handled.len() - 1)].add(1);
        if counters.times_calls() {
            counters.call(self.rpc, self.started.elapsed());
        }
        if let Some(trace) = self.trace.take() {
            self.end_trace(&trace, code);
        }
        self.keys.release(&self.thread.key_buffers);
        self.is_counted = true;
    }

    #[cold]
    fn end_trace(&self, trace: &Trace, code: u8) {
        let Some(tracer) = &self.thread.options.tracer else { return };
        tracer.send(EndedCall {
            parent: trace.parent.clone(),
            rpc: self.rpc,
            client: self.thread.handler.client(&self.context),
            subject: self.subject(),
            started: self.started,
            ended: Instant::now(),
            code,
            steps: trace.timeline.take(),
        });
    }

    fn subject(&self) -> Subject {
        let (key, range_end) = self.keys.range();
        Subject::copy_of(key, range_end)
    }

    fn count_sent(&self, bytes: usize) {
        self.thread.counters.rpc(self.rpc).sent.add(1);
        self.thread.counters.sent_bytes.add(bytes as u64);
    }

    /// Notes how long the request has probably waited in the sockets.
    pub fn set_lag(&mut self, lag: Duration) {
        self.lag = lag;
    }

    /// When the caller probably gives up.
    fn expected_deadline(&self) -> Option<Instant> {
        self.deadline.map(|deadline| deadline.checked_sub(self.lag).unwrap_or(self.started))
    }

    /// Whether it is too late to begin. This reads the clock, because timers are too coarse.
    fn is_late(&self) -> bool {
        self.expected_deadline().is_some_and(|deadline| deadline <= Instant::now())
    }

    /// Whether the call is a Range, or a transaction that only reads. For a transaction, this is false until
    /// [`Self::unary`] has decoded the request.
    pub fn only_reads(&self) -> bool {
        self.rpc == Rpc::Range || self.is_read_only_txn
    }

    /// Ends a call that is refused before it is served.
    pub fn refuse(mut self, error: Error) -> Status {
        let status = Status::from(error);
        if let Some(outcome) = status.outcome {
            self.thread.handler.count_refusal(self.rpc, &self.context, outcome, &status.text);
        }
        self.count_end(status.code);
        status
    }

    /// Serves a unary call: waits for the request `message` and passes it to the handler. Returns the encoded response
    /// with gRPC's length prefix, or the error status.
    #[expect(clippy::manual_async_fn, reason = "an async fn would store its arguments twice")]
    pub fn unary(
        &mut self,
        message: impl Future<Output = Result<Received, Error>>,
    ) -> impl Future<Output = Result<Bytes, Status>> {
        async move {
            self.context.deadline = self.expected_deadline().map_or(Deadline::Never, Deadline::At);
            let result = {
                let deadline = self.deadline;
                let answer = std::pin::pin!(self.answer(message));
                match deadline {
                    Some(deadline) => timeout_at(deadline.into(), answer).await,
                    None => Ok(answer.await),
                }
            };
            let result = result.unwrap_or_else(|_| Err(Error::DeadlineExceeded.into()));
            self.count_answer(&result);
            result
        }
    }

    /// The length of the response that begins with `message`, without its prefix.
    fn response_bytes(&self, message: &Bytes) -> usize {
        message.len() - PREFIX_BYTES + self.rest.as_ref().map_or(0, Window::bytes_left)
    }

    fn count_answer(&mut self, result: &Result<Bytes, Status>) {
        let (took, failure) = (self.started.elapsed(), result.as_ref().err());
        self.time_request(failure, took);
        let answer_bytes = result.as_ref().map_or(0, |message| self.response_bytes(message));
        let (options, code) = (&self.thread.options, failure.map_or(0, |status| status.code));
        // `Top` waits for members that may not answer.
        let took = if self.waits_for_others || self.rpc == Rpc::Top { Duration::ZERO } else { took };
        let is_slow = took > options.warning_apply || took > options.warning_unary_request;
        if is_slow {
            self.warn_of_slow(took, answer_bytes, failure);
        }
        self.thread.handler.count(&Served {
            rpc: self.rpc,
            context: &self.context,
            range: self.keys.range(),
            request_bytes: self.request_bytes as usize,
            response_bytes: answer_bytes,
            took,
            is_slow,
            code,
            trouble: failure.and_then(|status| Some((status.outcome?, &*status.text))),
        });
        if result.is_ok() {
            self.count_sent(answer_bytes);
        }
        self.count_end(code);
    }

    /// Counts the duration of a request, unless it was refused before it began. As in etcd, a write that was proposed
    /// counts as successful, whatever its result.
    fn time_request(&self, failure: Option<&Status>, took: Duration) {
        let is_any = |failure: &Status, codes: &[Code]| codes.iter().any(|code| *code as u8 == failure.code);
        let succeeded = match failure {
            None => true,
            Some(failure) if is_any(failure, NOT_BEGUN) => return,
            Some(failure) => !self.only_reads() && !is_any(failure, NOT_PROPOSED),
        };
        self.thread.counters.request(self.rpc, self.is_read_only_txn, succeeded, took);
    }

    /// Logs a slow request with its client and its key range, in etcd's fields. Values are left out, because they may
    /// be secret.
    #[cold]
    fn warn_of_slow(&self, took: Duration, answer_bytes: usize, failure: Option<&Status>) {
        let (options, rpc) = (&self.thread.options, self.rpc);
        let error = failure.map_or("", |status| &*status.text);
        // These run only if their line is logged.
        let remote = || address_text(self.context.caller.peer);
        let user = || text::name(self.thread.handler.client(&self.context).user);
        if self.only_reads() && took > options.warning_apply {
            self.thread.counters.slow_reads.add(1);
            let (prefix, response) = match rpc {
                Rpc::Range => ("read-only range ", format!("range_response_count:{} ", self.response_count)),
                _ => ("read-only txn ", String::new()),
            };
            tracing::warn!(
                ?took, "expected-duration" = ?options.warning_apply, prefix, request = %self.subject(),
                response = format!("{response}size:{answer_bytes}"), answer_bytes, remote = remote(), user = user(),
                error, "apply request took too long"
            );
        }
        if took > options.warning_unary_request {
            tracing::warn!(
                "time spent" = ?took, remote = remote(), user = user(),
                "response type" = format!("/{}/{}", rpc.service(), rpc.method()), "request size" = self.request_bytes,
                "response count" = self.response_count, "response size" = answer_bytes,
                "request content" = %self.subject(), error, "request stats"
            );
        }
    }

    async fn answer(&mut self, message: impl Future<Output = Result<Received, Error>>) -> Result<Bytes, Status> {
        let Received { message, memory } = message.await?;
        self.thread.counters.rpc(self.rpc).received.add(1);
        self.thread.counters.received_bytes.add(message.len() as u64);
        self.request_bytes = message.len() as u32;
        if self.is_late() {
            return Err(Error::DeadlineExceeded.into());
        }
        // gRPC's health service is answered here, because the handler does not implement it.
        if let Rpc::HealthCheck | Rpc::HealthList = self.rpc {
            Box::pin(self.thread.handler.admit_builtin(&self.context, self.rpc)).await?;
            return health::answer(self.rpc, message);
        }
        // A request keeps its memory reservation until it is answered, unless it releases that to wait.
        let memory = memory.map(|memory| Rc::new(Cell::new(Some(memory))));
        memory.iter().for_each(|memory| self.context.request_memory = Rc::downgrade(memory));
        if !self.caller().responses().has_room(0) {
            Box::pin(self.context.reserve_response(0)).await?;
        }
        let request = self.request(message)?;
        let call = self.thread.handler.call(&self.context, request);
        let reply = if self.waits_for_others {
            self.context.release_request();
            until_stopped(&self.thread, Box::pin(call)).await?
        } else {
            call.await?
        };
        match reply.outline() {
            Reply::Txn(txn) if self.is_read_only_txn => self.thread.counters.read_only_txn(txn.responses.len()),
            Reply::Range(range) => self.response_count = range.count as u32,
            Reply::DeleteRange(delete) => self.response_count = delete.deleted as u32,
            _ => {}
        }
        if let Reply::Long(long) = reply {
            // Other clients' requests must not wait until this one's response has its turn.
            drop(memory);
            return Ok(Box::pin(self.begin_long(long.into_message())).await?);
        }
        let message = methods::encode(&reply);
        check_sendable(self.response_bytes(&message), limits::RESPONSE_BYTES_MAX)?;
        Ok(message)
    }

    /// Waits until the beginning of `message` has been read, and returns its prefix.
    async fn begin_long(&mut self, message: LongMessage) -> Result<Bytes, Error> {
        check_sendable(message.byte_len(), limits::RESPONSE_BYTES_MAX)?;
        // A flood of lists may have begun before the first had a response. Even their plans could exhaust the memory.
        let memory = self.caller().responses();
        if self.only_reads()
            && memory.used() > memory.bytes_max()
            && !memory.has_room(0)
            && daymark_core::memory::is_short(0)
        {
            return Err(Error::AnswersTooLarge(memory.bytes_max()));
        }
        let mut prefix = Vec::new();
        framing::put_prefix(&mut prefix, message.byte_len());
        let window = Window::open(message, memory, None);
        window.next(0).await.map_err(|error| error.of_unsent_response(self.only_reads()))?;
        self.rest = Some(window);
        Ok(prefix.into())
    }

    /// Appends a long response of up to `bytes_max` to its prefix in `framed`, if memory is ample.
    pub async fn join_rest(&mut self, framed: Bytes, bytes_max: usize) -> Result<Bytes, Status> {
        let fits = |bytes| bytes <= bytes_max && self.thread.options.answers.is_ample(bytes);
        let Some(rest) = self.rest.take_if(|rest| fits(rest.bytes_left())) else { return Ok(framed) };
        let mut whole = Vec::from(framed);
        while rest.bytes_left() > 0 {
            whole
                .extend_from_slice(&rest.next(bytes_max).await.map_err(|it| it.of_unsent_response(self.only_reads()))?);
        }
        Ok(whole.into())
    }

    fn request(&mut self, message: Bytes) -> Result<Request, Error> {
        if self.rpc == Rpc::Txn {
            txn_size::check_size(&message, self.thread.options.txn_ops_max)?;
        }
        let request = methods::decode(self.rpc, message)?;
        self.keys.keep(subject::range_of(&request), &self.thread.key_buffers);
        self.waits_for_others = request.waits_for_others();
        self.is_read_only_txn = matches!(&request, Request::Txn(txn) if !messages::contains_write(txn));
        Ok(request)
    }

    /// Begins a streaming call with the client's `messages`. In a server-streaming call, the client sends exactly one
    /// message. Returns an error status if the deadline has passed, the thread has too many streaming calls, or the
    /// member does not serve the method.
    pub fn stream(self, messages: MessageStream) -> Result<StreamingCall<D>, Status> {
        if self.is_late() {
            return Err(self.refuse(Error::DeadlineExceeded));
        }
        let streams_max = crate::streams_of_thread_max(self.thread.options.threads);
        if daymark_core::memory::is_exhausted(self.thread.streams.get() + 1, streams_max, crate::STREAM_BYTES) {
            return Err(self.refuse(Error::TooManyStreams));
        }
        let (rpc, counters) = (self.rpc, self.thread.counters.clone());
        let messages = messages.inspect(move |message| {
            if let Ok(message) = message {
                counters.rpc(rpc).received.add(1);
                counters.received_bytes.add(message.len() as u64);
            }
        });
        let sink = Sink::new(match rpc {
            Rpc::Watch | Rpc::BookmarkWatch | Rpc::RangeStream | Rpc::Snapshot => limits::STREAM_QUEUE_BYTES_MAX,
            _ => SMALL_ANSWERS_QUEUE_BYTES_MAX,
        });
        let context = self.context.clone();
        let service = methods::serve_stream(&self.thread.handler, rpc, context, Box::pin(messages), sink.clone());
        let Some(service) = service else { return Err(self.refuse(methods::not_served(rpc))) };
        let (deadline, mut stopping, ended) = (self.deadline, self.thread.stopping.clone(), sink.clone());
        let service = async move {
            let deadline = async {
                match deadline {
                    Some(deadline) => sleep_until(deadline.into()).await,
                    None => std::future::pending().await,
                }
            };
            ended.finish(tokio::select! {
                biased;
                () = service => Ok(()),
                // A finite stream has the same grace period as a unary call.
                _ = stopping.wait_for(|stop| *stop), if rpc.lifetime() == Lifetime::Endless => Err(Error::Stopped),
                () = deadline => Err(Error::DeadlineExceeded),
            });
        };
        self.thread.streams.set(self.thread.streams.get() + 1);
        Ok(StreamingCall { call: self, sink, service: Some(service.boxed_local()) })
    }
}

/// The codes of requests that are refused before they are begun. Other requests hardly ever end with them.
const NOT_BEGUN: &[Code] = &[
    Code::Unknown,
    Code::InvalidArgument,
    Code::ResourceExhausted,
    Code::Unimplemented,
    Code::Internal,
    Code::Unauthenticated,
];
/// The codes of writes that could not be proposed, for example without a leader.
const NOT_PROPOSED: &[Code] = &[Code::Canceled, Code::DeadlineExceeded];

/// A streaming call in progress. The call owns a future, its service, which reads the requests and queues the
/// responses. The transport runs the service with [`Self::poll_service`], fetches the responses with [`Self::take`] and
/// sends them, and finally calls [`Self::end`]. Dropping the call cancels it.
pub(crate) struct StreamingCall<D: Handler> {
    call: Call<D>,
    sink: Sink,
    /// `None` once the service has ended.
    service: Option<LocalBoxFuture<'static, ()>>,
}

impl<D: Handler> Drop for StreamingCall<D> {
    fn drop(&mut self) {
        let streams = &self.call.thread.streams;
        streams.set(streams.get() - 1);
        self.sink.close();
    }
}

impl<D: Handler> StreamingCall<D> {
    /// Lets the service run, so that it reads requests and queues responses. This also ends the call when its deadline
    /// passes, or when the member stops and the call is [`Lifetime::Endless`].
    pub fn poll_service(&mut self, cx: &mut task::Context<'_>) {
        if self.service.as_mut().is_some_and(|service| service.poll_unpin(cx).is_ready()) {
            self.service = None;
        }
    }

    /// Whether the service has abandoned the call because the client does not read the responses. The transport must
    /// then end the call without sending any more responses.
    pub fn is_given_up(&self) -> bool {
        self.sink.is_given_up()
    }

    /// Whether a response is queued.
    pub fn has_message(&self) -> bool {
        self.sink.has_message()
    }

    /// Takes the next queued response. After the last response, returns the result of the call. If neither is ready
    /// yet, returns `NextMessage::Pending`; the task is woken when one of them is ready.
    pub fn take(&mut self, cx: &mut task::Context<'_>) -> NextMessage {
        let taken = self.sink.take(cx.waker());
        match &taken {
            NextMessage::Message(parts) => self.call.count_sent(parts.iter().map(Bytes::len).sum()),
            NextMessage::Long(long) => self.call.count_sent(long.byte_len()),
            NextMessage::End(_) | NextMessage::Pending => {}
        }
        taken
    }

    /// The queue of the responses.
    pub fn sink(&self) -> &Sink {
        &self.sink
    }

    /// See [`Caller::responses`].
    pub fn response_memory(&self) -> &Arc<ResponseMemory> {
        self.call.caller().responses()
    }

    /// Begins to send one of its long messages.
    pub fn open(&self, message: LongMessage) -> Window {
        Window::open(message, self.response_memory(), Some(self.sink.clone()))
    }

    /// Counts the call as handled in the metrics, and returns its status. `end` is the result from [`Self::take`].
    pub fn end(mut self, end: Result<(), Error>) -> Status {
        let status = end.map_or_else(Status::from, |()| Status::OK);
        self.call.count_end(status.code);
        status
    }
}

/// Awaits a call that may block indefinitely, such as a request for a lock. Fails early if the member stops.
async fn until_stopped<D>(
    thread: &NetThread<D>,
    call: impl Future<Output = Result<Reply, Error>>,
) -> Result<Reply, Error> {
    let mut stopping = thread.stopping.clone();
    tokio::select! {
        biased;
        answer = call => answer,
        _ = stopping.wait_for(|stop| *stop) => Err(Error::Stopped),
    }
}

/// Refuses a message that is too large for its receiver, which would close the whole connection.
fn check_sendable(bytes: usize, bytes_max: usize) -> Result<(), Error> {
    if bytes > bytes_max { Err(Error::ResponseTooLarge(bytes, bytes_max)) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_that_receivers_refuse_is_not_sent() {
        let max = limits::RESPONSE_BYTES_MAX;
        assert_eq!(check_sendable(max, max), Ok(()));
        let status = Status::from(check_sendable(max + 1, max).expect_err("too large"));
        assert_eq!(status.code, 8);
        assert_eq!(status.text, "grpc: trying to send message larger than max (2147483648 vs. 2147483647)");
    }

    #[tokio::test]
    async fn the_longest_timeout_can_be_waited_for() {
        let deadline = Instant::now() + TIMEOUT_MAX;
        assert!(timeout_at(deadline.into(), std::future::pending::<()>()).now_or_never().is_none());
    }
}
