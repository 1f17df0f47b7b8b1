//! Creates the data directory of one member from an etcd snapshot file, for all offline restores.
//!
//! The restore keeps the leases, users, alarms and keys, and the history of the keys after the compact revision. The
//! member list comes from `--initial-cluster`, not from the file.
//!
//! To restore a cluster, the operator restores each member from the same file, so that all start with the same state.
//! The cluster id depends on that state, so members with different states refuse to connect to each other.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use daymark_admin::snapshot::{Checksum, EtcdFile, Integrity, Numbering};
use daymark_admin::{Context, Error, ErrorKind, Progress, Result, fail, require};
use daymark_member::bootstrap::host_names::HostNames;
use daymark_member::bootstrap::pairing::Pairing;
use daymark_member::bootstrap::{identity, ids};
use daymark_member::config::Config;
use daymark_member::config::flags::{self, ParseError, Parsed};
use daymark_member::member::{WAL_SEGMENT_BYTES, create_log};
use daymark_raft::MemberInfo;
use daymark_storage::LogId;
use daymark_storage::disk::{Disk, RealDisk};
use daymark_storage::snapshot;
use daymark_storage::wal::Identity;

use super::import::{LaterChanges, ROOM_BESIDE_STATE_BYTES, import};
use super::tenants::TenantImport;
use crate::error::{OfKind, OrFail};
use crate::event::Event;
use crate::snapshot::input::Input;

/// The term of the entries before the start of a restored log.
const TERM: u64 = 1;

/// The member that is restored. The fields have the syntax of the flags with the same names.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct NewMember {
    /// The new data directory. It must be empty or missing. Default: name.etcd
    pub data_dir: Option<PathBuf>,
    /// Directory of the log. Default: inside --data-dir.
    pub wal_dir: Option<PathBuf>,
    /// Name of the member.
    pub name: String,
    /// All members of the new cluster: name=peer-url, separated by commas. The same for each member.
    pub initial_cluster: String,
    /// Distinguishes the new cluster from others with the same members.
    pub initial_cluster_token: String,
    /// Peer URLs of this member, as in --initial-cluster.
    pub initial_advertise_peer_urls: String,
}

impl Default for NewMember {
    /// The only member of a cluster, with etcd's defaults.
    fn default() -> Self {
        Self {
            data_dir: None,
            wal_dir: None,
            name: "default".into(),
            initial_cluster: "default=http://localhost:2380".into(),
            initial_cluster_token: "etcd-cluster".into(),
            initial_advertise_peer_urls: "http://localhost:2380".into(),
        }
    }
}

/// The target of a restore: a data directory that is empty or missing, and the configuration of the member that will
/// use it. [`NewMember::directory`] creates this value.
pub struct NewDirectory {
    config: Config,
    /// The cluster id and member id that follow from the flags alone.
    founder: Identity,
    members: Vec<MemberInfo>,
    wal_dir: PathBuf,
    /// Whether the directory is removed again, so that no member will start on it.
    is_scratch: bool,
    progress: Progress<Event>,
}

impl NewDirectory {
    /// The path of the directory.
    pub fn path(&self) -> &Path {
        &self.config.data_dir
    }

    /// Opens a snapshot, and verifies its checksum unless `skips_checksum` is set. A stream
    /// is first copied to a temporary file in this directory.
    pub fn open(&self, input: &Input, skips_checksum: bool) -> Result<EtcdFile> {
        let checksum = if skips_checksum { Checksum::Ignored } else { Checksum::Required };
        let (file, integrity) = input.open(self.path(), checksum, &self.progress)?;
        if integrity == Integrity::Unknown {
            self.progress.report(Event::ChecksumSkipped);
        }
        Ok(file)
    }

    /// Performs the restore: writes the member's database from `file`, and creates its empty Raft log. `numbering`
    /// chooses the revision at which the cluster continues. If writing fails, the function removes what it has written.
    /// The tenants are those in `file`.
    pub fn fill(&self, file: &EtcdFile, numbering: Numbering) -> Result<()> {
        if file.alarms()?.contains(&daymark_admin::source::SWITCH_ALARM) {
            self.progress.report(Event::SwitchAlarmKept);
        }
        self.fill_with(file, None, numbering, &|import| import.copy_all(file, numbering))
    }

    /// Like [`NewDirectory::fill`], but also applies the `later` changes, and `add_tenants` writes the tenants.
    pub(crate) fn fill_with(
        &self,
        file: &EtcdFile,
        later: Option<&dyn LaterChanges>,
        numbering: Numbering,
        add_tenants: &dyn Fn(&mut TenantImport) -> Result<()>,
    ) -> Result<()> {
        let Self { config, founder, members, wal_dir, is_scratch, progress } = self;
        let disk: Arc<dyn Disk> = Arc::new(RealDisk::new());
        let member = config.data_dir.join("member");
        disk.create_dir_all(&member)?;
        warn_of_low_disk_space(&*disk, &member, file.reader.byte_len(), progress);
        let _lock = disk.lock(&config.data_dir)?;
        // Another restore may have filled the directory meanwhile. A failure of this one must not remove that.
        require!(
            disk.list(&member)?.is_empty(),
            Conflict,
            "data-dir {:?} was filled by another restore",
            config.data_dir.display()
        );
        let made = || {
            // The state gets its final name when it is complete. No member starts before that.
            let unfinished = member.join(identity::RESTORING_DIR);
            let applied = LogId { term: TERM, index: members.len() as u64 };
            let (revision, digest) = import(file, later, &unfinished, applied, members, numbering, progress)?;
            let mut tenants = TenantImport::new(&unfinished, progress);
            add_tenants(&mut tenants)?;
            let identity = ids::restored_identity(*founder, digest ^ tenants.close());
            create_log(disk.clone(), wal_dir, identity, applied, WAL_SEGMENT_BYTES).of_kind(ErrorKind::Io)?;
            Pairing::new(&*disk, &config.data_dir, wal_dir).renew(identity, rand::random()).of_kind(ErrorKind::Io)?;
            disk.rename(&unfinished, &snapshot::recover(&*disk, &member)?.dir)?;
            disk.sync_dir(&member)?;
            Ok::<_, Error>((revision, identity))
        };
        let (revision, identity) = made().inspect_err(|_| {
            // The directory was empty before. This frees a full disk, and the next attempt finds it empty.
            let names = disk.list(&config.data_dir).unwrap_or_default();
            for path in names.iter().map(|name| config.data_dir.join(name)).chain([wal_dir.clone()]) {
                let _ = disk.remove_dir(&path).or_else(|_| disk.remove(&path));
            }
        })?;
        if *is_scratch {
            return Ok(());
        }
        progress.report(Event::MemberRestored {
            revision,
            data_dir: config.data_dir.clone(),
            name: config.name.clone(),
            member_id: identity.member_id,
            cluster_id: identity.cluster_id,
        });
        Ok(())
    }
}

impl NewMember {
    /// Checks the flags and returns the target of the restore. Fails if the restore would overwrite anything.
    pub fn directory(&self, progress: &Progress<Event>) -> Result<NewDirectory> {
        let config = self.config()?;
        let mut names = HostNames::of_system();
        let (founder, members) = identity::identity_by_flags(&config, &mut |urls| names.resolve(urls))
            .of_kind(ErrorKind::InvalidArgument)?;
        let wal_dir = config.wal_dir.clone().unwrap_or_else(|| config.data_dir.join("member").join("wal"));
        check_free(&RealDisk::new(), &config.data_dir, &wal_dir, config.wal_dir.is_some())?;
        Ok(NewDirectory { config, founder, members, wal_dir, is_scratch: false, progress: progress.clone() })
    }

    /// Returns the empty directory `path` as the target of a trial restore.
    pub(crate) fn scratch(path: &Path, progress: &Progress<Event>) -> Result<NewDirectory> {
        let member = Self {
            data_dir: Some(path.into()),
            wal_dir: None,
            name: "scratch".into(),
            initial_cluster: "scratch=http://127.0.0.1:2380".into(),
            initial_cluster_token: "scratch".into(),
            initial_advertise_peer_urls: "http://127.0.0.1:2380".into(),
        };
        Ok(NewDirectory { is_scratch: true, ..member.directory(progress)? })
    }

    /// The configuration of a member with the same flags.
    fn config(&self) -> Result<Config> {
        let mut given = vec![
            format!("--name={}", self.name),
            format!("--initial-cluster={}", self.initial_cluster),
            format!("--initial-cluster-token={}", self.initial_cluster_token),
            format!("--initial-advertise-peer-urls={}", self.initial_advertise_peer_urls),
        ];
        let text = |dir: &Path| {
            dir.to_str().map(str::to_owned).or_fail(ErrorKind::InvalidArgument, "the directory's name is not UTF-8")
        };
        for (flag, dir) in [("data-dir", &self.data_dir), ("wal-dir", &self.wal_dir)] {
            if let Some(dir) = dir {
                given.push(format!("--{flag}={}", text(dir)?));
            }
        }
        match flags::parse(given) {
            Ok(Parsed::Start(given)) => Ok(Config::from_given(&given).of_kind(ErrorKind::InvalidArgument)?.0),
            Ok(_) => fail!(InvalidArgument, "flags of a member were asked for"),
            Err(ParseError::Flag(error) | ParseError::Positional(error)) => fail!(InvalidArgument, "{error}"),
        }
    }
}

/// Refuses to overwrite anything.
fn check_free(disk: &dyn Disk, data_dir: &Path, wal_dir: &Path, wal_is_apart: bool) -> Result<()> {
    if disk.exists(data_dir)? {
        let names =
            disk.list(data_dir).with_context(|| format!("data-dir {:?} could not be read", data_dir.display()))?;
        require!(
            names.is_empty(),
            AlreadyExists,
            "data-dir {:?} not empty or could not be read: choose a new directory with --data-dir",
            data_dir.display()
        );
    }
    require!(!(wal_is_apart && disk.exists(wal_dir)?), AlreadyExists, "wal-dir {:?} exists", wal_dir.display());
    Ok(())
}

/// Only warns, because the state is compressed and may be smaller than the file.
fn warn_of_low_disk_space(disk: &dyn Disk, dir: &Path, file_bytes: u64, progress: &Progress<Event>) {
    let wanted = file_bytes + ROOM_BESIDE_STATE_BYTES;
    if let Ok(free) = disk.free_bytes(dir)
        && free < wanted
    {
        progress.report(Event::LowDiskSpace { dir: dir.into(), free_bytes: free, wanted_bytes: wanted });
    }
}

#[cfg(test)]
mod tests {
    use daymark_storage::sim_disk::SimDisk;

    use super::*;

    /// Without a salt, clients could forge frames in the first segment.
    #[test]
    fn a_restored_log_is_salted() {
        let disk = SimDisk::new(1);
        let identity = Identity { cluster_id: 1, member_id: 1 };
        create_log(Arc::new(disk.clone()), Path::new("/wal"), identity, LogId { term: 1, index: 1 }, 4096)
            .expect("made");
        let files = disk.contents();
        assert_ne!(files[Path::new("/wal/0000000000000001.wal")][96..104], [0; 8]);
    }
}
