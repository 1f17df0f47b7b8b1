//! The interface between the HTTP/2 server and the code that answers requests (gRPC and the HTTP endpoints). For each
//! request, the connection calls [`Service::begin`] with the headers and the [`Body`]. The service either returns a
//! future of the complete [`Answer`], as for a unary gRPC call, or streams the response from a task of its own.

use std::future::Future;
use std::rc::Rc;
use std::time::Instant;

use bytes::Bytes;

use super::head::Head;
use super::stream::{ConnectionHandle, Pipe, RecvStream, SendStream, ServedBy};
use crate::error::Error;

/// Serves the streams of one connection.
pub(crate) trait Service {
    /// Begins to serve a request with the headers `head`, which arrived at `received_at`.
    ///
    /// Returns the future of the response. The connection polls it, and drops it if the client cancels the request.
    /// Returns `None` if the service has refused the request ([`Body::refuse`]) or answers it from a task
    /// ([`Body::open`]).
    fn begin(
        &self,
        head: &Head,
        body: Body<'_>,
        received_at: Instant,
    ) -> Option<impl Future<Output = Answer> + 'static>;

    /// Returns the encoded headers of a response that reports `error` and has no body. The connection sends them in
    /// place of an [`Answer`] that has to wait for the client, if there is no memory to keep it.
    fn error_head(error: Error) -> Vec<u8>;

    /// Returns encoded trailers that report `error`. The connection ends a response with them if the client does not
    /// read it.
    fn error_trailers(error: Error) -> Vec<u8>;
}

/// The complete response to a unary call. Headers and trailers are already HPACK-encoded, by `put_field`.
pub(crate) enum Answer {
    /// A response that consists only of headers, such as a gRPC error.
    Head(Vec<u8>),
    /// A response with headers (`head`), a body (`data`) and trailers.
    Message {
        head: &'static [u8],
        data: Bytes,
        trailers: &'static [u8],
        /// Whether the call has changed no data. If so, an error may replace this response when memory is short.
        only_reads: bool,
    },
}

/// The body of a new request, as far as it has been received. The service consumes it with [`Self::take`],
/// [`Self::refuse`], [`Self::receive`] or [`Self::open`].
pub(crate) struct Body<'a> {
    pub(super) connection: &'a Rc<ConnectionHandle>,
    /// The id of the request's stream.
    pub(super) stream: u32,
    pub(super) received: Bytes,
    /// Whether `received` is the whole body.
    pub(super) is_complete: bool,
}

impl Body<'_> {
    /// The whole body, if it has been received.
    pub fn whole(&self) -> Option<&[u8]> {
        self.is_complete.then_some(&*self.received)
    }

    /// Takes the body, which then stops counting against the flow-control windows. Call this only if [`Self::whole`] is
    /// `Some`.
    pub fn take(self) -> Bytes {
        self.connection.streams.borrow_mut().release(self.stream, self.received.len());
        self.received
    }

    /// Refuses the request with a response that consists only of these header fields.
    pub fn refuse(self, fields: &[u8]) {
        self.connection.streams.borrow_mut().send_head(self.stream, fields, true);
    }

    /// Returns the body as a stream, for a unary call whose body may still be arriving.
    pub fn receive(self) -> RecvStream {
        RecvStream::new(self.pipe())
    }

    /// Returns the body and the response as streams, for a task that serves the request. With
    /// `receives_after_response`, the client may keep sending after the response has ended, and the stream is not
    /// reset. This is for clients that read no response before they have sent their whole request.
    pub fn open(self, receives_after_response: bool) -> (RecvStream, SendStream) {
        let pipe = self.pipe();
        if receives_after_response {
            self.connection.streams.borrow_mut().receive_to_end(self.stream);
        }
        (RecvStream::new(pipe.clone()), SendStream::new(pipe))
    }

    fn pipe(&self) -> Rc<Pipe> {
        let pipe = Pipe::new(self.connection, self.stream);
        pipe.push(&self.received, self.is_complete);
        if let Some(served_by) = self.connection.streams.borrow_mut().owner_mut(self.stream) {
            *served_by = ServedBy::Task(pipe.clone());
        }
        pipe
    }
}
