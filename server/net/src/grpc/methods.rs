//! Converts between the protobuf messages of a call and the request and reply types of the [`Handler`], which serves
//! the call. A unary call uses [`decode`] for its request and [`encode`] for the reply. A streaming call is dispatched
//! by [`serve_stream`].
//!
//! gRPC and the JSON gateway share this code. A new unary method only has to be listed in [`daymark_core::rpc`]; a new
//! streaming method also needs an arm in [`serve_stream`].

use std::rc::Rc;

use bytes::Bytes;
use daymark_core::error::Error;
use daymark_core::request::{Context, Reply, Request, RequestStream, Sink, StreamRequest};
use daymark_core::rpc::Rpc;
use futures_util::StreamExt;
use futures_util::future::LocalBoxFuture;
use prost::Message;

use super::call::MessageStream;
use super::{framing, health, reflection};
use crate::handler::Handler;

/// Returns the error for a method that the API declares but Daymark does not serve.
pub(super) fn not_served(rpc: Rpc) -> Error {
    Error::UnknownMethod(rpc.path().to_owned())
}

/// Decodes the request of the unary method `rpc`. Fails if the message is malformed or the method is not served.
pub(super) fn decode(rpc: Rpc, message: Bytes) -> Result<Request, Error> {
    let decoded = match rpc {
        // These calls may wait for days. Their fields are copied, so that they do not keep the whole received message
        // in memory.
        Rpc::Lock | Rpc::Campaign => Request::decode(rpc, &message[..]),
        _ => Request::decode(rpc, message),
    };
    decoded.ok_or_else(|| not_served(rpc))?.map_err(|error| framing::malformed(&error))
}

/// Encodes a reply as protobuf, with gRPC's five-byte message prefix.
pub(super) fn encode(reply: &Reply) -> Bytes {
    framing::encode_with(reply.encoded_len(), |bytes| match reply {
        Reply::Range(list) => daymark_core::lists::put_list(list, bytes),
        _ => reply.encode(bytes),
    })
}

/// Returns the future that serves a call of the streaming method `rpc`. The future decodes the client's `messages` and
/// sends the replies through `sink`. Returns `None` if `rpc` is not a streaming method that is served.
pub(super) fn serve_stream<D: Handler>(
    handler: &Rc<D>,
    rpc: Rpc,
    context: Context,
    messages: MessageStream,
    sink: Sink,
) -> Option<LocalBoxFuture<'static, ()>> {
    let handler = handler.clone();
    Some(match rpc {
        Rpc::Watch => Box::pin(async move { handler.watch(context, decoded(messages), sink).await }),
        Rpc::BookmarkWatch => Box::pin(async move { handler.watch_bookmark(context, decoded(messages), sink).await }),
        Rpc::LeaseKeepAlive => {
            Box::pin(async move { handler.lease_keep_alive(context, decoded(messages), sink).await })
        }
        Rpc::RangeStream => Box::pin(answer_stream(handler, context, messages, sink, StreamRequest::RangeStream)),
        Rpc::Observe => Box::pin(answer_stream(handler, context, messages, sink, StreamRequest::Observe)),
        Rpc::Snapshot => Box::pin(answer_stream(handler, context, messages, sink, StreamRequest::Snapshot)),
        Rpc::HealthWatch | Rpc::ReflectionV1 | Rpc::ReflectionV1Alpha => Box::pin(async move {
            match handler.admit_builtin(&context, rpc).await {
                Ok(()) if rpc == Rpc::HealthWatch => health::watch(only(messages).await, &sink).await,
                Ok(()) => reflection::serve(decoded(messages), sink).await,
                Err(error) => sink.finish(Err(error)),
            }
        }),
        _ => return None,
    })
}

/// Serves a method with one request and a stream of responses.
async fn answer_stream<D: Handler, M: Message + Default>(
    handler: Rc<D>,
    context: Context,
    messages: MessageStream,
    sink: Sink,
    request: impl FnOnce(M) -> StreamRequest,
) {
    match only(messages).await {
        Ok(message) => handler.stream(context, request(message), sink).await,
        Err(error) => sink.finish(Err(error)),
    }
}

fn decoded<M: Message + Default + 'static>(messages: MessageStream) -> RequestStream<M> {
    messages.map(|message| message.and_then(framing::decode)).boxed_local()
}

/// Decodes the only message of a call. Its fields are copied, because the call may take days and would keep the
/// received bytes.
async fn only<M: Message + Default>(mut messages: MessageStream) -> Result<M, Error> {
    // A transport always sends a message or an error.
    let message = messages.next().await.unwrap_or(Err(Error::Canceled))?;
    framing::decode(&message[..])
}

#[cfg(test)]
mod tests {
    use daymark_api::v3electionpb::CampaignRequest;

    use super::*;

    #[test]
    fn a_waiting_lock_keeps_only_the_memory_of_its_name() {
        // A lock has the same fields, but no value.
        let message = CampaignRequest { name: "name".into(), lease: 7, value: vec![0; 1 << 20].into() };
        let Ok(Request::Lock(lock)) = decode(Rpc::Lock, message.encode_to_vec().into()) else { panic!() };
        let room = lock.name.try_into_mut().expect("nobody else has it").capacity();
        assert!(room < 100, "{room} bytes");
    }
}
