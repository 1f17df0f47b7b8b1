//! The request and response bodies of all HTTP traffic other than gRPC: health checks, metrics, the JSON gateway and
//! the web console. The code that answers these requests reads a [`RequestBody`] and returns a [`ResponseBody`], so the
//! same code serves both HTTP/1 and HTTP/2.

use std::cell::Cell;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use daymark_core::error::Error;
use futures_util::stream::{self, LocalBoxStream};
use futures_util::{Stream, StreamExt};
use http_body_util::BodyStream;
use hyper::body::{Body, Frame, Incoming};

use crate::http2::RecvWindow;

/// The body of a request.
pub(crate) struct RequestBody {
    /// The pieces in which it arrives. An error means that the client has disconnected.
    pub pieces: LocalBoxStream<'static, Result<Bytes, Error>>,
    /// The length that the client has announced.
    pub length: Option<u64>,
    /// Only HTTP/2 has one. Other clients are held back by not reading.
    pub window: Option<RecvWindow>,
}

impl RequestBody {
    pub fn new(pieces: impl Stream<Item = Result<Bytes, Error>> + 'static, length: Option<u64>) -> Self {
        Self { pieces: pieces.boxed_local(), length, window: None }
    }
}

/// Converts the body of an HTTP/1 request from hyper's type to a [`RequestBody`]. Trailers are discarded. The flag
/// tells whether hyper has read the body to its end.
pub(crate) fn pieces(body: Incoming) -> (RequestBody, Rc<Cell<bool>>) {
    let has_ended = Rc::new(Cell::new(body.is_end_stream()));
    let length = body.size_hint().exact();
    let (flag, mut frames) = (has_ended.clone(), BodyStream::new(body));
    let pieces = stream::poll_fn(move |cx| {
        loop {
            let frame = ready!(frames.poll_next_unpin(cx));
            has_ended.set(frame.is_none() || frames.is_end_stream());
            return Poll::Ready(match frame.map(|frame| frame.map(Frame::into_data)) {
                Some(Ok(Ok(data))) => Some(Ok(data)),
                Some(Ok(Err(_trailers))) => continue,
                Some(Err(_)) => Some(Err(Error::Canceled)),
                None => None,
            });
        }
    });
    (RequestBody::new(pieces, length), flag)
}

/// The largest piece of a response body. Over HTTP/1, the lines of a stream are not cut into pieces.
const PIECE_BYTES_MAX: usize = daymark_core::limits::ANSWER_PROGRESS_BYTES;

/// The body of a response.
pub(crate) enum ResponseBody {
    /// A short body, such as an error message, or the JSON response to a unary call.
    Whole(Bytes),
    /// A long response, or that to a streaming call, with one message on each line. `rest` goes on only when the client
    /// reads. `text` is what is left of its last item.
    Stream { text: Bytes, rest: TextStream },
}

/// An extension of the response to a call that may have changed something. It is not dropped to free memory, because its
/// client cannot ask again.
#[derive(Clone)]
pub(crate) struct OfWrite;

/// Pieces of text. None is empty or goes beyond the end of a line. After an error, the response must look broken.
pub(crate) type TextStream = LocalBoxStream<'static, Result<Bytes, Error>>;

impl ResponseBody {
    /// Takes the next piece to send. Returns `None` at the end of the body.
    pub fn poll_piece(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Error>> {
        let text = match self {
            Self::Whole(text) => text,
            Self::Stream { text, rest } => {
                if text.is_empty() {
                    *text = ready!(rest.poll_next_unpin(cx)).transpose()?.unwrap_or_default();
                }
                text
            }
        };
        Poll::Ready(Ok(next_piece(text, PIECE_BYTES_MAX)))
    }

    /// The number of bytes that are left to send; `None` for a stream.
    pub fn length(&self) -> Option<u64> {
        match self {
            Self::Whole(bytes) => Some(bytes.len() as u64),
            Self::Stream { .. } => None,
        }
    }
}

/// Removes up to `bytes_max` bytes from the front of `text` and returns them, or `None` if `text` is empty. The bytes
/// are copied, so that a piece that waits to be sent does not keep the whole text in memory.
pub(crate) fn next_piece(text: &mut Bytes, bytes_max: usize) -> Option<Bytes> {
    let length = text.len().min(bytes_max);
    (length > 0).then(|| Bytes::copy_from_slice(&text.split_to(length)))
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use futures_util::stream;

    use super::*;

    #[test]
    fn long_bodies_are_written_in_pieces() {
        let text: Bytes = (0..250_000_u32).flat_map(u32::to_le_bytes).collect();
        let rest = stream::iter([text.slice(..900_000), text.slice(900_000..)].map(Ok)).boxed_local();
        for mut body in [ResponseBody::Whole(text.clone()), ResponseBody::Stream { text: Bytes::new(), rest }] {
            let (mut cx, mut written) = (Context::from_waker(Waker::noop()), Vec::new());
            while let Poll::Ready(Ok(Some(piece))) = body.poll_piece(&mut cx) {
                assert!(piece.len() <= PIECE_BYTES_MAX, "{} bytes", piece.len());
                written.extend_from_slice(&piece);
            }
            assert!(written == text, "it is the same text");
        }
    }
}
