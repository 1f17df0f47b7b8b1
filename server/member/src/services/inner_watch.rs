//! A watch that the server opens for its own use. The Lock and Election services use it to wait for changes of keys.
//!
//! Each thread that serves clients has a watch [`Engine`], which delivers events to watchers. An `InnerWatch` opens a
//! stream in that engine just as a client would, and decodes the responses. So it needs no code of its own to deliver
//! events, to read past events or to handle compactions. An `InnerWatch` checks no permissions: the calling service
//! must have checked that the client may read the watched range.

use std::cell::RefCell;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;

use bytes::Bytes;
use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::watch_request::RequestUnion;
use daymark_core::error::Error;
use daymark_core::request::{NextMessage, Sink};
use daymark_state::watch::{Engine, StreamId};
use prost::Message;

use super::INNER_WATCH_BYTES_MAX;

/// A watch stream with a single watcher. Dropping the `InnerWatch` closes the stream.
pub struct InnerWatch {
    engine: Rc<RefCell<Engine>>,
    stream: StreamId,
    sink: Sink,
}

impl InnerWatch {
    /// Opens a stream in `engine` and creates the watcher that `create` describes.
    pub fn open(engine: Rc<RefCell<Engine>>, create: pb::WatchCreateRequest) -> Self {
        let sink = Sink::new(INNER_WATCH_BYTES_MAX);
        let stream = engine.borrow_mut().open(sink.clone());
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        engine.borrow_mut().handle_request(stream, request);
        Self { engine, stream, sink }
    }

    /// Waits for the next response that has events. Returns `None` after the watch has ended, for example because its
    /// history was compacted; the caller may then open a new watch. Fails with [`Error::TooManyWatchers`] if the engine
    /// refused to create the watcher.
    pub async fn next(&self) -> Result<Option<pb::WatchResponse>, Error> {
        while let Some(response) = self.take().await.and_then(|message| pb::WatchResponse::decode(message).ok()) {
            if response.canceled {
                // A watch of this kind is refused only if there are too many watchers.
                return if response.created { Err(Error::TooManyWatchers) } else { Ok(None) };
            }
            if !response.events.is_empty() {
                return Ok(Some(response));
            }
        }
        Ok(None)
    }

    async fn take(&self) -> Option<Bytes> {
        let next = poll_fn(|context| match self.sink.take(context.waker()) {
            NextMessage::Pending => Poll::Pending,
            next => Poll::Ready(next),
        });
        match next.await {
            NextMessage::Message(parts) => Some(parts.concat().into()),
            NextMessage::Long(long) => long.read_whole().await.ok(),
            NextMessage::End(_) | NextMessage::Pending => None,
        }
    }
}

impl Drop for InnerWatch {
    fn drop(&mut self) {
        // The engine never runs the future that owns this, so it is not borrowed now.
        self.engine.borrow_mut().close(self.stream);
    }
}
