//! Decides what has become of a command batch that was sent to a leader and has not been committed. The table of pending
//! batches keeps an [`Attempt`] for each such batch, and asks for its [`Verdict`] whenever the commit index advances.
//! `docs/decisions/0034-propose-a-lost-write-again.md` has the whole argument.

use daymark_storage::LogId;

/// The id that a member gives to a connection when it accepts it.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ConnectionId(pub(crate) u64);

/// The way of a batch to the leader.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// This member leads.
    Local,
    /// `number` is this member's name for the connection, and `id` the leader's.
    Connection { number: u64, id: ConnectionId },
}

/// Why a batch that has not been committed waits no longer.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// It will never be committed, so its commands may be proposed again.
    Lost,
    /// Its leader has been replaced, and may have committed it.
    Unknown,
}

/// One sending of a batch. A leader appends the batch only in `term`, and terms never decrease along the log. So each
/// of these two facts ends the part of the log in which the batch can be:
///
/// ```text
///  term   3   3   3 | 4   4          an entry of a later term is committed
///  index 18  19  20 | 21  22         the leader has fenced the connection when its log ended at 20
/// ```
///
/// A member that has seen every committed entry up to there, and has not found its batch, knows that it is lost.
pub(crate) struct Attempt {
    pub(crate) term: u64,
    route: Route,
    /// Whether its connection has ended.
    is_closed: bool,
    bound: Bound,
}

/// Where in the committed log a batch can appear without having been seen.
#[derive(Copy, Clone, PartialEq, Eq)]
enum Bound {
    /// In its term.
    Term,
    /// In its term, and at most at this index.
    Index(u64),
    /// Anywhere: a snapshot has replaced entries that this member has not seen.
    Unprovable,
}

impl Attempt {
    pub(crate) fn new(term: u64, route: Route) -> Self {
        Self { term, route, is_closed: false, bound: Bound::Term }
    }

    /// Records that committed entries were not searched for this batch.
    pub(crate) fn note_skipped_entries(&mut self) {
        self.bound = Bound::Unprovable;
    }

    /// Records that the connection with this number has ended, which may be another one.
    pub(crate) fn note_closed(&mut self, closed: u64) {
        self.is_closed |= matches!(self.route, Route::Connection { number, .. } if number == closed);
    }

    /// The term and the connection, if the connection has ended and a fence would settle the batch.
    pub(crate) fn unfenced(&self) -> Option<(u64, ConnectionId)> {
        let Route::Connection { id, .. } = self.route else { return None };
        (self.is_closed && self.bound == Bound::Term).then_some((self.term, id))
    }

    /// Records that the leader of `term` appends nothing from `connection` after `last_index`.
    pub(crate) fn note_fenced(&mut self, term: u64, connection: ConnectionId, last_index: u64) {
        if self.unfenced() == Some((term, connection)) {
            self.bound = Bound::Index(last_index);
        }
    }

    /// The verdict on a batch that is not among the entries up to `committed`; `None` while it has to wait.
    pub(crate) fn verdict(&self, committed: LogId) -> Option<Verdict> {
        let is_term_over = committed.term > self.term;
        match self.bound {
            Bound::Term => is_term_over.then_some(Verdict::Lost),
            Bound::Index(last) => (is_term_over || committed.index >= last).then_some(Verdict::Lost),
            Bound::Unprovable => is_term_over.then_some(Verdict::Unknown),
        }
    }
}
