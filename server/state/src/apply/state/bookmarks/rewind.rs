//! Moves a new bookmark back, so that it begins in the past.
//!
//! Apply never reads history for that. The proposer reads it, or gets the events from another cluster, and sends them
//! in commands of a bounded size, the newest events first. Each command puts its events before those of the journal.
//!
//! ```text
//!   journal                [ 12 ][ 15 ][ 16 ][ 31 ]
//!   commands, in order     `- second -'`first'^ the bookmark was created here
//! ```
//!
//! So the bookmark is complete after each command, and a series of commands may be interrupted or repeated.

use daymark_api::daymark::v1::{self as pb, Bookmark, bookmark::State};
use daymark_api::etcdserverpb::WatchResponse;
use daymark_api::mvccpb::Event;
use daymark_core::error::Error;
use daymark_storage::mvcc::Writer;
use prost::Message;

use super::journal::{Journal, PastEvent};
use super::{Bookmarks, live, totals_max};
use crate::apply::state::Outcome;

impl Bookmarks {
    /// Moves a bookmark back to `request.revision`, and returns it. Fails if it would exceed its maximum lag, or if all
    /// bookmarks would hold too much.
    pub(in crate::apply::state) fn rewind(
        &mut self,
        writer: &mut Writer,
        request: pb::RewindRequest,
    ) -> Outcome<Bookmark> {
        let pb::RewindRequest { name, id, revision, last_revision, events } = request;
        let mut record = live(self.records.get(&name), id)?.clone();
        if record.bookmark.revision <= revision {
            return Ok(self.shown(&name));
        }
        if record.bookmark.state() != State::New {
            return Err(Error::BookmarkAhead.into());
        }
        let (id, journal) = (record.journal, &self.journals[&record.journal]);
        let is_adjacent =
            revision > 0 && (record.bookmark.revision..=writer.latest_revision()).contains(&last_revision);
        let events = past_events(journal, events, revision, last_revision).filter(|_| is_adjacent);
        let mut events = events.ok_or(Error::BookmarkEventsInvalid)?;
        // Another bookmark of the journal, or an earlier attempt, may have left some of them there.
        events.retain(|event| event.revision <= journal.whole_after());
        record.acknowledged = journal.totals_at(writer, revision.max(journal.whole_after()))?.before(&events);
        let (totals, max) = (journal.record.totals, totals_max(&record));
        if totals.revisions > max.revisions || totals.bytes > max.bytes {
            return Err(Error::BookmarkTooFarBack.into());
        }
        let added_bytes = totals.bytes - record.acknowledged.bytes - journal.held_bytes;
        if added_bytes > 0 && self.held_bytes + added_bytes > self.held_bytes_max(writer) {
            return Err(Error::BookmarksHoldTooMuch.into());
        }
        self.journals.get_mut(&id).expect("it was found").prepend(writer, revision, record.acknowledged, &events)?;
        record.bookmark.revision = revision;
        self.put(writer, record);
        self.store_journal(writer, id);
        Ok(self.shown(&name))
    }
}

/// Encodes `events`. Returns `None` unless they suit `journal`, are in order, and lie in `after + 1..=last`.
fn past_events(journal: &Journal, events: Vec<Event>, after: i64, last: i64) -> Option<Vec<PastEvent>> {
    let mut least = after + 1;
    let encode = |event: Event| {
        let pair = event.kv.as_ref().filter(|pair| journal.range.contains(&pair.key))?;
        let revision = Some(pair.mod_revision).filter(|revision| (least..=last).contains(revision))?;
        least = revision;
        let is_suited = journal.record.prev_kv || event.prev_kv.is_none();
        let response = WatchResponse { events: vec![event], ..Default::default() };
        is_suited.then(|| PastEvent { revision, encoded: response.encode_to_vec() })
    };
    events.into_iter().map(encode).collect()
}
