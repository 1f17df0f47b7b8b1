//! The interface between the HTTP/2 server and the code that answers requests (gRPC and the HTTP endpoints). For each
//! request, the connection calls [`Service::begin`] with the headers and the [`Body`]. The service either returns a
//! future of the complete [`Answer`], as for a unary gRPC call, or starts a separate task that streams the response.

use std::future::Future;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use daymark_core::error::Error;
use daymark_core::request::{Caller, HangUp};
use daymark_core::window::Window;

use super::head::Head;
use super::stream::{ConnectionHandle, Pipe, RecvStream, SendStream, ServedBy};

/// Serves the streams of one connection.
pub(crate) trait Service {
    /// Begins to serve a request. `head` holds the request's headers, and `received_at` is the time of their arrival.
    /// Requests that follow each other with the same headers usually share one `head`.
    ///
    /// Returns the future of the response. The connection polls the future, and drops it if the client cancels the
    /// request. Returns `None` if the service has refused the request ([`Body::refuse`]) or answers it from a task
    /// ([`Body::open`]).
    fn begin(
        &self,
        head: &Rc<Head>,
        body: Body<'_>,
        received_at: Instant,
    ) -> Option<impl Future<Output = Answer> + 'static>;

    /// With this, the service has the connection closed.
    fn hang_up(&self) -> Arc<HangUp> {
        Arc::default()
    }

    /// Whether the client is a proxy. Its connection must not end because one of its clients cancels many calls.
    fn carries_many_clients(&self) -> bool {
        false
    }

    /// Returns encoded trailers that report `error`. If a client does not read a response, the connection may end that
    /// response with these trailers.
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
        /// What follows `data` in the body.
        rest: Option<Window>,
        trailers: &'static [u8],
        /// Whether the call has changed no stored data. Only then may the response be dropped if nobody reads it.
        only_reads: bool,
        /// For whom the response counts while it waits.
        caller: Rc<Caller>,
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
    /// How long the request has probably waited in the sockets.
    pub lag: Duration,
    /// Whether it has waited behind many other requests.
    pub is_flooded: bool,
}

impl Body<'_> {
    /// The whole body, if all of it has been received.
    pub fn whole(&self) -> Option<&[u8]> {
        self.is_complete.then_some(&*self.received)
    }

    /// Takes the body and returns its bytes to the flow-control windows, so that the client may send more. Call this
    /// only if [`Self::whole`] is `Some`.
    pub fn take(self) -> Bytes {
        self.connection.streams.borrow_mut().release(self.stream, self.received.len());
        self.received
    }

    /// Refuses the request with a response that consists only of the HPACK-encoded headers `fields`.
    pub fn refuse(self, fields: &[u8]) {
        self.connection.streams.borrow_mut().send_head(self.stream, fields, true);
    }

    /// Returns a reader of the body, for a unary call whose body may still be arriving.
    pub fn receive(self) -> RecvStream {
        RecvStream::new(self.pipe())
    }

    /// Returns a reader of the body and a writer of the response, for a task that serves the request. If the response
    /// ends before the request, the server normally resets the stream. With `receives_after_response`, the stream stays
    /// open and the client may keep sending. This option is for clients that read no response before they have sent
    /// their whole request.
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
