//! The gRPC server, on top of the HTTP/2 server. For each gRPC request, the connection calls [`begin`], which parses
//! the headers, has the [`Handler`] serve the call, and produces the response. Daymark implements gRPC itself, because
//! a general gRPC library takes more CPU time for a call than the store does.
//!
//! Reading order: this file begins a call. [`headers`] and [`framing`] read the request. [`call`] serves the call, for
//! both gRPC and the JSON gateway. [`methods`] decodes and encodes the messages, and [`status`] encodes the final
//! status. [`stream`] sends the messages of streaming calls.

pub(crate) mod call;
pub(crate) mod compression;
pub(crate) mod framing;
pub(crate) mod headers;
mod health;
pub(crate) mod kept_keys;
pub(crate) mod methods;
mod reflection;
pub(crate) mod schema;
pub(crate) mod status;
pub(crate) mod stream;
pub mod txn_size;

use std::future::{Ready, ready};
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use daymark_core::error::Error;
use daymark_core::rpc::{Rpc, RpcKind};
use futures_util::future::{Either, LocalBoxFuture};
use futures_util::{FutureExt, StreamExt};

use super::handler::Handler;
use super::http2::{Answer, Body};
use super::partial_requests::Received;
use super::thread::NetThread;
use call::{Call, MessageStream};
use framing::{MessageReader, PREFIX_BYTES};
use headers::{CallHead, Refusal};
use status::{Status, message_head, ok_trailers};

/// The maximum size of a request to gRPC's reflection service. Such a request contains only the name of a file or
/// symbol, and the response repeats the request.
const REFLECTION_REQUEST_BYTES_MAX: usize = 1024;

/// The future of a unary call's request message. It is nearly always ready, because the message arrives together with
/// the headers.
type UnaryMessage = Either<Ready<Result<Received, Error>>, LocalBoxFuture<'static, Result<Received, Error>>>;

/// Begins the gRPC call that a new HTTP/2 stream carries. `head` is what its headers say. The call's timeout starts
/// at `received_at`. `fields` are the headers themselves.
///
/// For a unary call, returns the future of the response, which the connection polls. Returns `None` if the connection
/// has nothing to poll: the request was refused, or it is a streaming call, which runs as a task of its own.
pub(crate) fn begin<D: Handler>(
    thread: &Rc<NetThread<D>>,
    head: Result<CallHead, Refusal>,
    fields: &crate::http2::Head,
    body: Body<'_>,
    received_at: Instant,
) -> Option<impl Future<Output = Answer> + use<D>> {
    let CallHead { rpc, caller, timeout, is_gzip } = match head {
        Ok(head) => head,
        Err(refusal) => {
            body.refuse(&refusal.head());
            return None;
        }
    };
    let header = |name: &str| fields.fields().find(|field| field.0 == name.as_bytes()).map(|field| field.1);
    let trace = thread.options.tracer.as_ref().and_then(|tracer| tracer.sample(header));
    let mut call = Call::open(thread, rpc, caller, timeout, received_at, trace);
    call.set_lag(body.lag);
    if let Err(error) = admit(&*thread.handler, rpc, timeout, &body) {
        body.refuse(&call.refuse(error).head());
        return None;
    }
    let message_bytes_max = thread.options.transport.message_bytes_max;
    let inflater = is_gzip.then(|| thread.inflater.clone());
    let reader = |body| MessageReader::new(body, message_bytes_max, inflater, thread.partial_requests.clone());
    if rpc.kind() != RpcKind::Unary {
        let (body, send) = body.open(false);
        tokio::task::spawn_local(stream::serve(call, messages(rpc, reader(body)), is_gzip, send));
        return None;
    }
    let whole = body.whole().filter(|body| framing::is_whole_message(body, message_bytes_max));
    let message = if let Some(memory) = whole.and_then(|body| thread.partial_requests.try_admit(body.len())) {
        let mut message: Bytes = body.take();
        message.advance(PREFIX_BYTES);
        Either::Left(ready(Ok(Received { message, memory })))
    } else {
        Either::Right(reader(body.receive()).only_message())
    };
    Some(unary(call, message, is_gzip))
}

/// Sheds load before a request is decoded. If the net thread itself is the bottleneck, the queue forms in the sockets, where
/// the handler cannot see it. Like any queue, it may use half of a call's time. Otherwise it would grow until each call
/// begins just before its deadline, and none would finish in time.
#[inline]
fn admit(handler: &impl Handler, rpc: Rpc, timeout: Option<Duration>, body: &Body<'_>) -> Result<(), Error> {
    let time_left = timeout.map(|timeout| timeout.saturating_sub(body.lag));
    let may_be_shed = matches!(rpc, Rpc::Range | Rpc::Put | Rpc::DeleteRange | Rpc::Txn);
    if body.is_flooded && may_be_shed && time_left.is_some_and(|left| left < body.lag) {
        return Err(Error::TooManyRequests);
    }
    handler.admit(rpc, time_left)
}

/// The messages of a streaming call.
fn messages(rpc: Rpc, mut body: MessageReader) -> MessageStream {
    if rpc.kind() == RpcKind::ServerStream {
        let message = body.only_message().map(|received| received.map(|received| received.message));
        return futures_util::stream::once(message).boxed_local();
    }
    if matches!(rpc, Rpc::ReflectionV1 | Rpc::ReflectionV1Alpha) {
        body.accept_at_most(REFLECTION_REQUEST_BYTES_MAX);
    }
    body.boxed_local()
}

#[expect(clippy::manual_async_fn, reason = "an async fn would store its arguments twice")]
fn unary<D: Handler>(mut call: Call<D>, message: UnaryMessage, is_gzip: bool) -> impl Future<Output = Answer> {
    async move {
        let mut answer = call.unary(message).await;
        if is_gzip && let Ok(framed) = answer {
            answer = Box::pin(call.join_rest(framed, compression::DEFLATE_BYTES_MAX)).await;
        }
        match answer {
            Ok(framed) => Answer::Message {
                head: message_head(is_gzip),
                data: if is_gzip { framing::compressed(&framed) } else { framed },
                rest: call.rest.take(),
                trailers: ok_trailers(),
                only_reads: call.only_reads(),
                caller: call.caller().clone(),
            },
            Err(status) => Answer::Head(status.head()),
        }
    }
}

/// Returns the HPACK-encoded trailers of a response that ends with this error.
pub(crate) fn error_trailers(error: Error) -> Vec<u8> {
    Status::from(error).trailers()
}

/// The memory of one unary call.
pub fn call_bytes<D: Handler>() -> usize {
    fn returned<A, B, C, R>(_: impl Fn(A, B, C) -> R) -> usize {
        size_of::<R>()
    }
    returned(unary::<D>)
}
