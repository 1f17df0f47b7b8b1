//! The background task that proposes `BookmarkTick` commands (ticks) to Raft. A bookmark is a named, replicated
//! position from which a client resumes a watch. The cluster stores the events that follow this position.
//!
//! A bookmark measures in seconds how far its client lags. A member must not read a clock while it applies a
//! command, so a tick carries a time, which the module `bookmark_time` chooses. A tick also deletes stored events that
//! no bookmark needs any more, and sets the quota that bounds all stored events together.
//!
//! Only the leader proposes ticks, and only if a tick would change something. So idle bookmarks add nothing to the log.

use std::time::{Duration, Instant};

use daymark_core::command::{BookmarkTick, Kind};
use daymark_core::context::Payer;
use daymark_core::error::Error;
use daymark_core::machine;
use daymark_raft::Handle;
use daymark_state::apply::state::bookmarks::rows::{self, Listing};
use daymark_state::published::Published;
use daymark_storage::backend::at_once;
use daymark_storage::mvcc::layout::FORMAT_BOOKMARK_BOUND;

use super::bookmark_time::{ClusterClock, ClusterTime, Lags, LocalTime};
use crate::pool::Pool;
use crate::propose::Proposer;

/// Time between two ticks, and so the precision of a lag in seconds.
const INTERVAL: Duration = Duration::from_secs(1);
/// Time between two ticks while old events are left. It leaves most of apply's time to clients.
const TRIM_INTERVAL: Duration = Duration::from_millis(100);

/// Proposes ticks whenever this member leads and one is due. Returns only if the stored bookmarks cannot be read.
/// `quota_bytes` is this member's quota, or negative if it has none.
pub async fn run(published: &Published, raft: &Handle, pool: &Pool, proposer: &Proposer, quota_bytes: i64) -> Error {
    let mut clock = ClusterClock::default();
    let mut lags = Lags::default();
    // What the rows said at this applied index: whether old events are left.
    let (mut read_at, mut has_garbage) = (None, false);
    // The quota for the next tick; 0 if it need not or cannot be set.
    let mut new_quota = 0;
    loop {
        published.activity.pause(if has_garbage { TRIM_INTERVAL } else { INTERVAL }).await;
        if !raft.status().is_leader {
            (read_at, has_garbage) = (None, false);
            lags.note_following();
            if !clock.is_set() {
                read_clock(&mut clock, raft);
            }
            continue;
        }
        let (applied, quota_bytes) = (Some(published.applied_index()), published.quota_bytes(quota_bytes));
        let mut stored = None;
        if read_at != applied {
            stored = match listing(published, pool, Payer::default()).await {
                Ok(stored) => stored,
                Err(error @ Error::Internal(_)) => return error,
                Err(_) => continue,
            };
        }
        // Read after the rows, so that no lag seems to be older than it is.
        let Some(time) = read_clock(&mut clock, raft) else { continue };
        if read_at != applied {
            lags.update(stored.as_ref(), time);
            has_garbage = stored.as_ref().is_some_and(Listing::has_garbage);
            let is_new = stored.is_some_and(|stored| stored.quota_bytes != quota_bytes)
                && published.keyspace.format() >= FORMAT_BOOKMARK_BOUND;
            new_quota = if is_new { quota_bytes } else { 0 };
            read_at = applied;
        }
        let tick = lags.tick(time);
        if has_garbage || new_quota != 0 || tick.is_due {
            // After a failure the tick stays due.
            let tick = BookmarkTick { unix_secs: tick.unix_secs, quota_bytes: new_quota };
            has_garbage &= proposer.propose_own(Kind::BookmarkTick, &tick).await.is_ok();
            read_at = None;
        }
    }
}

/// Passes `clock` the time of this member, and that of the connected voters that have answered a ping.
fn read_clock(clock: &mut ClusterClock, raft: &Handle) -> Option<ClusterTime> {
    let voters = raft.status().voters.clone();
    let mut peers = raft.peer_traffic();
    peers.retain(|peer| voters.contains(&peer.member_id) && peer.open > 0);
    let ahead_secs: Vec<_> = peers.iter().filter_map(|peer| Some(peer.clock_ahead_ms()? / 1000)).collect();
    let local = LocalTime { instant: Instant::now(), unix_secs: machine::unix_secs() as i64 };
    // A member that has not joined yet knows no voters, but is not alone.
    (!voters.is_empty()).then(|| clock.read(local, &ahead_secs, voters.len()))
}

/// Reads all bookmarks from storage, on `pool`. Returns `None` if no bookmark was ever created.
pub async fn listing(published: &Published, pool: &Pool, payer: Payer) -> Result<Option<Listing>, Error> {
    let keyspace = published.keyspace.clone();
    let last_id = match at_once(|| keyspace.meta(rows::LAST_ID)) {
        Some(last_id) => last_id?,
        None => {
            let keyspace = keyspace.clone();
            pool.run_cold(payer.clone(), move || Ok(keyspace.meta(rows::LAST_ID)?)).await?
        }
    };
    if last_id.is_none() {
        return Ok(None);
    }
    pool.run(payer, move |_| Ok(Some(Listing::read(&keyspace.pin().tables()?)?))).await
}
