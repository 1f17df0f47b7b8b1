//! Builds the RocksDB database of a restored member from an etcd snapshot file. The database gets the keys with their
//! history, leases, users, alarms and the member list. For `daymark backup restore`, this module also applies the
//! changes that a continuous backup has recorded after the snapshot.
//!
//! The caller, `directory.rs`, creates the rest of the data directory, including the Raft log.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use daymark_admin::snapshot::{Change, EtcdFile, Numbering};
use daymark_admin::{Progress, Result};
pub use daymark_etcd_files::import::ROOM_BESIDE_STATE_BYTES;
use daymark_etcd_files::import::{Importer, Tables};
use daymark_member::bootstrap::ids;
use daymark_raft::MemberInfo;
use daymark_state::apply::state::auth;
use daymark_state::snapshot_writer::Lease;
use daymark_storage::LogId;
#[cfg(feature = "rocksdb")]
use daymark_storage::backend::rocks::{RocksBackend, RocksOptions};
use daymark_storage::backend::{self, Backend, Family, Span};
use daymark_storage::disk::RealDisk;
use daymark_storage::mvcc::{Keyspace, layout};
use sha1::{Digest, Sha1};

use crate::event::{Event, Meter, Stage};

/// A source of changes to apply on top of a snapshot file. `daymark backup restore` implements it with the events that
/// a continuous backup has recorded.
pub trait LaterChanges {
    /// The revision up to which the changes are applied. If the snapshot is newer, no change is applied.
    fn last_revision(&self) -> i64;

    /// Calls the closure `visit` for each change after `revision`, in order. Returns the leases that the changed keys
    /// are attached to.
    fn visit(&self, revision: i64, visit: &mut dyn FnMut(Change) -> Result<()>) -> Result<Vec<Lease>>;

    /// The users and the alarms that take the place of those in the snapshot `file`.
    fn tables(&self, file: &EtcdFile) -> Result<(auth::StoredAuth, Vec<daymark_api::etcdserverpb::AlarmMember>)>;

    /// Fails if `restored`, the result of the restore, is not the state that the cluster had at `revision`.
    fn check(&self, restored: &Keyspace, revision: i64) -> Result<()>;
}

/// Creates a database in `dir` from the snapshot `file` and the `later` changes. `members` replace the members in the
/// snapshot, and `applied` is recorded as the last applied log entry.
///
/// Returns the revision at which the cluster continues, and a digest of the restored data. Members that are restored
/// from the same input get the same digest.
pub fn import(
    file: &EtcdFile,
    later: Option<&dyn LaterChanges>,
    dir: &Path,
    applied: LogId,
    members: &[MemberInfo],
    numbering: Numbering,
    progress: &Progress<Event>,
) -> Result<(i64, u32)> {
    let backend = open(dir)?;
    let revision = import_keyspace(file, later, &backend, dir, Some((applied, members)), numbering, progress)?;
    Ok((revision, digest(&*backend)?))
}

/// Opens or creates the database of a restore.
#[cfg(feature = "rocksdb")]
pub fn open(dir: &Path) -> Result<Arc<dyn Backend>> {
    let options = RocksOptions { waits_for_space: false, compresses_flushes: true, ..RocksOptions::new(dir) };
    Ok(RocksBackend::open(options)?)
}

/// Fails, because a data directory needs RocksDB.
#[cfg(not(feature = "rocksdb"))]
pub fn open(_dir: &Path) -> Result<Arc<dyn Backend>> {
    daymark_admin::fail!(FailedPrecondition, "a restore needs the feature rocksdb of daymark-backup")
}

/// Fills the empty `backend`, and returns the revision at which it continues. `member` has the last applied entry and
/// the members, or is `None` for a tenant, whose rows the caller has to flush. Temporary files go to `dir`.
pub fn import_keyspace(
    file: &EtcdFile,
    later: Option<&dyn LaterChanges>,
    backend: &Arc<dyn Backend>,
    dir: &Path,
    member: Option<(LogId, &[MemberInfo])>,
    numbering: Numbering,
    progress: &Progress<Event>,
) -> Result<i64> {
    let disk = RealDisk::new();
    let last_later = later.map_or(0, LaterChanges::last_revision);
    let meter = Meter::begin(progress, Stage::Restoring, file.reader.byte_len());
    let count = |bytes| meter.add(bytes);
    let mut importer = Importer::begin(file, last_later, numbering, backend.clone(), (&disk, dir), &count)?;
    drop(meter);
    let mut tables = Tables::of(file)?;
    if let Some(later) = later {
        // Revocations are not recorded. Nor are renewals, so the time that a lease had left in the snapshot says nothing.
        tables.later_leases = later.visit(file.revision()?, &mut |change| Ok(importer.add(change)?))?;
        tables.leases.iter_mut().for_each(|lease| lease.remaining_ttl = 0);
        (tables.users, tables.alarms) = later.tables(file)?;
    }
    let _meter = Meter::begin(progress, Stage::Indexing, 0);
    let finished = importer.finish(&**backend, tables, member)?;
    if let Some(later) = later.filter(|_| finished.is_faithful) {
        later.check(&Keyspace::open(backend.clone())?.0, finished.revision)?;
    }
    Ok(finished.continues_at)
}

/// Hashes the state that all members have in common. The metadata contains a hash of the keyspace, so the keys need not
/// be read.
pub fn digest(state: &dyn Backend) -> Result<u32> {
    let (everything, mut hash) = (Span { start: b"", end: None }, Sha1::new());
    for family in [Family::Lease, Family::Meta] {
        backend::for_each(state, family, everything, &mut |key, value| {
            if !layout::is_own_key(key) {
                for part in [key, value] {
                    hash.update((part.len() as u64).to_le_bytes());
                    hash.update(part);
                }
            }
            ControlFlow::Continue(())
        })?;
    }
    Ok(ids::first_u64(&hash.finalize()) as u32)
}

#[cfg(feature = "rocksdb")]
#[cfg(test)]
mod tests {
    use daymark_api::mvccpb;
    use daymark_storage::bbolt::BboltWriter;
    use daymark_storage::disk::{Disk, OpenMode};
    use prost::Message;

    use super::*;
    use daymark_admin::snapshot::Checksum;

    /// If the key still named the lease, it would survive a new lease with that id.
    #[test]
    fn a_restored_key_whose_lease_is_missing_has_none() {
        let (dir, disk) = (tempfile::tempdir().expect("a directory"), RealDisk::new());
        let kv = mvccpb::KeyValue {
            key: "k".into(),
            value: "v".into(),
            create_revision: 2,
            mod_revision: 2,
            version: 1,
            lease: 7,
        };
        let fill = |mut writer: BboltWriter| {
            let mut keys = writer.bucket(b"key");
            keys.put(b"\0\0\0\0\0\0\0\x02_\0\0\0\0\0\0\0\0", &kv.encode_to_vec());
            keys.finish();
            writer.finish()
        };
        let (extent, _) = fill(BboltWriter::draft());
        let (_, bytes) = fill(BboltWriter::new(extent));
        let (file, db) = (dir.path().join("file"), dir.path().join("db"));
        disk.open(&file, OpenMode::CreateNew).and_then(|file| file.write_at(&bytes, 0)).expect("written");

        let me = MemberInfo {
            id: 1,
            name: String::new(),
            peer_urls: Vec::new(),
            client_urls: Vec::new(),
            is_learner: false,
            is_replica: false,
            has_vote: true,
        };
        let (file, _) = EtcdFile::open(&file, Checksum::Ignored).expect("a snapshot");
        import(&file, None, &db, LogId { term: 1, index: 1 }, &[me], Numbering::Keep, &Progress::default())
            .expect("restored");
        let backend = RocksBackend::open(RocksOptions::new(db)).expect("it opens");
        let (keyspace, _writer) = Keyspace::open(backend).expect("it opens");
        let restored = keyspace.read(0).and_then(|now| now.get(b"k")).expect("read").expect("it is there");
        assert_eq!((&restored.value[..], restored.lease), (&b"v"[..], 0));
        let history = keyspace.history(2, 2, None, false, usize::MAX).expect("read");
        assert_eq!(history.events_by_revision[0].1[0].kv.lease, 0);
    }
}
