//! The fast path of linearizable reads in a cluster of one member. Such a read needs no confirmation by a quorum. The
//! module `status` opens the [`ReadGate`] while this member leads alone, and `Handle::read_barrier_now` gets the read
//! index from the gate.

use std::sync::atomic::{AtomicU64, Ordering};

/// Holds a fixed read index while this member leads and there is no other member. The gate is then called open, and a
/// read index costs one atomic load. While the gate is closed, reads go through the module `read_barrier`.
///
/// # Why this is linearizable
///
/// A leader begins its term with a blank entry. Once that entry is committed, the gate holds the entry's index, `b`.
/// The published state is the applied state that readers can see. Consider a write that was acknowledged before the
/// read began. There are two cases:
///
/// - The write was acknowledged in the current term. Only this member acknowledges writes, and it publishes each write
///   first. So the published state contains the write.
/// - The write was acknowledged in an earlier term. Then the write was in the log of this member, the only voter,
///   before `b` was appended. So a state that has applied `b` contains the write.
///
/// Hence a published state that has reached `b` contains every acknowledged write, and a read waits for `b` only in the
/// moments after a start. Nobody else can lead meanwhile, because an election needs the vote of this member.
///
/// The argument fails with the first log entry that names another member, even a learner: that member receives entries,
/// and may show a write to its clients before this member does. So [`close_at`](Self::close_at) is called before such
/// an entry is appended. The gate opens again once a committed membership contains only this member. Writes that other
/// members have acknowledged come before that membership in the log, so the gate then holds the larger of `b` and the
/// index of that membership.
#[derive(Default)]
pub struct ReadGate {
    /// The read index + 1; 0 while the gate is closed.
    open_from: AtomicU64,
    /// Index of the last entry that named another member + 1; 0 if there was none.
    closed_at: AtomicU64,
}

impl ReadGate {
    /// Opens the gate, unless an entry after `membership_index` names another member. Called when this member leads,
    /// its blank entry at `blank_index` is committed, and the committed membership at `membership_index` contains only
    /// this member.
    pub(crate) fn open(&self, blank_index: u64, membership_index: u64) {
        let is_alone = || membership_index >= self.closed_at.load(Ordering::SeqCst);
        if is_alone() {
            self.open_from.store(blank_index.max(membership_index) + 1, Ordering::SeqCst);
            // `close_at` may have run between the two lines above; its store must win.
            if !is_alone() {
                self.close();
            }
        }
    }

    /// Closes the gate until the next call of [`open`](Self::open).
    pub(crate) fn close(&self) {
        self.open_from.store(0, Ordering::SeqCst);
    }

    /// Closes the gate, because an entry that names another member is about to be appended at `index`. Only a later
    /// membership that contains just this member can open the gate again.
    pub(crate) fn close_at(&self, index: u64) {
        self.closed_at.fetch_max(index + 1, Ordering::SeqCst);
        self.close();
    }

    pub(crate) fn is_open(&self) -> bool {
        self.index().is_some()
    }

    /// The index that the published state must have reached for a linearizable read; `None` while the gate is closed.
    pub(crate) fn index(&self) -> Option<u64> {
        self.open_from.load(Ordering::Acquire).checked_sub(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gate_is_closed_until_the_other_member_is_removed() {
        let gate = ReadGate::default();
        assert_eq!(gate.index(), None);
        gate.open(0, 0);
        assert_eq!(gate.index(), Some(0));
        gate.close();
        assert_eq!(gate.index(), None);
        gate.open(4, 0);
        gate.close_at(6);
        assert_eq!(gate.index(), None);
        for membership_index in [0, 6] {
            gate.open(5, membership_index);
            assert_eq!(gate.index(), None);
        }
        gate.open(5, 9);
        assert_eq!(gate.index(), Some(9), "others have acknowledged writes before the entry that removed them");
    }
}
