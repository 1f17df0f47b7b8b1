//! The state of this member in a few figures, for the console of any member. Numbers that may need all 64 bits are
//! texts, because JavaScript would round them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use serde_json::{Value, json};

use super::certificates::OwnCertificates;
use crate::frontend::Shared;
use crate::machine::unix_secs;
use crate::published::DiskSpace;
use crate::watch::gauges::WatchGauges;

/// Reads the state of this member when somebody asks.
#[derive(Clone)]
pub(super) struct Reporter {
    pub shared: Arc<Shared>,
    pub watched: Arc<[Arc<WatchGauges>]>,
    pub certificates: OwnCertificates,
}

impl Reporter {
    /// The state now. Members of other versions read it, so a field keeps its name and meaning.
    pub fn report(&self) -> Value {
        let (published, raft) = (&self.shared.published, self.shared.raft.status());
        let keyspace = &published.keyspace;
        let certificates = self.certificates.list();
        let certificates = certificates.iter().map(|own| json!({ "use": own.usage, "expires": own.expires }));
        json!({
            "version": crate::VERSION,
            "time": unix_secs(),
            "leader": raft.leader.map(id_text),
            "term": raft.term.to_string(),
            "appliedIndex": published.applied_index().to_string(),
            "isInstalling": self.shared.raft.is_installing(),
            "revision": keyspace.current_revision().to_string(),
            "compactRevision": keyspace.compact_revision().to_string(),
            "keys": keyspace.key_count(),
            "dataBytes": published.size.bytes(keyspace),
            "quotaBytes": self.shared.settings.quota_bytes,
            // Not every file system reports its free space.
            "freeBytes": Some(published.free_bytes()).filter(|bytes| *bytes < u64::MAX),
            "refusesWrites": published.disk_space() != DiskSpace::Ok,
            "certificates": certificates.collect::<Vec<_>>(),
            "watchers": self.watch_total(|thread| &thread.watchers),
            "slowWatchers": self.watch_total(|thread| &thread.behind),
        })
    }

    /// The sum of a gauge over all net threads.
    pub fn watch_total(&self, gauge: fn(&WatchGauges) -> &AtomicU64) -> u64 {
        self.watched.iter().map(|thread| gauge(thread).load(Ordering::Relaxed)).sum()
    }
}

/// The id of a member or a cluster, as the log and `etcdctl` write it.
pub(super) fn id_text(id: u64) -> String {
    format!("{id:x}")
}
