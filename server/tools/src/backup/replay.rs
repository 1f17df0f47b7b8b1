//! Builds one state from the files of a series: it chooses a full backup, which is a snapshot, and applies the files of
//! changes that follow it. `daymark backup restore` and `verify` do this for the cluster, and for each tenant.

use std::path::Path;
use std::sync::OnceLock;
use std::sync::mpsc;

use anyhow::{Context, ensure};
use daymark_api::mvccpb::event::EventType;
use daymark_state::snapshot_writer::Lease;
use daymark_storage::mvcc::{Keyspace, Revision, hash};

use super::catalog::{Catalog, Entry};
use super::changes::Changes;
use super::choice::Wanted;
use super::compare::{Compared, Mismatch, compare};
use super::place::Place;
use crate::etcd_snapshot::import::{LaterChanges, Numbering};
use crate::etcd_snapshot::progress::Progress;
use crate::etcd_snapshot::reader::{Change, EtcdFile};

/// A restored cluster continues at least this far above the newest revision in the backups. The gap must exceed the
/// revisions that were lost with the old cluster, so that no client has seen a higher revision. The gap covers eleven
/// days of 1,000 writes a second.
pub const REVISION_GAP: i64 = 1_000_000_000;

/// Threads that fetch and unpack files of changes. Each holds one file in memory.
const READERS: usize = 4;

/// The default numbering, if `newest` is the highest revision in the backups. It is rounded, so that all members get
/// the same number even if backups are still being written.
pub fn raised(newest: i64) -> Numbering {
    Numbering::RaiseTo((newest / REVISION_GAP + 2) * REVISION_GAP)
}

/// What a restore checks, besides the checksums of the files.
#[derive(Copy, Clone, PartialEq, Eq)]
pub enum Checks {
    Nothing,
    /// The result is compared with what the backup has recorded for its revision, if anything.
    Hash,
    /// Also, the restored records are read again, and no damaged file is passed over.
    Everything,
}

/// A full backup has later revisions than the wanted one.
#[derive(Debug)]
pub struct TooNew(i64);

impl std::fmt::Display for TooNew {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "it has changes up to revision {}, the earliest that it can restore", self.0)
    }
}

/// Calls `build` with the newest full backup that leads to the wanted revision, and with the changes after it. If that
/// file is unusable, tries older ones. Downloads go to `temporary_dir`. Returns what the result was compared with.
pub fn replay(
    place: &Place,
    catalog: &Catalog,
    wanted: Wanted,
    checks: Checks,
    temporary_dir: &Path,
    build: &mut dyn FnMut(&EtcdFile, &Later<'_>) -> anyhow::Result<()>,
) -> anyhow::Result<Compared> {
    let covers = |full: &&Entry| {
        wanted.time.is_none_or(|time| full.time <= time)
            && (full.revision()..=catalog.span_of(full).to_revision).contains(&wanted.revision)
    };
    let mut failure = anyhow::anyhow!("the backups do not have revision {}", wanted.revision);
    for full in catalog.full_backups(wanted.series).iter().rev().filter(covers) {
        let name = full.name();
        if !place.is_inner() {
            errln!("reading {name}");
        }
        // Each member has to choose the same file, so a failed download ends the restore.
        let usable = place.snapshot(&name, full.bytes, temporary_dir)?.and_then(|file| {
            let revision = file.revision()?;
            ensure!(!wanted.is_exact || revision <= wanted.revision, TooNew(revision));
            ensure!(revision >= full.revision(), "it ends at revision {revision}");
            Ok(file)
        });
        let (files, compared) = (catalog.changes_after(full), OnceLock::new());
        let later = Later { place, files, last: wanted.revision, checks, compared };
        let filled = usable.and_then(|file| {
            let filled = build(&file, &later);
            file.check()?;
            Ok(filled)
        });
        match filled {
            Ok(Ok(())) => return Ok(later.compared.into_inner().unwrap_or_default()),
            Ok(Err(error)) if !error.is::<Mismatch>() => return Err(error),
            Ok(Err(error)) | Err(error) => failure = error.context(format!("{name} cannot be used")),
        }
        if checks == Checks::Everything && !failure.is::<TooNew>() {
            break;
        }
        errln!("{failure:#}; looking for an older full backup");
    }
    Err(failure)
}

/// The files of changes after a full backup, up to a revision.
pub struct Later<'a> {
    place: &'a Place,
    files: Vec<Entry>,
    last: i64,
    checks: Checks,
    compared: OnceLock<Compared>,
}

impl Later<'_> {
    /// The changes after the same full backup, up to another revision.
    pub fn up_to(&self, last: i64) -> Self {
        Self { files: self.files.clone(), last, compared: OnceLock::new(), ..*self }
    }
}

impl LaterChanges for Later<'_> {
    fn last_revision(&self) -> i64 {
        self.last
    }

    fn check(&self, restored: &Keyspace, revision: i64) -> anyhow::Result<()> {
        match self.checks {
            Checks::Nothing => return Ok(()),
            Checks::Hash => {}
            Checks::Everything => _ = hash::verify(restored, 0).context("the restored records cannot be read back")?,
        }
        // A file has the fingerprint of its last revision, whose summary may be of an earlier one.
        let ending = self.files.iter().rfind(|file| file.revision() == revision);
        let mut compared = Compared::default();
        for file in ending.into_iter().chain(self.files.iter().find(|file| file.revision() > revision)) {
            let fingerprint = match Changes::read(self.place, file) {
                Ok(changes) => changes.position.fingerprint(),
                Err(error) if self.checks == Checks::Everything => return Err(error),
                // Its events were not needed, or it would have failed before.
                Err(_) => None,
            };
            if let Some(fingerprint) = fingerprint {
                compare(restored, revision, &fingerprint, &mut compared)?;
            }
            if compared.summary.is_some() {
                break;
            }
        }
        self.compared.get_or_init(|| compared);
        Ok(())
    }

    fn visit(&self, revision: i64, visit: &mut dyn FnMut(Change) -> anyhow::Result<()>) -> anyhow::Result<Vec<Lease>> {
        let mut reached = revision;
        let adds = |file: &&Entry| {
            let is_needed = reached < self.last && reached < file.revision();
            reached = reached.max(file.revision());
            is_needed
        };
        let files: Vec<_> = self.files.iter().filter(adds).collect();
        let mut progress = Some(Progress::begin("adding changes", files.iter().map(|file| file.bytes).sum()));
        let (mut leases, mut reached) = (Vec::new(), revision);
        std::thread::scope(|scope| {
            let reader = |first| {
                let (sender, read) = mpsc::sync_channel(0);
                let mut own = files.iter().skip(first).step_by(READERS);
                scope.spawn(move || own.all(|file| sender.send(Changes::read(self.place, file)).is_ok()));
                read
            };
            let readers: Vec<_> = (0..READERS).map(reader).collect();
            for (file, reader) in files.iter().zip(readers.iter().cycle()) {
                let (changes, after) = (reader.recv()??, reached);
                // The last revision starts the next step, which shows its own progress.
                progress = progress.take().filter(|_| file.revision() < self.last);
                progress.iter().for_each(|progress| progress.add(file.bytes));
                let mut at = Revision { main: reached, sub: 0 };
                for event in changes.events {
                    let is_delete = event.r#type() == EventType::Delete;
                    let kv = event.kv.with_context(|| format!("{} has an event without a key", file.name()))?;
                    if kv.mod_revision <= after || kv.mod_revision > self.last {
                        continue;
                    }
                    at = if kv.mod_revision == at.main {
                        Revision { sub: at.sub + 1, ..at }
                    } else {
                        Revision::first_of(at.main + 1)
                    };
                    ensure!(kv.mod_revision == at.main, "{} lacks revision {}", file.name(), at.main);
                    visit(Change { at, kv, is_delete })?;
                }
                reached = at.main;
                leases.extend(changes.leases);
            }
            ensure!(reached >= self.last, "the changes end at revision {reached}, not {}", self.last);
            Ok(leases)
        })
    }
}
