//! Defines what the server has to provide so that this crate can talk to other members. The server passes two trait
//! objects in [`PeerOptions`]. A [`Dialer`] opens byte streams, so this crate handles neither addresses nor TLS.
//! [`Calls`] answers calls. A call is a request from another member, and is not a Raft message.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::oneshot;

use crate::runtime::BoxFuture;

/// The stream under a connection to another member: a socket, or TLS over one.
pub trait PeerIo: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> PeerIo for T {}

/// An open stream to another member, before the handshake.
pub type PeerStream = Box<dyn PeerIo>;

/// Opens streams to members. Implemented by the server, which knows their URLs.
pub trait Dialer: Send + Sync + 'static {
    /// Opens a stream to a member. The future must not block, because it runs on the thread "raft" together with
    /// openraft. That thread's runtime has sockets and timers.
    ///
    /// The future has to end by itself. Only the dialer knows its steps, such as a lookup and several addresses, and
    /// one limit for all would let a slow step take the turn of the others. `patience` is the limit for a step that
    /// takes one round trip.
    fn dial(&self, member_id: u64, patience: Duration) -> BoxFuture<io::Result<PeerStream>>;
    /// Reports that a stream did not lead to the member. If the member has another URL or address, that one should get
    /// the first turn next time. The attempt has taken `_took`; others may have failed in the same way meanwhile.
    fn note_dead_end(&self, _member_id: u64, _took: Duration) {}
    /// The ids of the members whose URLs are known. A member that joins a cluster knows some URLs before its log
    /// contains a membership.
    fn members(&self) -> Vec<u64>;
}

/// A member that could not be reached at the last attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unreachable {
    pub member_id: u64,
    /// The reason, with a remedy if there is one.
    pub why: String,
    /// Whether the process at the member's URL answered, but belongs to another cluster.
    pub is_of_other_cluster: bool,
    /// Whether both members work together all the same, over connections that the other one opens.
    pub is_one_way: bool,
}

/// The server's callbacks. They answer calls, and they give this crate facts that only the server knows. The callbacks
/// run on the thread "raft", so no method may block.
pub trait Calls: Send + Sync + 'static {
    /// Handles a request that the member `_from` has sent with [`Handle::call`](crate::Handle::call). The answer goes
    /// to `_reply`, now or later.
    fn serve(&self, _from: u64, _request: Bytes, _reply: CallReply) {}

    /// Answers a request of a process that is not a member yet and knows no cluster id; see [`ask`](crate::ask).
    fn ask(&self, _request: Bytes, _reply: CallReply) {}

    /// Whether a member was removed from the cluster. This member refuses the connections of a removed member, and
    /// gives the removal as the reason.
    fn is_removed(&self, _member_id: u64) -> bool {
        false
    }

    /// Tells apart the histories that go back to one etcd cluster, which have the same ids and similar logs. Members with
    /// different values refuse each other. `None` while this member has no state, and so belongs to no history.
    fn take_over_id(&self) -> Option<u64> {
        None
    }

    /// The name of a member, for log messages.
    fn name_of(&self, _member_id: u64) -> Option<String> {
        None
    }

    /// On a leader: whether its disk has space for a batch of commands that a follower has forwarded. The follower has
    /// checked only its own disk.
    fn has_disk_space_for(&self, _commands: Bytes) -> bool {
        true
    }
}

/// How a member communicates with others.
#[derive(Clone)]
pub struct PeerOptions {
    /// Opens streams to other members.
    pub dialer: Arc<dyn Dialer>,
    /// Answers the calls of other members.
    pub calls: Arc<dyn Calls>,
    /// Daymark's version, for the log messages of other members.
    pub version: String,
}

impl PeerOptions {
    /// Options for a member that always stays alone: dialing fails, and no call is served.
    pub fn none() -> Self {
        Self { dialer: Arc::new(NoPeers), calls: Arc::new(NoPeers), version: String::new() }
    }
}

struct NoPeers;

impl Calls for NoPeers {}

impl Dialer for NoPeers {
    fn dial(&self, _member_id: u64, _patience: Duration) -> BoxFuture<io::Result<PeerStream>> {
        Box::pin(async { Err(io::ErrorKind::NotFound.into()) })
    }

    fn members(&self) -> Vec<u64> {
        Vec::new()
    }
}

/// Sends the answer to a call. If the `CallReply` is dropped unused, the caller gets [`CallError::NotServed`].
#[derive(Debug)]
pub struct CallReply(oneshot::Sender<Bytes>);

impl CallReply {
    /// Creates a `CallReply` and the receiver that gets its answer.
    pub fn channel() -> (Self, oneshot::Receiver<Bytes>) {
        let (reply, answer) = oneshot::channel();
        (Self(reply), answer)
    }

    /// Sends the answer.
    pub fn send(self, reply: Bytes) {
        // An error means that the caller does not wait any more.
        let _ = self.0.send(reply);
    }
}

/// Why a call has no answer. Only [`Unreachable`](Self::Unreachable), [`Busy`](Self::Busy) and
/// [`NotServed`](Self::NotServed) prove that the other member has not acted on the call.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// There is no connection, so nothing was sent. [`ask`](crate::ask) also reports a lost connection this way,
    /// because a question changes nothing. It knows no ids, so `member_id` is 0.
    #[error("member {member_id:x} cannot be reached: {why}")]
    Unreachable { member_id: u64, why: String },
    /// There was no answer in time, or the connection was lost.
    #[error("no answer in time")]
    TimedOut,
    /// Too many calls are in progress.
    #[error("too many calls are under way")]
    Busy,
    /// The other member does not support the request.
    #[error("the other member does not serve this request")]
    NotServed,
    /// This member is stopping.
    #[error("server stopped")]
    Stopped,
}
