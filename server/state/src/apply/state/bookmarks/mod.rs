//! The replicated table of bookmarks, and what each bookmark command does to it.
//!
//! Bookmarks are Daymark's addition to etcd's API, see `docs/guides/bookmarks.md`. A bookmark is a named position in the
//! events of a key range. The client that uses a bookmark is its consumer. The consumer acknowledges the events that it
//! has handled, which moves the bookmark forward. A watch can resume from the bookmark even after a compaction, because
//! a journal stores a copy of the range's events. The lag of a bookmark measures its unacknowledged events, in
//! revisions, bytes and seconds. A bookmark that exceeds its maximum lag becomes *lost*: it keeps no events, and no
//! watch can resume from it.
//!
//! The state machine passes bookmark commands and all changes of keys to [`Bookmarks`]. This module reads no clock.
//! Instead, the leader proposes tick commands that carry the time.
//!
//! Reading order: [`rows`] (what is stored), `journal`, this file, `rewind`.

mod journal;
mod rewind;
pub mod rows;

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use bytes::Bytes;
use daymark_api::daymark::v1::{self as pb, Bookmark, bookmark::State};
use daymark_core::error::Error;
use daymark_storage::Result;
use daymark_storage::backend::Family;
use daymark_storage::mvcc::layout::FORMAT_BOOKMARKS;
use daymark_storage::mvcc::{EventNeed, KeyRange, Keyspace, TxnChanges, Writer};
use prost::Message;
use smallvec::SmallVec;

use super::Outcome;
use super::rows::undecodable;
use crate::matcher::Matcher;
use crate::published::journals::{JournalRanges, JournalRef};
use journal::{Journal, TRIM_BYTES_MAX};
use rows::{JournalRecord, Listing, Record, Totals};

// All members must decide alike, so these bounds are part of the format.

/// Maximum number of bookmarks, including lost ones: two for each node of the largest Kubernetes cluster.
const BOOKMARKS_MAX: usize = 10_000;
/// Maximum number of journals whose ranges contain the same key. A write of that key adds a row to each of them.
const JOURNALS_OF_KEY_MAX: usize = 8;
/// If one revision adds more bytes than this to a journal, the journal's bookmarks become lost. The limit bounds memory
/// use, because neither a write batch nor a watch response splits the events of a revision.
pub const REVISION_BYTES_MAX: i64 = 64 << 20;
/// Bookmarks are lost rather than let the data and their events together take more than this many sixteenths of the
/// quota. The rest is for writes on their way, because the quota is checked before they are proposed.
const QUOTA_SIXTEENTHS_MAX: i64 = 14;
/// However large the data is, bookmarks may hold one sixteenth. So a store that is nearly full of keys does not lose the
/// bookmarks of consumers that keep up.
const QUOTA_SIXTEENTHS_MIN: i64 = 1;

/// The bookmarks, and the journals that hold their events.
///
/// ```text
///   journal of jobs/      [ 12 ][ 15 ][ 16 ][ 31 ]  <- each change of a key in jobs/
///                          ^           ^
///   bookmarks              audit       scheduler
/// ```
///
/// Each change of a key is an event. The write batch that stores the change also copies the event into every journal
/// whose range contains the key. So a journal does not depend on the history of the keyspace, and a consumer reads only
/// its own events. Bookmarks with the same range and the same `prev_kv` option share a journal.
///
/// Invariants: each journal lists the bookmarks that use it in its field `readers`; a lost bookmark uses no journal; a
/// journal is in `matcher` while it has readers.
#[derive(Default)]
pub struct Bookmarks {
    /// The bookmarks by name.
    records: BTreeMap<String, Record>,
    /// The journals by id.
    journals: BTreeMap<i64, Journal>,
    /// Finds the ids of the journals whose range may contain a key.
    matcher: Matcher<i64>,
    /// Lease and name of each bookmark that has a lease.
    leased: BTreeSet<(i64, String)>,
    /// Counts the bookmarks that were created. It gives the id of a journal, and of a bookmark whose command has none.
    last_id: i64,
    /// The sum of `held_bytes` of all journals.
    held_bytes: i64,
    /// See [`Listing::quota_bytes`].
    quota_bytes: i64,
    /// Whether a bookmark was lost or deleted since [`Bookmarks::take_ended`].
    has_ended: bool,
    /// Whether a journal was created since [`Bookmarks::take_new_journal`].
    has_new_journal: bool,
}

impl Bookmarks {
    /// Reads the table from `keyspace`.
    pub fn open(keyspace: &Keyspace) -> Result<Self> {
        let Some(last_id) = keyspace.meta(rows::LAST_ID)? else { return Ok(Self::default()) };
        let last_id = last_id.try_into().map(i64::from_be_bytes).map_err(|_| undecodable(rows::LAST_ID))?;
        let Listing { records, journals, quota_bytes } = Listing::read(keyspace)?;
        let journals = journals.into_iter().map(|record| (record.id, Journal::new(record))).collect();
        let mut table = Self { journals, last_id, quota_bytes, ..Self::default() };
        for record in records {
            if !record.is_lost() && !table.journals.contains_key(&record.journal) {
                return Err(undecodable(&rows::journal_key(record.journal)));
            }
            table.index(record);
        }
        for id in table.journals.keys().copied().collect::<Vec<_>>() {
            table.count_held(id);
        }
        Ok(table)
    }

    /// The bytes of the events that some consumer has not acknowledged, as [`Listing::held_bytes`] counts them.
    pub fn held_bytes(&self) -> i64 {
        self.held_bytes
    }

    /// Sets the quota that bounds what all bookmarks hold, unless `quota_bytes` is 0.
    pub fn set_quota(&mut self, writer: &mut Writer, quota_bytes: i64) {
        if quota_bytes != 0 && quota_bytes != self.quota_bytes {
            self.quota_bytes = quota_bytes;
            writer.table_put(Family::Meta, rows::QUOTA, &quota_bytes.to_be_bytes());
            self.keep_within_quota(writer);
        }
    }

    /// Whether there is neither a bookmark nor a journal.
    pub fn is_empty(&self) -> bool {
        self.records.is_empty() && self.journals.is_empty()
    }

    /// Whether any journal exists. If so, the caller must pass all changes of keys to [`Bookmarks::append`].
    pub fn wants_events(&self) -> bool {
        !self.journals.is_empty()
    }

    /// What [`Self::append`] needs of an event of `key`.
    pub fn need_of(&self, key: &[u8]) -> EventNeed {
        let mut need = EventNeed::Nothing;
        self.matcher.find(key, |id| {
            let journal = &self.journals[&id];
            if journal.range.contains(key) {
                need = need.max(if journal.record.prev_kv { EventNeed::Whole } else { EventNeed::WithoutPrevious });
            }
        });
        need
    }

    /// Whether a bookmark was lost or deleted since the last call.
    pub fn take_ended(&mut self) -> bool {
        mem::take(&mut self.has_ended)
    }

    /// Whether a journal was created since the last call.
    pub fn take_new_journal(&mut self) -> bool {
        mem::take(&mut self.has_new_journal)
    }

    /// Returns the ranges of the journals that receive events. These ranges change only when a journal is created, or
    /// when a bookmark is lost or deleted.
    pub fn journal_ranges(&self) -> JournalRanges {
        let in_use = self.journals.iter().filter(|(_, journal)| !journal.readers.is_empty());
        let in_use = in_use.map(|(&id, journal)| (&journal.range, JournalRef { id, prev_kv: journal.record.prev_kv }));
        JournalRanges::new(&in_use.collect::<Vec<_>>())
    }

    /// Returns the bookmark with this name. Its field `lag` is not filled in.
    pub fn get(&self, name: &str) -> Option<&Bookmark> {
        self.records.get(name).map(|record| &record.bookmark)
    }

    /// The number of bookmarks that are lost. It looks at all of them.
    pub fn lost_count(&self) -> usize {
        self.records.values().filter(|record| record.is_lost()).count()
    }

    /// Whether the bookmark with this name is live, that is, exists and is not lost.
    pub fn is_live(&self, name: &str) -> bool {
        live(self.records.get(name), 0).is_ok()
    }

    /// Returns the bookmarks that are attached to the lease with the id `lease`. The state machine deletes them when
    /// the lease ends.
    pub fn of_lease(&self, lease: i64) -> impl Iterator<Item = &Bookmark> {
        let attached = self.leased.range((lease, String::new())..).take_while(move |(of, _)| *of == lease);
        attached.filter_map(|(_, name)| self.get(name))
    }

    /// Appends each event of one revision to every journal whose range contains the event's key. Bookmarks that now
    /// exceed their maximum lag become lost, and so do the slowest ones if all together hold too much.
    pub fn append(&mut self, writer: &mut Writer, changes: &mut TxnChanges) -> Result<()> {
        let (mut touched, mut all_unread) = (BTreeSet::new(), changes.unread.iter().peekable());
        for (place, event) in changes.events.iter_mut().enumerate() {
            let mut unread = all_unread.next_if(|unread| unread.event == place);
            let mut found = SmallVec::<i64, JOURNALS_OF_KEY_MAX>::new();
            self.matcher.find(&event.kv.key, |id| {
                if self.journals[&id].range.contains(&event.kv.key) {
                    found.push(id);
                }
            });
            for id in found {
                let journal = self.journals.get_mut(&id).expect("it was found");
                if let Some(unread) = unread.take_if(|_| journal.record.prev_kv) {
                    writer.read_previous(event, *unread)?;
                }
                journal.append(writer, event);
                let (totals, max) = (journal.record.totals, journal.totals_max);
                if totals.revisions > max.revisions
                    || totals.bytes > max.bytes
                    || journal.revision_bytes > REVISION_BYTES_MAX
                {
                    self.lose_lagging(writer, id);
                }
                touched.insert(id);
            }
        }
        touched.into_iter().for_each(|id| self.store_journal(writer, id));
        self.keep_within_quota(writer);
        Ok(())
    }

    /// Marks the bookmarks that lag most as lost, until all together hold no more than the quota has room for. Otherwise
    /// a consumer that is gone would stop the writes of everybody.
    fn keep_within_quota(&mut self, writer: &mut Writer) {
        let held_bytes_max = self.held_bytes_max(writer);
        while self.held_bytes > held_bytes_max {
            let largest =
                self.journals.values().max_by_key(|journal| journal.held_bytes).expect("a journal holds events");
            let (id, (_, name)) = (largest.record.id, largest.readers.first().expect("a bookmark holds them"));
            let reason = format!("it lagged most when the quota had room for only {held_bytes_max} bytes of events");
            self.lose(writer, self.records[name].clone(), reason);
            self.store_journal(writer, id);
        }
    }

    /// How many bytes all bookmarks may hold together.
    fn held_bytes_max(&self, writer: &Writer) -> i64 {
        if self.quota_bytes <= 0 {
            return i64::MAX;
        }
        let (sixteenth, data_bytes) = (self.quota_bytes / 16, writer.latest_bytes() as i64);
        (QUOTA_SIXTEENTHS_MAX * sixteenth - data_bytes).max(QUOTA_SIXTEENTHS_MIN * sixteenth)
    }

    /// Updates what the journal `id` holds, after it has got events or its slowest bookmark has changed.
    fn count_held(&mut self, id: i64) {
        let Some(journal) = self.journals.get_mut(&id) else { return };
        let slowest = journal.readers.first().map(|(_, name)| &self.records[name]);
        let held_bytes = slowest.map_or(0, |slowest| journal.record.totals.bytes - slowest.acknowledged.bytes);
        self.held_bytes += held_bytes - mem::replace(&mut journal.held_bytes, held_bytes);
    }

    /// Creates a bookmark at the current revision and returns it. A lost bookmark with that name is replaced, and the
    /// result has its `lost_reason`. A live bookmark with that name keeps its position, and takes its lease and maximum
    /// lag from the request. The call fails if that bookmark has another range or `prev_kv` than the request. `user` is
    /// the name of the authenticated user, or empty. This user becomes the owner of the bookmark, unless it has one.
    ///
    /// From format 3 on, the proposer has put an id into the request, and the owner that takes the place of `user`.
    ///
    /// The request was validated, and its defaults were filled in, before it was proposed.
    pub(super) fn create(&mut self, writer: &mut Writer, request: pb::CreateRequest, user: &[u8]) -> Outcome<Bookmark> {
        let existing = self.records.get(&request.name);
        let lost_reason = existing.map(|record| record.bookmark.lost_reason.clone()).unwrap_or_default();
        let mut record = match existing.filter(|record| !record.is_lost()) {
            Some(record) => {
                let Bookmark { key, range_end, prev_kv, .. } = &record.bookmark;
                if (key, range_end, *prev_kv) != (&request.key, &request.range_end, request.prev_kv) {
                    return Err(Error::BookmarkExists.into());
                }
                record.clone()
            }
            None if existing.is_none() && self.records.len() >= BOOKMARKS_MAX => {
                return Err(Error::TooManyBookmarks.into());
            }
            None => self.new_record(writer, &request)?,
        };
        if record.bookmark.owner.is_empty() {
            record.bookmark.owner = if request.id == 0 { String::from_utf8_lossy(user).into() } else { request.owner };
        }
        (record.bookmark.lease, record.bookmark.max_lag) = (request.lease, request.max_lag);
        let journal = record.journal;
        self.put(writer, record);
        self.store_journal(writer, journal);
        Ok(Bookmark { lost_reason, ..self.shown(&request.name) })
    }

    /// Makes the record of a new bookmark at the current revision. Creates its journal if necessary, but does not add
    /// the bookmark to the journal's readers.
    fn new_record(&mut self, writer: &mut Writer, request: &pb::CreateRequest) -> Outcome<Record> {
        // The keys are copied, because a slice would keep its whole log entry in memory.
        let [key, range_end] = [&request.key, &request.range_end].map(|bytes| Bytes::copy_from_slice(bytes));
        let (range, prev_kv, revision) =
            (KeyRange::from_wire(&key, &range_end), request.prev_kv, writer.latest_revision());
        let is_same = |id: &i64| self.journals[id].range == range && self.journals[id].record.prev_kv == prev_kv;
        let shared = self.matcher.similar(&range).find(is_same);
        if shared.is_none() && self.most_journals_of_a_key(&range) >= JOURNALS_OF_KEY_MAX {
            return Err(Error::BookmarksOverlap.into());
        }
        writer.raise_format(FORMAT_BOOKMARKS);
        self.has_new_journal |= shared.is_none();
        self.last_id += 1;
        let id = self.last_id;
        writer.table_put(Family::Meta, rows::LAST_ID, &id.to_be_bytes());
        let journal = self.journals.entry(shared.unwrap_or(id)).or_insert_with(|| {
            let (key, range_end, last_revision, first_revision) =
                (key.clone(), range_end.clone(), revision, revision + 1);
            Journal::new(JournalRecord {
                id,
                key,
                range_end,
                prev_kv,
                last_revision,
                first_revision,
                ..Default::default()
            })
        });
        let id = if request.id == 0 { id } else { request.id };
        let bookmark =
            Bookmark { name: request.name.clone(), id, key, range_end, prev_kv, revision, ..Default::default() };
        Ok(Record { bookmark, journal: journal.record.id, acknowledged: journal.record.totals, ..Default::default() })
    }

    /// The greatest number of journals that contain the same key of `range`. The maximum is always reached at the start
    /// of `range` or of a journal's range, so only these keys are tried.
    fn most_journals_of_a_key(&self, range: &KeyRange) -> usize {
        let starts = self.journals.values().map(|journal| &journal.range.start).filter(|start| range.contains(start));
        let journals_of = |key: &Bytes| {
            let mut count = 0;
            self.matcher.find(key, |id| count += usize::from(self.journals[&id].range.contains(key)));
            count
        };
        starts.chain([&range.start]).map(journals_of).max().unwrap_or(0)
    }

    /// Acknowledges the events up to and including the requested revision, and returns the bookmark. A bookmark never
    /// moves back: an older revision changes nothing.
    pub(super) fn advance(&mut self, writer: &mut Writer, request: &pb::AdvanceRequest) -> Outcome<Bookmark> {
        let pb::AdvanceRequest { name, id, revision } = request;
        let mut record = live(self.records.get(name), *id)?.clone();
        if *revision > writer.latest_revision() {
            return Err(Error::FutureRevision.into());
        }
        if *revision >= record.bookmark.revision {
            let journal = record.journal;
            let totals = self.journals[&journal].totals_at(writer, *revision)?;
            let empty_after = if totals == record.acknowledged {
                record.bookmark.revision - record.empty_revisions
            } else {
                let journal = self.journals.get_mut(&journal).expect("a live bookmark has one");
                let last = journal.last_event(writer, record.bookmark.revision, *revision, totals)?;
                record.last_acknowledged = journal.last_acknowledged(writer, &record, last)?;
                last
            };
            record.empty_revisions = *revision - empty_after;
            record.acknowledged = totals;
            record.bookmark.revision = *revision;
            record.bookmark.set_state(State::Active);
            if *revision >= record.behind_revision || record.acknowledged == self.journals[&journal].record.totals {
                (record.behind_revision, record.behind_unix_secs) = (0, 0);
            }
            self.put(writer, record);
            self.trim(writer, journal, &mut { TRIM_BYTES_MAX })?;
        }
        Ok(self.shown(name))
    }

    /// Deletes a bookmark, and returns whether it existed. Later calls of [`Bookmarks::tick`] delete the events that
    /// only this bookmark needed.
    pub fn delete(&mut self, writer: &mut Writer, name: &str) -> bool {
        let Some(record) = self.unindex(name) else { return false };
        writer.table_delete(Family::Meta, &rows::name_key(name));
        self.store_journal(writer, record.journal);
        self.has_ended = true;
        true
    }

    /// Applies a tick command, which carries the leader's time in seconds since 1970. If a bookmark has begun to lag,
    /// the tick stores this time as the start of the lag. If a bookmark has lagged for too long, the tick marks it as
    /// lost. The tick also deletes events that no bookmark needs.
    pub fn tick(&mut self, writer: &mut Writer, unix_secs: i64) -> Result<()> {
        let is_due = |record: &&Record| {
            let due = self.journals.get(&record.journal).and_then(|journal| record.tick_due(&journal.record));
            due.is_some_and(|due| due <= unix_secs)
        };
        let due: Vec<Record> = self.records.values().filter(is_due).cloned().collect();
        for mut record in due {
            let journal = record.journal;
            if record.behind_revision == 0 {
                (record.behind_revision, record.behind_unix_secs) =
                    (self.journals[&journal].record.last_revision, unix_secs);
                self.put(writer, record);
            } else {
                let reason = format!("it lagged by more than {} seconds", record.max_lag().seconds);
                self.lose(writer, record, reason);
                self.store_journal(writer, journal);
            }
        }
        let mut budget = TRIM_BYTES_MAX;
        let untrimmed: Vec<i64> =
            self.journals.iter().filter(|(_, journal)| journal.record.has_garbage()).map(|(id, _)| *id).collect();
        for id in untrimmed {
            self.trim(writer, id, &mut budget)?;
            if budget == 0 {
                break;
            }
        }
        Ok(())
    }

    /// Marks as lost the bookmarks of the journal `id` that lag by too many revisions or bytes.
    fn lose_lagging(&mut self, writer: &mut Writer, id: i64) {
        let journal = &self.journals[&id];
        let (totals, mut lost) = (journal.record.totals, Vec::new());
        let mut lowest = Totals { revisions: i64::MAX, bytes: i64::MAX };
        for record in journal.readers.iter().map(|(_, name)| &self.records[name]) {
            let (max, max_lag) = (totals_max(record), record.max_lag());
            if totals.revisions > max.revisions {
                lost.push((record.clone(), format!("it lagged by more than {} revisions", max_lag.revisions)));
            } else if totals.bytes > max.bytes {
                lost.push((record.clone(), format!("it lagged by more than {} bytes", max_lag.bytes)));
            } else if journal.revision_bytes > REVISION_BYTES_MAX {
                lost.push((record.clone(), format!("one revision had more than {REVISION_BYTES_MAX} bytes of events")));
            } else {
                lowest = lower(lowest, max);
            }
        }
        lost.into_iter().for_each(|(record, reason)| self.lose(writer, record, reason));
        self.journals.get_mut(&id).expect("it is not stored yet").totals_max = lowest;
    }

    /// Marks a bookmark as lost. The caller stores its journal.
    fn lose(&mut self, writer: &mut Writer, record: Record, lost_reason: String) {
        tracing::warn!(bookmark = record.bookmark.name, reason = lost_reason, "a bookmark is lost");
        let bookmark = Bookmark { state: State::Lost as i32, lost_reason, ..record.bookmark };
        self.put(writer, Record { bookmark, ..Default::default() });
        self.has_ended = true;
    }

    fn trim(&mut self, writer: &mut Writer, id: i64, budget: &mut usize) -> Result<()> {
        self.journals.get_mut(&id).expect("the caller has seen it").trim(writer, budget)?;
        self.store_journal(writer, id);
        Ok(())
    }

    /// Stores a journal, if there is one with this id.
    fn store_journal(&mut self, writer: &mut Writer, id: i64) {
        self.count_held(id);
        if self.journals.get_mut(&id).is_some_and(|journal| !journal.store(writer)) {
            self.journals.remove(&id);
        }
    }

    /// Stores a bookmark, in place of the one with its name.
    fn put(&mut self, writer: &mut Writer, record: Record) {
        writer.table_put(Family::Meta, &rows::name_key(&record.bookmark.name), &record.encode_to_vec());
        self.unindex(&record.bookmark.name);
        self.index(record);
    }

    fn index(&mut self, record: Record) {
        let Bookmark { name, lease, revision, .. } = &record.bookmark;
        if let Some(journal) = self.journals.get_mut(&record.journal) {
            if journal.readers.is_empty() {
                self.matcher.insert(&journal.range, record.journal);
                journal.totals_max = totals_max(&record);
            }
            journal.readers.insert((*revision, name.clone()));
            journal.totals_max = lower(journal.totals_max, totals_max(&record));
        }
        if *lease != 0 {
            self.leased.insert((*lease, name.clone()));
        }
        self.records.insert(name.clone(), record);
    }

    fn unindex(&mut self, name: &str) -> Option<Record> {
        let record = self.records.remove(name)?;
        if let Some(journal) = self.journals.get_mut(&record.journal) {
            journal.readers.remove(&(record.bookmark.revision, name.to_owned()));
            if journal.readers.is_empty() {
                self.matcher.remove(&journal.range, record.journal);
            }
        }
        self.leased.remove(&(record.bookmark.lease, name.to_owned()));
        Some(record)
    }

    /// Returns an existing bookmark with its lag, for a reply. The lag in seconds is 0, because apply reads no clock.
    fn shown(&self, name: &str) -> Bookmark {
        let record = &self.records[name];
        record.with_lag(self.journals.get(&record.journal).map(|journal| &journal.record), 0)
    }
}

/// Returns `record` if a consumer can resume from it. The caller has looked `record` up by the bookmark's name. `id` is
/// the bookmark id that the client expects, or 0 for any; a bookmark that is created again under the same name gets a
/// new id. Fails with `BookmarkNotFound` if there is no record or it has another id. Fails with `BookmarkLost` if the
/// bookmark is lost.
pub fn live(record: Option<&Record>, id: i64) -> std::result::Result<&Record, Error> {
    let record = record.filter(|record| id == 0 || id == record.bookmark.id).ok_or(Error::BookmarkNotFound)?;
    if record.is_lost() { Err(Error::BookmarkLost) } else { Ok(record) }
}

/// The totals that the bookmark's journal may reach before the bookmark becomes lost.
fn totals_max(record: &Record) -> Totals {
    let max =
        |acknowledged: i64, lag_max: i64| if lag_max > 0 { acknowledged.saturating_add(lag_max) } else { i64::MAX };
    let (Totals { revisions, bytes }, max_lag) = (record.acknowledged, record.max_lag());
    Totals { revisions: max(revisions, max_lag.revisions), bytes: max(bytes, max_lag.bytes) }
}

fn lower(one: Totals, other: Totals) -> Totals {
    Totals { revisions: one.revisions.min(other.revisions), bytes: one.bytes.min(other.bytes) }
}

#[cfg(test)]
mod tests;
