//! What a member knows about its own start and about other clusters. Metrics show it to `daymark status`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Questions belong to one series if they are no further apart. A member of another cluster asks every 5 s.
const QUESTION_GAP_MAX: Duration = Duration::from_secs(12);

/// Facts for operators. Nothing depends on them.
#[derive(Default)]
pub struct Diagnosis {
    is_serving: AtomicBool,
    /// Cause and remedy, by the member whose peer URL leads to another cluster.
    other_clusters: Mutex<BTreeMap<u64, (String, String)>>,
    /// The first and the last of a series of questions for the members of this cluster.
    questions: Mutex<Option<(Instant, Instant)>>,
}

impl Diagnosis {
    /// Records that the member serves clients from now on.
    pub fn note_serving(&self) {
        self.is_serving.store(true, Ordering::Relaxed);
    }

    pub fn is_serving(&self) -> bool {
        self.is_serving.load(Ordering::Relaxed)
    }

    pub fn note_other_cluster(&self, member_id: u64, cause: &str, remedy: &str) {
        self.other_clusters.lock().insert(member_id, (cause.to_owned(), remedy.to_owned()));
    }

    /// Cause and remedy, from the last time that this member answered for another cluster.
    pub fn other_cluster(&self, member_id: u64) -> Option<(String, String)> {
        self.other_clusters.lock().get(&member_id).cloned()
    }

    /// Records that a process which is no member has asked for the members.
    pub fn note_question(&self, now: Instant) {
        let mut questions = self.questions.lock();
        let series = questions.filter(|(_, last)| now.duration_since(*last) <= QUESTION_GAP_MAX);
        *questions = Some((series.map_or(now, |(first, _)| first), now));
    }

    /// How long such questions have kept coming. A new member asks only while it starts. A member of another cluster
    /// keeps asking, as long as it takes this member for one of its own.
    pub fn asked_for(&self, now: Instant) -> Duration {
        let series = self.questions.lock().filter(|(_, last)| now.duration_since(*last) <= QUESTION_GAP_MAX);
        series.map_or(Duration::ZERO, |(first, last)| last - first)
    }
}
