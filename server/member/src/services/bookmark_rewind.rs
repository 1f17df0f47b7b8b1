//! Reads the history that a bookmark needs to begin in the past, and proposes it in steps. The service in
//! [`bookmark`](super::bookmark) calls [`Bookmarks::rewind_from_history`].
//!
//! History is read on the pool, so a start far in the past delays other writes only by one step at a time. The steps go
//! backwards, but history can only be read forwards. So each read covers a *window* of revisions that ends at the
//! bookmark. A window that is too large for one read is discarded, and a smaller one is read.

use std::ops::{ControlFlow, RangeInclusive};

use daymark_api::daymark::v1::{self as pb, Bookmark};
use daymark_api::mvccpb;
use daymark_core::command::Kind;
use daymark_core::error::Error;
use daymark_core::request::{Context, Reply};
use daymark_state::published::DiskSpace;
use daymark_state::query;
use daymark_storage::mvcc::{Event, KeyRange, Keyspace};
use prost::Message;

use super::bookmark::Bookmarks;
use crate::pool::CancelCheck;

/// The revisions of the first window.
const WINDOW_FIRST: i64 = 1024;
/// A step has about this many bytes of keys and values, and this many events, unless one revision has more.
const STEP_BYTES: usize = 512 << 10;
const STEP_EVENTS: usize = 4096;
/// A step has whole revisions, and must fit into one entry of the log.
const STEP_BYTES_MAX: usize = 16 << 20;

impl Bookmarks {
    /// Moves a bookmark in the state `NEW` back to `revision`, and returns it. The caller has checked the rights, and
    /// that all members know the command. After a failure the bookmark may have moved a part of the way.
    pub(super) async fn rewind_from_history(
        &self,
        context: &Context,
        mut bookmark: Bookmark,
        revision: i64,
    ) -> Result<Bookmark, Error> {
        // This member must have published the revision of the bookmark.
        self.reader.read_barrier(context).await?;
        let mut window = WINDOW_FIRST;
        while bookmark.revision > revision {
            let (after, last) = (revision.max(bookmark.revision - window), bookmark.revision);
            let (keyspace, prev_kv) = (self.published.keyspace.clone(), bookmark.prev_kv);
            let range = KeyRange::from_wire(&bookmark.key, &bookmark.range_end);
            let read = move |_: &CancelCheck| {
                if prev_kv {
                    check_previous_values(&keyspace, after + 1..=last, &range)?;
                }
                let chunk = keyspace.history(after + 1, last, Some(&range), prev_kv, STEP_BYTES)?;
                // Checked afterwards, because events at the compact revision lack their previous pairs.
                if revision < keyspace.compact_revision() { Err(Error::Compacted) } else { Ok(chunk) }
            };
            let mut chunk = self.pool.run(context.payer(), read).await?;
            if chunk.next_revision <= last {
                window = ((chunk.next_revision - 1 - after) * 3 / 4).max(1);
                continue;
            }
            window += window / 4 + 1;
            while bookmark.revision > after {
                let (name, id, last_revision) = (bookmark.name, bookmark.id, bookmark.revision);
                let events = take_step(&mut chunk.events_by_revision, last_revision);
                let revision = chunk.events_by_revision.last().map_or(after, |(revision, _)| *revision);
                bookmark = self.propose_step(&pb::RewindRequest { name, id, revision, last_revision, events }).await?;
            }
        }
        Ok(bookmark)
    }

    /// Proposes one step, if this member has the space for it. Returns the bookmark after it.
    pub(super) async fn propose_step(&self, step: &pb::RewindRequest) -> Result<Bookmark, Error> {
        let bytes = step.encoded_len();
        if bytes > STEP_BYTES_MAX {
            return Err(Error::BookmarkTooFarBack);
        }
        if self.published.disk_space() != DiskSpace::Ok {
            return Err(Error::NoSpace);
        }
        // Apply has a lower bound, but only once the leader has proposed its quota.
        let quota_bytes = u64::try_from(self.published.quota_bytes(self.settings.quota_bytes)).unwrap_or(u64::MAX);
        if self.published.size.data_bytes() + bytes as u64 >= quota_bytes {
            return Err(Error::BookmarksHoldTooMuch);
        }
        match self.proposer.propose_own(Kind::BookmarkRewind, step).await? {
            Reply::BookmarkRewind(reply) => Ok(reply.bookmark.unwrap_or_default()),
            _ => unreachable!("its reply"),
        }
    }
}

/// Fails if the previous values of one revision exceed a step. They may not even fit into memory, so none is read.
fn check_previous_values(keyspace: &Keyspace, revisions: RangeInclusive<i64>, range: &KeyRange) -> Result<(), Error> {
    let (mut current, mut bytes) = (0, 0);
    keyspace.pin().previous_lengths(revisions, |revision, key, length| {
        if std::mem::replace(&mut current, revision) != revision {
            bytes = 0;
        }
        if range.contains(key) {
            bytes += length;
        }
        if bytes > STEP_BYTES_MAX { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })?;
    if bytes > STEP_BYTES_MAX { Err(Error::BookmarkTooFarBack) } else { Ok(()) }
}

/// Takes the newest revisions up to `last` out of `revisions`, and returns their events in order. Later revisions are
/// dropped: a repetition of the call has proposed them at another member.
fn take_step(revisions: &mut Vec<(i64, Vec<Event>)>, last: i64) -> Vec<mvccpb::Event> {
    revisions.retain(|(revision, _)| *revision <= last);
    let (mut first, mut count) = (revisions.len(), 0);
    while first > 0 && count < STEP_EVENTS {
        first -= 1;
        count += revisions[first].1.len();
    }
    revisions
        .drain(first..)
        .flat_map(|(_, events)| events)
        .map(|event| query::event(&event, event.prev.as_ref()))
        .collect()
}
