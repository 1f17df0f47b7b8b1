//! Self-repair: a member of a cluster replaces its damaged database by a snapshot of another member, and keeps its log
//! and its vote. `main` passes every fatal error to [`Repair`], and calls it before each start.
//!
//! ```text
//! damage at a start, in a read, in apply, in a snapshot or in the scrub
//!   -> write the file `repair-due` -> hand over leadership -> execute the program again, in the same process
//!   -> fetch and verify a snapshot -> fit the log to it -> set the damaged state aside -> install -> start as always
//! ```
//!
//! The restart is a crash to everything else, so no thread has to stop in order on top of a damaged database. The file
//! is removed last, so a crash at any step repeats the repair. The files of the pairing stay as they are.

#[cfg(feature = "rocksdb")]
mod fetch;
pub(crate) mod notes;
mod scrub;
#[cfg(feature = "rocksdb")]
pub(crate) mod sources;

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, mpsc};
use std::thread;
use std::time::Duration;

use daymark_core::failure::{Cause, Failure, OnFatal};
use daymark_core::machine::unix_secs;
use daymark_core::metrics::exposition::Exposition;
use daymark_raft::Handle;
use parking_lot::Mutex;

use super::{Member, wait_for_raft};
use crate::bootstrap::start_error::StartError;
use crate::config::Config;
use daymark_diagnostics::health::repairs::{REPAIRS_MAX, REPAIRS_PERIOD_SECS};
use notes::Notes;
pub(super) use scrub::{SCRUB_STEP_INTERVAL, Scrub};

/// How long a damaged leader tries to hand over. Its Raft node may have failed with the database.
const HAND_OVER_MAX: Duration = Duration::from_secs(5);

/// The number of repairs of this process' data directory, and the time of the last one.
static REPAIRS: AtomicU64 = AtomicU64::new(0);
static LAST_REPAIR_SECS: AtomicU64 = AtomicU64::new(0);

/// Decides whether a fatal error is repaired, and restarts the program for that.
pub struct Repair {
    config: Config,
    notes: Notes,
    /// Ends the process.
    stop: OnFatal,
    /// Set once the member serves.
    raft: OnceLock<Handle>,
    /// Whether the restart is under way. Further errors follow from the first one.
    has_begun: Mutex<bool>,
    is_stopping: AtomicBool,
}

impl Repair {
    /// `stop` gets the errors that are not repaired.
    pub fn new(config: &Config, stop: OnFatal) -> Arc<Self> {
        let (config, notes) = (config.clone(), Notes::of(config));
        let (raft, has_begun, is_stopping) = Default::default();
        Arc::new(Self { config, notes, stop, raft, has_begun, is_stopping })
    }

    /// Replaces the state if an earlier run has found it damaged. No port is open yet, so that clients and members turn
    /// to others at once.
    #[cfg(feature = "rocksdb")]
    pub fn before_start(&self) -> Result<(), StartError> {
        if let Some(damage) = self.notes.damage()? {
            fetch::replace_state(&self.config, &self.notes, &damage)?;
        }
        // These are only for metrics.
        let repairs = self.notes.repairs().unwrap_or_default();
        REPAIRS.store(repairs.len() as u64, Ordering::Relaxed);
        LAST_REPAIR_SECS.store(repairs.last().copied().unwrap_or(0), Ordering::Relaxed);
        Ok(())
    }

    /// Restarts the program if `error`, for which the member did not start, can be repaired. Otherwise returns.
    pub fn after_failed_start(&self, error: &StartError) {
        let _only_one = self.has_begun.lock();
        let failure = Failure { facts: error.cause.clone(), cause: error.kind.clone() };
        if self.note_damage(&failure) {
            self.restart(failure);
        }
    }

    /// Lets a later repair hand over the leadership of `member`.
    pub fn follow(&self, member: &Member) {
        self.raft.get_or_init(|| member.raft.clone());
    }

    /// The member is told to stop, so a repair waits for its next start.
    pub fn note_stopping(&self) {
        self.is_stopping.store(true, Ordering::SeqCst);
    }

    /// The callback for the fatal errors of a member.
    pub fn on_fatal(self: &Arc<Self>) -> OnFatal {
        let repair = self.clone();
        Arc::new(move |failure| repair.fail(failure))
    }

    fn fail(self: &Arc<Self>, failure: Failure) {
        let mut has_begun = self.has_begun.lock();
        if std::mem::replace(&mut *has_begun, true) {
            return;
        }
        if !self.note_damage(&failure) {
            return (self.stop)(failure);
        }
        let Some(raft) = self.raft.get().filter(|raft| raft.status().is_leader).cloned() else {
            return self.restart(failure);
        };
        // The caller may be the thread that runs Raft, so it must not wait for the transfer.
        let (repair, cause) = (self.clone(), failure.clone());
        let body = move || {
            let (handed, waiting) = mpsc::channel::<()>();
            let transfer = move || {
                // Writes that the others have forwarded meanwhile must be refused, so that they go to the successor.
                thread::sleep(wait_for_raft(raft.retire()));
                drop(handed);
            };
            // Without a transfer, the others elect a leader.
            let _ = thread::Builder::new().name("repair".into()).spawn(transfer);
            let _ = waiting.recv_timeout(HAND_OVER_MAX);
            repair.restart(cause);
        };
        if thread::Builder::new().name("repair".into()).spawn(body).is_err() {
            self.restart(failure);
        }
    }

    /// Whether `failure` is damage that the next start repairs. If so, that start will find a note.
    fn note_damage(&self, failure: &Failure) -> bool {
        if !self.is_damaged_state(&failure.cause)
            || self.config.force_new_cluster
            || self.notes.sources(&self.config).is_empty()
        {
            return false;
        }
        let now = unix_secs();
        let report =
            |error: &daymark_storage::StorageError| tracing::error!(%error, "the damaged state cannot be repaired");
        let Ok(repairs) = self.notes.repairs().inspect_err(report) else { return false };
        let repairs = repairs.into_iter().filter(|at| at.abs_diff(now) < REPAIRS_PERIOD_SECS).count();
        if repairs >= REPAIRS_MAX {
            let remedy = "replace the disk, and then this member";
            tracing::error!(repairs, remedy, "the state is damaged again within a day, and is not repaired any more");
            return false;
        }
        self.notes.set_damage(&failure.facts).inspect_err(report).is_ok()
    }

    /// A repair does not help against damage of the log.
    fn is_damaged_state(&self, cause: &Cause) -> bool {
        match cause {
            Cause::Damage(path) => daymark_storage::snapshot::is_in_state(self.notes.dir(), path),
            // Without the notes, the state is more likely on a volume that is not mounted.
            Cause::StateBehindLog => self.notes.peers().is_some(),
            _ => false,
        }
    }

    /// Executes the program again with the same arguments. That closes all files and ends all other threads.
    fn restart(&self, failure: Failure) {
        if !self.is_stopping.load(Ordering::SeqCst) {
            tracing::error!(error = failure.facts, "the state is damaged: the member stops serving, and repairs it");
            crate::logging::flush();
            // An upgrade may have removed the file.
            let program = std::env::current_exe().ok().filter(|path| path.exists());
            let mut command = Command::new(program.unwrap_or_else(|| PathBuf::from("/proc/self/exe")));
            let mut arguments = std::env::args_os();
            let error = command.arg0(arguments.next().unwrap_or_default()).args(arguments).exec();
            tracing::error!(%error, "the program cannot restart itself: its next start repairs the state");
        }
        (self.stop)(failure);
    }
}

/// When this member has last repaired its state, in seconds since 1970.
pub(super) fn last_secs() -> Option<u64> {
    Some(LAST_REPAIR_SECS.load(Ordering::Relaxed)).filter(|secs| *secs > 0)
}

/// Writes the metrics of repairs.
pub(super) fn expose(out: &mut Exposition) {
    out.counter("daymark_repairs_total", "repairs of this member's state", REPAIRS.load(Ordering::Relaxed));
    let scrubs = scrub::PASSES.load(Ordering::Relaxed);
    out.counter("daymark_scrubs_total", "complete passes of the scrub since the start", scrubs);
}
