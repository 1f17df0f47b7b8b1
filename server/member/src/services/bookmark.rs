//! The unary methods of the Bookmarks service, which is Daymark's extension of etcd's API. A bookmark is a named,
//! replicated position in the events of a key range. The cluster keeps the events after that position in spite of
//! compactions, so a client can resume its watch there. Each bookmark has a maximum lag, which limits how far it may
//! fall behind the newest event. A bookmark that exceeds its maximum lag is *lost*, and no watch can resume from it.
//!
//! The front end (`Frontend`) is the layer that authorizes every client request. It then calls [`Bookmarks`]. The
//! streaming method `Watch` is in [`bookmark_watch`](super::bookmark_watch).

use std::rc::Rc;
use std::sync::Arc;

use daymark_api::daymark::v1 as pb;
use daymark_core::command::{Identity, Kind};
use daymark_core::error::Error;
use daymark_core::machine::unix_secs;
use daymark_core::request::Reply;
use daymark_raft::Handle;
use daymark_state::apply::state::bookmarks::{live, rows};
use daymark_state::auth::authorize;
use daymark_state::published::Published;
use daymark_storage::mvcc::layout::FORMAT_BOOKMARKS;

use crate::background::bookmark_ticks::listing;
use crate::background::formats;
use crate::config::requests::Settings;
use crate::pool::Pool;
use crate::propose::Proposer;
use crate::read::Reader;

/// The maximum lag in bytes if the request gives none: an hour of events at 100 changes of 700 bytes per second.
const LAG_BYTES_DEFAULT: i64 = 256 << 20;

/// Creates, advances, deletes and lists bookmarks. Each net thread (a thread that serves client connections) has its
/// own instance.
///
/// Each change of a bookmark is a command in the Raft log. Older versions of Daymark do not support bookmarks. A member
/// that runs such a version stops at any bookmark command, even at a command that would fail. So this service proposes
/// a command only if the cluster has already had a bookmark, or if all members have just confirmed that they support
/// bookmarks.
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
    /// Creates a bookmark, or updates the existing one of that name. The first bookmark of a cluster is refused unless
    /// all members are running and support bookmarks.
    pub async fn create(&self, identity: Option<Identity>, mut request: pb::CreateRequest) -> Result<Reply, Error> {
        let max_lag = request.max_lag.get_or_insert_default();
        if max_lag.bytes == 0 {
            max_lag.bytes = LAG_BYTES_DEFAULT;
        }
        if !self.was_any_created().await? {
            self.check_members().await?;
        }
        self.proposer.propose(Kind::BookmarkCreate, identity, &request).await
    }

    /// Advances a bookmark to the revision in the request. With this call, the client confirms that it has handled all
    /// events up to that revision.
    pub async fn advance(&self, identity: Option<Identity>, request: &pb::AdvanceRequest) -> Result<Reply, Error> {
        if !self.was_any_created().await? {
            return Err(Error::BookmarkNotFound);
        }
        self.proposer.propose(Kind::BookmarkAdvance, identity, request).await
    }

    /// Deletes a bookmark.
    pub async fn delete(&self, identity: Option<Identity>, request: &pb::DeleteRequest) -> Result<Reply, Error> {
        if !self.was_any_created().await? {
            return Err(Error::BookmarkNotFound);
        }
        self.proposer.propose(Kind::BookmarkDelete, identity, request).await
    }

    /// Whether a bookmark with this name exists and is not lost. The read is linearizable.
    pub async fn is_live(&self, name: &str) -> Result<bool, Error> {
        self.reader.read_barrier().await?;
        Ok(live(rows::record(self.reader.keyspace(), name)?.as_ref(), 0).is_ok())
    }

    /// Whether the cluster has ever had a bookmark. It waits for a read barrier before it says no, because this member
    /// may not have applied the first bookmark yet.
    async fn was_any_created(&self) -> Result<bool, Error> {
        if self.reader.keyspace().meta(rows::LAST_ID)?.is_some() {
            return Ok(true);
        }
        self.reader.read_barrier().await?;
        Ok(self.reader.keyspace().meta(rows::LAST_ID)?.is_some())
    }

    /// Checks that all members support bookmarks. Call it after a read barrier, so that the member list is current.
    async fn check_members(&self) -> Result<(), Error> {
        let Self { published, raft, settings, .. } = self;
        let is_known = formats::is_known_to_all(published, raft, settings.election, FORMAT_BOOKMARKS).await;
        if is_known { Ok(()) } else { Err(Error::BookmarksNotEverywhere) }
    }

    /// Returns the bookmark that the request names. If the request has no name, returns all bookmarks that the caller
    /// may use. The result is linearizable, because the front end has already waited for the read index.
    pub async fn list(&self, caller: Option<&Identity>, request: &pb::ListRequest) -> Result<pb::ListResponse, Error> {
        let mut bookmarks = Vec::new();
        if request.name.is_empty() {
            bookmarks.extend(
                listing(&self.published, &self.pool)
                    .await?
                    .iter()
                    .flat_map(|listing| listing.bookmarks(unix_secs() as i64)),
            );
            let table = self.published.auth.load();
            authorize::confirm(&table, caller)?;
            bookmarks.retain(|bookmark| authorize::bookmark(&table, caller, bookmark).is_ok());
        } else {
            let pin = self.reader.keyspace().pin();
            let tables = pin.tables()?;
            let record = rows::record(&tables, &request.name)?.ok_or(Error::BookmarkNotFound)?;
            authorize::bookmark(&self.published.auth.load(), caller, &record.bookmark)?;
            bookmarks.push(record.with_lag(rows::journal(&tables, record.journal)?.as_ref(), unix_secs() as i64));
        }
        Ok(pb::ListResponse { header: self.reader.current_header(), bookmarks })
    }
}
