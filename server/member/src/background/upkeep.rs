//! Periodic storage maintenance, which keeps restarts short and files small. The state is the data that the applied
//! Raft entries have produced in RocksDB. Each of the following jobs may block on the disk, so a separate timer thread
//! runs them by calling [`Upkeep::step`]:
//!
//! - Flush RocksDB's memtables if a restart would have to replay too much of the Raft log.
//! - Release the log: let Raft delete the entries whose effects are durable in RocksDB.
//! - Let merges delete the history below the compact revision.
//! - Close the files of an old state after a snapshot from the leader has replaced it.
//! - Measure the size of the state.
//!
//! While the disk is too full for a flush, a step skips the jobs that may need a flush. A later step runs them.

use std::sync::Arc;

use daymark_core::limits;
use daymark_raft::Handle;
use daymark_raft::limits::LOG_KEPT_FOR_PEERS_BYTES;
use daymark_state::published::durability_lag::DurabilityLag;
use daymark_state::published::members::MemberList;
use daymark_state::published::{DiskSpace, Published};
use daymark_storage::{LogId, Result, StorageError};

/// The backend is flushed when more than this many bytes of the log are applied but not durable in the backend. This
/// bounds the replay after a crash.
pub const REPLAY_BYTES_MAX: u64 = 32 << 20;
/// The most log that is kept for a member that lags behind the leader. The next start reads all of it.
pub const LOG_KEPT_BYTES_MAX: u64 = 2 << 30;
/// The kept log takes at most this part of the volume: an eighth.
pub const LOG_KEPT_VOLUME_SHARE: u64 = 8;
/// While a member receives a snapshot, the leader keeps the log that follows the snapshot. That log may be this many
/// times as large as the state. That is enough even if clients write four times as fast as the snapshot is transferred.
/// If the log grows larger, the member needs a newer snapshot.
pub const SNAPSHOT_LOG_STATES: u64 = 4;
/// However small the state is, the log for a member that receives a snapshot may be this large, if the disk has the
/// space. It is enough for 90 seconds of writes at 45 MiB/s.
pub const SNAPSHOT_LOG_BYTES_MIN: u64 = 4 << 30;

/// Runs the maintenance jobs, and holds what they must remember from one step to the next.
pub struct Upkeep {
    published: Arc<Published>,
    raft: Handle,
    /// Tracks how many bytes of commands in the Raft log a restart after a crash would apply again.
    replay: DurabilityLag,
    release: LogRelease,
    members: MembersOnDisk,
    /// The compact revision that was logged last, or that of the start.
    logged_compaction: i64,
}

impl Upkeep {
    /// Prepares to maintain the log of `raft` and the keyspace in `published`, which the member's threads share.
    /// `members` is the member list as it is stored on the disk at startup.
    pub fn new(published: Arc<Published>, raft: Handle, members: Arc<MemberList>) -> Self {
        let members = MembersOnDisk::new(members);
        let (replay, release) = (DurabilityLag::default(), LogRelease::default());
        let logged_compaction = published.keyspace.compact_revision();
        Self { published, raft, replay, release, members, logged_compaction }
    }

    /// Runs each job that is due, once. Fails on a storage error, but a disk that is too full for a flush is no error.
    pub fn step(&mut self) -> Result<()> {
        let keyspace = self.published.keyspace.clone();
        // The bytes are read before the index, so that they include no entry after it.
        let bytes = self.published.applied_bytes();
        self.replay.sample(self.published.applied_index(), bytes);
        self.published.size.sample(&keyspace);
        let space = self.published.disk_space();
        let (for_peers, for_snapshots) = log_retention(&self.published);
        self.raft.set_log_retention(for_peers, for_snapshots);
        let mut durable = keyspace.durable_applied()?;
        if self.replay.bytes_behind(durable, bytes) > REPLAY_BYTES_MAX {
            if_flush_fits(&self.published, || keyspace.flush())?;
            durable = keyspace.durable_applied()?;
        }
        let due = self.release.due(durable, bytes, space);
        // This repeats until the log is released: raft ignores the request while it is busy with an earlier one.
        if let Some(due) = due.filter(|due| self.raft.released_log() < Some(*due)) {
            self.raft.release_log(due);
        }
        let members = self.published.members.load_full();
        let is_outdated = space == DiskSpace::Ok && self.members.is_outdated(&members);
        if is_outdated && if_flush_fits(&self.published, || keyspace.flush())? {
            self.members.written = members;
            self.release.keep_after(due, keyspace.durable_applied()?, bytes);
        }
        self.finish_compaction()?;
        keyspace.close_replaced();
        self.published.size.measure(&keyspace)
    }

    /// Drops compacted history, and logs each new compact revision as etcd does.
    fn finish_compaction(&mut self) -> Result<()> {
        let (keyspace, size) = (&self.published.keyspace, &self.published.size);
        let (revision, begun) = (keyspace.compact_revision(), std::time::Instant::now());
        let is_done = !keyspace.has_history_to_drop() || if_flush_fits(&self.published, || keyspace.drop_history())?;
        if is_done && revision > self.logged_compaction {
            self.logged_compaction = revision;
            tracing::info!(
                "compact-revision" = revision,
                took = ?begun.elapsed(),
                "current-db-size-bytes" = size.data_bytes(),
                "current-db-size-in-use-bytes" = size.data_bytes(),
                "finished scheduled compaction"
            );
        }
        Ok(())
    }
}

/// Runs `job`, which may flush, unless the disk is too full for that. Returns whether the job is done. A full disk is
/// no error here, because the member can still serve reads.
fn if_flush_fits(published: &Published, job: impl FnOnce() -> Result<()>) -> Result<bool> {
    // The flush checks this, too, but first waits for seconds, which would delay all other jobs.
    if published.free_bytes() < published.keyspace.size()?.flush_bytes_min() {
        return Ok(false);
    }
    match job() {
        Err(StorageError::Full { .. }) => Ok(false),
        result => result.map(|()| true),
    }
}

/// Log that is kept while disk space is low: twice what is applied between two flushes. A follower that keeps up is
/// never further behind.
const LOG_KEPT_BYTES_LOW: u64 = 2 * REPLAY_BYTES_MAX;

/// The results of [`log_kept_bytes`] for this member. They follow the volume of the log, which may be much smaller than
/// that of the state.
fn log_retention(published: &Published) -> (u64, u64) {
    let volume_bytes = published.log_volume_bytes();
    let above_reserve_bytes = published.log_free_bytes().saturating_sub(limits::disk_reserves(volume_bytes).0);
    let state_bytes = published.size.file_bytes(&published.keyspace);
    let (for_peers, for_snapshots) = log_kept_bytes(published.disk_space(), state_bytes, above_reserve_bytes);
    (for_peers.min(volume_bytes / LOG_KEPT_VOLUME_SHARE), for_snapshots)
}

/// How many bytes of the log are kept for a member that is behind, and for one that receives a snapshot. Low disk space
/// limits both. `above_reserve_bytes` is the free space that is left until disk space is low.
///
/// If the missing log is larger than the state, a snapshot is cheaper. A member that receives a snapshot needs
/// everything that is written meanwhile, so it gets much more. But a member whose disk hangs never finishes, and must
/// not fill this member's disk. The free space shrinks as the log grows, so the log takes at most half of it.
fn log_kept_bytes(space: DiskSpace, state_bytes: u64, above_reserve_bytes: u64) -> (u64, u64) {
    match space {
        DiskSpace::Ok => {
            let for_peers = state_bytes.clamp(LOG_KEPT_FOR_PEERS_BYTES, LOG_KEPT_BYTES_MAX);
            let wanted = state_bytes.saturating_mul(SNAPSHOT_LOG_STATES).max(SNAPSHOT_LOG_BYTES_MIN);
            (for_peers, wanted.min(above_reserve_bytes).max(LOG_KEPT_BYTES_LOW))
        }
        DiskSpace::Low | DiskSpace::Exhausted => (LOG_KEPT_BYTES_LOW, LOG_KEPT_BYTES_LOW),
    }
}

/// Decides up to where the log is released. A restart does not need entries whose effects are durable in the backend.
#[derive(Default)]
struct LogRelease {
    kept: Option<KeptLog>,
}

/// A short log that is kept although a flush has made its entries unnecessary. New members can continue from it instead
/// of receiving the whole state.
struct KeptLog {
    /// The state was durable up to this entry after the flush.
    durable: Option<LogId>,
    /// The log is kept after this entry.
    released: Option<LogId>,
    /// Applied bytes at the flush after which the log was first kept.
    begin_bytes: u64,
}

impl LogRelease {
    /// Keeps the log after `released` although the state is now durable up to `durable`. `bytes` were applied until
    /// now.
    fn keep_after(&mut self, released: Option<LogId>, durable: Option<LogId>, bytes: u64) {
        let begin_bytes = self.kept.as_ref().map_or(bytes, |kept| kept.begin_bytes);
        self.kept = Some(KeptLog { durable, released, begin_bytes });
    }

    /// The last entry to release. The state is durable up to `durable`, and `bytes` were applied until now.
    fn due(&mut self, durable: Option<LogId>, bytes: u64, space: DiskSpace) -> Option<LogId> {
        let is_short = |kept: &KeptLog| bytes - kept.begin_bytes <= REPLAY_BYTES_MAX;
        self.kept.take_if(|kept| kept.durable != durable || space != DiskSpace::Ok || !is_short(kept));
        self.kept.as_ref().map_or(durable, |kept| kept.released)
    }
}

/// Decides when a change of the member list causes a flush. A member of the initial cluster (a founder) that has lost
/// its data asks the others whether it already belonged to the cluster. They may have restarted, and without a leader
/// they know only the list on their disks.
struct MembersOnDisk {
    written: Arc<MemberList>,
    /// The list at the last step.
    seen: Arc<MemberList>,
}

impl MembersOnDisk {
    fn new(written: Arc<MemberList>) -> Self {
        Self { seen: written.clone(), written }
    }

    /// Founders publish their names one after the other, so a list is written once it has been
    /// stable for one step. A lone member has no other one that could ask for its list.
    fn is_outdated(&mut self, members: &Arc<MemberList>) -> bool {
        let is_settled = self.seen == *members;
        self.seen = members.clone();
        is_settled && self.written != *members && members.members.len() > 1
    }
}

#[cfg(test)]
mod tests {
    use daymark_api::etcdserverpb as pb;
    use daymark_storage::backend::MemBackend;
    use daymark_storage::mvcc::Keyspace;

    use super::*;
    use crate::background::disk_space::{Directory, DiskSpaceWatch};

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_job_without_space_to_flush_is_left_for_later() {
        let (keyspace, _writer) = Keyspace::open(MemBackend::new()).expect("an empty keyspace");
        let published = Published::new(keyspace, 1, 1, Vec::new());
        published.set_free_bytes(0);
        assert!(!if_flush_fits(&published, || panic!("the job must not begin")).expect("no error"));
        published.set_free_bytes(8 * MIB);
        assert!(if_flush_fits(&published, || Ok(())).expect("no error"));
        let filled_meanwhile = || Err(StorageError::Full { path: "/data".into() });
        assert!(!if_flush_fits(&published, filled_meanwhile).expect("no error"));
        if_flush_fits(&published, || Err(StorageError::Stopped)).expect_err("other errors stop the member");
    }

    #[test]
    fn the_log_is_kept_up_to_the_size_of_the_state() {
        for (state_mib, for_peers_mib) in [(0, 512), (700, 700), (100_000, 2048)] {
            assert_eq!(log_kept_bytes(DiskSpace::Ok, state_mib * MIB, u64::MAX).0, for_peers_mib * MIB);
            assert_eq!(log_kept_bytes(DiskSpace::Low, state_mib * MIB, u64::MAX), (64 * MIB, 64 * MIB));
        }
    }

    #[test]
    fn the_log_behind_a_snapshot_cannot_fill_the_disk() {
        for (state_mib, above_reserve_mib, kept_mib) in
            [(0, 1 << 20, 4096), (8000, 1 << 20, 32_000), (8000, 5000, 5000), (8000, 1, 64)]
        {
            let (_, for_snapshots) = log_kept_bytes(DiskSpace::Ok, state_mib * MIB, above_reserve_mib * MIB);
            assert_eq!(for_snapshots, kept_mib * MIB, "{state_mib} MiB of state, {above_reserve_mib} MiB free");
        }
    }

    #[test]
    fn the_volume_of_the_log_bounds_the_kept_log() {
        let (keyspace, _writer) = Keyspace::open(MemBackend::new()).expect("an empty keyspace");
        let published = Published::new(keyspace, 1, 1, Vec::new());
        let mut watch = DiskSpaceWatch {
            published: published.clone(),
            directories: vec![
                Directory::on_volume("/data".into(), 100_000 * MIB),
                Directory::on_volume("/log".into(), 800 * MIB),
            ],
            free_bytes: Box::new(|path| Ok(if path.ends_with("log") { 700 * MIB } else { 90_000 * MIB })),
            log_has_space: Box::new(|| true),
        };
        watch.step().expect("a check");
        // An eighth of the volume, and the free space above the reserve of 256 MiB.
        assert_eq!(log_retention(&published), (100 * MIB, 444 * MIB));
    }

    #[test]
    fn the_log_is_kept_when_only_members_have_changed() {
        let at = |index| Some(LogId { term: 1, index });
        let mut release = LogRelease::default();
        assert_eq!([None, at(7)].map(|durable| release.due(durable, 0, DiskSpace::Ok)), [None, at(7)]);
        release.keep_after(at(7), at(8), 0);
        assert_eq!(release.due(at(8), 0, DiskSpace::Ok), at(7));
        release.keep_after(at(7), at(9), 0);
        assert_eq!([at(9), at(10)].map(|durable| release.due(durable, 0, DiskSpace::Ok)), [at(7), at(10)]);
        release.keep_after(at(10), at(11), 0);
        assert_eq!(
            [DiskSpace::Low, DiskSpace::Ok].map(|space| release.due(at(11), 0, space)),
            [at(11); 2],
            "the disk space is low"
        );
    }

    #[test]
    fn a_short_log_is_kept_however_often_members_change() {
        let mut release = LogRelease::default();
        let mut released = 0;
        for index in 1..100 {
            // At each step, the state is durable up to the flush of the previous one.
            let (durable, bytes) = (LogId { term: 1, index }, index * REPLAY_BYTES_MAX / 10);
            let due = release.due(Some(durable), bytes, DiskSpace::Ok);
            release.keep_after(due, Some(LogId { index: index + 1, ..durable }), bytes);
            let due = due.expect("something is durable").index;
            assert!(released <= due && index - due <= 10, "{due} after {released} at {index}");
            released = due;
        }
        assert!(released < 99, "a part of the log is kept");
    }

    #[test]
    fn the_member_list_is_written_once_it_is_stable() {
        let list = |ids: std::ops::Range<u64>| {
            let members = ids.map(|id| pb::Member { id, ..Default::default() }).collect();
            Arc::new(MemberList { members, ..Default::default() })
        };
        let mut on_disk = MembersOnDisk::new(list(1..4));
        assert!(!on_disk.is_outdated(&list(1..4)), "the list at the start");
        assert!(!on_disk.is_outdated(&list(1..5)) && !on_disk.is_outdated(&list(1..6)), "the list is still changing");
        assert!(on_disk.is_outdated(&list(1..6)) && on_disk.is_outdated(&list(1..6)), "until it is written");
        on_disk.written = list(1..6);
        assert!(!on_disk.is_outdated(&list(1..6)));
        assert!(!on_disk.is_outdated(&list(1..2)) && !on_disk.is_outdated(&list(1..2)), "a lone member");
    }
}
