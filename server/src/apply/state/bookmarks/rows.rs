//! The rows of bookmarks and their journals, and reads of them. Apply writes them; any thread reads them. The format is
//! frozen, see `docs/formats/tables.md`.
//!
//! ```text
//! family meta:  "bookmark/last-id"                              -> the last id of a bookmark or journal
//!               "bookmark/name/" | name                         -> Record
//!               "bookmark/journal/" | id                        -> JournalRecord
//!               "bookmark/event/" | id | revision | sub-revision -> totals of the journal before it | the event
//! ```

use std::ops::{ControlFlow, RangeInclusive};

use bytes::Bytes;
use daymark_api::daymark::v1::{Bookmark, Lag, bookmark::State};
use daymark_storage::Result;
use daymark_storage::backend::Family;
use prost::Message;

use crate::apply::state::rows::{Tables, undecodable};

/// The row exists from the first bookmark on.
pub const LAST_ID: &[u8] = b"bookmark/last-id";
const NAMES: [&[u8]; 2] = [b"bookmark/name/", b"bookmark/name0"];
const JOURNALS: [&[u8]; 2] = [b"bookmark/journal/", b"bookmark/journal0"];
const EVENTS: &[u8] = b"bookmark/event/";

/// How much a journal has received since it was created.
#[derive(Copy, Clone, PartialEq, Eq, prost::Message)]
pub struct Totals {
    #[prost(int64, tag = "1")]
    pub revisions: i64,
    #[prost(int64, tag = "2")]
    pub bytes: i64,
}

/// A stored bookmark.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Record {
    /// Its lag is not stored.
    #[prost(message, required, tag = "1")]
    pub bookmark: Bookmark,
    /// The id of its journal; 0 if it is lost.
    #[prost(int64, tag = "2")]
    pub journal: i64,
    /// The totals of the journal at the revision of the bookmark.
    #[prost(message, required, tag = "3")]
    pub acknowledged: Totals,
    /// The consumer has lagged behind this revision since `behind_unix_secs`. 0 if no tick has found it lagging.
    #[prost(int64, tag = "4")]
    pub behind_revision: i64,
    #[prost(int64, tag = "5")]
    pub behind_unix_secs: i64,
}

/// A stored journal: the events of one key range that some bookmark has not acknowledged.
///
/// Invariant: it has a row for each event of its range in `released + 1..=last_revision`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct JournalRecord {
    #[prost(int64, tag = "1")]
    pub id: i64,
    #[prost(bytes = "bytes", tag = "2")]
    pub key: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    pub range_end: Bytes,
    #[prost(bool, tag = "4")]
    pub prev_kv: bool,
    #[prost(message, required, tag = "5")]
    pub totals: Totals,
    /// The revision of its newest event, or of its creation.
    #[prost(int64, tag = "6")]
    pub last_revision: i64,
    /// The lowest revision of its bookmarks; `i64::MAX` if none is left.
    #[prost(int64, tag = "7")]
    pub released: i64,
    /// Rows before this revision and sub-revision are deleted. A scan starts here, so that it meets no tombstones.
    #[prost(int64, tag = "8")]
    pub first_revision: i64,
    #[prost(int64, tag = "9")]
    pub first_sub: i64,
}

impl Record {
    /// The bounds on its lag.
    pub fn max_lag(&self) -> Lag {
        self.bookmark.max_lag.unwrap_or_default()
    }

    /// Whether it is lost.
    pub fn is_lost(&self) -> bool {
        self.bookmark.state() == State::Lost
    }

    /// The bookmark as clients see it at the time `unix_secs`. A lost one has no `journal`.
    pub fn with_lag(&self, journal: Option<&JournalRecord>, unix_secs: i64) -> Bookmark {
        let lag = journal.map_or_else(Lag::default, |journal| Lag {
            revisions: journal.totals.revisions - self.acknowledged.revisions,
            bytes: journal.totals.bytes - self.acknowledged.bytes,
            seconds: if self.behind_revision == 0 { 0 } else { (unix_secs - self.behind_unix_secs).max(0) },
        });
        Bookmark { lag: Some(lag), ..self.bookmark.clone() }
    }

    /// From which time on a tick changes this bookmark; `None` if no tick does.
    pub fn tick_due(&self, journal: &JournalRecord) -> Option<i64> {
        let seconds_max = self.max_lag().seconds;
        match self.behind_revision {
            0 => (journal.last_revision > self.bookmark.revision).then_some(0),
            _ => (seconds_max > 0).then(|| self.behind_unix_secs.saturating_add(seconds_max).saturating_add(1)),
        }
    }
}

impl JournalRecord {
    /// Whether it may have rows that no bookmark needs.
    pub fn has_garbage(&self) -> bool {
        self.first_revision <= self.released.min(self.last_revision)
    }
}

/// One row of a journal.
pub struct EventRow<'a> {
    pub revision: i64,
    pub sub: i64,
    /// The totals of the journal before this event.
    pub before: Totals,
    /// A watch response that has only this event.
    pub event: &'a [u8],
}

impl<'a> EventRow<'a> {
    pub(super) fn decode(key: &[u8], value: &'a [u8]) -> Result<Self> {
        let number = |bytes: &[u8], at: usize| Some(i64::from_be_bytes(*bytes.get(at..)?.first_chunk()?));
        let decode = || {
            let (revision, sub) = (number(key, EVENTS.len() + 8)?, number(key, EVENTS.len() + 16)?);
            let before = Totals { revisions: number(value, 0)?, bytes: number(value, 8)? };
            Some(Self { revision, sub, before, event: &value[16..] })
        };
        decode().ok_or_else(|| undecodable(key))
    }

    pub(super) fn value(&self) -> Vec<u8> {
        [&self.before.revisions.to_be_bytes(), &self.before.bytes.to_be_bytes(), self.event].concat()
    }
}

pub(super) fn name_key(name: &str) -> Vec<u8> {
    [NAMES[0], name.as_bytes()].concat()
}

pub(super) fn journal_key(id: i64) -> Vec<u8> {
    [JOURNALS[0], &id.to_be_bytes()].concat()
}

pub(super) fn event_key(journal: i64, revision: i64, sub: i64) -> Vec<u8> {
    [EVENTS, &journal.to_be_bytes(), &revision.to_be_bytes(), &sub.to_be_bytes()].concat()
}

/// The bookmark with this name.
pub fn record(tables: &impl Tables, name: &str) -> Result<Option<Record>> {
    message(tables, &name_key(name))
}

/// The journal with this id.
pub fn journal(tables: &impl Tables, id: i64) -> Result<Option<JournalRecord>> {
    message(tables, &journal_key(id))
}

fn message<M: Message + Default>(tables: &impl Tables, key: &[u8]) -> Result<Option<M>> {
    tables.meta(key)?.map(|value| M::decode(&value[..]).map_err(|_| undecodable(key))).transpose()
}

/// All bookmarks and journals of one moment.
pub struct Listing {
    /// Ordered by name.
    pub records: Vec<Record>,
    /// Ordered by id.
    pub journals: Vec<JournalRecord>,
}

impl Listing {
    /// Reads them, but no events.
    pub fn read(tables: &impl Tables) -> Result<Self> {
        let records = tables.decoded(Family::Meta, NAMES, |_, value| Record::decode(value).ok())?;
        let journals = tables.decoded(Family::Meta, JOURNALS, |_, value| JournalRecord::decode(value).ok())?;
        Ok(Self { records, journals })
    }

    fn journal_of(&self, record: &Record) -> Option<&JournalRecord> {
        self.journals.binary_search_by_key(&record.journal, |journal| journal.id).ok().map(|at| &self.journals[at])
    }

    /// The bookmarks as clients see them at the time `unix_secs`.
    pub fn bookmarks(&self, unix_secs: i64) -> impl Iterator<Item = Bookmark> {
        self.records.iter().map(move |record| record.with_lag(self.journal_of(record), unix_secs))
    }

    /// Bytes of the events that are not acknowledged. Bookmarks of the same range share them.
    pub fn held_bytes(&self) -> i64 {
        let mut positions: Vec<_> =
            self.records.iter().map(|record| (record.journal, record.acknowledged.bytes, record)).collect();
        positions.sort_unstable_by_key(|(journal, bytes, _)| (*journal, *bytes));
        positions.dedup_by_key(|(journal, ..)| *journal);
        positions.iter().filter_map(|(_, bytes, record)| Some(self.journal_of(record)?.totals.bytes - bytes)).sum()
    }

    /// Whether a journal may have rows that no bookmark needs.
    pub fn has_garbage(&self) -> bool {
        self.journals.iter().any(JournalRecord::has_garbage)
    }

    /// From which time on a tick changes a bookmark; `None` if no tick does.
    pub fn tick_due(&self) -> Option<i64> {
        self.records.iter().filter_map(|record| record.tick_due(self.journal_of(record)?)).min()
    }
}

/// Events of consecutive revisions from a journal.
#[derive(Default)]
pub struct Page {
    /// The fields `events` of a watch response.
    pub events: Vec<u8>,
    /// The page has all events up to this revision.
    pub last_revision: i64,
}

/// What a page does with a first revision that exceeds its size.
#[derive(Copy, Clone, PartialEq, Eq)]
pub enum Oversize {
    Take,
    Leave,
}

impl Page {
    /// Reads whole revisions of a journal, as many of `revisions` as fit into `bytes_max`.
    pub fn read(
        tables: &impl Tables,
        journal: i64,
        revisions: RangeInclusive<i64>,
        bytes_max: usize,
        oversize: Oversize,
    ) -> Result<Self> {
        let mut page = Self { events: Vec::new(), last_revision: *revisions.end() };
        if revisions.is_empty() {
            return Ok(page);
        }
        let [start, end] = [*revisions.start(), revisions.end() + 1].map(|revision| event_key(journal, revision, 0));
        // The revision that is being read, and the bytes before it.
        let (mut revision, mut whole_bytes, mut read) = (0, 0, Ok(()));
        tables.scan(Family::Meta, &start, &end, &mut |key, value| {
            let row = match EventRow::decode(key, value) {
                Ok(row) => row,
                Err(error) => {
                    read = Err(error);
                    return ControlFlow::Break(());
                }
            };
            if row.revision != revision {
                (revision, whole_bytes) = (row.revision, page.events.len());
            }
            if page.events.len() + row.event.len() > bytes_max && (whole_bytes > 0 || oversize == Oversize::Leave) {
                page.events.truncate(whole_bytes);
                page.last_revision = revision - 1;
                return ControlFlow::Break(());
            }
            page.events.extend_from_slice(row.event);
            ControlFlow::Continue(())
        })?;
        read.map(|()| page)
    }
}
