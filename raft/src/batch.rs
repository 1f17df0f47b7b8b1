//! Defines command batches. A command is an operation on the replicated state, such as a put. A batch holds the
//! commands that the server proposes together, and becomes one log entry.
//!
//! The server encodes the commands and passes a [`CommandBatch`] to `Handle::propose`. The batch travels as a
//! `Proposal` to the thread "raft", which runs openraft. There the batch gets its [`BatchId`] and becomes a
//! `SealedBatch`, the payload of the log entry. The batch's [`Waiter`] receives the outcome.

use std::any::Any;
use std::fmt;
use std::mem;
use std::sync::Arc;

use bytes::Bytes;

pub use daymark_base::raft_error::ProposeError;

/// Maximum size of a command batch. The server bounds requests far below this, so a larger batch is a bug there. Such a
/// batch is refused, because an entry that does not fit into a segment of the log would stop the member.
pub const BATCH_BYTES_MAX: usize = 32 << 20;

/// Size of the [`BatchId`] in front of the commands. It is part of the log format and must not change.
pub const BATCH_HEADER_BYTES: usize = 16;

/// Stands for the callers that wait for the results of a batch. The server implements this trait.
///
/// Exactly one of three things happens to a waiter: the server's apply thread, which executes committed entries,
/// receives the waiter together with the batch's entry, or [`fail`](Self::fail) is called, or
/// [`hand_back`](Self::hand_back). The trait requires `Any` so that the apply thread can downcast the waiter to the
/// server's concrete type.
pub trait Waiter: Any + Send {
    /// Reports that this member will not deliver results for the batch. May be called on any thread and must not block.
    fn fail(self: Box<Self>, why: ProposeError);
    /// Reports that the batch was lost with a leader or a connection, and will never be committed. `commands` may be
    /// proposed again in a new batch. That is left to the server, which knows which callers still wait. Must not block.
    fn hand_back(self: Box<Self>, commands: Bytes);
    /// Whether all callers have disconnected or timed out. If so, a batch that has not been proposed yet is dropped.
    fn is_given_up(&self) -> bool {
        false
    }
    /// The observer of the batch, if its stages are to be timed.
    fn observer(&self) -> Option<Observer> {
        None
    }
}

/// What has happened to a batch, as the member that proposes it sees it.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Stage {
    /// It is sent to the leader, which is another member.
    Forwarded,
    /// Its entry is queued for this member's log.
    Appended,
    /// Its entry is durable in this member's log. This may come after `Committed`.
    Synced,
    /// This member knows that its entry is committed.
    Committed,
}

/// Is told when a batch reaches a [`Stage`]. It may be called on any thread, and must not block.
pub type Observer = Box<dyn Fn(Stage) + Send>;

/// Commands that are proposed together, encoded by the server.
pub struct CommandBatch {
    /// [`BATCH_HEADER_BYTES`] bytes of space for the batch id, followed by the commands. The log stores this buffer
    /// without copying it.
    pub payload: Vec<u8>,
    /// Waits for the results.
    pub waiter: Box<dyn Waiter>,
}

impl CommandBatch {
    /// Creates a batch from a copy of `commands`, with space for the id in front.
    pub fn copy_of(commands: &[u8], waiter: Box<dyn Waiter>) -> Self {
        Self { payload: [&[0; BATCH_HEADER_BYTES][..], commands].concat(), waiter }
    }
}

/// Identifies a batch across the cluster and across restarts.
///
/// `sequence` starts at a random number with every start of a member and then counts up. A committed entry finds its
/// waiter by this id. Without the random start, an entry that is replayed after a restart could match a waiter of the
/// new run, and the wrong batch would be acknowledged. A match is very unlikely: even if two runs have 2^40 batches
/// each, their sequences overlap with a probability below 2^-22.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash)]
pub struct BatchId {
    /// The member that received the commands and answers them.
    pub member_id: u64,
    /// Unique among the batches of that member.
    pub sequence: u64,
}

impl BatchId {
    fn decode(header: &[u8; BATCH_HEADER_BYTES]) -> Self {
        let both = u128::from_le_bytes(*header);
        Self { member_id: both as u64, sequence: (both >> 64) as u64 }
    }

    fn encode(self) -> [u8; BATCH_HEADER_BYTES] {
        (u128::from(self.member_id) | u128::from(self.sequence) << 64).to_le_bytes()
    }
}

/// A command batch with its id in front: exactly the payload of its log entry, so that neither writing nor reading the
/// log copies it.
#[derive(Clone, PartialEq, Eq)]
pub struct SealedBatch {
    payload: Bytes,
}

impl SealedBatch {
    /// Wraps the payload of a log entry or of a forwarded batch. Returns `None` if it is too short to hold a batch id.
    pub(crate) fn from_payload(payload: Bytes) -> Option<Self> {
        (payload.len() >= BATCH_HEADER_BYTES).then_some(Self { payload })
    }

    pub(crate) fn id(&self) -> BatchId {
        BatchId::decode(self.payload.first_chunk().expect("from_payload checked the length"))
    }

    /// The encoded commands, without the id.
    pub(crate) fn commands(&self) -> Bytes {
        self.payload.slice(BATCH_HEADER_BYTES..)
    }

    /// The id and the commands, as they are stored in the log.
    pub(crate) fn payload(&self) -> Bytes {
        self.payload.clone()
    }

    pub(crate) fn payload_bytes(&self) -> usize {
        self.payload.len()
    }
}

impl fmt::Debug for SealedBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SealedBatch({self})")
    }
}

impl fmt::Display for SealedBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let id = self.id();
        write!(f, "{:x}/{:x} {} B", id.member_id, id.sequence, self.payload.len() - BATCH_HEADER_BYTES)
    }
}

/// Handles a batch that was refused before it entered the leader's log. If the batch comes from this member, the
/// handler is `Pending`, the table of uncommitted batches. If a follower forwarded the batch, the handler is that
/// follower's connection.
pub(crate) trait RefusalHandler: Send + Sync {
    /// Reports that the batch whose [`BatchId`] has this `sequence` was certainly not proposed.
    fn refused(self: Arc<Self>, sequence: u64, why: ProposeError);
}

/// A batch on its way to the thread "raft", where it gets its id. Dropping a proposal fails its waiter with
/// [`ProposeError::Stopped`].
pub(crate) struct Proposal {
    payload: Vec<u8>,
    /// None once the waiter was notified or handed on.
    waiter: Option<Box<dyn Waiter>>,
}

impl Proposal {
    /// Wraps a batch. Fails the waiter and returns `None` if the batch exceeds [`BATCH_BYTES_MAX`].
    pub(crate) fn new(batch: CommandBatch) -> Option<Self> {
        let CommandBatch { mut payload, waiter } = batch;
        assert!(payload.len() >= BATCH_HEADER_BYTES, "a command batch without space for its id");
        if payload.len() > BATCH_BYTES_MAX {
            waiter.fail(ProposeError::TooManyRequests);
            return None;
        }
        // The log keeps the batch in memory for a while, and counts its bytes, not its capacity.
        if payload.capacity() - payload.len() > payload.len() / 4 {
            payload.shrink_to_fit();
        }
        Some(Self { payload, waiter: Some(waiter) })
    }

    /// Writes `id` into the batch. Returns the finished payload and the waiter.
    pub(crate) fn seal(mut self, id: BatchId) -> (SealedBatch, Box<dyn Waiter>) {
        let (mut payload, waiter) = (mem::take(&mut self.payload), self.waiter.take());
        payload[..BATCH_HEADER_BYTES].copy_from_slice(&id.encode());
        let sealed = SealedBatch::from_payload(payload.into()).expect("the header was reserved");
        (sealed, waiter.expect("only taken by functions that consume the proposal"))
    }

    pub(crate) fn payload_bytes(&self) -> usize {
        self.payload.len()
    }

    /// See [`Waiter::is_given_up`].
    pub(crate) fn is_given_up(&self) -> bool {
        self.waiter.as_ref().is_some_and(|waiter| waiter.is_given_up())
    }

    /// Notifies the waiter that the batch is not proposed.
    pub(crate) fn fail(mut self, why: ProposeError) {
        if let Some(waiter) = self.waiter.take() {
            waiter.fail(why);
        }
    }
}

impl Drop for Proposal {
    /// The thread "raft" may stop before it takes the batch from its queue.
    fn drop(&mut self) {
        if let Some(waiter) = self.waiter.take() {
            waiter.fail(ProposeError::Stopped);
        }
    }
}

/// Batches and waiters for the tests of this crate.
#[cfg(test)]
pub(crate) mod testing {
    use parking_lot::Mutex;

    use super::*;

    /// What a waiter was told instead of getting its entry.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(crate) enum Told {
        Failed(ProposeError),
        HandedBack,
    }

    /// The number of each waiter that did not get its entry, and what it was told.
    pub(crate) type Failures = Arc<Mutex<Vec<(u32, Told)>>>;

    /// The number of a waiter whose callers have left.
    pub(crate) const GIVEN_UP: u32 = 77;

    pub(crate) struct TestWaiter(pub(crate) u32, Failures);

    impl Waiter for TestWaiter {
        fn fail(self: Box<Self>, why: ProposeError) {
            self.1.lock().push((self.0, Told::Failed(why)));
        }
        fn hand_back(self: Box<Self>, _commands: Bytes) {
            self.1.lock().push((self.0, Told::HandedBack));
        }
        fn is_given_up(&self) -> bool {
            self.0 == GIVEN_UP
        }
    }

    pub(crate) fn batch(commands: &[u8], number: u32, failures: &Failures) -> CommandBatch {
        CommandBatch::copy_of(commands, Box::new(TestWaiter(number, failures.clone())))
    }

    pub(crate) fn proposal(number: u32, failures: &Failures) -> Proposal {
        Proposal::new(batch(b"put", number, failures)).expect("it is small")
    }
}

#[cfg(test)]
mod tests {
    use super::testing::Told::Failed;
    use super::testing::{Failures, batch};
    use super::*;

    #[test]
    fn sealing_copies_nothing_and_frees_spare_capacity() {
        let (failures, id) = (Failures::default(), BatchId { member_id: 3, sequence: 4 });
        for (capacity, is_kept) in [(1000, true), (1200, true), (4000, false)] {
            let mut batch = batch(&[7_u8; 1000 - BATCH_HEADER_BYTES], 0, &failures);
            batch.payload.reserve_exact(capacity - 1000);
            let address = batch.payload.as_ptr();
            let proposal = Proposal::new(batch).unwrap();
            assert!(proposal.payload.capacity() <= 1250, "{}", proposal.payload.capacity());
            let (sealed, _waiter) = proposal.seal(id);
            assert!(!is_kept || sealed.payload().as_ptr() == address, "copied");
            assert_eq!((sealed.id(), &sealed.commands()[..]), (id, &[7; 1000 - BATCH_HEADER_BYTES][..]));
        }
    }

    #[test]
    fn waiters_of_refused_and_dropped_batches_are_notified() {
        let failures = Failures::default();
        assert!(Proposal::new(batch(&vec![0; BATCH_BYTES_MAX], 1, &failures)).is_none(), "too large for the log");
        drop(Proposal::new(batch(b"taken and dropped", 2, &failures)));
        assert_eq!(*failures.lock(), [(1, Failed(ProposeError::TooManyRequests)), (2, Failed(ProposeError::Stopped))]);
    }

    #[test]
    fn the_bytes_of_a_batch_id_are_frozen() {
        let id = BatchId { member_id: 0x0807_0605_0403_0201, sequence: 9 };
        let bytes = [1, 2, 3, 4, 5, 6, 7, 8, 9, 0, 0, 0, 0, 0, 0, 0];
        assert_eq!((id.encode(), BatchId::decode(&bytes)), (bytes, id));
    }
}
