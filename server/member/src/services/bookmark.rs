//! The unary methods of the Bookmarks service, which is Daymark's extension of etcd's API. A bookmark is a named,
//! replicated position in the events of a key range. The cluster keeps the events after that position in spite of
//! compactions, so a client can resume its watch there. Each bookmark has a maximum lag, which limits how far it may
//! fall behind the newest event. A bookmark that exceeds its maximum lag is *lost*, and no watch can resume from it.
//!
//! The front end (`Frontend`) is the layer that authorizes every client request. It then calls [`Bookmarks`]. The
//! streaming method `Watch` is in [`bookmark_watch`](super::bookmark_watch).

use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use daymark_api::daymark::v1::{self as pb, bookmark::State};
use daymark_core::command::{Identity, Kind};
use daymark_core::error::Error;
use daymark_core::machine::unix_secs;
use daymark_core::request::{Context, Reply};
use daymark_raft::Handle;
use daymark_state::apply::state::bookmarks::{live, rows};
use daymark_state::auth::authorize;
use daymark_state::published::Published;
use daymark_storage::mvcc::layout::FORMAT_BOOKMARK_ORIGIN;

use crate::background::bookmark_ticks::listing;
use crate::background::formats;
use crate::config::requests::Settings;
use crate::pool::Pool;
use crate::propose::Proposer;
use crate::read::Reader;

/// The maximum lag in bytes if the request gives none: an hour of events at 100 changes of 700 bytes per second.
pub const LAG_BYTES_DEFAULT: i64 = 256 << 20;
/// Ids are random, because a restore would reset a counter. They lie above the counted ones of data in format 2,
/// and are exact as numbers of JavaScript.
const IDS: Range<i64> = 1 << 52..1 << 53;

/// Creates, advances, deletes and lists bookmarks. Each net thread (a thread that serves client connections) has its
/// own instance.
///
/// Each change of a bookmark is a command in the Raft log.
///
/// The methods take the user whom the front end has authorized, in a parameter named `caller` or `identity`. That
/// parameter is `None` while authentication is disabled.
pub struct Bookmarks {
    pub reader: Rc<Reader>,
    pub published: Arc<Published>,
    pub raft: Handle,
    pub settings: Arc<Settings>,
    pub pool: Pool,
    pub proposer: Rc<Proposer>,
}

impl Bookmarks {
    /// Creates a bookmark, or updates the existing one of that name. Data in an earlier format gets a new bookmark only
    /// while all members are running.
    pub async fn create(
        &self,
        context: &Context,
        identity: Option<Identity>,
        mut request: pb::CreateRequest,
    ) -> Result<Reply, Error> {
        let max_lag = request.max_lag.get_or_insert_default();
        if max_lag.bytes == 0 {
            max_lag.bytes = self.default_lag_bytes(context, &request.name).await?;
        }
        // A command never has a start revision. The commands that follow it move the bookmark.
        let start_revision = std::mem::take(&mut request.start_revision);
        let needs_origin = start_revision != 0 || request.id != 0 || !request.owner.is_empty();
        let has_format = self.reader.keyspace().format() >= FORMAT_BOOKMARK_ORIGIN;
        // A consumer that only resumes must not wait for a member that is down.
        if !has_format && !needs_origin && self.reader.is_bookmark_live(context, &request.name).await? {
            return self.proposer.propose(context, Kind::BookmarkCreate, identity, &request).await;
        }
        self.require_format(context).await?;
        let has_random_id = request.id == 0;
        if has_random_id {
            request.id = rand::random_range(IDS);
            if request.owner.is_empty() {
                request.owner = self.default_owner(context, identity.as_ref(), &request.name).await?;
            }
        }
        match self.proposer.propose(context, Kind::BookmarkCreate, identity.clone(), &request).await? {
            Reply::BookmarkCreate(pb::CreateResponse { bookmark: Some(bookmark), .. }) if start_revision != 0 => {
                let is_created = has_random_id && bookmark.id == request.id;
                self.start_at(context, identity, bookmark, start_revision, is_created).await.map(Reply::BookmarkCreate)
            }
            reply => Ok(reply),
        }
    }

    /// The owner for a request that names none. That is the caller, unless root replaces a lost bookmark: its consumer
    /// could not use the new one.
    async fn default_owner(&self, context: &Context, caller: Option<&Identity>, name: &str) -> Result<String, Error> {
        self.reader.read_barrier(context).await?;
        let lost = self.record(context, name).await?.filter(rows::Record::is_lost);
        Ok(match lost {
            Some(lost) if authorize::is_root(&self.published.auth.load(), caller) => lost.bookmark.owner,
            _ => caller.map(|caller| String::from_utf8_lossy(&caller.user).into_owned()).unwrap_or_default(),
        })
    }

    /// The maximum lag in bytes for a request that gives none. A higher maximum is lowered only as far as leaves the
    /// default room for new events. Otherwise a consumer would lose its backlog by restarting.
    async fn default_lag_bytes(&self, context: &Context, name: &str) -> Result<i64, Error> {
        self.reader.read_barrier(context).await?;
        let existing = self.with_lag(context, name).await?.unwrap_or_default();
        let needed = existing.lag.unwrap_or_default().bytes + LAG_BYTES_DEFAULT;
        Ok(existing.max_lag.unwrap_or_default().bytes.clamp(LAG_BYTES_DEFAULT, needed))
    }

    /// Advances `bookmark` to the revision before `start_revision`. If that is refused, and the same call has created
    /// the bookmark (`is_created`), this deletes it, so that it holds no events for nobody.
    async fn start_at(
        &self,
        context: &Context,
        identity: Option<Identity>,
        bookmark: pb::Bookmark,
        start_revision: i64,
        is_created: bool,
    ) -> Result<pb::CreateResponse, Error> {
        let pb::Bookmark { name, id, lost_reason, .. } = bookmark;
        // Revision 1 is the empty store.
        let advance = pb::AdvanceRequest { name, id, revision: (start_revision - 1).max(1) };
        match self.advance(context, identity.clone(), &advance).await {
            Ok(Reply::BookmarkAdvance(pb::AdvanceResponse { header, bookmark: Some(bookmark) })) => {
                let is_ahead = bookmark.revision > advance.revision
                    && !live(self.record(context, &advance.name).await?.as_ref(), advance.id)?
                        .holds_events_from(advance.revision + 1);
                if is_ahead {
                    Err(Error::BookmarkAhead)
                } else {
                    Ok(pb::CreateResponse { header, bookmark: Some(pb::Bookmark { lost_reason, ..bookmark }) })
                }
            }
            Ok(_) => unreachable!("its reply"),
            Err(error) => {
                let is_final = matches!(
                    error,
                    Error::Compacted | Error::FutureRevision | Error::BookmarkTooFarBack | Error::BookmarksHoldTooMuch
                );
                let record = self.record(context, &advance.name).await?;
                let is_unused =
                    live(record.as_ref(), advance.id).is_ok_and(|record| record.bookmark.state() == State::New);
                if is_created && is_final && is_unused {
                    // If this fails, too, the first error is the one that the caller needs.
                    let _ = self.delete(context, identity, &pb::DeleteRequest { name: advance.name }).await;
                }
                Err(error)
            }
        }
    }

    /// Advances a bookmark to the revision in the request. With this call, the client confirms that it has handled all
    /// events up to that revision.
    ///
    /// A consumer that has listed before it has created its bookmark names an earlier revision than that of the new
    /// bookmark. The bookmark then moves back, because the consumer would miss the events in between.
    pub async fn advance(
        &self,
        context: &Context,
        identity: Option<Identity>,
        request: &pb::AdvanceRequest,
    ) -> Result<Reply, Error> {
        match self.proposer.propose(context, Kind::BookmarkAdvance, identity.clone(), request).await? {
            Reply::BookmarkAdvance(pb::AdvanceResponse { bookmark: Some(bookmark), .. })
                if bookmark.state() == State::New && request.revision > 0 =>
            {
                self.require_format(context).await?;
                let pb::Bookmark { name, id, .. } =
                    self.rewind_from_history(context, bookmark, request.revision).await?;
                let advance = pb::AdvanceRequest { name, id, revision: request.revision };
                self.proposer.propose(context, Kind::BookmarkAdvance, identity, &advance).await
            }
            reply => Ok(reply),
        }
    }

    /// Moves a bookmark back, with the events of the request or with those of history. The front end has waited for the
    /// read index, and has checked that the caller is root.
    pub async fn rewind(&self, context: &Context, request: pb::RewindRequest) -> Result<pb::RewindResponse, Error> {
        let record = self.record(context, &request.name).await?;
        let bookmark = live(record.as_ref(), request.id)?.bookmark.clone();
        if request.revision <= 0 || (request.last_revision == 0 && !request.events.is_empty()) {
            return Err(Error::BookmarkEventsInvalid);
        }
        self.require_format(context).await?;
        let (name, id) = (request.name.clone(), bookmark.id);
        let bookmark = if request.last_revision == 0 {
            let revision = request.revision.max(self.reader.keyspace().compact_revision());
            self.rewind_from_history(context, bookmark, revision).await?;
            // This step changes nothing. Its reply has the lag, also if the bookmark has not moved.
            self.propose_step(&pb::RewindRequest { name, id, revision, ..Default::default() }).await?
        } else {
            self.propose_step(&pb::RewindRequest { id, ..request }).await?
        };
        Ok(pb::RewindResponse { header: self.reader.current_header(), bookmark: Some(bookmark) })
    }

    /// Deletes a bookmark.
    pub async fn delete(
        &self,
        context: &Context,
        identity: Option<Identity>,
        request: &pb::DeleteRequest,
    ) -> Result<Reply, Error> {
        self.proposer.propose(context, Kind::BookmarkDelete, identity, request).await
    }

    pub(super) async fn record(&self, context: &Context, name: &str) -> Result<Option<rows::Record>, Error> {
        let name = name.to_owned();
        self.reader.rows(context, move |keyspace| Ok(rows::record(keyspace, &name)?)).await
    }

    /// Reads a bookmark with its lag.
    async fn with_lag(&self, context: &Context, name: &str) -> Result<Option<pb::Bookmark>, Error> {
        let name = name.to_owned();
        let read = self.reader.rows(context, move |keyspace| {
            let pin = keyspace.pin();
            let tables = pin.tables()?;
            let Some(record) = rows::record(&tables, &name)? else { return Ok(None) };
            Ok(Some((rows::journal(&tables, record.journal)?, record)))
        });
        Ok(read.await?.map(|(journal, record)| record.with_lag(journal.as_ref(), unix_secs() as i64)))
    }

    /// Raises the format to [`FORMAT_BOOKMARK_ORIGIN`], which needs all members. The leader would do that only after
    /// the first bookmark.
    async fn require_format(&self, context: &Context) -> Result<(), Error> {
        if self.reader.keyspace().format() >= FORMAT_BOOKMARK_ORIGIN {
            return Ok(());
        }
        self.reader.read_barrier(context).await?;
        let Self { published, raft, proposer, settings, .. } = self;
        let known = formats::raise_to(FORMAT_BOOKMARK_ORIGIN, published, raft, proposer, settings.election).await?;
        if known >= FORMAT_BOOKMARK_ORIGIN { Ok(()) } else { Err(Error::FormatNotEverywhere) }
    }

    /// Returns the bookmark that the request names. If the request has no name, returns all bookmarks that the caller
    /// may use. The result is linearizable, because the front end has already waited for the read index.
    pub async fn list(
        &self,
        context: &Context,
        caller: Option<&Identity>,
        request: &pb::ListRequest,
    ) -> Result<pb::ListResponse, Error> {
        let mut bookmarks = Vec::new();
        if request.name.is_empty() {
            bookmarks.extend(
                listing(&self.published, &self.pool, context.payer())
                    .await?
                    .iter()
                    .flat_map(|listing| listing.bookmarks(unix_secs() as i64)),
            );
            let table = self.published.auth.load();
            authorize::confirm(&table, caller)?;
            bookmarks.retain(|bookmark| authorize::bookmark(&table, caller, bookmark).is_ok());
        } else {
            let bookmark = self.with_lag(context, &request.name).await?.ok_or(Error::BookmarkNotFound)?;
            authorize::bookmark(&self.published.auth.load(), caller, &bookmark)?;
            bookmarks.push(bookmark);
        }
        Ok(pb::ListResponse { header: self.reader.current_header(), bookmarks })
    }
}
