//! The changes that a take-over makes to the data directory.
//!
//! ```text
//! proxy                       the record: written before etcd's files change, and removed last
//! member/take-over/converted  the state that this member has made from etcd's files
//! member/take-over/fetched    the state that it has received
//! member/etcd-snap            afterwards: what was in member/snap
//! member/wal/etcd-wal         afterwards: etcd's log
//! member/snap                 afterwards: a file, so that neither etcd nor `cp -r` can create the directory
//! member/abandoned            the cluster has gone back to etcd, so Daymark does not start here
//! ```
//!
//! Invariant: from the first record on, `proxy` or the file `member/snap` exists, and either makes etcd exit. Raft does
//! not run while there is a record, so an interrupted installation is simply repeated.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use daymark_etcd_files::log_files;
use daymark_state::published::members::Origin;
use daymark_storage::backend::Family;
use daymark_storage::codec::crc32c;
use daymark_storage::disk::{Disk, OpenMode, replace_file};
use daymark_storage::wal::Identity;
use daymark_storage::{LogId, Result, snapshot};
use rustix::io::Errno;
use serde_json::{Value, json};

use super::agreement::{Status, log_id};
use crate::bootstrap::etcd_files::{TAKE_OVER_DIR, TAKE_OVER_FILE, record_line, was_taken_over};
use crate::bootstrap::pairing::Pairing;
use crate::bootstrap::start_error::{REPLACE, StartError};
use crate::member::create_log;
use crate::member::repair::sources;

const NOTICE: &str =
    "Daymark has taken over this data directory. This file keeps etcd from starting on outdated data.\n";
const ABANDONED_FILE: &str = "abandoned";
/// The limit for the text of `member/snap` and `member/abandoned`.
const NOTE_BYTES_MAX: usize = 16 << 10;

/// The durable progress of a take-over.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Record {
    pub status: Status,
    /// Set once the state of the cluster is known, and is complete on this member's disk.
    pub outcome: Option<Outcome>,
}

/// The state with which a member starts.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) struct Outcome {
    /// Whether it is the converted state, and not the fetched one.
    pub is_source: bool,
    pub applied: LogId,
    /// It differs from etcd's only after a restore.
    pub cluster_id: u64,
    /// `None` if a version before 0.7.0 has converted the state.
    pub origin: Option<Origin>,
}

/// The data directory of a member that takes over.
pub(super) struct Directory {
    pub disk: Arc<dyn Disk>,
    pub data_dir: PathBuf,
    pub wal_dir: PathBuf,
    pub segment_bytes: u64,
}

impl Directory {
    pub fn member(&self) -> PathBuf {
        self.data_dir.join("member")
    }

    pub fn scratch(&self) -> PathBuf {
        self.member().join(TAKE_OVER_DIR)
    }

    pub fn converted(&self) -> PathBuf {
        self.scratch().join("converted")
    }

    pub fn fetched(&self) -> PathBuf {
        self.scratch().join("fetched")
    }

    /// Where etcd's database and its log are kept. Each stays on its volume.
    pub fn originals(&self) -> [PathBuf; 2] {
        [self.member().join("etcd-snap"), self.wal_dir.join("etcd-wal")]
    }

    /// Where the files of `member/snap` are collected if that directory cannot be renamed.
    pub fn partly_moved(&self) -> PathBuf {
        self.member().join("etcd-snap.partial")
    }

    /// The take-over that has made this directory, as `member/snap` repeats it. That spares opening the state.
    pub fn origin(&self) -> Result<Option<Origin>> {
        let note = self.read_note(&self.member().join("snap"))?.unwrap_or_default();
        Ok(note.lines().nth(1).and_then(|line| origin_from_json(&serde_json::from_str(line).ok()?)))
    }

    /// Writes the file `member/snap`.
    pub fn write_notice(&self, origin: Option<Origin>) -> Result<()> {
        let origin = origin.map(|origin| format!("{}\n", origin_to_json(origin))).unwrap_or_default();
        replace_file(&*self.disk, &self.member(), "snap", [NOTICE, &origin].concat().as_bytes())
    }

    /// A row of Daymark's state, which is only read. `None` if there is no state, or no readable one.
    pub fn row_of_state(&self, key: &[u8]) -> Option<Vec<u8>> {
        let state = sources::open(&snapshot::generations(&*self.disk, &self.member()).ok()?.pop()?).ok()?;
        let mut row = Vec::new();
        state.get(Family::Meta, key, &mut row).ok()?.then_some(row)
    }

    /// Keeps Daymark from starting here. `why` completes the sentence "The directory is locked, because".
    pub fn abandon(&self, why: &str) -> Result<()> {
        replace_file(&*self.disk, &self.member(), ABANDONED_FILE, format!("{why}\n").as_bytes())?;
        // The member's user has to read the reason, also if root has written it.
        let path = self.member().join(ABANDONED_FILE);
        _ = rustix::fs::chmod(&path, rustix::fs::Mode::from_raw_mode(0o644));
        Ok(())
    }

    /// What was given to [`Self::abandon`].
    pub fn why_abandoned(&self) -> Result<Option<String>> {
        Ok(self.read_note(&self.member().join(ABANDONED_FILE))?.map(|why| why.trim_end().to_owned()))
    }

    pub fn refuse_abandoned(&self) -> std::result::Result<(), StartError> {
        let Some(why) = self.why_abandoned()? else { return Ok(()) };
        Err(StartError::new(
            format!("{} is locked as outdated, because {why}", self.data_dir.display()),
            format!(
                "to take over again, give the --data-dir that etcd used last; if this directory has the data that you want, \
                 stop etcd on all members and remove {}, which gives up whatever etcd has written since",
                self.member().join(ABANDONED_FILE).display()
            ),
        ))
    }

    fn read_note(&self, path: &Path) -> Result<Option<String>> {
        if !self.disk.exists(path)? {
            return Ok(None);
        }
        let mut bytes = vec![0; NOTE_BYTES_MAX];
        let length = self.disk.open(path, OpenMode::Read)?.read_at(&mut bytes, 0)?;
        Ok(Some(String::from_utf8_lossy(&bytes[..length]).into_owned()))
    }

    pub fn record_path(&self) -> PathBuf {
        self.data_dir.join(TAKE_OVER_FILE)
    }

    /// Removes `dir` if it exists.
    pub fn discard(&self, dir: &Path) -> Result<()> {
        if self.disk.exists(dir)? { self.disk.remove_dir(dir) } else { Ok(()) }
    }

    pub fn read_record(&self) -> std::result::Result<Option<Record>, StartError> {
        let path = self.record_path();
        if !self.disk.exists(&path)? {
            return Ok(None);
        }
        // An earlier process may have ended between its rename and its sync.
        self.disk.sync_dir(&self.data_dir)?;
        let record = record_line(&*self.disk, &self.data_dir)?.and_then(|line| Record::decode(&line));
        record.map(Some).ok_or_else(|| {
            StartError::new(
                format!("a take-over keeps its record in {}, but that file is no valid record", path.display()),
                format!("if Daymark has not written the file, move it away; else it is damaged: {REPLACE}"),
            )
        })
    }

    pub fn write_record(&self, record: &Record) -> Result<()> {
        replace_file(&*self.disk, &self.data_dir, TAKE_OVER_FILE, record.encode().as_bytes())
    }

    /// Sets etcd's files aside, and puts the state and a new log in their place. The record must have `outcome`.
    pub fn install(&self, identity: Identity, outcome: Outcome) -> std::result::Result<(), StartError> {
        let disk = &*self.disk;
        // The scratch directory goes last. Without it, the log is in place, and must not be created again.
        if disk.exists(&self.scratch())? || !was_taken_over(disk, &self.data_dir)? {
            self.replace_files(identity, outcome)?;
        }
        disk.sync_dir(&self.member())?;
        disk.remove(&self.record_path())?;
        Ok(disk.sync_dir(&self.data_dir)?)
    }

    fn replace_files(&self, identity: Identity, outcome: Outcome) -> std::result::Result<(), StartError> {
        let disk = &*self.disk;
        let member = self.member();
        let [kept_snap, kept_log] = self.originals();
        if !snapshot::exists(disk, &member)? {
            let parent = if outcome.is_source { self.converted() } else { self.fetched() };
            let state = snapshot::recover(disk, &parent)?.dir;
            disk.rename(&state, &member.join(state.file_name().unwrap_or_default()))?;
        }
        if !disk.exists(&kept_snap)? {
            self.move_database(&kept_snap)?;
        }
        disk.sync_dir(&member)?;
        // An installer may have copied its backup back since an interrupted attempt.
        if disk.list(&member.join("snap")).is_ok() {
            disk.remove_dir(&member.join("snap"))?;
        }
        self.write_notice(outcome.origin)?;
        disk.create_dir_all(&kept_log)?;
        let preallocated = ["0.tmp", "1.tmp"].map(String::from);
        for name in log_files(disk, &self.wal_dir)?.into_iter().map(|(_, name)| name).chain(preallocated) {
            if disk.exists(&self.wal_dir.join(&name))? {
                disk.rename(&self.wal_dir.join(&name), &kept_log.join(&name))?;
            }
        }
        disk.sync_dir(&kept_log)?;
        create_log(self.disk.clone(), &self.wal_dir, identity, outcome.applied, self.segment_bytes)?;
        Pairing::new(disk, &self.data_dir, &self.wal_dir).renew(identity, rand::random())?;
        Ok(self.discard(&self.scratch())?)
    }

    /// Renames `member/snap`. An overlay file system cannot rename a directory of a lower layer, only its files.
    fn move_database(&self, to: &Path) -> Result<()> {
        let (disk, snap, partial) = (&*self.disk, self.member().join("snap"), self.partly_moved());
        if !disk.exists(&partial)? {
            match disk.rename(&snap, to) {
                Err(error) if error.errno() == Some(Errno::XDEV) => disk.create_dir_all(&partial)?,
                renamed => return renamed,
            }
        }
        for name in disk.list(&snap)? {
            disk.rename(&snap.join(&name), &partial.join(&name))?;
        }
        disk.sync_dir(&partial)?;
        disk.rename(&partial, to)
    }
}

fn origin_to_json(Origin { id, revision }: Origin) -> Value {
    json!({"id": format!("{id:x}"), "revision": revision})
}

fn origin_from_json(json: &Value) -> Option<Origin> {
    Some(Origin { id: u64::from_str_radix(json["id"].as_str()?, 16).ok()?, revision: json["revision"].as_i64()? })
}

impl Record {
    /// A line of JSON, and a line with its checksum.
    fn encode(&self) -> String {
        let mut json = self.status.to_json();
        if let Some(Outcome { is_source, applied, cluster_id, origin }) = self.outcome {
            json["origin"] = origin.map(origin_to_json).into();
            json["new_cluster"] = cluster_id.into();
            json["is_source"] = is_source.into();
            json["applied"] = json!([applied.term, applied.index]);
        }
        let line = json.to_string();
        format!("{line}\n{}\n", crc32c(line.as_bytes()))
    }

    fn decode(line: &str) -> Option<Self> {
        let json: Value = serde_json::from_str(line).ok()?;
        let outcome = log_id(&json["applied"]).zip(json["new_cluster"].as_u64());
        let (is_source, origin) = (json["is_source"] == true, origin_from_json(&json["origin"]));
        let outcome = outcome.map(|(applied, cluster_id)| Outcome { is_source, applied, cluster_id, origin });
        Some(Self { status: Status::from_json(&json)?, outcome })
    }
}

#[cfg(test)]
mod tests {
    use daymark_storage::sim_disk::SimDisk;
    use daymark_storage::wal::{Wal, WalOptions};

    use super::*;

    const OWNER: Identity = Identity { cluster_id: 1, member_id: 2 };
    const OUTCOME: Outcome = Outcome {
        is_source: true,
        applied: LogId { term: 3, index: 9 },
        cluster_id: 1,
        origin: Some(Origin { id: u64::MAX, revision: 4 }),
    };
    /// Each file before and after the installation.
    const MOVES: [[&str; 2]; 3] = [
        ["/d/member/snap/db", "/d/member/etcd-snap/db"],
        ["/w/0-0.wal", "/w/etcd-wal/0-0.wal"],
        ["/d/member/take-over/converted/db/CURRENT", "/d/member/db/CURRENT"],
    ];

    fn directory(disk: &SimDisk) -> Directory {
        Directory { disk: Arc::new(disk.clone()), data_dir: "/d".into(), wal_dir: "/w".into(), segment_bytes: 4096 }
    }

    #[test]
    fn an_installation_survives_a_crash_at_each_step() {
        crash_at_each_step(&SimDisk::new(1));
    }

    #[test]
    fn moving_file_by_file_survives_a_crash_at_each_step() {
        let before = SimDisk::new(1);
        before.create_dir_all(&directory(&before).partly_moved()).unwrap();
        crash_at_each_step(&before);
    }

    fn crash_at_each_step(before: &SimDisk) {
        for [path, _] in MOVES.map(|paths| paths.map(Path::new)) {
            before.create_dir_all(path.parent().unwrap()).unwrap();
            before.open(path, OpenMode::CreateNew).unwrap().sync_all().unwrap();
            before.sync_dir(path.parent().unwrap()).unwrap();
        }
        let record = Record { status: Status::default(), outcome: Some(OUTCOME) };
        directory(before).write_record(&record).unwrap();
        for operation in 1.. {
            let crashing = before.after_process_exit();
            crashing.crash_at(crashing.operations() + operation);
            if directory(&crashing).install(OWNER, OUTCOME).is_ok() {
                return assert!(operation > 20);
            }
            assert!(crashing.crashed());
            for disk in [crashing.after_process_exit(), crashing.after_power_cut(operation)] {
                if let Some(found) = directory(&disk).read_record().unwrap() {
                    assert_eq!(found, record);
                    directory(&disk).install(OWNER, OUTCOME).unwrap();
                }
                let files = disk.contents();
                assert!(files[Path::new("/d/member/snap")].starts_with(NOTICE.as_bytes()));
                assert_eq!(directory(&disk).origin().unwrap(), OUTCOME.origin);
                for paths in MOVES {
                    assert_eq!(paths.map(|path| files.contains_key(Path::new(path))), [false, true], "{operation}");
                }
                Pairing::new(&disk, "/d".as_ref(), "/w".as_ref()).check(OWNER).unwrap();
                let options = WalOptions { segment_bytes: 4096, ..WalOptions::new("/w", OWNER) };
                assert_eq!(Wal::open(Arc::new(disk), options).unwrap().2.released, Some(OUTCOME.applied));
            }
        }
    }
}
