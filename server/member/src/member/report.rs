//! Summarizes this member's status: leader, term, revision, sizes, certificates and watchers. The web console
//! shows one such report for each member, and this member fetches the reports of the other members over the peer
//! connections. Numbers that may need all 64 bits are strings, because JavaScript would round them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize};

use super::certificates::OwnCertificates;
use super::own_address::OwnAddress;
use super::{metrics, tenant_metrics};
use crate::frontend::Shared;
use crate::tenants::Tenants;

use daymark_core::machine::unix_secs;
use daymark_core::metrics::exposition::Exposition;
use daymark_state::published::DiskSpace;
use daymark_state::watch::gauges::WatchGauges;

/// Members of other versions exchange this as JSON. A field keeps its name and meaning, and a new one needs a default.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct StatusReport {
    pub version: String,
    pub time: u64,
    pub leader: Option<String>,
    pub term: String,
    pub applied_index: String,
    pub is_installing: bool,
    pub revision: String,
    pub compact_revision: String,
    pub keys: Option<u64>,
    pub data_bytes: u64,
    pub quota_bytes: i64,
    pub free_bytes: Option<u64>,
    pub reserve_bytes: Option<u64>,
    pub refuses_writes: bool,
    pub certificates: Vec<CertificateReport>,
    pub watchers: u64,
    pub slow_watchers: u64,
    #[serde(default)]
    pub connected: Vec<String>,
    /// In the text format of metrics.
    #[serde(default)]
    pub diagnosis: String,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct CertificateReport {
    #[serde(rename = "use")]
    pub usage: String,
    pub expires: i64,
}

/// Builds the status report of this member on demand.
#[derive(Clone)]
pub(super) struct Reporter {
    /// Gives access to raft, the applied state and the settings.
    pub shared: Arc<Shared>,
    pub tenants: Arc<Tenants>,
    /// The statistics of watches, one for each thread that serves clients.
    pub watched: Arc<[Arc<WatchGauges>]>,
    pub certificates: OwnCertificates,
    pub address: OwnAddress,
}

impl Reporter {
    /// Returns the current status.
    pub fn report(&self) -> StatusReport {
        let (published, raft) = (&self.shared.published, self.shared.raft.status());
        let keyspace = &published.keyspace;
        let certificates = self.certificates.list();
        let certificates =
            certificates.iter().map(|own| CertificateReport { usage: own.usage.to_owned(), expires: own.expires });
        let mut diagnosis = Exposition::default();
        metrics::diagnosis(&self.shared, &self.address, true, &mut diagnosis);
        self.certificates.expose_refusals(&mut diagnosis);
        let connected = self.shared.raft.peer_traffic().into_iter().filter(|peer| peer.open > 0);
        let [in_tenants, behind_in_tenants] = tenant_metrics::watchers(&tenant_metrics::list(&self.tenants));
        StatusReport {
            version: daymark_core::version::VERSION.to_owned(),
            time: unix_secs(),
            leader: raft.leader.map(id_text),
            term: raft.term.to_string(),
            applied_index: published.applied_index().to_string(),
            is_installing: self.shared.raft.is_installing(),
            revision: keyspace.current_revision().to_string(),
            compact_revision: keyspace.compact_revision().to_string(),
            keys: keyspace.key_count(),
            data_bytes: published.size.data_bytes(),
            quota_bytes: self.shared.settings.quota_bytes,
            // Not every file system reports its free space.
            free_bytes: Some(published.free_bytes()).filter(|bytes| *bytes < u64::MAX),
            reserve_bytes: Some(metrics::reserve_bytes(published)),
            refuses_writes: published.disk_space() != DiskSpace::Ok,
            certificates: certificates.collect(),
            watchers: self.watch_total(|thread| &thread.watchers) + in_tenants,
            slow_watchers: self.watch_total(|thread| &thread.behind) + behind_in_tenants,
            connected: connected.map(|peer| id_text(peer.member_id)).collect(),
            diagnosis: diagnosis.finish(),
        }
    }

    /// Adds up one watch statistic over all threads that serve clients. `gauge` selects the statistic.
    pub fn watch_total(&self, gauge: fn(&WatchGauges) -> &AtomicU64) -> u64 {
        self.watched.iter().map(|thread| gauge(thread).load(Ordering::Relaxed)).sum()
    }
}

/// Formats the id of a member or a cluster in hexadecimal, as log lines and `etcdctl` do.
pub(super) fn id_text(id: u64) -> String {
    format!("{id:x}")
}
