//! Builds one state from the files of a series: it chooses a full backup, which is a snapshot, and applies the files of
//! changes that follow it. `daymark backup restore` and `verify` do this for the cluster, and for each tenant.

use std::path::Path;
use std::sync::OnceLock;
use std::sync::mpsc;

use daymark_admin::snapshot::{Change, EtcdFile, Numbering};
use daymark_admin::source::SWITCH_ALARM;
use daymark_admin::{Error, ErrorKind, Result, require};
use daymark_api::etcdserverpb::AlarmMember;
use daymark_api::mvccpb::event::EventType;
use daymark_state::apply::state::auth::StoredAuth;
use daymark_state::snapshot_writer::Lease;
use daymark_storage::mvcc::{Keyspace, Revision, hash};

use super::choice::Wanted;
use super::compare::compare;
use super::users;
use crate::error::{OfKind, OrFail};
use crate::event::{Compared, Event, Meter, Stage};
use crate::files::catalog::{Catalog, Entry};
use crate::files::changes::Changes;
use crate::files::place::Place;
use crate::files::users::UNRECORDED;
use crate::snapshot::import::LaterChanges;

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

/// Calls `build` with the newest full backup that leads to the wanted revision, and with the changes after it. If that
/// file is unusable, tries older ones. Downloads go to `temporary_dir`. Returns what the result was compared with.
pub fn replay(
    place: &Place,
    catalog: &Catalog,
    wanted: Wanted,
    checks: Checks,
    temporary_dir: &Path,
    build: &mut dyn FnMut(&EtcdFile, &Later<'_>) -> Result<()>,
) -> Result<Compared> {
    let covers = |full: &&Entry| {
        wanted.time.is_none_or(|time| full.time <= time)
            && (full.revision()..=catalog.span_of(full).to_revision).contains(&wanted.revision)
    };
    let mut failure =
        Error::new(ErrorKind::NotBackedUp, format!("the backups do not have revision {}", wanted.revision));
    for full in catalog.full_backups(wanted.series).iter().rev().filter(covers) {
        let name = full.name();
        if !place.is_inner() {
            place.progress.report(Event::ReadingFull { name: name.clone() });
        }
        // Each member has to choose the same file, so a failed download ends the restore.
        let usable = place.snapshot(&name, full.bytes, temporary_dir)?.and_then(|file| {
            let revision = file.revision()?;
            require!(
                !wanted.is_exact || revision <= wanted.revision,
                BackupTooNew,
                "it has changes up to revision {revision}, the earliest that it can restore"
            );
            require!(revision >= full.revision(), Corrupt, "it ends at revision {revision}");
            Ok(file)
        });
        let (files, compared) = (catalog.changes_after(full), OnceLock::new());
        let later = Later { place, catalog, wanted, full: *full, files, last: wanted.revision, checks, compared };
        let filled = usable.and_then(|file| {
            let filled = build(&file, &later);
            file.check()?;
            Ok(filled)
        });
        match filled {
            Ok(Ok(())) => return Ok(later.compared.into_inner().unwrap_or_default()),
            Ok(Err(error)) if error.kind() != ErrorKind::StateMismatch => return Err(error),
            Ok(Err(error)) | Err(error) => failure = error.context(format!("{name} cannot be used")),
        }
        if checks == Checks::Everything && failure.kind() != ErrorKind::BackupTooNew {
            break;
        }
        place.progress.report(Event::FullSkipped(failure.clone()));
    }
    Err(failure)
}

/// The files of changes after a full backup, up to a revision.
pub struct Later<'a> {
    place: &'a Place,
    catalog: &'a Catalog,
    wanted: Wanted,
    full: Entry,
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

    /// An alarm describes the disk or the data of a member that the restore replaces, so none is restored. But programs
    /// before 0.6.0 went on after a cutover, and only its alarm shows that their backups are outdated.
    fn tables(&self, file: &EtcdFile) -> Result<(StoredAuth, Vec<AlarmMember>)> {
        let is_switched = self.wanted.auth_version == UNRECORDED
            && file.alarms()?.contains(&SWITCH_ALARM)
            && file.revision()? >= self.last;
        if is_switched {
            self.place.progress.report(Event::SwitchAlarmKept);
        }
        let users = users::read(self.place, self.catalog, &self.wanted, &self.full, file)?;
        Ok((users, Vec::from_iter(is_switched.then_some(SWITCH_ALARM))))
    }

    fn check(&self, restored: &Keyspace, revision: i64) -> Result<()> {
        match self.checks {
            Checks::Nothing => return Ok(()),
            Checks::Hash => {}
            Checks::Everything => {
                _ = hash::verify(restored, 0).or_fail(ErrorKind::Corrupt, "the restored records cannot be read back")?
            }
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

    fn visit(&self, revision: i64, visit: &mut dyn FnMut(Change) -> Result<()>) -> Result<Vec<Lease>> {
        let mut reached = revision;
        let adds = |file: &&Entry| {
            let is_needed = reached < self.last && reached < file.revision();
            reached = reached.max(file.revision());
            is_needed
        };
        let files: Vec<_> = self.files.iter().filter(adds).collect();
        let mut progress =
            Some(Meter::begin(&self.place.progress, Stage::AddingChanges, files.iter().map(|file| file.bytes).sum()));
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
                let (changes, after) = (reader.recv().of_kind(ErrorKind::Internal)??, reached);
                // The last revision starts the next step, which shows its own progress.
                progress = progress.take().filter(|_| file.revision() < self.last);
                progress.iter().for_each(|progress| progress.add(file.bytes));
                let mut at = Revision { main: reached, sub: 0 };
                for event in changes.events {
                    let is_delete = event.r#type() == EventType::Delete;
                    let kv = event
                        .kv
                        .or_fail_with(ErrorKind::Corrupt, || format!("{} has an event without a key", file.name()))?;
                    if kv.mod_revision <= after || kv.mod_revision > self.last {
                        continue;
                    }
                    at = if kv.mod_revision == at.main {
                        Revision { sub: at.sub + 1, ..at }
                    } else {
                        Revision::first_of(at.main + 1)
                    };
                    require!(kv.mod_revision == at.main, Corrupt, "{} lacks revision {}", file.name(), at.main);
                    visit(Change { at, kv, is_delete })?;
                }
                reached = at.main;
                leases.extend(changes.leases);
            }
            require!(reached >= self.last, Incomplete, "the changes end at revision {reached}, not {}", self.last);
            Ok(leases)
        })
    }
}
