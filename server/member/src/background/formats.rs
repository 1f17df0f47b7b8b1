//! The background task that raises the format of the keyspace, and converts the older data. An older member would stop
//! at the first command of a format that it does not know, so the leader asks all members first. It raises a format only
//! once the store has a use for it. Until then the previous version can still open the data. A new cluster has no
//! previous version, so it begins with the newest format that its members know.

use std::time::Duration;

use bytes::Bytes;
use daymark_core::command::{FormatStep, Kind};
use daymark_core::context::Payer;
use daymark_core::error::Error;
use daymark_core::limits;
use daymark_core::request::Context;
use daymark_raft::Handle;
use daymark_state::published::members::MemberList;
use daymark_state::published::{DiskSpace, Published};
use daymark_storage::mvcc::layout::{
    FORMAT_BOOKMARK_BOUND, FORMAT_BOOKMARKS, FORMAT_LARGE_VALUES, FORMAT_VERSION_MAX, SEPARATE_VALUE_BYTES_MIN,
};
use daymark_storage::mvcc::{are_all_separate, note_all_separate};
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::peers::{PeerReply, PeerRequest, ask_member};
use crate::pool::Pool;
use crate::propose::Proposer;
use crate::read::Reader;

/// The pause before the members are asked again, after one of them was older or did not answer.
const ASK_AGAIN_PAUSE: Duration = Duration::from_secs(2);
/// One step reads about this many bytes of records, and so converts at most as many. Other writes wait for a step.
const STEP_BYTES: usize = 4 << 20;
/// The pause between two steps. It leaves most of apply's time to clients.
const STEP_PAUSE: Duration = Duration::from_millis(25);

/// The newest format that all members confirm now; 0 if one does not answer, or if the members change meanwhile. Call
/// it after a read barrier, so that the member list is current.
async fn known_to_all(published: &Published, raft: &Handle, election: Duration) -> u32 {
    let (deadline, members) = (Instant::now() + 2 * election, published.members.load_full());
    let others = members.members.iter().filter(|member| member.id != published.member_id);
    let answers = join_all(others.map(|member| ask_member(raft, member.id, &PeerRequest::Format, deadline))).await;
    let known = |answer| match answer {
        Ok(PeerReply::Format(known)) => u32::try_from(known).unwrap_or(u32::MAX),
        _ => 0,
    };
    let ids = |list: &MemberList| list.members.iter().map(|member| member.id).collect::<Vec<_>>();
    let is_same_cluster = ids(&published.members.load()) == ids(&members);
    answers.into_iter().map(known).fold(if is_same_cluster { FORMAT_VERSION_MAX } else { 0 }, u32::min)
}

/// Raises the format to `version` if all members know it. Returns the newest format that may be used. Call it after a
/// read barrier.
pub async fn raise_to(
    version: u32,
    published: &Published,
    raft: &Handle,
    proposer: &Proposer,
    election: Duration,
) -> Result<u32, Error> {
    let format = published.keyspace.format();
    if format >= version {
        return Ok(format);
    }
    let known = known_to_all(published, raft, election).await;
    if known >= version {
        proposer.propose_own(Kind::Format, &FormatStep { version, large_keys: Vec::new() }).await?;
        tracing::info!(version, "raised the format of the data, which all members know");
    }
    Ok(known)
}

/// The task, with what it needs of its net thread.
pub struct Formats<'a> {
    pub published: &'a Published,
    pub raft: &'a Handle,
    pub reader: &'a Reader,
    pub pool: &'a Pool,
    pub proposer: &'a Proposer,
    pub election: Duration,
}

/// A member's search for values that are inline, although a put would store them separately.
#[derive(Default)]
struct Search {
    next_key: Bytes,
    /// Whether the keyspace has said that a search was finished. A snapshot comes from a member that searches, too.
    is_done: bool,
}

impl Formats<'_> {
    /// Gives a new cluster the newest format that all members know. Each initial member calls this on its first start,
    /// after it has published its client URLs and before it serves. The last one finds that all have started.
    pub async fn begin_with_newest(&self) -> Result<(), Error> {
        if self.published.members.load().members.iter().any(|member| member.client_ur_ls.is_empty()) {
            return Ok(());
        }
        let known = known_to_all(self.published, self.raft, self.election).await;
        raise_to(known, self.published, self.raft, self.proposer, self.election).await.map(drop)
    }

    /// Proposes the steps. Only the leader raises the format. Returns only if the keyspace cannot be read.
    pub async fn run(&self) -> Error {
        let (mut pause, mut search) = (limits::UPKEEP_INTERVAL, Search::default());
        loop {
            self.published.activity.pause(pause).await;
            pause = match self.step(&mut search).await {
                Ok(pause) => pause,
                Err(error @ Error::Internal(_)) => return error,
                Err(_) => ASK_AGAIN_PAUSE,
            };
        }
    }

    /// Does what is due, and returns the pause before the next step.
    async fn step(&self, search: &mut Search) -> Result<Duration, Error> {
        let keyspace = self.published.keyspace.clone();
        let (is_leader, format) = (self.raft.status().is_leader, keyspace.format());
        if !is_leader && format < FORMAT_LARGE_VALUES {
            return Ok(limits::UPKEEP_INTERVAL);
        }
        // Each member searches its own copy once. One written by 0.3.0 may have more inline values than others.
        let mut has_inline_values = is_leader && keyspace.usage().large_inline_values > 0;
        if !has_inline_values && !search.is_done && keyspace.largest_record_bytes() >= SEPARATE_VALUE_BYTES_MIN as u64 {
            let keyspace = keyspace.clone();
            has_inline_values = !self.pool.run(Payer::default(), move |_| Ok(are_all_separate(&keyspace)?)).await?;
            search.is_done = !has_inline_values;
        }
        let uses = [(has_inline_values, FORMAT_LARGE_VALUES), (format >= FORMAT_BOOKMARKS, FORMAT_BOOKMARK_BOUND)];
        let version = uses.into_iter().filter(|(is_used, _)| *is_used).fold(format, |most, (_, of)| most.max(of));
        if version == format && !has_inline_values {
            return Ok(limits::UPKEEP_INTERVAL);
        }
        if version > format {
            self.reader.read_barrier(&Context::default()).await?;
            let known = raise_to(version, self.published, self.raft, self.proposer, self.election).await?;
            return Ok(if known < version { ASK_AGAIN_PAUSE } else { STEP_PAUSE });
        }
        // Until the next merge, a converted value is on the disk twice.
        if self.published.disk_space() != DiskSpace::Ok {
            return Ok(ASK_AGAIN_PAUSE);
        }
        let (from, searched) = (search.next_key.clone(), keyspace.clone());
        let (large_keys, next) =
            self.pool.run(Payer::default(), move |_| Ok(searched.large_inline_keys(&from, STEP_BYTES)?)).await?;
        if !large_keys.is_empty() {
            self.proposer.propose_own(Kind::Format, &FormatStep { version, large_keys }).await?;
        }
        self.published.activity.note();
        if next.is_none() {
            self.pool.run(Payer::default(), move |_| Ok(note_all_separate(&keyspace)?)).await?;
        }
        search.next_key = next.unwrap_or_default();
        Ok(STEP_PAUSE)
    }
}
