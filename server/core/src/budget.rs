//! Limits the memory used for replies to clients. A reply counts while it is built and while it waits to be sent.
//!
//! The code that builds or sends a reply holds a [`Share`] of a [`Budget`], which all threads use together. It reports
//! to the share how many bytes the reply needs. If the budget is exhausted, the request fails. A budget is a ceiling:
//! a share that grows also draws on the [`memory`] of the whole process.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::error::Error;
use crate::memory::{self, Pressure};

/// Replies up to this size are sent even if the budget is exhausted. Replies to ordinary writes are smaller.
const NEVER_REFUSED_BYTES: usize = 1 << 10;

/// A limit on the total bytes of all replies in memory, with a count of the bytes in use. The default has no limit.
#[derive(Debug)]
pub struct Budget {
    bytes_max: usize,
    each_bytes_max: usize,
    used: AtomicUsize,
    /// See [`Budget::sent`].
    sent: AtomicUsize,
    /// The budget of which this one is a part.
    whole: Option<Arc<Budget>>,
}

impl Default for Budget {
    fn default() -> Self {
        Self {
            bytes_max: usize::MAX,
            each_bytes_max: usize::MAX,
            used: AtomicUsize::new(0),
            sent: AtomicUsize::new(0),
            whole: None,
        }
    }
}

impl Budget {
    /// Creates a budget that allows `bytes_max` for all replies together, and `each_bytes_max` for a single reply.
    pub fn new(bytes_max: usize, each_bytes_max: usize) -> Arc<Self> {
        Arc::new(Self {
            bytes_max,
            each_bytes_max: each_bytes_max.min(bytes_max),
            used: AtomicUsize::new(0),
            sent: AtomicUsize::new(0),
            whole: None,
        })
    }

    /// Creates a budget for one tenant, who may take all of this one but a quarter, which stays for the others. Its
    /// shares count in both.
    pub fn for_tenant(self: &Arc<Self>) -> Arc<Self> {
        let bytes_max = self.bytes_max - self.bytes_max / 4;
        let each_bytes_max = self.each_bytes_max.min(bytes_max);
        Arc::new(Self {
            bytes_max,
            each_bytes_max,
            used: AtomicUsize::new(0),
            sent: AtomicUsize::new(0),
            whole: Some(self.clone()),
        })
    }

    /// The budget of which this one is a part, or else this one.
    pub fn whole(self: &Arc<Self>) -> &Arc<Self> {
        self.whole.as_ref().unwrap_or(self)
    }

    /// This budget, and the one of which it is a part.
    fn levels(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(self.whole.as_deref())
    }

    fn release(&self, bytes: usize) {
        self.levels().for_each(|level| _ = level.used.fetch_sub(bytes, Ordering::Relaxed));
    }

    /// Returns a share of zero bytes, for a reply that is about to be built.
    pub fn share(self: &Arc<Self>) -> Share {
        Share { budget: self.clone(), bytes: 0, only_reads: false }
    }

    /// Reserves `bytes` for a complete reply that waits to be sent. `only_reads` says that the request has written
    /// nothing. If the bytes do not fit, a read gets the error of [`Share::grow`]. A write gets [`Error::AnswerLost`],
    /// which says that the write has succeeded but its reply is lost. A reply of up to 1 KiB is never refused, because
    /// the state of its HTTP/2 stream takes about as much memory anyway.
    pub fn waiting_share(self: &Arc<Self>, bytes: usize, only_reads: bool) -> Result<Share, Error> {
        let mut share = Share { budget: self.clone(), bytes: 0, only_reads };
        if bytes <= NEVER_REFUSED_BYTES {
            share.grow_unchecked(bytes);
        } else if only_reads {
            share.grow_if(bytes, |_| memory::draw(bytes.min(self.bytes_max / 64)) != Pressure::Critical)?;
        } else if self.used() + bytes <= self.bytes_max.saturating_add(self.bytes_max / 4) {
            share.grow_unchecked(bytes);
        } else {
            // The client must learn that the write has succeeded.
            return Err(Error::AnswerLost);
        }
        Ok(share)
    }

    /// Reserves `bytes` for the reply to an applied write, or fails if that has to wait. Such replies may exceed the
    /// limit by an eighth, so that reads cannot keep them out. [`Self::waiting_share`] allows another eighth, so a reply
    /// that has passed here is not lost between its two shares.
    pub fn write_share(self: &Arc<Self>, bytes: usize) -> Result<Share, Error> {
        let mut share = self.share();
        share.grow_unchecked(bytes);
        let used = self.used();
        let fits = used - bytes <= memory::guaranteed(self.bytes_max)
            || (used <= self.bytes_max.saturating_add(self.bytes_max / 8) && memory::draw(bytes) == Pressure::Low);
        if fits { Ok(share) } else { Err(Error::AnswersTooLarge(self.bytes_max)) }
    }

    /// Whether a read that returns `bytes` should reserve them first, and wait for them if necessary.
    pub fn is_tight(&self, bytes: usize) -> bool {
        let used = self.whole.as_deref().unwrap_or(self).used();
        used > self.bytes_max / 2 || (used > memory::guaranteed(self.bytes_max) && memory::draw(bytes) != Pressure::Low)
    }

    /// A number that changes as long as clients read the replies that wait.
    pub fn sent(&self) -> usize {
        self.sent.load(Ordering::Relaxed)
    }

    /// The limit for all shares together.
    pub fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// The bytes that all shares have reserved together.
    pub fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }
}

/// The bytes that one reply has reserved in a [`Budget`]. Dropping the share releases them.
#[derive(Debug)]
pub struct Share {
    budget: Arc<Budget>,
    bytes: usize,
    /// Whether the request has written nothing.
    only_reads: bool,
}

impl Share {
    /// Whether memory for replies is short. The HTTP/2 server then drops a waiting reply if the client is
    /// not reading from its connection.
    pub fn is_budget_tight(&self) -> bool {
        self.budget.is_tight(0)
    }

    /// Notes that the client has read a part of the reply.
    pub fn note_sent(&self) {
        self.budget.sent.fetch_add(1, Ordering::Relaxed);
    }

    /// The error that the client gets if its reply is dropped unsent. A read gets [`Error::AnswerUnread`], which
    /// invites a retry. A request that may have written gets [`Error::AnswerLost`].
    pub fn error_if_lost(&self) -> Error {
        if self.only_reads { Error::AnswerUnread } else { Error::AnswerLost }
    }

    /// The bytes that this share has reserved.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Reserves `bytes` more. Fails, and leaves the share unchanged, if that would exceed the limit for one reply or
    /// the limit for all replies. Under high pressure, only one large share may grow.
    pub fn grow(&mut self, bytes: usize) -> Result<(), Error> {
        self.grow_if(bytes, |is_alone| match memory::draw(bytes) {
            Pressure::Low => true,
            Pressure::High => is_alone,
            Pressure::Critical => false,
        })
    }

    /// As [`Share::grow`], for a read that can wait and begin again. Unless it is alone, it leaves an eighth of the budget to
    /// complete replies, which cannot wait for their [`Budget::waiting_share`].
    pub fn grow_for_read(&mut self, bytes: usize) -> Result<(), Error> {
        let is_crowded = |level: &&Budget| {
            let used = level.used();
            used > self.bytes && used.saturating_add(bytes) > level.bytes_max - level.bytes_max / 8
        };
        let crowded = self.budget.levels().find(is_crowded).map(Budget::bytes_max);
        match crowded {
            Some(bytes_max) if self.bytes.saturating_add(bytes) <= self.budget.each_bytes_max => {
                Err(Error::AnswersTooLarge(bytes_max))
            }
            _ => self.grow(bytes),
        }
    }

    /// Beyond the guaranteed part of the budget, `has_memory` decides. It is told whether the other shares are small.
    fn grow_if(&mut self, bytes: usize, has_memory: impl Fn(bool) -> bool) -> Result<(), Error> {
        let budget = &self.budget;
        if self.bytes.saturating_add(bytes) > budget.each_bytes_max {
            return Err(Error::AnswerTooLarge(budget.each_bytes_max));
        }
        let mut exceeded = None;
        for level in budget.levels() {
            let before = level.used.fetch_add(bytes, Ordering::Relaxed);
            let used = before.saturating_add(bytes);
            let guaranteed = memory::guaranteed(level.bytes_max);
            if used > guaranteed && (used > level.bytes_max || !has_memory(before - self.bytes <= guaranteed)) {
                exceeded = Some(level.bytes_max);
            }
        }
        if let Some(bytes_max) = exceeded {
            budget.release(bytes);
            return Err(Error::AnswersTooLarge(bytes_max));
        }
        self.bytes += bytes;
        Ok(())
    }

    /// Releases `bytes` of the reserved bytes. Panics if the share has fewer.
    pub fn shrink(&mut self, bytes: usize) {
        assert!(bytes <= self.bytes, "a share returns at most what it has");
        self.bytes -= bytes;
        self.budget.release(bytes);
    }

    /// Reserves `bytes` more without checking the limits. This is for a reply that is already in memory.
    pub fn grow_unchecked(&mut self, bytes: usize) {
        self.budget.levels().for_each(|level| _ = level.used.fetch_add(bytes, Ordering::Relaxed));
        self.bytes += bytes;
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.budget.release(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_leave_memory_for_the_replies_to_writes() {
        let budget = Budget::new(80_000, 80_000);
        let _read = budget.waiting_share(80_000, true).expect("all that reads get");
        let _write = budget.write_share(10_000).expect("an eighth more");
        assert!(budget.write_share(2000).is_err() && budget.waiting_share(2000, true).is_err());
        let _admitted = budget.waiting_share(10_000, false).expect("another eighth");
        assert_eq!(budget.waiting_share(2000, false).err(), Some(Error::AnswerLost));
    }

    #[test]
    fn running_reads_leave_memory_for_a_complete_one() {
        let budget = Budget::new(80_000, 40_000);
        let start = || {
            let mut share = budget.share();
            share.grow_for_read(4000).ok().map(|()| share)
        };
        let running: Vec<_> = std::iter::from_fn(start).collect();
        assert!(running.len() > 10 && budget.waiting_share(10_000, true).is_ok());
        assert_eq!(budget.share().grow_for_read(40_001), Err(Error::AnswerTooLarge(40_000)));
    }

    #[test]
    fn shares_are_bounded_and_return_their_bytes() {
        let budget = Budget::new(100, 60);
        let (mut a, mut b) = (budget.share(), budget.share());
        assert_eq!((a.grow(60), a.grow(1)), (Ok(()), Err(Error::AnswerTooLarge(60))));
        assert_eq!((b.grow(41), b.grow(40)), (Err(Error::AnswersTooLarge(100)), Ok(())));
        assert_eq!(budget.used(), 100);
        b.grow_unchecked(40);
        b.shrink(10);
        assert_eq!((budget.used(), budget.share().grow(1)), (130, Err(Error::AnswersTooLarge(100))));
        drop(b);
        assert_eq!((budget.used(), budget.share().grow(40)), (60, Ok(())));
        drop(a);
        assert_eq!(budget.used(), 0);
    }
}
