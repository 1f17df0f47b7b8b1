//! `daymark snapshot restore`: creates the data directory of one member from a snapshot file. It keeps the
//! history after the compact revision, leases, users and alarms. The members are those of the new cluster.
//!
//! To restore a cluster, each member is restored from the same file with the same flags, and so starts with
//! the same state. The cluster id depends on that state: members with different states do not connect.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::Args;
use daymark_raft::MemberInfo;
use daymark_storage::LogId;
use daymark_storage::backend::rocks::{RocksBackend, RocksOptions};
use daymark_storage::backend::{self, Backend, Family, Span};
use daymark_storage::disk::{Disk, RealDisk};
use daymark_storage::mvcc::import::{Import, Imported};
use daymark_storage::mvcc::layout;
use daymark_storage::snapshot;
use daymark_storage::wal::{self, Identity, Vote, Wal, WalOptions};
use sha1::{Digest, Sha1};

use super::cli::{Form, unsigned};
use super::input;
use super::progress::Progress;
use super::reader::{Change, Checksum, EtcdFile, Integrity};
use super::status::size;
use super::writer::Lease;
use crate::apply::state::{alarms, auth, lease, members};
use crate::bootstrap::host_names::HostNames;
use crate::bootstrap::{identity, ids};
use crate::client_flags::{ClientFlags, WithoutEffect, boolean};
use crate::config::Config;
use crate::config::flags::{self, ParseError, Parsed};
use crate::limits;
use crate::published::leases::LeaseRecord;

/// Disk space that is needed in addition to the state, for the first log file and the temporary files of merges.
const ROOM_BESIDE_STATE_BYTES: u64 = limits::WAL_SEGMENT_BYTES + (128 << 20);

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

/// The revision at which a restored cluster continues.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Numbering {
    /// That of the last change. History is kept.
    Keep,
    /// A revision that is higher by this number. All earlier ones count as compacted.
    RaiseBy(i64),
    /// This revision. All earlier ones count as compacted.
    RaiseTo(i64),
}

/// The changes that follow those of a snapshot file.
pub trait LaterChanges {
    /// A revision that the restored state reaches at least.
    fn last_revision(&self) -> i64;

    /// Visits the changes after `revision` in order. Returns the leases that they name.
    fn visit(&self, revision: i64, visit: &mut dyn FnMut(Change) -> anyhow::Result<()>) -> anyhow::Result<Vec<Lease>>;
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
    let directory = args.member.directory()?;
    let file = directory.open(&args.file, args.skips_checksum())?;
    if !bumps {
        eprintln!("{GOES_BACK}");
    }
    directory.fill(&file, None, numbering)
}

impl RestoreArgs {
    pub(super) fn skips_checksum(&self) -> bool {
        self.skip_hash_check == Some(true)
    }
}

/// A data directory that is empty or missing, and the member that it is meant for.
pub struct NewDirectory {
    config: Config,
    founder: Identity,
    members: Vec<MemberInfo>,
    wal_dir: PathBuf,
}

impl NewDirectory {
    /// The path of the directory.
    pub fn path(&self) -> &Path {
        &self.config.data_dir
    }

    /// Opens a snapshot file. One that comes through a pipe is kept on the volume of the directory.
    pub fn open(&self, path: &Path, skips_checksum: bool) -> anyhow::Result<EtcdFile> {
        let checksum = if skips_checksum { Checksum::Ignored } else { Checksum::Required };
        let (file, integrity) = input::open(path, self.path(), checksum)?;
        if integrity == Integrity::Unknown {
            eprintln!("the file's checksum is not looked at; its pages and records are");
        }
        Ok(file)
    }

    /// Writes the state and the log of the member. After a failure the directory is empty.
    pub fn fill(&self, file: &EtcdFile, later: Option<&dyn LaterChanges>, numbering: Numbering) -> anyhow::Result<()> {
        let Self { config, founder, members, wal_dir } = self;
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
            let identity = ids::restored_identity(*founder, digest);
            make_log(disk.clone(), wal_dir, identity, applied)?;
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
        let (cluster, me) = (identity.cluster_id, identity.member_id);
        eprintln!("restored revision {revision} into {}", config.data_dir.display());
        eprintln!(
            "start the member with --name {} and this data directory; it is {me:x} of cluster {cluster:x}",
            config.name
        );
        Ok(())
    }
}

impl NewMember {
    /// Checks the flags, and that nothing would be overwritten.
    pub fn directory(&self) -> anyhow::Result<NewDirectory> {
        let config = self.config()?;
        let mut names = HostNames::of_system();
        let (founder, members) = identity::identity_by_flags(&config, &mut |urls| names.resolve(urls))?;
        let wal_dir = config.wal_dir.clone().unwrap_or_else(|| config.data_dir.join("member").join("wal"));
        check_free(&RealDisk::new(), &config.data_dir, &wal_dir, config.wal_dir.is_some())?;
        Ok(NewDirectory { config, founder, members, wal_dir })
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
        eprintln!("warning: {free} are free in {}; the restore may take up to {wanted}", dir.display());
    }
}

/// Creates the state. Returns its revision and its digest.
fn import(
    file: &EtcdFile,
    later: Option<&dyn LaterChanges>,
    dir: &Path,
    applied: LogId,
    members: &[MemberInfo],
    numbering: Numbering,
) -> anyhow::Result<(i64, u32)> {
    let backend = RocksBackend::open(RocksOptions { waits_for_space: false, ..RocksOptions::new(dir) })?;
    let compact_of_file = file.compact_revision()?;
    let compact = match later {
        // History would be written only to be dropped.
        Some(later) if numbering != Numbering::Keep => compact_of_file.max(later.last_revision()),
        _ => compact_of_file,
    };
    let mut import = Import::begin(backend.clone(), compact)?;
    let progress = Progress::begin("restoring", file.reader.byte_len());
    file.changes(|change| {
        progress.add((change.kv.key.len() + change.kv.value.len()) as u64 + 60);
        // etcd's tools raise a revision with such a record.
        let is_filler = change.kv.key.is_empty() && change.at.main <= compact_of_file;
        if is_filler { Ok(()) } else { import_change(&mut import, &change) }
    })?;
    drop(progress);
    let mut leases = file.leases()?;
    if let Some(later) = later {
        let revision = import.revision().max(compact_of_file);
        leases.extend(later.visit(revision, &mut |change| import_change(&mut import, &change))?);
    }
    let _progress = Progress::begin("indexing", 0);
    import_leases(leases, &mut import)?;
    auth::import(&mut import, &file.auth()?)?;
    for alarm in file.alarms()? {
        alarms::import(&mut import, &alarm)?;
    }
    members::import(&mut import, applied, members)?;
    let revision = import.revision().max(compact);
    let bump = match numbering {
        Numbering::Keep => 0,
        Numbering::RaiseBy(bump) => bump,
        Numbering::RaiseTo(raised) => (raised - revision).max(1),
    };
    import.finish(applied, bump)?;
    Ok((revision + bump, digest(&*backend)?))
}

fn import_change(import: &mut Import, Change { at, kv, is_delete }: &Change) -> anyhow::Result<()> {
    let done = if *is_delete {
        Imported::Delete
    } else {
        ensure!(kv.mod_revision == at.main, "the record of revision {at} says it is of {}", kv.mod_revision);
        Imported::Put { value: &kv.value, create_revision: kv.create_revision, version: kv.version, lease: kv.lease }
    };
    Ok(import.change(*at, &kv.key, done)?)
}

/// The digest of everything that all members have in common. The small tables contain the hash of the
/// keyspace, so the keys need not be read.
fn digest(state: &dyn Backend) -> anyhow::Result<u32> {
    let (everything, mut hash) = (Span { start: b"", end: None }, Sha1::new());
    for family in [Family::Lease, Family::Meta] {
        backend::for_each(state, family, everything, &mut |key, value| {
            if !layout::OWN_KEYS.contains(&key) {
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

/// Of several records of one lease, the last one counts.
fn import_leases(leases: Vec<Lease>, import: &mut Import) -> anyhow::Result<()> {
    let known: BTreeMap<u64, Lease> = leases.into_iter().map(|lease| (lease.id.cast_unsigned(), lease)).collect();
    for (number, record) in known.values().enumerate() {
        let (ttl_secs, remaining_secs) = (record.ttl, record.remaining_ttl);
        lease::import(import, LeaseRecord { id: record.id, ttl_secs, grant: number as u64 + 1, remaining_secs })?;
    }
    let mut leased = Vec::new();
    import.leased(&mut |key, id| {
        leased.push((id, key.to_vec()));
        Ok(())
    })?;
    for (id, key) in leased {
        match known.contains_key(&id.cast_unsigned()) {
            true => lease::import_attachment(import, id, &key)?,
            // As in etcd, the key of a missing lease stays. Its record must not name the lease, because a new lease
            // with the same id would not have the key attached.
            false => import.take_lease(&key)?,
        }
    }
    Ok(())
}

/// Creates an empty log that starts after the entries in the state. The member continues in its first segment.
#[allow(clippy::disallowed_methods, reason = "each member has a salt of its own")]
fn make_log(disk: Arc<dyn Disk>, dir: &Path, identity: Identity, begins_behind: LogId) -> anyhow::Result<()> {
    let (segment_bytes, salt) = (limits::WAL_SEGMENT_BYTES, rand::random());
    let options = WalOptions { segment_bytes, salt, ..WalOptions::new(dir, identity) };
    let (log, worker, _) = Wal::open(disk, options)?;
    let running = wal::run(worker, |error| tracing::error!(%error, "the log failed"));
    let (told, answer) = mpsc::channel();
    let tell = |told: mpsc::Sender<_>| {
        move |result| {
            // The receiver waits below.
            let _ = told.send(result);
        }
    };
    let vote = Vote { term: begins_behind.term, voted_for: Some(identity.member_id), committed: false };
    log.save_vote(vote, Box::new(tell(told.clone())))?;
    log.release(begins_behind)?;
    log.stop(Box::new(tell(told)));
    for _ in 0..2 {
        answer.recv_timeout(Duration::from_secs(60)).context("the log's thread does not answer")??;
    }
    running.join().map_err(|_| anyhow::anyhow!("the log's thread panicked"))
}

#[cfg(test)]
mod tests {
    use daymark_api::mvccpb;
    use daymark_storage::bbolt::BboltWriter;
    use daymark_storage::disk::OpenMode;
    use daymark_storage::mvcc::Keyspace;
    use daymark_storage::sim_disk::SimDisk;
    use prost::Message;

    use super::*;

    /// Without a salt, clients could forge frames in the first segment.
    #[test]
    fn a_restored_log_is_salted() {
        let disk = SimDisk::new(1);
        let identity = Identity { cluster_id: 1, member_id: 1 };
        make_log(Arc::new(disk.clone()), Path::new("/wal"), identity, LogId { term: 1, index: 1 }).expect("made");
        let files = disk.contents();
        assert_ne!(files[Path::new("/wal/0000000000000001.wal")][96..104], [0; 8]);
    }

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
            has_vote: true,
        };
        let (file, _) = EtcdFile::open(&file, Checksum::Ignored).expect("a snapshot");
        import(&file, None, &db, LogId { term: 1, index: 1 }, &[me], Numbering::Keep).expect("restored");
        let backend = RocksBackend::open(RocksOptions::new(db)).expect("it opens");
        let (keyspace, _writer) = Keyspace::open(backend).expect("it opens");
        let restored = keyspace.read(0).and_then(|now| now.get(b"k")).expect("read").expect("it is there");
        assert_eq!((&restored.value[..], restored.lease), (&b"v"[..], 0));
        let history = keyspace.history(2, 2, None, false, usize::MAX).expect("read");
        assert_eq!(history.events_by_revision[0].1[0].kv.lease, 0);
    }
}
