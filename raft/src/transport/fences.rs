//! Lets a follower end the leader's side of a connection on which it has forwarded batches. When the follower loses such
//! a connection, batches may still be in the network or in the leader's buffers, and could be appended at any time. The
//! follower therefore asks the leader to *fence* the connection. After that the leader's log has all that it will ever
//! get from it.

use std::collections::HashMap;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::attempt::ConnectionId;

/// The connections that can be fenced, by the member that has opened them and their id.
#[derive(Default)]
pub(crate) struct Fences(Mutex<HashMap<(u64, ConnectionId), oneshot::Sender<()>>>);

/// Keeps a connection in [`Fences`] until it is dropped.
pub(crate) struct Fenceable<'a> {
    fences: &'a Fences,
    key: (u64, ConnectionId),
    fenced: oneshot::Receiver<()>,
}

impl Fences {
    /// Registers a connection. This has to happen before `member` learns its id: a connection that is not found counts as
    /// ended.
    pub(crate) fn register(&self, member: u64, id: ConnectionId) -> Fenceable<'_> {
        let (fence, fenced) = oneshot::channel();
        self.0.lock().insert((member, id), fence);
        Fenceable { fences: self, key: (member, id), fenced }
    }

    /// Ends a connection, if it is still open.
    pub(crate) fn fence(&self, member: u64, id: ConnectionId) {
        self.0.lock().remove(&(member, id));
    }
}

impl Fenceable<'_> {
    /// Runs `serve` until the connection is fenced. `serve` makes no further step once [`Fences::fence`] has returned,
    /// because the fence is checked first, and only one task of the Raft node runs at a time.
    pub(crate) async fn serve<T>(mut self, serve: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            _ = &mut self.fenced => None,
            output = serve => Some(output),
        }
    }
}

impl Drop for Fenceable<'_> {
    fn drop(&mut self) {
        self.fences.0.lock().remove(&self.key);
    }
}
