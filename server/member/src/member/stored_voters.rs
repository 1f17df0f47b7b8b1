//! Reads the voters from the files of a stopped member, so that `daymark member ensure --recover` need not trust its flags.

use std::path::Path;
use std::sync::Arc;

use daymark_raft::{MemberInfo, membership_of};
use daymark_state::apply::state::members::MEMBERSHIP;
use daymark_storage::backend::rocks::{RocksBackend, RocksOptions};
use daymark_storage::disk::{Disk, RealDisk};
use daymark_storage::mvcc::Keyspace;
use daymark_storage::wal::{EntryKind, Identity, LogEntry, Wal, WalOptions};
use daymark_storage::{Result, StorageError, snapshot};

use crate::member::WAL_SEGMENT_BYTES;
use crate::member::repair::notes::Notes;

const READ_CHUNK_BYTES: u64 = 1 << 20;

/// The voters of the last membership in the log, or else of that in the state. Fails if the member is running.
pub fn read(data_dir: &Path, wal_dir: &Path, owner: Identity) -> Result<Vec<MemberInfo>> {
    let (disk, member_dir) = (Arc::new(RealDisk::new()), data_dir.join("member"));
    let _lock = disk.lock(data_dir)?;
    let invalid = |what: String| StorageError::Invariant { what: format!("membership: {what}") };
    let (mut stored, mut read_up_to) = (None, None);
    if let Some(state) = snapshot::generations(&*disk, &member_dir)?.pop() {
        let backend = RocksBackend::open(RocksOptions { waits_for_space: false, ..RocksOptions::new(state) })?;
        let (keyspace, _) = Keyspace::open(backend)?;
        (stored, read_up_to) = (keyspace.meta(MEMBERSHIP)?, keyspace.applied());
    }
    let options =
        WalOptions { segment_bytes: WAL_SEGMENT_BYTES, salt: rand::random(), ..WalOptions::new(wal_dir, owner) };
    let (wal, _worker, _) = Wal::open(disk, options)?;
    let [mut next, end] = [read_up_to.max(wal.released()), wal.last()].map(|id| id.map_or(0, |id| id.index + 1));
    while next < end {
        let entries = wal.entries(next, end, READ_CHUNK_BYTES)?;
        next = entries.last().ok_or_else(|| invalid("the log has a gap".into()))?.id.index + 1;
        if let Some(LogEntry { id, payload, .. }) = entries.iter().rfind(|entry| entry.kind == EntryKind::Membership) {
            // The stored form of a membership is the id of its entry, followed by the payload.
            stored = Some([&id.term.to_le_bytes()[..], &id.index.to_le_bytes()[..], &payload[..]].concat());
        }
    }
    let Some(stored) = stored else { return Ok(Vec::new()) };
    let mut voters = membership_of(&stored).map_err(invalid)?.members;
    voters.retain(|member| !member.is_learner);
    // `member update` does not change Raft's membership.
    let noted = Notes::in_dir(member_dir).peers().unwrap_or_default();
    for voter in &mut voters {
        let urls: Vec<_> = noted.iter().filter(|(id, _)| *id == voter.id).map(|(_, url)| url.clone()).collect();
        if !urls.is_empty() {
            voter.peer_urls = urls;
        }
    }
    Ok(voters)
}
