//! The sending side of calls. Each member has a server, the layer above this crate that serves clients. A call is a
//! request from this member's server to another member's server, for example to renew a lease on the leader. Request
//! and answer are opaque bytes here. The other server answers through its implementation of the trait `Calls`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::AsyncWriteExt;

use super::frame;
use super::hello::{self, Hello, Kind, PROTOCOL};
use super::interface::{CallError, CallReply, PeerStream};
use super::message::{Wire, call_outcome, tag};
use super::peers::Peers;
use crate::runtime;

/// How many calls may be in progress on one connection. Further ones fail with [`CallError::Busy`].
pub(crate) const CALLS_MAX: usize = 1024;

/// See [`Handle::call`](crate::Handle::call).
pub(crate) async fn call(
    peers: &Arc<Peers>,
    member_id: u64,
    request: Bytes,
    timeout: Duration,
) -> Result<Bytes, CallError> {
    let context = &peers.context;
    let calling = async {
        if member_id == context.identity.member_id {
            let (reply, answer) = CallReply::channel();
            context.options.calls.serve(member_id, request, reply);
            return answer.await.map_err(|_| CallError::NotServed);
        }
        let unreachable = |why| CallError::Unreachable { member_id, why };
        let connection = peers.peer(member_id).call.connection().await.map_err(unreachable)?;
        if connection.requests_waiting() >= CALLS_MAX {
            return Err(CallError::Busy);
        }
        decode_answer(connection.request(tag::CALL, request).await.map_err(|_| CallError::TimedOut)?)
    };
    runtime::timeout(timeout, calling).await.unwrap_or(Err(CallError::TimedOut))
}

/// Sends one request over `stream` to a member, and returns the answer. This function is for a process that has not
/// joined that member's cluster yet. The member answers with [`Calls::ask`](crate::Calls::ask). The caller needs no
/// running Raft node, only a tokio runtime that has timers and drives `stream`.
pub async fn ask(stream: PeerStream, request: Bytes, timeout: Duration) -> Result<Bytes, CallError> {
    let unreachable = |why: String| CallError::Unreachable { member_id: 0, why };
    let (kind, version) = (Ok(Kind::Ask), String::new());
    let hello = Hello { protocol: PROTOCOL, kind, cluster_id: 0, sender: 0, target: 0, version };
    let asking = async {
        let opened = hello::handshake(stream, &hello).await;
        let (mut reader, mut writer) = opened.map_err(|error| unreachable(error.to_string()))?;
        // The number of the request is 0.
        let frame = frame::encode(tag::CALL, &[&[0; 8][..], &request].concat());
        writer.write_all(&frame).await.map_err(|error| unreachable(error.to_string()))?;
        writer.flush().await.map_err(|error| unreachable(error.to_string()))?;
        match reader.next().await {
            Ok(Some(frame)) if frame.tag == tag::CALLED && frame.payload.len() > 8 => {
                decode_answer(frame.payload.slice(8..))
            }
            Ok(Some(_)) => Err(CallError::NotServed),
            Ok(None) => Err(unreachable("it closed the connection without an answer".into())),
            Err(error) => Err(unreachable(error.to_string())),
        }
    };
    runtime::timeout(timeout, asking).await.unwrap_or(Err(CallError::TimedOut))
}

/// Decodes the answer to a call. The request number in front of it must have been removed.
fn decode_answer(mut answer: Bytes) -> Result<Bytes, CallError> {
    match u8::take(&mut answer) {
        Ok(call_outcome::ANSWERED) => Ok(answer),
        Ok(call_outcome::BUSY) => Err(CallError::Busy),
        _ => Err(CallError::NotServed),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_closed_connection_is_not_taken_for_a_refusal() {
        let (near, mut far) = tokio::io::duplex(1024);
        let accepted =
            hello::Answer { refusal: None, protocol: PROTOCOL, cluster_id: 1, member_id: 2, version: String::new() };
        far.write_all(&accepted.encode()).await.expect("written");
        far.shutdown().await.expect("closed");
        let asked = ask(Box::new(near), Bytes::new(), Duration::from_secs(60)).await;
        assert!(matches!(&asked, Err(CallError::Unreachable { why, .. }) if why.contains("closed")), "{asked:?}");
    }
}
