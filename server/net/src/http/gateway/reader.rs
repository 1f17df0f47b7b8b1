//! Reads the body of a request to the JSON gateway and yields its JSON objects ("documents") as encoded protobuf
//! messages. The gateway creates a [`Reader`] for each call, and takes from it either one message or a stream of
//! messages.
//!
//! The reader limits the size of each document. Its buffered bytes also count against a shared memory limit,
//! [`PartialRequests`]. That limit covers all request bodies that are still arriving.

use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use daymark_core::error::{Code, Error};
use futures_util::{Stream, StreamExt, stream};
use prost_reflect::MessageDescriptor;

use super::INLINE_BYTES_MAX;
use super::document::Documents;
use super::parse::parse;
use crate::grpc::status::Status;
use crate::http::body::RequestBody;
use crate::http2::RecvWindow;
use crate::partial_requests::{
    PARTIAL_REQUEST_OVERHEAD_BYTES, PartialRequest, PartialRequests, Received, SMALL_BYTES_MAX, UNASKED_BYTES_MAX,
};

/// How many bytes a document may have for each byte of its message. Base64 takes four thirds of a byte, names and
/// quotes take the rest.
const BYTES_PER_MESSAGE_BYTE: usize = 2;

/// Reads the request messages of one call from its HTTP body.
pub(crate) struct Reader {
    body: RequestBody,
    documents: Documents,
    message: MessageDescriptor,
    message_bytes_max: usize,
    request: PartialRequest,
    /// For a call with one message, the memory that it takes in addition to the buffered body. `None` for a stream.
    own_bytes: Option<usize>,
    /// How much of the body has arrived, while such a call may still need a grant.
    received_bytes: Option<usize>,
    waits_for_end: bool,
    has_ended: bool,
}

impl Reader {
    /// Creates a reader for messages of the type `message`, each at most `message_bytes_max` bytes long as protobuf.
    /// `all` is the memory limit that the requests of this thread share. If `waits_for_end` is true, [`Self::only`]
    /// reads the body to its end, so that the connection can be reused. `waits_for_end` is false for a WebSocket, whose
    /// body stays open.
    pub fn new(
        body: RequestBody,
        message: MessageDescriptor,
        message_bytes_max: usize,
        all: Rc<PartialRequests>,
        waits_for_end: bool,
    ) -> Self {
        let documents = Documents::new(document_bytes_max(message_bytes_max));
        let request = PartialRequest::new(all);
        Self {
            body,
            documents,
            message,
            message_bytes_max,
            request,
            own_bytes: None,
            received_bytes: None,
            waits_for_end,
            has_ended: false,
        }
    }

    /// Reads the request of a call that takes one message. A body without a document yields the empty message.
    /// Documents after the first are ignored.
    pub async fn only(mut self) -> Result<Received, Status> {
        self.own_bytes = Some(PARTIAL_REQUEST_OVERHEAD_BYTES);
        self.received_bytes = Some(0);
        self.request.join(self.body.window.as_ref().map(RecvWindow::fix).unwrap_or_default());
        let message = self.next().await;
        // Also after an error, because some clients read no refusal before they have sent their whole request.
        self.let_in();
        let message = message?.unwrap_or_default();
        // The message takes memory until the end of the body.
        self.own_bytes = Some(PARTIAL_REQUEST_OVERHEAD_BYTES + message.len());
        // The rest is ignored, but the connection can only be used again once it has been read.
        while self.waits_for_end && !self.has_ended {
            self.documents = Documents::new(0);
            if self.receive().await.is_err() {
                break;
            }
        }
        // The bytes are counted as a request now, and must not also hold the window of the connection.
        drop(self.body);
        Ok(self.request.admit(message).await?)
    }

    /// Returns the request messages of a bidirectional call as a stream. As in etcd's gateway, a malformed document
    /// ends this stream without an error. The stream yields an error only if the client has disconnected.
    pub fn messages(self) -> impl Stream<Item = Result<Bytes, Error>> + 'static {
        stream::unfold(Some(self), |reader| async {
            let mut reader = reader?;
            match reader.next().await {
                Ok(Some(message)) => Some((Ok(message), Some(reader))),
                Ok(None) => None,
                Err(status) if status == Error::Canceled.into() => Some((Err(Error::Canceled), None)),
                Err(status) => {
                    tracing::debug!(reason = &*status.text, "a gateway stream accepts no more requests");
                    None
                }
            }
        })
    }

    /// The next message; `None` at the end of the body.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            if let Some(document) = self.documents.next()? {
                let message = self.parse(document).await;
                self.request.on_message();
                return message.map(Some);
            }
            match self.has_ended {
                true if self.documents.held_bytes() > 0 => {
                    return Err(Status::new(Code::InvalidArgument, "invalid JSON: it ends too early"));
                }
                true => return Ok(None),
                false => self.receive().await?,
            }
        }
    }

    /// Receives the next piece of the body.
    async fn receive(&mut self) -> Result<(), Status> {
        let waiting = self.own_bytes.unwrap_or(0) + self.documents.held_bytes();
        let chunk = poll_fn(|cx| {
            // Over HTTP/2, what arrives without a grant has to be read, or it would fill the window of the connection.
            let may_read = self.poll_grant(cx).is_ready() || self.body.window.is_some();
            match if may_read { self.body.pieces.poll_next_unpin(cx) } else { Poll::Pending } {
                Poll::Pending => self.request.poll_wait(waiting, cx).map(|error| Some(Err(error))),
                chunk => chunk,
            }
        });
        match chunk.await.transpose()? {
            Some(chunk) => {
                self.received_bytes = self.received_bytes.map(|bytes| bytes + chunk.len());
                self.documents.push(&chunk);
            }
            None => self.has_ended = true,
        }
        Ok(())
    }

    /// Ready if the client may send more. It needs a grant only once it has sent what it may send unasked.
    fn poll_grant(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(received @ SMALL_BYTES_MAX..) = self.received_bytes else { return Poll::Ready(()) };
        match (&self.body.window, self.body.length) {
            (None, _) if received < UNASKED_BYTES_MAX => {}
            (Some(window), None) if received < UNASKED_BYTES_MAX => window.open(0),
            (_, length) => {
                let bytes = length.unwrap_or(u64::MAX).min(document_bytes_max(self.message_bytes_max) as u64);
                while let Some(allowed_bytes) = ready!(self.request.poll_grant(received, bytes as usize, cx)) {
                    match &self.body.window {
                        _ if allowed_bytes == bytes as usize => self.let_in(),
                        window => window.iter().for_each(|window| window.open(allowed_bytes.saturating_sub(received))),
                    }
                }
            }
        }
        Poll::Ready(())
    }

    /// Lets the client send the rest as fast as it is read.
    fn let_in(&mut self) {
        self.received_bytes = None;
        self.body.window.iter().for_each(RecvWindow::unfix);
    }

    async fn parse(&self, document: Bytes) -> Result<Bytes, Status> {
        let bytes_max = self.message_bytes_max;
        if document.len() <= INLINE_BYTES_MAX {
            return parse(&document, &self.message, bytes_max).map(Bytes::from);
        }
        // A large document would delay the other calls of this thread.
        let message = self.message.clone();
        let parsing = daymark_core::threads::spawn_blocking(move || parse(&document, &message, bytes_max));
        parsing.await.map_err(|_| Error::Stopped)?.map(Bytes::from)
    }
}

fn document_bytes_max(message_bytes_max: usize) -> usize {
    message_bytes_max.saturating_mul(BYTES_PER_MESSAGE_BYTE)
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use futures_util::{FutureExt, poll};

    use super::*;
    use crate::grpc::schema;
    use daymark_core::memory::Use;

    fn message(name: &str) -> MessageDescriptor {
        schema::pool().get_message_by_name(&format!("etcdserverpb.{name}")).expect("a message")
    }

    fn reader(pieces: Vec<Result<&'static str, Error>>, all: &Rc<PartialRequests>) -> Reader {
        let body = RequestBody::new(stream::iter(pieces).map(|piece| piece.map(Bytes::from)), None);
        Reader::new(body, message("LeaseKeepAliveRequest"), 100, all.clone(), true)
    }

    fn run<T>(future: impl Future<Output = T>) -> T {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("runtime").block_on(future)
    }

    #[test]
    fn one_message_is_taken_and_the_rest_is_passed_over() {
        let all = Rc::<PartialRequests>::default();
        for (pieces, wanted) in [
            (vec![], &[][..]),
            (vec![Ok(" \n")], &[]),
            (vec![Ok("{\"I"), Ok("D\":5}"), Ok(" garbage")], &[8, 5]),
            (vec![Ok("{\"ID\":5}{\"ID\":6}"), Ok("x")], &[8, 5]),
        ] {
            assert_eq!(run(reader(pieces, &all).only()).expect("a message").message, wanted);
        }
        let status = run(reader(vec![Ok("{\"ID\""), Err(Error::Canceled)], &all).only()).expect_err("gone");
        assert_eq!(status, Error::Canceled.into());
        assert_eq!(all.bytes(), 0, "whoever is done holds nothing");
    }

    #[test]
    fn a_stream_of_messages_ends_at_what_is_none() {
        let pieces = vec![Ok("{\"ID\":5} {\"ID"), Ok("\":6} {\"ID\":true}"), Ok("{\"ID\":7}")];
        let messages: Vec<_> = run(reader(pieces, &Rc::default()).messages().collect());
        assert_eq!(messages, [Ok(Bytes::from_static(&[8, 5])), Ok(Bytes::from_static(&[8, 6]))]);
    }

    #[test]
    fn who_waits_for_another_message_holds_nothing() {
        let all = Rc::<PartialRequests>::default();
        let mut messages = reader(vec![Ok("{\"ID\":5}")], &all).messages().boxed_local();
        assert_eq!(run(messages.next()), Some(Ok(Bytes::from_static(&[8, 5]))));
        assert_eq!(all.bytes(), 0);
    }

    #[test]
    fn one_message_waits_for_the_end_of_its_body_where_there_is_one() {
        let framed = |waits| {
            let body = RequestBody::new(stream::iter([Ok(Bytes::from("{}"))]).chain(stream::pending()), None);
            Reader::new(body, message("LeaseKeepAliveRequest"), 100, Rc::default(), waits)
        };
        let message = run(async { framed(false).only().now_or_never() });
        assert!(message.is_some_and(|received| received.is_ok_and(|received| received.message.is_empty())));
        assert!(run(async { framed(true).only().now_or_never() }).is_none());
    }

    #[test]
    fn who_says_nothing_gives_way_to_others() {
        run(async {
            let all = Rc::<PartialRequests>::default();
            let body = RequestBody::new(stream::iter([Ok(Bytes::from("{"))]).chain(stream::pending()), None);
            let mut slow =
                Reader::new(body, message("LeaseKeepAliveRequest"), 100, all.clone(), true).only().boxed_local();
            assert!(poll!(&mut slow).is_pending());
            assert_eq!(all.bytes(), PARTIAL_REQUEST_OVERHEAD_BYTES + 1);
            let mut other = PartialRequest::new(all.clone());
            let mut cx = Context::from_waker(Waker::noop());
            assert!(other.poll_wait(Use::PartialRequests.bytes(), &mut cx).is_pending());
            assert_eq!(slow.await.expect_err("it has to go"), Error::BodyStalled.into());
            assert!(reader(vec![Ok("{\"ID\":"), Ok("5}")], &all).only().await.is_ok());
        });
    }

    #[test]
    fn a_large_document_waits_for_memory() {
        run(async {
            let all = Rc::<PartialRequests>::default();
            let others = all.try_admit(usize::MAX / 32).expect("all of it");
            let value = "A".repeat(UNASKED_BYTES_MAX);
            let pieces = [format!("{{\"value\":\"{value}"), "\"}".to_owned()].map(|piece| Ok(Bytes::from(piece)));
            let body = RequestBody::new(stream::iter(pieces), None);
            let mut large = Reader::new(body, message("PutRequest"), 1 << 20, all, true).only().boxed_local();
            assert!(poll!(&mut large).is_pending());
            drop(others);
            assert!(large.await.expect("a message").memory.is_some());
        });
    }

    #[test]
    fn a_message_counts_until_its_body_has_ended() {
        run(async {
            let all = Rc::<PartialRequests>::default();
            let body = RequestBody::new(stream::iter([Ok(Bytes::from("{\"ID\":5}"))]).chain(stream::pending()), None);
            let mut waiting = Reader { body, ..reader(vec![], &all) }.only().boxed_local();
            assert!(poll!(&mut waiting).is_pending());
            assert_eq!(all.bytes(), PARTIAL_REQUEST_OVERHEAD_BYTES + 2);
        });
    }
}
