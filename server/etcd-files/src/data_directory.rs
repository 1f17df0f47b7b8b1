//! Reads what a take-over has to know about etcd's data directory, and refuses what it does not understand. Nothing
//! here changes a file.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use daymark_api::etcdserverpb as pb;
use daymark_storage::disk::{Disk, OpenMode};
use daymark_storage::{LogId, StorageError};

use crate::members::{ConfState, decode_snapshot};
use crate::v2::V2Keys;
use crate::{EtcdFile, EtcdLog, EtcdMembers, Result};

/// The newest minor version of etcd 3 whose files are understood.
pub const MINOR_VERSION_MAX: u32 = 7;

/// The data of one etcd member.
pub struct EtcdData {
    pub log: EtcdLog,
    pub database: Database,
    /// The membership after all entries that are known to be committed.
    pub members: EtcdMembers,
    /// One of the keys of the v2 API, if there are any.
    pub v2_key: Option<String>,
}

/// etcd's bbolt file, with a summary.
pub struct Database {
    pub file: Arc<EtcdFile>,
    /// The last entry whose effect is in the file: etcd's consistent index. etcd 3.4 records no term.
    pub applied: LogId,
    /// The revision of the last change.
    pub revision: u64,
    /// The minor number of the cluster's version, or 0 if the database does not have this cluster's yet.
    pub minor_version: u32,
    pub alarms: Vec<pb::AlarmMember>,
    /// `None` if they cannot be decoded.
    members: Option<EtcdMembers>,
}

impl EtcdData {
    /// `learners_max` is etcd's `--max-learners`. `open` opens the database at a path, or a copy of it.
    pub fn read(
        disk: &dyn Disk,
        data_dir: &Path,
        wal_dir: &Path,
        learners_max: usize,
        open: &dyn Fn(&Path) -> Result<EtcdFile>,
    ) -> Result<Self> {
        let snap = data_dir.join("member/snap");
        let lost = |what: String| StorageError::Lost { path: data_dir.into(), what };
        let read_database = |name: &str| {
            let path = snap.join(name);
            require_file(disk, &path)?;
            Database::read(open(&path)?, &path)
        };
        let log = EtcdLog::read(disk, wal_dir)?;
        let snapshot = log.snapshot;
        let mut database = read_database("db")?;
        if is_restored(&log) {
            database.applied = snapshot;
        } else if database.applied.index < snapshot.index {
            // etcd was stopped while it installed a database from its leader.
            database = read_database(&format!("{:016x}.snap.db", snapshot.index))?;
        }
        let applied = database.applied.index;
        if snapshot.term == 1 && applied == snapshot.index {
            // etcd has not written to the database since a restore. The version in it is that of the saved cluster, and
            // so are the members if etcdctl 3.4 has restored it.
            database.minor_version = 0;
        }
        if applied < snapshot.index || applied > log.last().index && log.ends_abruptly {
            return Err(lost(format!("the database has entry {applied}, the log {snapshot} to {}", log.last())).into());
        }
        let read_snapshot = || {
            let path = snap.join(format!("{:016x}-{:016x}.snap", snapshot.term, snapshot.index));
            Result::<_>::Ok(decode_snapshot(&read_file(disk, &path)?).unwrap_or_default())
        };
        let mut v2_keys = V2Keys::default();
        let (members, members_index) = if database.minor_version >= 6 {
            (database.members.take(), applied)
        } else if snapshot.index == 0 {
            (Some(EtcdMembers::default()), 0)
        } else {
            let (store, _) = read_snapshot()?;
            v2_keys = V2Keys::of_store(&store);
            (EtcdMembers::of_store(&store), snapshot.index)
        };
        // etcd 3.6 has no v2 API.
        if database.minor_version < 6 {
            for entry in log.entries.iter().filter(|entry| !entry.is_membership_change) {
                v2_keys.apply(log.data(entry)?);
            }
        }
        let members = members.ok_or_else(|| lost("the list of members cannot be decoded".into()))?;
        let mut data = Self { log, database, members, v2_key: v2_keys.0.into_keys().next() };
        let committed = data.committed();
        let mut changes = Vec::new();
        for entry in data.log.entries.iter().filter(|entry| entry.is_membership_change && entry.id.index <= committed) {
            let change = data.log.data(entry)?;
            if entry.id.index > members_index {
                let applied = data.members.apply(change.clone(), learners_max);
                applied.ok_or_else(|| lost(format!("the membership change {} cannot be decoded", entry.id)))?;
            }
            changes.push(change);
        }
        if data.database.minor_version <= 6 {
            let conf_state = match data.log.conf_state.clone() {
                Some(conf_state) => conf_state,
                None if snapshot.index == 0 => ConfState::default(),
                None => read_snapshot()?.1,
            };
            let may_be_newer = members_index > data.log.last().index;
            if data.database.minor_version == 6 {
                let followed = data.members.follow_raft(&conf_state, &changes, may_be_newer);
                followed.ok_or_else(|| lost("its Raft has a member that its database does not list".into()))?;
            }
            let taken = data.members.take_roles(&conf_state, &changes, may_be_newer);
            taken.ok_or_else(|| lost("a membership change cannot be decoded".into()))?;
        }
        // A member that was added announces its name in an ordinary entry.
        for (id, stored) in data.database.members.take().unwrap_or_default().current {
            if let Some(member) = data.members.current.get_mut(&id).filter(|member| member.name.is_empty()) {
                member.name = stored.name;
            }
        }
        Ok(data)
    }

    /// Counts all membership changes in the log as committed, and applies them. Returns whether that was unknown for any.
    pub fn assume_members_committed(&mut self, learners_max: usize) -> Result<bool> {
        let committed = self.committed();
        let mut last = None;
        for entry in self.log.after(committed).iter().filter(|entry| entry.is_membership_change) {
            let applied = self.members.apply(self.log.data(entry)?, learners_max);
            require!(applied.is_some(), "the membership change {} cannot be decoded", entry.id);
            last = Some(entry.id.index);
        }
        self.log.commit = last.unwrap_or(self.log.commit);
        Ok(last.is_some())
    }

    /// The last entry that this member has. etcd may apply an entry before it has written it to its own log.
    pub fn last(&self) -> LogId {
        let (logged, applied) = (self.log.last(), self.database.applied);
        if applied.index > logged.index { LogId { term: logged.term.max(applied.term), ..applied } } else { logged }
    }

    /// The highest index that is known to be committed.
    pub fn committed(&self) -> u64 {
        self.log.commit.max(self.database.applied.index)
    }

    /// The id of the entry with which Daymark's history begins if this member's data is chosen.
    pub fn first_own_entry(&self) -> LogId {
        LogId { term: self.log.term.max(self.last().term) + 1, index: self.last().index + 1 }
    }

    /// Whether `etcdutl snapshot restore` has made the directory, and etcd has not served from it.
    pub fn is_restored(&self) -> bool {
        is_restored(&self.log)
    }
}

/// A restore writes a snapshot in term 1, and the first leader has a later term.
fn is_restored(log: &EtcdLog) -> bool {
    log.snapshot.term == 1 && log.entries.is_empty()
}

impl Database {
    fn read(file: EtcdFile, path: &Path) -> Result<Self> {
        let rows = |name: &str| {
            let mut rows = BTreeMap::new();
            file.rows(name, |key, value| {
                rows.insert(key.to_vec(), value.to_vec());
                Ok(())
            })?;
            Result::<_>::Ok(rows)
        };
        let minor_version = |version: Option<&Vec<u8>>| {
            let version = version.map_or("3.0".into(), |version| String::from_utf8_lossy(version));
            let minor = version.strip_prefix("3.").and_then(|rest| rest.split('.').next()?.parse().ok());
            let what = format!("it was written by etcd {version}, and Daymark knows 3.4 to 3.{MINOR_VERSION_MAX}");
            minor.filter(|minor| *minor <= MINOR_VERSION_MAX).ok_or(StorageError::Format { path: path.into(), what })
        };
        let number =
            |bytes: Option<&Vec<u8>>| bytes.and_then(|it| it.first_chunk()).map_or(0, |it| u64::from_be_bytes(*it));
        let meta = rows("meta")?;
        minor_version(meta.get(&b"storageVersion"[..]))?;
        Ok(Self {
            applied: LogId { term: number(meta.get(&b"term"[..])), index: number(meta.get(&b"consistent_index"[..])) },
            revision: file.last_change()?.map_or(0, i64::cast_unsigned),
            minor_version: minor_version(rows("cluster")?.get(&b"clusterVersion"[..]))?,
            members: EtcdMembers::of_buckets(&rows("members")?, &rows("members_removed")?),
            alarms: file.alarms()?,
            file: Arc::new(file),
        })
    }
}

fn require_file(disk: &dyn Disk, path: &Path) -> Result<()> {
    if !disk.exists(path)? {
        return Err(StorageError::Lost { path: path.into(), what: "the file is missing".into() }.into());
    }
    Ok(())
}

/// Reads a small file.
fn read_file(disk: &dyn Disk, path: &Path) -> Result<Vec<u8>> {
    require_file(disk, path)?;
    let file = disk.open(path, OpenMode::Read)?;
    let mut bytes = vec![0; file.len()? as usize];
    file.read_at(&mut bytes, 0)?;
    Ok(bytes)
}
