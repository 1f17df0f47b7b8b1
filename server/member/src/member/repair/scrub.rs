//! The periodic work that prepares for a repair. It reads the files of the database slowly, to find damage before a
//! reader does, and keeps the note of the other members up to date. A timer calls [`Scrub::step`].

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use daymark_raft::Handle;
use daymark_state::published::Published;
use daymark_storage::backend::CopyMode;
use daymark_storage::scrub::ScrubPosition;
use daymark_storage::{Result, StorageError};

use super::notes::{Notes, Peer};
use crate::config::Config;

/// The interval of the steps. Each reads at most one slice.
pub const SCRUB_STEP_INTERVAL: Duration = Duration::from_secs(1);
/// Bytes of rows in one slice: a GiB takes two minutes.
const SLICE_BYTES: u64 = 8 << 20;
/// The niceness of the thread. While the cores are busy, a pass takes longer.
const NICE: i32 = 10;
/// The longest time from a start to the first pass. A member that restarts daily is scrubbed, too.
const FIRST_PASS_AFTER_MAX: Duration = Duration::from_secs(600);
/// How many steps in a row have to fail in the same way. RocksDB replaces files while a slice is read, which looks like
/// damage once.
const FAILURES_MIN: u32 = 3;

pub(super) static PASSES: AtomicU64 = AtomicU64::new(0);

/// The progress of the scrub.
pub struct Scrub {
    published: Arc<Published>,
    raft: Handle,
    notes: Notes,
    noted: Option<Vec<Peer>>,
    /// The pause between two passes; zero: there are none.
    interval: Duration,
    /// When the last pass ended or the member started, and the pause after that.
    pause: (Instant, Duration),
    position: ScrubPosition,
    /// The error of the last steps, and their number.
    failures: (String, u32),
}

impl Scrub {
    pub fn new(config: &Config, published: Arc<Published>, raft: Handle) -> Self {
        let (notes, interval) = (Notes::of(config), config.scrub_interval);
        let (noted, pause) = (notes.peers(), (Instant::now(), interval.min(FIRST_PASS_AFTER_MAX)));
        Self {
            published,
            raft,
            notes,
            noted,
            interval,
            pause,
            position: Default::default(),
            failures: Default::default(),
        }
    }

    /// Reads the next slice if a pass is due. Fails only for damage. Lowers the priority of the calling thread.
    pub fn step(&mut self) -> Result<()> {
        self.note_peers();
        if self.interval.is_zero() || self.pause.0.elapsed() < self.pause.1 {
            return Ok(());
        }
        daymark_storage::priority::lower_by(NICE);
        // A second instance has an empty cache, and also reads CURRENT and MANIFEST.
        let backend = self.published.keyspace.backend();
        let opened = backend.open_copy(backend.path(), CopyMode::ReadOnly);
        match opened.and_then(|copy| self.position.read(&*copy, SLICE_BYTES)) {
            Ok(Some(next)) => (self.position, self.failures) = (next, Default::default()),
            Ok(None) => {
                PASSES.fetch_add(1, Ordering::Relaxed);
                self.end_pass();
            }
            Err(error) => return self.judge(error),
        }
        Ok(())
    }

    fn judge(&mut self, error: StorageError) -> Result<()> {
        let text = error.to_string();
        let count = if text == self.failures.0 { self.failures.1 + 1 } else { 1 };
        let is_damage = error.damaged_path().is_some();
        self.failures = (text, count);
        match (count >= FAILURES_MIN, is_damage) {
            (false, _) => {}
            (true, true) => return Err(error),
            (true, false) => {
                tracing::warn!(%error, "the scrub cannot read the state, and gives up this pass");
                self.end_pass();
            }
        }
        Ok(())
    }

    fn end_pass(&mut self) {
        (self.position, self.failures) = Default::default();
        self.pause = (Instant::now(), self.interval);
    }

    /// Notes the other members, the best source first. The leader has the newest state, and a disk that works, or it
    /// would have handed over. Members without a vote may be far away or far behind.
    fn note_peers(&mut self) {
        let (mut known, status) = (self.published.peer_urls(), self.raft.status());
        let leader = status.leader.or_else(|| Some(self.noted.as_ref()?.first()?.0));
        known.sort_by_key(|(id, _)| (Some(*id) != leader, !status.voters.contains(id)));
        if known.is_empty() {
            return;
        }
        let others = known.into_iter().filter(|(id, _)| *id != self.published.member_id);
        let peers: Vec<_> = others.flat_map(|(id, urls)| urls.into_iter().map(move |url| (id, url))).collect();
        // After a failure, as on a full volume, the next step tries again.
        if self.noted.as_ref() != Some(&peers) && self.notes.set_peers(&peers).is_ok() {
            self.noted = Some(peers);
        }
    }
}
