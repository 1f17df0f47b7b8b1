//! Ties a member's state to its log, so that the member does not start with another log.
//!
//! With `--wal-dir`, state and log are two directories, and an operator can replace one without the other. Raft
//! compares only terms and indexes, and ids do not help: they follow from the flags and from the restored backup. A log
//! of another history would be applied to the state in silence.
//!
//! A starting member calls [`Pairing::check`] before it changes anything, [`Pairing::adopt_log`] before it opens its
//! storage, and [`Pairing::renew`] once Raft has accepted log and state. A restore calls only `renew`. The files are
//! described in `docs/formats/pairing.md`.

use std::path::{Path, PathBuf};

use daymark_storage::codec::{crc32c, put_u32_at, put_u64_at, u32_at, u64_at};
use daymark_storage::disk::{Disk, OpenMode, replace_file};
use daymark_storage::wal::Identity;
use daymark_storage::{StorageError, snapshot};

use super::start_error::{REPLACE, StartError};

/// The file in `<data-dir>/member`. It lies beside the database, so a snapshot neither carries nor replaces it.
pub(super) const STATE_FILE: &str = "paired-log";
/// The file in the directory of the log.
const LOG_FILE: &str = "paired-state";

const MAGIC: &[u8; 8] = b"DMRKPAIR";
const FORMAT_VERSION: u32 = 1;
const CHECKSUM_AT: usize = 44;
const RECORD_BYTES: usize = CHECKSUM_AT + 4;

/// The pair id of a directory without a file: it is new, or only versions before 0.3.0 have used it.
const UNPAIRED: u64 = 0;

/// The directories of a member's state and log. Each has a small file with the *pair id*, a random number. Every start
/// chooses a new one, so that a copy from before that start no longer fits.
///
/// The two files cannot be replaced at once. So the state accepts both ids while the log changes from one to the other:
///
/// ```text
///            state accepts    log has
/// before     old              old
/// step 1     old, new         old
/// step 2     old, new         new
/// step 3     new              new
/// ```
///
/// Invariant: the state accepts the log's id after each step, so neither a crash nor a failed write locks the member
/// out.
pub struct Pairing<'a> {
    disk: &'a dyn Disk,
    member_dir: PathBuf,
    wal_dir: &'a Path,
}

impl<'a> Pairing<'a> {
    /// The pairing of the state in `data_dir` and the log in `wal_dir`. Reads nothing yet.
    pub fn new(disk: &'a dyn Disk, data_dir: &Path, wal_dir: &'a Path) -> Self {
        Self { disk, member_dir: data_dir.join("member"), wal_dir }
    }

    /// Fails if there is a state, and the log does not belong to it. `of_log` is the owner of the log. Writes nothing.
    pub fn check(&self, of_log: Identity) -> Result<(), StartError> {
        if !snapshot::exists(self.disk, &self.member_dir)? {
            return Ok(());
        }
        let state = self.read(&self.member_dir, STATE_FILE)?;
        let why = match state {
            Some(Record { owner, .. }) if owner != of_log => format!(
                "the log is that of member {:x} of cluster {:x}, the state that of member {:x} of cluster {:x}",
                of_log.member_id, of_log.cluster_id, owner.member_id, owner.cluster_id
            ),
            _ if accepts(state, self.id_of_log()?) => return Ok(()),
            _ => "one of them was restored, created anew or put back from a copy without the other".to_owned(),
        };
        let (log, state) = (self.wal_dir.display(), self.member_dir.display());
        Err(StartError::new(
            format!("the log in {log} does not belong to the state in {state}: {why}"),
            format!(
                "after a restore, start with the --wal-dir that the restore got, or without one if it got none; else \
                 give --data-dir and --wal-dir as they were last used together; if one of them is lost, {REPLACE}"
            ),
        ))
    }

    /// If there is no state yet, makes the future one accept the log as it is. Raft decides whether that log is enough
    /// to build a state. The log keeps its id, so it still fits a state that is only not mounted.
    pub fn adopt_log(&self, owner: Identity) -> Result<(), StartError> {
        if snapshot::exists(self.disk, &self.member_dir)? {
            return Ok(());
        }
        let id = self.id_of_log()?;
        if id == UNPAIRED && !self.disk.exists(&self.member_dir.join(STATE_FILE))? {
            return Ok(());
        }
        self.disk.create_dir_all(&self.member_dir)?;
        Ok(self.write(&self.member_dir, STATE_FILE, Record { owner, id, previous_id: id })?)
    }

    /// Gives state and log a new pair id, made of `random`. The caller holds the lock of the data directory, and knows
    /// that the two belong together. They still do after a failure.
    pub fn renew(&self, owner: Identity, random: u64) -> Result<(), StartError> {
        // An earlier process may have ended between its rename and its sync. A power cut must not bring back an id that
        // the state no longer accepts.
        self.disk.sync_dir(self.wal_dir)?;
        let id = random.max(UNPAIRED + 1);
        let renewed = Record { owner, id, previous_id: id };
        self.write(&self.member_dir, STATE_FILE, Record { previous_id: self.id_of_log()?, ..renewed })?;
        self.write(self.wal_dir, LOG_FILE, renewed)?;
        Ok(self.write(&self.member_dir, STATE_FILE, renewed)?)
    }

    fn id_of_log(&self) -> Result<u64, StartError> {
        Ok(self.read(self.wal_dir, LOG_FILE)?.map_or(UNPAIRED, |record| record.id))
    }

    fn read(&self, dir: &Path, name: &str) -> Result<Option<Record>, StartError> {
        let path = dir.join(name);
        if !self.disk.exists(&path)? {
            return Ok(None);
        }
        let mut bytes = [0; RECORD_BYTES];
        let count = self.disk.open(&path, OpenMode::Read)?.read_at(&mut bytes, 0)?;
        if count < RECORD_BYTES || !bytes.starts_with(MAGIC) || u32_at(&bytes, CHECKSUM_AT) != checksum(&bytes) {
            let (of_state, of_log) = (self.member_dir.join(STATE_FILE), self.wal_dir.join(LOG_FILE));
            return Err(StartError::new(
                format!("{} is damaged, so it is unknown whether the log belongs to the state", path.display()),
                format!(
                    "if you are sure that they were last used together, remove {} and {}; else {REPLACE}",
                    of_state.display(),
                    of_log.display()
                ),
            ));
        }
        let version = u32_at(&bytes, 8);
        if version != FORMAT_VERSION {
            let what = format!("its format version is {version}, this program reads {FORMAT_VERSION}: use a newer one");
            return Err(StorageError::Format { path, what }.into());
        }
        let owner = Identity { cluster_id: u64_at(&bytes, 12), member_id: u64_at(&bytes, 20) };
        Ok(Some(Record { owner, id: u64_at(&bytes, 28), previous_id: u64_at(&bytes, 36) }))
    }

    fn write(&self, dir: &Path, name: &str, record: Record) -> daymark_storage::Result<()> {
        replace_file(self.disk, dir, name, &record.encode())
    }
}

/// The content of either file.
#[derive(Copy, Clone)]
struct Record {
    owner: Identity,
    id: u64,
    /// The id that the log may still have during a renewal; otherwise equal to `id`.
    previous_id: u64,
}

impl Record {
    fn encode(&self) -> [u8; RECORD_BYTES] {
        let mut bytes = [0; RECORD_BYTES];
        bytes[..8].copy_from_slice(MAGIC);
        put_u32_at(&mut bytes, 8, FORMAT_VERSION);
        put_u64_at(&mut bytes, 12, self.owner.cluster_id);
        put_u64_at(&mut bytes, 20, self.owner.member_id);
        put_u64_at(&mut bytes, 28, self.id);
        put_u64_at(&mut bytes, 36, self.previous_id);
        let checksum = checksum(&bytes);
        put_u32_at(&mut bytes, CHECKSUM_AT, checksum);
        bytes
    }
}

fn checksum(bytes: &[u8; RECORD_BYTES]) -> u32 {
    crc32c(&bytes[..CHECKSUM_AT])
}

/// Whether a state with this file, or without one, accepts a log with the id `of_log`.
fn accepts(state: Option<Record>, of_log: u64) -> bool {
    state.map_or(of_log == UNPAIRED, |state| of_log == state.id || of_log == state.previous_id)
}

#[cfg(test)]
mod tests {
    use daymark_storage::sim_disk::SimDisk;

    use super::*;

    const OWNER: Identity = Identity { cluster_id: 0xc, member_id: 0xa };

    fn pairing<'a>(disk: &'a SimDisk, data_dir: &str, wal_dir: &'a str) -> Pairing<'a> {
        Pairing::new(disk, data_dir.as_ref(), wal_dir.as_ref())
    }

    /// Creates the directories, as every version does.
    fn open_storage(disk: &SimDisk, data_dir: &str, wal_dir: &str) -> daymark_storage::Result<()> {
        disk.create_dir_all(wal_dir.as_ref())?;
        disk.create_dir_all(&Path::new(data_dir).join("member/db"))
    }

    /// The steps of a starting member.
    fn start(disk: &SimDisk, data_dir: &str, wal_dir: &str, random: u64) -> Result<(), StartError> {
        let pairing = pairing(disk, data_dir, wal_dir);
        pairing.check(OWNER)?;
        pairing.adopt_log(OWNER)?;
        open_storage(disk, data_dir, wal_dir)?;
        pairing.renew(OWNER, random)
    }

    #[test]
    fn only_the_log_of_the_last_start_is_accepted() {
        let disk = SimDisk::new(1);
        open_storage(&disk, "/unpaired", "/unpaired-log").expect("made");
        start(&disk, "/other", "/other-log", 2).expect("a first start");
        start(&disk, "/data", "/log", 0).expect("a first start");
        for (data_dir, wal_dir) in [("/data", "/other-log"), ("/data", "/unpaired-log"), ("/unpaired", "/log")] {
            let before = disk.contents();
            let error = start(&disk, data_dir, wal_dir, 3).expect_err(wal_dir);
            assert!(error.cause.contains("does not belong to the state"), "{error}");
            assert_eq!(disk.contents(), before);
        }
        let error = pairing(&disk, "/data", "/log").check(Identity { member_id: 0xb, ..OWNER }).expect_err("of b");
        assert!(error.cause.contains("of member b of cluster c, the state that of member a"), "{error}");

        let older = disk.contents();
        start(&disk, "/data", "/log", 4).expect("a restart");
        for file in ["/data/member/paired-log", "/log/paired-state"].map(Path::new) {
            let disk = disk.after_process_exit();
            disk.set_content(file, Some(older[file].clone()));
            assert!(start(&disk, "/data", "/log", 5).is_err(), "an older {}", file.display());
        }
    }

    /// Returns what the disk may hold if a start is interrupted at any one of its operations.
    fn interrupted_starts(before: &SimDisk, random: u64) -> Vec<SimDisk> {
        let mut disks = Vec::new();
        for operation in 1.. {
            let (cut, failing) = (before.after_process_exit(), before.after_process_exit());
            cut.crash_at(cut.operations() + operation);
            if start(&cut, "/data", "/log", random).is_ok() {
                break;
            }
            assert!(cut.crashed(), "the member is locked out");
            failing.fail_at(failing.operations() + operation);
            let _ = start(&failing, "/data", "/log", random);
            disks.extend([cut.after_power_cut(operation), cut.after_process_exit(), failing.after_process_exit()]);
        }
        disks
    }

    #[test]
    fn two_interrupted_starts_never_lock_the_member_out() {
        let [new, unpaired, paired, without_state] = [1, 2, 3, 4].map(SimDisk::new);
        open_storage(&unpaired, "/data", "/log").expect("made");
        start(&paired, "/data", "/log", 1).expect("a first start");
        start(&without_state, "/lost", "/log", 1).expect("a first start");
        for before in [new, unpaired, paired, without_state] {
            let once = interrupted_starts(&before, 2);
            assert!(once.len() > 30, "a start has more than ten operations");
            for twice in once.iter().flat_map(|disk| interrupted_starts(disk, 3)) {
                start(&twice, "/data", "/log", 4).expect("it starts");
            }
        }
    }

    /// The volume of the state was not mounted, and Raft has refused the start.
    #[test]
    fn a_failed_start_without_the_state_keeps_the_pair() {
        let disk = SimDisk::new(1);
        start(&disk, "/data", "/log", 1).expect("a first start");
        pairing(&disk, "/empty", "/log").adopt_log(OWNER).expect("adopted");
        start(&disk, "/data", "/log", 2).expect("the state is back");
    }

    #[test]
    fn a_file_that_outlives_state_and_log_does_not_count() {
        let disk = SimDisk::new(1);
        start(&disk, "/data", "/log", 1).expect("a first start");
        disk.remove_dir("/data/member/db".as_ref()).expect("removed");
        let other = Identity { member_id: 0xb, ..OWNER };
        let pairing = pairing(&disk, "/data", "/new-log");
        pairing.adopt_log(other).expect("adopted");
        open_storage(&disk, "/data", "/new-log").expect("made");
        pairing.check(other).expect("a crash here does not lock the member out");
    }

    #[test]
    fn damage_is_refused_and_its_remedy_works() {
        let disk = SimDisk::new(1);
        start(&disk, "/data", "/log", 1).expect("a first start");
        let files = ["/data/member/paired-log", "/log/paired-state"];
        for (file, offset) in files.iter().flat_map(|file| (0..RECORD_BYTES).map(move |offset| (file, offset))) {
            let disk = disk.after_process_exit();
            disk.flip_bit(file.as_ref(), offset, 0);
            let error = start(&disk, "/data", "/log", 2).expect_err("it is damaged");
            assert!(error.cause.starts_with(&format!("{file} is damaged")), "{error}");
            assert!(error.remedy.contains(&format!("remove {}", files.join(" and "))), "{error}");
            files.iter().for_each(|file| disk.remove(file.as_ref()).expect("removed"));
            start(&disk, "/data", "/log", 2).expect("it is paired anew");
        }
    }

    #[test]
    fn the_format_is_frozen_and_a_later_one_is_refused() {
        let mut bytes = Record { owner: OWNER, id: 2, previous_id: 1 }.encode();
        let numbers = [0xc, 0xa, 2, 1].map(u64::to_le_bytes).concat();
        assert_eq!(bytes[..44], [&b"DMRKPAIR\x01\0\0\0"[..], &numbers].concat());
        assert_eq!(bytes[44..], crc32c(&bytes[..44]).to_le_bytes());

        bytes[8] = 2;
        let checksum = checksum(&bytes);
        put_u32_at(&mut bytes, CHECKSUM_AT, checksum);
        let disk = SimDisk::new(1);
        start(&disk, "/data", "/log", 1).expect("a first start");
        disk.set_content("/log/paired-state".as_ref(), Some(bytes.to_vec()));
        let error = start(&disk, "/data", "/log", 2).expect_err("it is of a later version");
        assert!(error.cause.contains("its format version is 2"), "{error}");
    }
}
