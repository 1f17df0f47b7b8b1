//! The sending side of calls. Each member has a server, the layer above this crate that serves clients. A call is a
//! request from this member's server to another member's server, for example to renew a lease on the leader. Request
//! and answer are opaque bytes here. The other server answers through its implementation of the trait `Calls`.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::AsyncWriteExt;

use super::frame::{self, FrameReader};
use super::hello::{self, Accepted, Answer, HELLO_BYTES_MAX, Hello, Kind, PROTOCOL};
use super::interface::{CallError, CallReply, PeerStream};
use super::message::{Wire, call_outcome, tag};
use super::peers::Peers;
use crate::attempt::ConnectionId;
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
        let shared = &context.shared;
        let _wait = (shared.leadership.view().leader == Some(member_id)).then(|| shared.service.begin_wait());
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
    let hello = Hello { protocol: PROTOCOL, kind, cluster_id: 0, sender: 0, target: 0, version, take_over_id: None };
    let asking = async {
        let opened = hello::handshake(stream, &hello).await;
        let Accepted { mut reader, mut writer, .. } = opened.map_err(|error| unreachable(error.to_string()))?;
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

/// The other end of [`ask`], for a process whose Raft node does not run yet. Answers one short request with the result of
/// `respond`. Closes the connection without an answer if that is `None`, or if the connection has another purpose.
pub async fn answer_ask(stream: PeerStream, respond: impl FnOnce(Bytes) -> Option<Bytes>) -> io::Result<()> {
    let (read, mut writer) = tokio::io::split(stream);
    let mut reader = FrameReader::new(read, HELLO_BYTES_MAX);
    let Some(frame) = reader.next().await.map_err(io::Error::other)? else { return Ok(()) };
    let hello = Hello::decode(&frame).map_err(io::Error::other)?;
    if (hello.protocol, hello.kind) != (PROTOCOL, Ok(Kind::Ask)) {
        return Ok(());
    }
    let accepted = Answer {
        refusal: None,
        protocol: PROTOCOL,
        cluster_id: 0,
        member_id: 0,
        version: String::new(),
        connection_id: ConnectionId(0),
    };
    writer.write_all(&accepted.encode()).await?;
    writer.flush().await?;
    let request = reader.next().await.map_err(io::Error::other)?;
    if let Some(mut request) = request.filter(|frame| frame.tag == tag::CALL && frame.payload.len() >= 8) {
        let number = request.payload.split_to(8);
        if let Some(answer) = respond(request.payload) {
            let payload = [&number[..], &[call_outcome::ANSWERED], &answer[..]].concat();
            writer.write_all(&frame::encode(tag::CALLED, &payload)).await?;
        }
    }
    writer.shutdown().await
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
    async fn a_process_without_raft_can_be_asked() {
        for (request, expected) in [("known", Some("answer")), ("other", None)] {
            let (near, far) = tokio::io::duplex(1024);
            let answering = answer_ask(Box::new(far), |request| (request == "known").then(|| "answer".into()));
            let (asked, answered) =
                tokio::join!(ask(Box::new(near), request.into(), Duration::from_secs(60)), answering);
            answered.expect("served");
            assert_eq!(asked.ok(), expected.map(Bytes::from));
        }
    }

    #[tokio::test]
    async fn a_closed_connection_is_not_taken_for_a_refusal() {
        let (near, mut far) = tokio::io::duplex(1024);
        let accepted = hello::Answer {
            refusal: None,
            protocol: PROTOCOL,
            cluster_id: 1,
            member_id: 2,
            version: String::new(),
            connection_id: ConnectionId(0),
        };
        far.write_all(&accepted.encode()).await.expect("written");
        far.shutdown().await.expect("closed");
        let asked = ask(Box::new(near), Bytes::new(), Duration::from_secs(60)).await;
        assert!(matches!(&asked, Err(CallError::Unreachable { why, .. }) if why.contains("closed")), "{asked:?}");
    }
}
