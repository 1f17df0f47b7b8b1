//! The stored rows of bookmarks and their journals, and functions that read them. The apply thread writes the rows.
//! Other threads read the rows, for example to list bookmarks and to send events to clients.
//!
//! A bookmark is a named position from which a client resumes a watch. That client is the bookmark's consumer. It
//! acknowledges events, which moves the bookmark forward. A journal is a copy of the events of one key range. It keeps
//! each event until all of its bookmarks have moved past that event. The lag of a bookmark measures its unacknowledged
//! events. A bookmark that lags too far becomes *lost*, and no watch can resume from it. A tick is a command that
//! carries the leader's time, so that the lag can be limited in seconds. The format of the rows is frozen, see
//! `docs/formats/tables.md`.
//!
//! ```text
//! family meta:  "bookmark/last-id"                              -> the last id of a bookmark or journal
//!               "bookmark/quota"                                -> the quota that bounds all journals together
//!               "bookmark/name/" | name                         -> Record
//!               "bookmark/journal/" | id                        -> JournalRecord
//!               "bookmark/event/" | id | revision | sub-revision -> totals of the journal before it | the event
//! ```

use std::ops::{ControlFlow, RangeInclusive};

use bytes::Bytes;
use daymark_api::daymark::v1::{Bookmark, Lag, bookmark::State, check_position_response::Verdict};
use daymark_storage::Result;
use daymark_storage::backend::Family;
use prost::Message;

use crate::apply::state::rows::{Tables, undecodable};

/// Key of the row with the last id that was given out. The row is missing until the first bookmark is created.
pub const LAST_ID: &[u8] = b"bookmark/last-id";
/// Key of the row with the quota that the last tick has set. The row is missing below format 3.
pub(super) const QUOTA: &[u8] = b"bookmark/quota";
const NAMES: [&[u8]; 2] = [b"bookmark/name/", b"bookmark/name0"];
const JOURNALS: [&[u8]; 2] = [b"bookmark/journal/", b"bookmark/journal0"];
const EVENTS: &[u8] = b"bookmark/event/";

/// Running totals of what a journal has received since it was created. Deleting events does not lower them. The lag of
/// a bookmark is the difference between two such totals. They are negative before the creation of the journal.
#[derive(Copy, Clone, PartialEq, Eq, prost::Message)]
pub struct Totals {
    /// The number of revisions that had an event in the journal's range.
    #[prost(int64, tag = "1")]
    pub revisions: i64,
    /// The encoded size of these events.
    #[prost(int64, tag = "2")]
    pub bytes: i64,
}

/// Identifies an event as the position of a consumer does. Changes of positions are not counted.
#[derive(Copy, Clone, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub struct EventId {
    #[prost(int64, tag = "1")]
    pub revision: i64,
    /// Among the events of the range in that revision, counted from 1. In a position, `u64::MAX` means the last one.
    #[prost(uint64, tag = "2")]
    pub number: u64,
}

/// A stored bookmark.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Record {
    /// The bookmark as the API defines it. Its field `lag` is not stored, see [`Record::with_lag`].
    #[prost(message, required, tag = "1")]
    pub bookmark: Bookmark,
    /// The id of the bookmark's journal; 0 if the bookmark is lost.
    #[prost(int64, tag = "2")]
    pub journal: i64,
    /// The totals of the journal at the revision that the consumer has acknowledged.
    #[prost(message, required, tag = "3")]
    pub acknowledged: Totals,
    /// A tick that finds unacknowledged events sets this field to the journal's newest revision, if the field is 0. The
    /// field returns to 0 when the consumer acknowledges that revision.
    #[prost(int64, tag = "4")]
    pub behind_revision: i64,
    /// The time of the tick that set `behind_revision`, in seconds since 1970. The lag in seconds counts from then.
    #[prost(int64, tag = "5")]
    pub behind_unix_secs: i64,
    /// This many revisions up to the acknowledged one are known to have no event of the range. It is 0 in a row that
    /// 0.5.0 or earlier stored. Members were upgraded at different entries of the log, so their rows may differ in it,
    /// and no outcome of a command may depend on it.
    #[prost(int64, tag = "6")]
    pub empty_revisions: i64,
    /// The last event that was acknowledged, if that is known. A row that 0.6.0 or earlier stored lacks it, so the same
    /// holds as for `empty_revisions`.
    #[prost(message, optional, tag = "7")]
    pub last_acknowledged: Option<EventId>,
}

/// How much of a row of `meta` all members share. That leaves out the last two fields of a [`Record`].
pub fn replicated_len(key: &[u8], row: &[u8]) -> usize {
    let record = key.starts_with(NAMES[0]).then(|| Record::decode(row).ok()).flatten();
    let shared = record.map(|record| Record { empty_revisions: 0, last_acknowledged: None, ..record });
    shared.map_or(row.len(), |shared| shared.encoded_len().min(row.len()))
}

/// The stored description of a journal. The events themselves are separate rows, see [`EventRow`].
///
/// Invariant: there is a row for each event of the journal's range in the revisions `released + 1..=last_revision`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct JournalRecord {
    #[prost(int64, tag = "1")]
    pub id: i64,
    /// The start of the key range.
    #[prost(bytes = "bytes", tag = "2")]
    pub key: Bytes,
    /// The end of the key range, in etcd's notation.
    #[prost(bytes = "bytes", tag = "3")]
    pub range_end: Bytes,
    /// Whether the events include the previous key-value pair.
    #[prost(bool, tag = "4")]
    pub prev_kv: bool,
    /// What the journal has received so far.
    #[prost(message, required, tag = "5")]
    pub totals: Totals,
    /// The revision of the newest event, or the revision at which the journal was created if that is later.
    #[prost(int64, tag = "6")]
    pub last_revision: i64,
    /// The newest revision that all consumers of the journal have acknowledged; `i64::MAX` if no bookmark is left.
    #[prost(int64, tag = "7")]
    pub released: i64,
    /// The event rows before the position (`first_revision`, `first_sub`) have been deleted. A scan starts here, so
    /// that it need not step over RocksDB's tombstones.
    #[prost(int64, tag = "8")]
    pub first_revision: i64,
    /// The sub-revision of that position. A sub-revision numbers the events within one revision.
    #[prost(int64, tag = "9")]
    pub first_sub: i64,
}

impl Record {
    /// Returns the lag above which the bookmark becomes lost. A field that is 0 sets no limit.
    pub fn max_lag(&self) -> Lag {
        self.bookmark.max_lag.unwrap_or_default()
    }

    /// Whether the bookmark holds all events of its range from `revision` on.
    pub fn holds_events_from(&self, revision: i64) -> bool {
        revision > self.bookmark.revision - self.empty_revisions
    }

    /// Decides whether events after `handled`, the position of a consumer, have been acknowledged.
    pub fn verdict(&self, handled: EventId) -> Verdict {
        if self.holds_events_from(handled.revision.saturating_add(i64::from(handled.number == u64::MAX))) {
            return Verdict::Complete;
        }
        match self.last_acknowledged {
            Some(last) if last > handled => Verdict::Skipped,
            Some(_) => Verdict::Complete,
            None => Verdict::Unknown,
        }
    }

    /// Whether the bookmark is lost.
    pub fn is_lost(&self) -> bool {
        self.bookmark.state() == State::Lost
    }

    /// Returns the bookmark as clients see it, with its lag at the time `unix_secs`. `journal` is the bookmark's
    /// journal, or `None` for a lost bookmark.
    pub fn with_lag(&self, journal: Option<&JournalRecord>, unix_secs: i64) -> Bookmark {
        let lag = journal.map_or_else(Lag::default, |journal| Lag {
            revisions: journal.totals.revisions - self.acknowledged.revisions,
            bytes: journal.totals.bytes - self.acknowledged.bytes,
            seconds: if self.behind_revision == 0 { 0 } else { (unix_secs - self.behind_unix_secs).max(0) },
        });
        Bookmark { lag: Some(lag), ..self.bookmark.clone() }
    }

    /// Returns the earliest time, in seconds since 1970, at which a tick would change this bookmark. The result is 0
    /// (at once) if the bookmark lags and no tick has recorded the lag yet. After such a tick, the result is the time
    /// when the bookmark becomes lost. Returns `None` if no tick would change the bookmark.
    pub fn tick_due(&self, journal: &JournalRecord) -> Option<i64> {
        let seconds_max = self.max_lag().seconds;
        match self.behind_revision {
            0 => (journal.totals.revisions > self.acknowledged.revisions).then_some(0),
            _ => (seconds_max > 0).then(|| self.behind_unix_secs.saturating_add(seconds_max).saturating_add(1)),
        }
    }
}

impl JournalRecord {
    /// Whether the journal may still have events that no bookmark needs.
    pub fn has_garbage(&self) -> bool {
        self.first_revision <= self.released.min(self.last_revision)
    }
}

/// One stored event of a journal.
pub struct EventRow<'a> {
    pub revision: i64,
    /// The position of the event within its revision.
    pub sub: i64,
    /// The totals of the journal before this event.
    pub before: Totals,
    /// An encoded watch response that contains only this event.
    pub event: &'a [u8],
}

impl<'a> EventRow<'a> {
    /// Decodes a row from its key and its value.
    pub(super) fn decode(key: &[u8], value: &'a [u8]) -> Result<Self> {
        let number = |bytes: &[u8], at: usize| Some(i64::from_be_bytes(*bytes.get(at..)?.first_chunk()?));
        let decode = || {
            let (revision, sub) = (number(key, EVENTS.len() + 8)?, number(key, EVENTS.len() + 16)?);
            let before = Totals { revisions: number(value, 0)?, bytes: number(value, 8)? };
            Some(Self { revision, sub, before, event: &value[16..] })
        };
        decode().ok_or_else(|| undecodable(key))
    }

    /// Encodes the value of the row. `event_key` makes its key.
    pub(super) fn value(&self) -> Vec<u8> {
        [&self.before.revisions.to_be_bytes(), &self.before.bytes.to_be_bytes(), self.event].concat()
    }
}

/// The key of a bookmark's row.
pub(super) fn name_key(name: &str) -> Vec<u8> {
    [NAMES[0], name.as_bytes()].concat()
}

/// The key of the row that holds a `JournalRecord`.
pub(super) fn journal_key(id: i64) -> Vec<u8> {
    [JOURNALS[0], &id.to_be_bytes()].concat()
}

/// The key of an event's row in the journal with the id `journal`.
pub(super) fn event_key(journal: i64, revision: i64, sub: i64) -> Vec<u8> {
    [EVENTS, &journal.to_be_bytes(), &revision.to_be_bytes(), &sub.to_be_bytes()].concat()
}

/// Reads the bookmark with this name; `None` if it does not exist.
pub fn record(tables: &impl Tables, name: &str) -> Result<Option<Record>> {
    message(tables, &name_key(name))
}

/// Reads the journal with this id; `None` if it does not exist.
pub fn journal(tables: &impl Tables, id: i64) -> Result<Option<JournalRecord>> {
    message(tables, &journal_key(id))
}

fn message<M: Message + Default>(tables: &impl Tables, key: &[u8]) -> Result<Option<M>> {
    tables.meta(key)?.map(|value| M::decode(&value[..]).map_err(|_| undecodable(key))).transpose()
}

/// The records of all bookmarks and journals at one point in time.
pub struct Listing {
    /// The bookmarks, ordered by name.
    pub records: Vec<Record>,
    /// The journals, ordered by id.
    pub journals: Vec<JournalRecord>,
    /// The quota that bounds what all bookmarks hold; 0 if no tick has set one, and negative for no quota.
    pub quota_bytes: i64,
}

impl Listing {
    /// Reads all bookmarks and journals, without the events.
    pub fn read(tables: &impl Tables) -> Result<Self> {
        let records = tables.decoded(Family::Meta, NAMES, |_, value| Record::decode(value).ok())?;
        let journals = tables.decoded(Family::Meta, JOURNALS, |_, value| JournalRecord::decode(value).ok())?;
        let quota = tables.meta(QUOTA)?.map_or(Ok([0; 8]), <[u8; 8]>::try_from).map_err(|_| undecodable(QUOTA))?;
        Ok(Self { records, journals, quota_bytes: i64::from_be_bytes(quota) })
    }

    /// Returns the journal of a bookmark; `None` if the bookmark is lost.
    pub fn journal_of(&self, record: &Record) -> Option<&JournalRecord> {
        self.journals.binary_search_by_key(&record.journal, |journal| journal.id).ok().map(|at| &self.journals[at])
    }

    /// Returns the bookmarks as clients see them, with their lag at the time `unix_secs`.
    pub fn bookmarks(&self, unix_secs: i64) -> impl Iterator<Item = Bookmark> {
        self.records.iter().map(move |record| record.with_lag(self.journal_of(record), unix_secs))
    }

    /// Returns the total size of the events that some consumer has not acknowledged. An event counts once for each
    /// journal that holds it, however many bookmarks share the journal.
    pub fn held_bytes(&self) -> i64 {
        let mut positions: Vec<_> =
            self.records.iter().map(|record| (record.journal, record.acknowledged.bytes, record)).collect();
        positions.sort_unstable_by_key(|(journal, bytes, _)| (*journal, *bytes));
        positions.dedup_by_key(|(journal, ..)| *journal);
        positions.iter().filter_map(|(_, bytes, record)| Some(self.journal_of(record)?.totals.bytes - bytes)).sum()
    }

    /// Whether any journal may still have events that no bookmark needs.
    pub fn has_garbage(&self) -> bool {
        self.journals.iter().any(JournalRecord::has_garbage)
    }

    /// Returns the earliest [`Record::tick_due`] of all bookmarks; `None` if no tick would change any of them.
    pub fn tick_due(&self) -> Option<i64> {
        self.records.iter().filter_map(|record| record.tick_due(self.journal_of(record)?)).min()
    }
}

/// The events of consecutive revisions, read from a journal to be sent to a consumer.
#[derive(Default)]
pub struct Page {
    /// The events, encoded as the repeated field `events` of a watch response.
    pub events: Vec<u8>,
    /// The page has all events up to and including this revision. The next page starts after it.
    pub last_revision: i64,
}

/// Calls `visit` for the events of a journal from the first of `positions` up to the second, until it breaks. A
/// position is a revision and a sub-revision.
pub fn for_each_event(
    tables: &impl Tables,
    journal: i64,
    positions: [(i64, i64); 2],
    mut visit: impl FnMut(EventRow<'_>) -> ControlFlow<()>,
) -> Result<()> {
    let [start, end] = positions.map(|(revision, sub)| event_key(journal, revision, sub));
    let mut read = Ok(());
    tables.scan(Family::Meta, &start, &end, &mut |key, value| {
        EventRow::decode(key, value).map(&mut visit).unwrap_or_else(|error| {
            read = Err(error);
            ControlFlow::Break(())
        })
    })?;
    read
}

impl Page {
    /// Reads the events of `revisions` from the journal with the id `journal`. Stops before the first revision that
    /// does not fit into `bytes_max`; a revision is never split.
    pub fn read(tables: &impl Tables, journal: i64, revisions: RangeInclusive<i64>, bytes_max: usize) -> Result<Self> {
        let mut page = Self { events: Vec::new(), last_revision: *revisions.end() };
        if revisions.is_empty() {
            return Ok(page);
        }
        // The revision that is being read, and the bytes before it.
        let (mut revision, mut whole_bytes) = (0, 0);
        for_each_event(tables, journal, [(*revisions.start(), 0), (revisions.end() + 1, 0)], |row| {
            if row.revision != revision {
                (revision, whole_bytes) = (row.revision, page.events.len());
            }
            if page.events.len() + row.event.len() > bytes_max {
                page.events.truncate(whole_bytes);
                page.last_revision = revision - 1;
                return ControlFlow::Break(());
            }
            page.events.extend_from_slice(row.event);
            ControlFlow::Continue(())
        })?;
        Ok(page)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bookmark_hashes_as_on_a_member_of_0_5_0() {
        let record = Record { journal: 7, behind_unix_secs: 9, ..Record::default() };
        let last_acknowledged = Some(EventId { revision: 5, number: 1 });
        let row = Record { empty_revisions: 300, last_acknowledged, ..record.clone() }.encode_to_vec();
        assert_eq!(row[..replicated_len(b"bookmark/name/a", &row)], record.encode_to_vec());
        assert_eq!(replicated_len(b"auth/user/a", &row), row.len());
    }
}
