//! Builds Daymark's state from a database of etcd: the keys with their history, leases, users, alarms and the member
//! list. A restore from a continuous backup adds later changes to those in the file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use daymark_api::etcdserverpb::AlarmMember;
use daymark_raft::MemberInfo;
use daymark_raft::limits::BATCH_BYTES_MAX;
use daymark_state::apply::state::{alarms, auth, lease, members};
use daymark_state::published::leases::LeaseRecord;
use daymark_state::snapshot_writer::Lease;
use daymark_storage::LogId;
use daymark_storage::backend::{Backend, Family};
use daymark_storage::bbolt::Sorter;
use daymark_storage::disk::Disk;
use daymark_storage::mvcc::import::{Import, Imported};
use daymark_storage::mvcc::{SortedImport, layout};

use crate::{Change, EtcdFile, Result};

/// The disk space that an import needs in addition to the database: for the first file of the write-ahead log, and for
/// the files that RocksDB writes while it merges others.
pub const ROOM_BESIDE_STATE_BYTES: u64 = BATCH_BYTES_MAX as u64 + (129 << 20);

/// The TTL for the copy of a lease whose real TTL is unknown, because the lease has already ended in the source. The
/// exact value matters little: the source has deleted the keys of that lease, and these deletions are copied later.
pub const ENDED_LEASE_TTL_SECS: i64 = 60;

/// The memory for sorting. Each time it is full, the sorter writes a temporary file and keeps it open. This size limits
/// a snapshot of 8 GiB to about 128 open files.
const SORT_MEMORY_BYTES: usize = 64 << 20;

/// The revision at which a restored cluster continues.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Numbering {
    /// Continue at the revision of the last restored change, and keep the history.
    Keep,
    /// Continue at the revision of the last restored change plus this number. All earlier revisions count as compacted.
    RaiseBy(i64),
    /// Continue at this revision, or at the revision after the last restored change if that is higher. All earlier
    /// revisions count as compacted.
    RaiseTo(i64),
}

impl Numbering {
    /// By how much `revision` is raised.
    pub fn bump(self, revision: i64) -> i64 {
        match self {
            Self::Keep => 0,
            Self::RaiseBy(bump) => bump,
            Self::RaiseTo(raised) => (raised - revision).max(1),
        }
    }
}

/// An import that has the changes of the file, and takes later ones.
pub struct Importer<'a> {
    file: &'a EtcdFile,
    changes: SortedImport<'a>,
    compact: i64,
    numbering: Numbering,
}

/// The state that has no revisions.
pub struct Tables {
    pub leases: Vec<Lease>,
    /// Leases that may have been revoked. Only those with keys are imported.
    pub later_leases: Vec<Lease>,
    pub users: auth::StoredAuth,
    pub alarms: Vec<AlarmMember>,
}

/// The result of an import.
pub struct Finished {
    /// The revision of the last change.
    pub revision: i64,
    /// The revision at which the store continues.
    pub continues_at: i64,
    /// False if a key has lost its lease because that was missing, so that the keys differ from those of the source.
    pub is_faithful: bool,
}

impl Tables {
    /// The tables in `file`.
    pub fn of(file: &EtcdFile) -> Result<Self> {
        Ok(Self { leases: file.leases()?, later_leases: Vec::new(), users: file.auth()?, alarms: file.alarms()? })
    }
}

impl<'a> Importer<'a> {
    /// Writes the changes of `file` into the empty `backend`. `last_later` is the revision of the last change that will
    /// be added, or 0. Temporary files go to `dir`. `count` gets the approximate size of each change in the file.
    pub fn begin(
        file: &'a EtcdFile,
        last_later: i64,
        numbering: Numbering,
        backend: Arc<dyn Backend>,
        (disk, dir): (&'a dyn Disk, &'a Path),
        count: &dyn Fn(u64),
    ) -> Result<Self> {
        let compact_of_file = file.compact_revision()?;
        // History would be written only to be dropped if the revision is raised.
        let compact = match numbering {
            Numbering::Keep => compact_of_file,
            _ => file.revision()?.max(last_later),
        };
        let file_bytes = file.reader.byte_len();
        let spare_bytes = disk.free_bytes(dir).unwrap_or(0).saturating_sub(file_bytes + ROOM_BESIDE_STATE_BYTES);
        let sorter = Sorter::new(disk, dir, SORT_MEMORY_BYTES, spare_bytes / 2);
        let changes = SortedImport::new(Import::begin(backend, compact)?, sorter, file_bytes);
        let mut importer = Self { file, changes, compact, numbering };
        file.changes(|change| {
            count((change.kv.key.len() + change.kv.value.len()) as u64 + 60);
            // etcd's tools raise the revision by adding a record with an empty key.
            let is_filler = change.kv.key.is_empty() && change.at.main <= compact_of_file;
            if is_filler { Ok(()) } else { importer.add(change) }
        })?;
        Ok(importer)
    }

    /// Adds the next change.
    pub fn add(&mut self, Change { at, kv, is_delete }: Change) -> Result<()> {
        require!(
            is_delete || kv.mod_revision == at.main,
            "the record of revision {at} says it is of {}",
            kv.mod_revision
        );
        let (create_revision, version, lease) = (kv.create_revision, kv.version, kv.lease);
        let put = Imported::Put { value: &kv.value, create_revision, version, lease };
        Ok(self.changes.change(at, &kv.key, if is_delete { Imported::Delete } else { put })?)
    }

    /// Completes the import into `backend`. `member` has the last applied entry and the members, or is `None` for a
    /// tenant, whose rows the caller has to flush.
    pub fn finish(
        self,
        backend: &dyn Backend,
        tables: Tables,
        member: Option<(LogId, &[MemberInfo])>,
    ) -> Result<Finished> {
        let Tables { mut leases, later_leases, users, alarms: active } = tables;
        let mut import = self.changes.finish()?;
        let in_use: BTreeSet<_> = import.leased().into_iter().map(|(_, id)| id).collect();
        leases.extend(later_leases.into_iter().filter(|lease| in_use.contains(&lease.id)));
        let is_faithful = in_use.is_subset(&leases.iter().map(|lease| lease.id).collect());
        import_leases(leases, &mut import)?;
        auth::import(&mut import, &users)?;
        for alarm in active {
            alarms::import(&mut import, &alarm)?;
        }
        let revision = import.revision().max(self.compact);
        let bump = self.numbering.bump(revision);
        self.file.check()?;
        if let Some((applied, members)) = member {
            members::import(&mut import, applied, members)?;
            import.finish(applied, bump)?;
        } else {
            import.row(Family::Meta, layout::FORMAT_KEY, &layout::FORMAT_OF_TENANT.to_le_bytes())?;
            backend.write(&mut import.complete(bump)?)?;
        }
        Ok(Finished { revision, continues_at: revision + bump, is_faithful })
    }
}

/// Of several records of one lease, the last one with a TTL counts.
fn import_leases(leases: Vec<Lease>, import: &mut Import) -> Result<()> {
    let mut known = BTreeMap::new();
    for lease in leases {
        if lease.ttl > 0 {
            known.insert(lease.id.cast_unsigned(), lease);
        } else {
            known.entry(lease.id.cast_unsigned()).or_insert(Lease { ttl: ENDED_LEASE_TTL_SECS, ..lease });
        }
    }
    for (number, record) in known.values().enumerate() {
        let (ttl_secs, remaining_secs) = (record.ttl, record.remaining_ttl);
        lease::import(import, LeaseRecord { id: record.id, ttl_secs, grant: number as u64 + 1, remaining_secs })?;
    }
    for (key, id) in import.leased() {
        match known.contains_key(&id.cast_unsigned()) {
            true => lease::import_attachment(import, id, &key)?,
            // As in etcd, the key of a missing lease stays. Its record must not name the lease, because a new lease
            // with the same id would not have the key attached.
            false => import.detach_lease(&key)?,
        }
    }
    Ok(())
}
