//! Reads what a take-over has to know about etcd's data directory, and refuses what it does not understand. Nothing
//! here changes a file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use daymark_api::etcdserverpb as pb;
use daymark_storage::bbolt::BboltReader;
use daymark_storage::codec::crc32c;
use daymark_storage::disk::{Disk, DiskFile, OpenMode};
use daymark_storage::{LogId, StorageError};
use prost::Message;

use super::etcd_log::EtcdLog;
use super::etcd_members::{EtcdMembers, decode_store};
use super::etcd_v2::V2Keys;
use crate::bootstrap::etcd_files::log_files;
use crate::bootstrap::ids::restored_identity;
use crate::bootstrap::start_error::StartError;
use crate::config::Config;
use crate::member::wal_dir;

/// The newest minor version of etcd 3 whose files are understood.
pub(super) const MINOR_VERSION_MAX: u32 = 7;

/// The remedy for a log whose end only etcd can interpret.
pub(super) const LET_ETCD_SETTLE: &str = "etcd's files are unchanged: start etcd again, write any key, and stop etcd \
                                          with SIGTERM before the next attempt";

/// The data of one etcd member.
pub(super) struct EtcdData {
    pub log: EtcdLog,
    pub database: Database,
    /// The membership after all entries that are known to be committed.
    pub members: EtcdMembers,
    v2_keys: V2Keys,
}

/// A summary of etcd's bbolt file.
pub(super) struct Database {
    pub path: PathBuf,
    pub bytes: u64,
    /// The last entry whose effect is in the file: etcd's consistent index. etcd 3.4 records no term.
    pub applied: LogId,
    /// The revision of the last change.
    pub revision: u64,
    /// The minor number of the cluster's version, or 0 if the members have not agreed on one yet.
    pub minor_version: u32,
    /// `None` if they cannot be decoded.
    members: Option<EtcdMembers>,
    alarms: Vec<pb::AlarmMember>,
}

impl EtcdData {
    pub fn read(disk: &dyn Disk, config: &Config) -> Result<Self, StartError> {
        let wal_dir = wal_dir(config);
        if log_files(disk, &wal_dir)?.is_empty() {
            let (dir, wal_dir) = (config.data_dir.display(), wal_dir.display());
            return Err(StartError::new(
                format!("{dir} is a data directory of etcd, but etcd's log is not in {wal_dir}"),
                "give the --wal-dir that etcd had; if etcd has never served from this directory, empty it; if the log \
                 is lost, `daymark snapshot restore --skip-hash-check` reads member/snap/db",
            ));
        }
        Self::read_files(disk, config).map_err(|error| match error.errno() {
            Some(_) => error.into(),
            None => unusable(&error),
        })
    }

    fn read_files(disk: &dyn Disk, config: &Config) -> daymark_storage::Result<Self> {
        let snap = config.data_dir.join("member/snap");
        let lost = |what: String| StorageError::Lost { path: config.data_dir.clone(), what };
        let log = EtcdLog::read(disk, &wal_dir(config))?;
        let snapshot = log.snapshot;
        let mut database = Database::read(disk, &snap.join("db"))?;
        if is_restored(&log) {
            database.applied = snapshot;
        } else if database.applied.index < snapshot.index {
            // etcd was stopped while it installed a database from its leader.
            database = Database::read(disk, &snap.join(format!("{:016x}.snap.db", snapshot.index)))?;
        }
        let applied = database.applied.index;
        if applied < snapshot.index || applied > log.last().index && log.ends_abruptly {
            return Err(lost(format!("the database has entry {applied}, the log {snapshot} to {}", log.last())));
        }
        let mut v2_keys = V2Keys::default();
        let (members, members_index) = if database.minor_version >= 6 && !is_restored(&log) {
            (database.members.take(), applied)
        } else if snapshot.index == 0 {
            (Some(EtcdMembers::default()), 0)
        } else {
            let path = snap.join(format!("{:016x}-{:016x}.snap", snapshot.term, snapshot.index));
            let store = decode_store(&read_file(disk, &path)?).unwrap_or_default();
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
        let mut data = Self { log, database, members, v2_keys };
        let committed = data.committed();
        for entry in data.log.after(members_index) {
            if entry.is_membership_change && entry.id.index <= committed {
                let applied = data.members.apply(data.log.data(entry)?, config.learners_max);
                applied.ok_or_else(|| lost(format!("the membership change {} cannot be decoded", entry.id)))?;
            }
        }
        // A member that was added announces its name in an ordinary entry.
        for (id, stored) in data.database.members.take().unwrap_or_default().current {
            if let Some(member) = data.members.current.get_mut(&id).filter(|member| member.name.is_empty()) {
                member.name = stored.name;
            }
        }
        if config.force_new_cluster {
            data.members.keep_only(data.log.identity.member_id);
        }
        Ok(data)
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

    /// The id of a cluster that begins with a restore of this database. etcdutl derives the old cluster's id again, but
    /// restarts the log. With that id, a returning member of the old cluster would win elections and undo the restore.
    pub fn restored_cluster_id(&self) -> u64 {
        restored_identity(self.log.identity, crc32c(&self.database.revision.to_le_bytes())).cluster_id
    }

    /// Fails if a take-over would lose keys of the v2 API without the operator's consent.
    pub fn check_v2_keys(&self, config: &Config) -> Result<(), StartError> {
        let Some(key) = self.v2_keys.0.first().filter(|_| !config.discards_v2_keys) else { return Ok(()) };
        Err(StartError::new(
            format!("etcd's data has keys of the v2 API, such as {key:?}, which Daymark does not serve"),
            "etcd's files are unchanged: start etcd again, and move these clients to the v3 API; if the keys have \
             expired or are no longer needed, add --daymark-discard-v2-keys",
        ))
    }

    /// Fails if the voters are not known for certain, so that no majority of them can be counted. Also fails if etcd has
    /// found this member corrupt, because its data could replace the intact data of the others.
    pub fn check_may_vote(&self) -> Result<(), StartError> {
        let id = self.log.identity.member_id;
        let corrupt = pb::AlarmType::Corrupt as i32;
        let is_corrupt = self.database.alarms.iter().any(|it| it.member_id == id && it.alarm == corrupt);
        if is_corrupt && self.members.current.len() > 1 && !self.is_restored() {
            return Err(StartError::new(
                format!("etcd has raised the CORRUPT alarm for this member, {id:x}"),
                "etcd's files are unchanged: take over a majority without this member, then start it again to fetch \
                 their data; or start etcd again and resolve the alarm",
            ));
        }
        let pending = self.log.after(self.committed()).iter().find(|entry| entry.is_membership_change);
        let Some(entry) = pending else { return Ok(()) };
        let cause = format!("etcd's log has a membership change, entry {}, that may not be committed", entry.id);
        Err(StartError::new(cause, LET_ETCD_SETTLE))
    }
}

/// A restore writes a snapshot in term 1, and the first leader has a later term.
fn is_restored(log: &EtcdLog) -> bool {
    log.snapshot.term == 1 && log.entries.is_empty()
}

impl Database {
    fn read(disk: &dyn Disk, path: &Path) -> daymark_storage::Result<Self> {
        let reader = BboltReader::open(disk, path, open(disk, path)?.len()?)?;
        let buckets = reader.buckets()?;
        let bucket = |name: &str| buckets.iter().find(|bucket| bucket.name == name.as_bytes());
        let rows = |name: &str| {
            let mut rows = BTreeMap::new();
            if let Some(bucket) = bucket(name) {
                reader.for_each(bucket, &mut |key, value| {
                    rows.insert(key.to_vec(), value.to_vec());
                    Ok(())
                })?;
            }
            daymark_storage::Result::Ok(rows)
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
        let last_key = bucket("key").map(|keys| reader.last_key(keys)).transpose()?.flatten();
        Ok(Self {
            path: path.into(),
            bytes: reader.byte_len(),
            applied: LogId { term: number(meta.get(&b"term"[..])), index: number(meta.get(&b"consistent_index"[..])) },
            revision: number(last_key.as_ref()),
            minor_version: minor_version(rows("cluster")?.get(&b"clusterVersion"[..]))?,
            members: EtcdMembers::of_buckets(&rows("members")?, &rows("members_removed")?),
            alarms: rows("alarm")?.keys().filter_map(|key| pb::AlarmMember::decode(key.as_slice()).ok()).collect(),
        })
    }
}

fn open(disk: &dyn Disk, path: &Path) -> daymark_storage::Result<Arc<dyn DiskFile>> {
    if !disk.exists(path)? {
        return Err(StorageError::Lost { path: path.into(), what: "the file is missing".into() });
    }
    disk.open(path, OpenMode::Read)
}

/// Reads a small file.
fn read_file(disk: &dyn Disk, path: &Path) -> daymark_storage::Result<Vec<u8>> {
    let file = open(disk, path)?;
    let mut bytes = vec![0; file.len()? as usize];
    file.read_at(&mut bytes, 0)?;
    Ok(bytes)
}

/// The refusal of files that cannot be read or converted.
pub(super) fn unusable(error: &dyn std::fmt::Display) -> StartError {
    StartError::new(
        format!("etcd's data cannot be taken over: {error}"),
        "etcd's files are unchanged, so etcd can be started again; if they are damaged, take over the other members and \
         then replace this one, or restore a snapshot",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_corrupt_member_cannot_become_the_source_of_others() {
        for (size, member_id, alarm, may_vote) in [
            (3_u64, 1_u64, pb::AlarmType::Corrupt, false),
            (3, 2, pb::AlarmType::Corrupt, true),
            (3, 1, pb::AlarmType::Nospace, true),
            (1, 1, pb::AlarmType::Corrupt, true),
        ] {
            let rows: BTreeMap<Vec<u8>, Vec<u8>> =
                (1..=size).map(|id| (id.to_string().into_bytes(), br#"{"peerURLs":[]}"#.to_vec())).collect();
            let members = EtcdMembers::of_buckets(&rows, &BTreeMap::new()).unwrap();
            let database = Database {
                path: PathBuf::new(),
                bytes: 0,
                applied: LogId::default(),
                revision: 1,
                minor_version: MINOR_VERSION_MAX,
                members: None,
                alarms: vec![pb::AlarmMember { member_id, alarm: alarm as i32 }],
            };
            let mut data = EtcdData { log: EtcdLog::default(), database, members, v2_keys: V2Keys::default() };
            data.log.identity.member_id = 1;
            assert_eq!(data.check_may_vote().is_ok(), may_vote);
        }
    }
}
