//! `daymark snapshot restore`: creates the data directory of one member from an etcd snapshot file.
//! `daymark backup restore` uses the same code through [`NewDirectory`].
//!
//! The restore keeps the leases, users, alarms and keys, and the history of the keys after the compact revision. The
//! member list comes from `--initial-cluster`, not from the file.
//!
//! To restore a cluster, the operator restores each member from the same file, so that all start with the same state.
//! The cluster id depends on that state, so members with different states refuse to connect to each other.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use clap::Args;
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

use super::cli::{Form, unsigned};
use super::import::{LaterChanges, Numbering, ROOM_BESIDE_STATE_BYTES, import};
use super::input;
use super::reader::{Checksum, EtcdFile, Integrity};
use super::status::size;
use super::tenants::TenantImport;
use crate::client_flags::{ClientFlags, WithoutEffect, boolean};

/// The term of the entries before the start of a restored log.
const TERM: u64 = 1;

#[derive(Args, Clone, Debug)]
pub struct RestoreArgs {
    /// The file, a pipe, or - for standard input. For member/snap/db of a stopped etcd add --skip-hash-check.
    file: PathBuf,
    #[command(flatten)]
    member: NewMember,
    /// Accept a file without a checksum.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    skip_hash_check: Option<bool>,
    /// Raise the revision by more than was written since the backup: 1000000000 is always enough. Needs --mark-compacted.
    #[arg(long, default_value = "0", value_name = "REVISIONS", value_parser = unsigned)]
    bump_revision: u64,
    /// Mark all revisions up to the raised one as compacted, so that watchers notice and read again.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    mark_compacted: Option<bool>,
    /// Without effect. Accepted for scripts that use etcdutl.
    #[arg(long, hide = true)]
    initial_memory_map_size: Option<String>,
    /// Without effect: nothing is printed in any form.
    #[arg(short, long, hide = true, value_enum, default_value = "simple")]
    write_out: Form,
    #[command(flatten)]
    _reach: WithoutEffect<ClientFlags>,
}

/// The flags of the member that is restored.
#[derive(Args, Clone, Debug)]
pub struct NewMember {
    /// The new data directory. It must be empty or missing. Default: name.etcd
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// Directory of the log. Default: inside --data-dir.
    #[arg(long)]
    wal_dir: Option<PathBuf>,
    /// Name of the member.
    #[arg(long, default_value = "default")]
    name: String,
    /// All members of the new cluster: name=peer-url, separated by commas. The same for each member.
    #[arg(long, default_value = "default=http://localhost:2380")]
    initial_cluster: String,
    /// Distinguishes the new cluster from others with the same members.
    #[arg(long, default_value = "etcd-cluster")]
    initial_cluster_token: String,
    /// Peer URLs of this member, as in --initial-cluster.
    #[arg(long, default_value = "http://localhost:2380")]
    initial_advertise_peer_urls: String,
}

/// The warning before a restore that sets the revision back.
const GOES_BACK: &str = "\
warning: the revision goes back to that of the backup. Clients that go on and have seen later ones, as Kubernetes has, miss
events and are not told. Unless nothing was written since the backup or all clients start anew, use daymark backup restore,
which raises the revision, or restore with --bump-revision 1000000000 --mark-compacted, the same for each member.";

/// Runs `daymark snapshot restore`.
pub fn restore(args: &RestoreArgs) -> anyhow::Result<()> {
    let bumps = args.bump_revision > 0;
    ensure!(bumps == (args.mark_compacted == Some(true)), "--mark-compacted required if --bump-revision > 0");
    let numbering = if bumps { Numbering::RaiseBy(i64::try_from(args.bump_revision)?) } else { Numbering::Keep };
    ensure!(
        !args.file.is_dir(),
        "{} is a directory: `daymark snapshot salvage` makes a file of one",
        args.file.display()
    );
    let directory = args.member.directory()?;
    let file = directory.open(&args.file, args.skips_checksum())?;
    if !bumps {
        errln!("{GOES_BACK}");
    }
    directory.fill(&file, None, numbering)
}

impl RestoreArgs {
    /// Whether `--skip-hash-check` is given.
    pub(super) fn skips_checksum(&self) -> bool {
        self.skip_hash_check == Some(true)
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
}

impl NewDirectory {
    /// The path of the directory.
    pub fn path(&self) -> &Path {
        &self.config.data_dir
    }

    /// Opens the snapshot at `path`, and verifies its checksum unless `skips_checksum` is set. A snapshot from a pipe
    /// or from standard input (`-`) is first copied to a temporary file in this directory.
    pub fn open(&self, path: &Path, skips_checksum: bool) -> anyhow::Result<EtcdFile> {
        let checksum = if skips_checksum { Checksum::Ignored } else { Checksum::Required };
        let (file, integrity) = input::open(path, self.path(), checksum)?;
        if integrity == Integrity::Unknown {
            errln!("the file's checksum is not looked at; its pages and records are");
        }
        Ok(file)
    }

    /// Performs the restore: writes the member's database from `file`, and creates its empty Raft log. A continuous
    /// backup consists of a snapshot and the changes after it. `later` has these changes, or is `None` for a snapshot
    /// alone. `numbering` chooses the revision at which the cluster continues. If writing fails, the function removes
    /// what it has written. The tenants are those in `file`.
    pub fn fill(&self, file: &EtcdFile, later: Option<&dyn LaterChanges>, numbering: Numbering) -> anyhow::Result<()> {
        self.fill_with(file, later, numbering, &|import| import.copy_all(file, numbering))
    }

    /// Like [`NewDirectory::fill`], but `add_tenants` writes the tenants.
    pub fn fill_with(
        &self,
        file: &EtcdFile,
        later: Option<&dyn LaterChanges>,
        numbering: Numbering,
        add_tenants: &dyn Fn(&mut TenantImport) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let Self { config, founder, members, wal_dir, is_scratch } = self;
        let disk: Arc<dyn Disk> = Arc::new(RealDisk::new());
        let member = config.data_dir.join("member");
        disk.create_dir_all(&member)?;
        warn_of_low_disk_space(&*disk, &member, file.reader.byte_len());
        let _lock = disk.lock(&config.data_dir)?;
        // Another restore may have filled the directory meanwhile. A failure of this one must not remove that.
        ensure!(
            disk.list(&member)?.is_empty(),
            "data-dir {:?} was filled by another restore",
            config.data_dir.display()
        );
        let made = || {
            // The state gets its final name when it is complete. No member starts before that.
            let unfinished = member.join(identity::RESTORING_DIR);
            let applied = LogId { term: TERM, index: members.len() as u64 };
            let (revision, digest) = import(file, later, &unfinished, applied, members, numbering)?;
            let mut tenants = TenantImport::new(&unfinished);
            add_tenants(&mut tenants)?;
            let identity = ids::restored_identity(*founder, digest ^ tenants.close());
            create_log(disk.clone(), wal_dir, identity, applied, WAL_SEGMENT_BYTES)?;
            #[allow(clippy::disallowed_methods, reason = "each restore has a pair id of its own")]
            Pairing::new(&*disk, &config.data_dir, wal_dir).renew(identity, rand::random())?;
            disk.rename(&unfinished, &snapshot::recover(&*disk, &member)?.dir)?;
            disk.sync_dir(&member)?;
            anyhow::Ok((revision, identity))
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
        let (cluster, me) = (identity.cluster_id, identity.member_id);
        errln!("restored revision {revision} into {}", config.data_dir.display());
        errln!(
            "start the member with --name {} and this data directory; it is {me:x} of cluster {cluster:x}",
            daymark_core::text::shell_word(&config.name)
        );
        Ok(())
    }
}

impl NewMember {
    /// Checks the flags and returns the target of the restore. Fails if the restore would overwrite anything.
    pub fn directory(&self) -> anyhow::Result<NewDirectory> {
        let config = self.config()?;
        let mut names = HostNames::of_system();
        let (founder, members) = identity::identity_by_flags(&config, &mut |urls| names.resolve(urls))?;
        let wal_dir = config.wal_dir.clone().unwrap_or_else(|| config.data_dir.join("member").join("wal"));
        check_free(&RealDisk::new(), &config.data_dir, &wal_dir, config.wal_dir.is_some())?;
        Ok(NewDirectory { config, founder, members, wal_dir, is_scratch: false })
    }

    /// Returns the empty directory `path` as the target of a trial restore.
    pub fn scratch(path: &Path) -> anyhow::Result<NewDirectory> {
        let member = Self {
            data_dir: Some(path.into()),
            wal_dir: None,
            name: "scratch".into(),
            initial_cluster: "scratch=http://127.0.0.1:2380".into(),
            initial_cluster_token: "scratch".into(),
            initial_advertise_peer_urls: "http://127.0.0.1:2380".into(),
        };
        Ok(NewDirectory { is_scratch: true, ..member.directory()? })
    }

    /// The configuration of a member with the same flags.
    fn config(&self) -> anyhow::Result<Config> {
        let mut given = vec![
            format!("--name={}", self.name),
            format!("--initial-cluster={}", self.initial_cluster),
            format!("--initial-cluster-token={}", self.initial_cluster_token),
            format!("--initial-advertise-peer-urls={}", self.initial_advertise_peer_urls),
        ];
        let text = |dir: &Path| dir.to_str().map(str::to_owned).context("the directory's name is not UTF-8");
        for (flag, dir) in [("data-dir", &self.data_dir), ("wal-dir", &self.wal_dir)] {
            if let Some(dir) = dir {
                given.push(format!("--{flag}={}", text(dir)?));
            }
        }
        match flags::parse(given) {
            Ok(Parsed::Start(given)) => Ok(Config::from_given(&given).map_err(anyhow::Error::msg)?.0),
            Ok(_) => bail!("flags of a member were asked for"),
            Err(ParseError::Flag(error) | ParseError::Positional(error)) => bail!("{error}"),
        }
    }
}

/// Refuses to overwrite anything.
fn check_free(disk: &dyn Disk, data_dir: &Path, wal_dir: &Path, wal_is_apart: bool) -> anyhow::Result<()> {
    if disk.exists(data_dir)? {
        let names =
            disk.list(data_dir).with_context(|| format!("data-dir {:?} could not be read", data_dir.display()))?;
        ensure!(
            names.is_empty(),
            "data-dir {:?} not empty or could not be read: choose a new directory with --data-dir",
            data_dir.display()
        );
    }
    ensure!(!(wal_is_apart && disk.exists(wal_dir)?), "wal-dir {:?} exists", wal_dir.display());
    Ok(())
}

/// Only warns, because the state is compressed and may be smaller than the file.
fn warn_of_low_disk_space(disk: &dyn Disk, dir: &Path, file_bytes: u64) {
    let wanted = file_bytes + ROOM_BESIDE_STATE_BYTES;
    if let Ok(free) = disk.free_bytes(dir)
        && free < wanted
    {
        let (free, wanted) = (size(free), size(wanted));
        errln!("warning: {free} are free in {}; the restore may take up to {wanted}", dir.display());
    }
}

/// Creates a state in `into` from the database in etcd's data directory, for a member that takes that directory over.
pub fn import_database(database: &Path, into: &Path, applied: LogId, members: &[MemberInfo]) -> Result<(), String> {
    crate::terminal::use_log();
    let imported = || {
        let (file, _) = input::open(database, into, Checksum::Ignored)?;
        import(&file, None, into, applied, members, Numbering::Keep)?;
        // etcdutl keeps the tenants of a snapshot, but raises only the revision outside them, with an empty key.
        let mut numbering = Numbering::Keep;
        if !file.tenants()?.is_empty() {
            let mut previous = 1;
            file.changes(|change| {
                let step = change.at.main - std::mem::replace(&mut previous, change.at.main);
                numbering =
                    if change.kv.key.is_empty() && step > 0 { Numbering::RaiseBy(step) } else { Numbering::Keep };
                anyhow::Ok(())
            })?;
        }
        TenantImport::new(into).copy_all(&file, numbering)
    };
    imported().map_err(|error| format!("{error:#}"))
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
