//! Puts the leader's clock into the log. Before its first batch of each second and of each term, a leader appends a
//! *stamp*: a batch of its own, whose commands the server makes. So the entries of a term have the time of the last
//! stamp before them, on every member, and a log without writes gets no stamps.
//!
//! The stamp is an entry of its own because a member that has forwarded a batch expects to find it unchanged.

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use crate::batch::{BATCH_HEADER_BYTES, ProposeError, RefusalHandler, SealedBatch};

/// The server's part of the stamps.
#[derive(Copy, Clone)]
pub struct Clock {
    /// Returns the present time, in seconds since 1970.
    pub unix_secs: fn() -> u64,
    /// Encodes the commands of the stamp for a term and a time.
    pub stamp: fn(u64, u64) -> Vec<u8>,
}

/// Decides when a stamp is due.
#[derive(Default)]
pub(crate) struct Stamps {
    /// Without a clock there are no stamps.
    pub clock: OnceLock<Clock>,
    /// The term and the time of the last stamp.
    last: Mutex<(u64, u64)>,
}

impl Stamps {
    /// The stamp that has to precede a batch which is appended now in `term`, if one is due.
    pub fn due(&self, term: u64) -> Option<SealedBatch> {
        let clock = self.clock.get()?;
        let now = (term, (clock.unix_secs)());
        if std::mem::replace(&mut *self.last.lock(), now) == now {
            return None;
        }
        // No member has the id 0, so none waits for this batch.
        SealedBatch::from_payload([&[0; BATCH_HEADER_BYTES][..], &(clock.stamp)(term, now.1)].concat().into())
    }
}

impl RefusalHandler for Stamps {
    fn refused(self: Arc<Self>, _: u64, _: ProposeError) {
        *self.last.lock() = (0, 0);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    #[test]
    fn a_stamp_is_due_in_each_second_and_term() {
        static NOW: AtomicU64 = AtomicU64::new(7);
        let stamps = Arc::new(Stamps::default());
        let due = |term| stamps.due(term).map(|stamp| stamp.commands().to_vec());
        assert_eq!(due(1), None);
        let stamp = |term: u64, secs: u64| vec![term as u8, secs as u8];
        stamps.clock.get_or_init(|| Clock { unix_secs: || NOW.load(Ordering::Relaxed), stamp });
        assert_eq!([due(1), due(1), due(2)], [Some(vec![1, 7]), None, Some(vec![2, 7])]);
        NOW.store(8, Ordering::Relaxed);
        assert_eq!([due(2), due(2)], [Some(vec![2, 8]), None]);
        stamps.clone().refused(0, ProposeError::NoLeader);
        assert_eq!(due(2), Some(vec![2, 8]));
    }
}
