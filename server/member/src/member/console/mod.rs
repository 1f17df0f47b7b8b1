//! Supplies the web console with the data that etcd's API does not offer: the status of all members, this member's
//! statistics of the last hour, and the space used by each key prefix. [`Console`] exists only with
//! `--listen-console-urls`. The HTTP handlers in `net/http/console` check permissions and then call `Console` through
//! the trait [`ConsoleSource`].

mod samples;
mod space;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use daymark_api::etcdserverpb as pb;
use daymark_core::error::Error;
use daymark_core::metrics::Metrics;
use daymark_net::{ConsoleOptions, ConsoleSource};
use daymark_storage::wal::Wal;
use futures_util::future::{LocalBoxFuture, join_all};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::report::{Reporter, id_text};
use crate::config::Config;
use crate::peers::{PeerReply, PeerRequest, ask_member};
use crate::pool::Pool;
use samples::Samples;

/// How long the page waits for the report of another member.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// The source of data for this member's web console.
pub(super) struct Console {
    reporter: Reporter,
    samples: Samples,
    /// Runs the scans of keys on other threads, and limits how many run at the same time.
    pool: Pool,
    is_ready: AtomicBool,
}

impl Console {
    pub fn new(reporter: Reporter) -> Arc<Self> {
        Arc::new(Self { reporter, samples: Samples::default(), pool: Pool::default(), is_ready: false.into() })
    }

    /// Returns the settings for the console's HTTP routes, with `self` as their source of data.
    pub fn options(self: &Arc<Self>, config: &Config) -> ConsoleOptions {
        let advertised = config.advertise_client.iter().filter_map(|url| Some(url.host_and_port()?.0.to_owned()));
        let hosts = advertised.chain(config.host_whitelist.iter().cloned()).collect();
        ConsoleOptions { allows_writes: config.console_allows_writes, hosts, source: self.clone() }
    }

    /// Records that this member has begun to serve clients. Before this call, the console neither reads keys nor asks
    /// other members for their status.
    pub fn set_ready(&self) {
        self.is_ready.store(true, Ordering::Release);
    }

    /// Records this member's statistics every few seconds, for the charts of the last hour. Never returns. Runs on one
    /// of the threads that serve clients.
    pub async fn keep_samples(self: Arc<Self>, metrics: Arc<Metrics>, wal: Wal) {
        loop {
            self.samples.push(samples::take(&self.reporter, &metrics, &wal));
            tokio::time::sleep(samples::INTERVAL).await;
        }
    }

    async fn report_of(&self, member_id: u64) -> Option<Value> {
        let shared = &self.reporter.shared;
        if member_id == shared.published.member_id {
            return Some(self.reporter.report());
        }
        // A member that joins does not know yet whether the cluster has users.
        if !self.is_ready() {
            return None;
        }
        match ask_member(&shared.raft, member_id, &PeerRequest::Report, Instant::now() + REPORT_TIMEOUT).await {
            Ok(PeerReply::Report(text)) => serde_json::from_str(&text).ok(),
            _ => None,
        }
    }

    async fn describe(&self, member: &pb::Member) -> Value {
        let report = self.report_of(member.id).await;
        let raft = &self.reporter.shared.raft;
        let unreachable = raft.unreachable().into_iter().find(|other| other.member_id == member.id);
        json!({
            "id": id_text(member.id),
            "name": member.name,
            "isLearner": member.is_learner,
            "peerUrls": member.peer_ur_ls,
            "clientUrls": member.client_ur_ls,
            "report": report,
            "isOfOtherCluster": unreachable.as_ref().is_some_and(|other| other.is_of_other_cluster),
            "unreachable": unreachable.map(|other| other.why),
        })
    }
}

impl ConsoleSource for Console {
    fn is_ready(&self) -> bool {
        self.is_ready.load(Ordering::Acquire)
    }

    fn cluster(&self) -> LocalBoxFuture<'_, Value> {
        Box::pin(async {
            let published = &self.reporter.shared.published;
            let (is_ready, members) = (self.is_ready(), published.known_members());
            let members = join_all(members.iter().map(|member| self.describe(member))).await;
            let alarms = published.alarms.load();
            let alarms =
                alarms.iter().map(|it| json!({ "member": id_text(it.member_id), "type": it.alarm().as_str_name() }));
            json!({
                "id": id_text(published.cluster_id),
                "self": id_text(published.member_id),
                "isReady": is_ready,
                "members": members,
                "alarms": alarms.collect::<Vec<_>>(),
            })
        })
    }

    fn samples(&self) -> Value {
        self.samples.to_json()
    }

    fn space(&self, prefix: Bytes, from: Bytes) -> LocalBoxFuture<'_, Result<Value, Error>> {
        let keyspace = self.reporter.shared.published.keyspace.clone();
        Box::pin(self.pool.run(move |_| Ok(keyspace.read_current(|keys| space::measure(keys, &prefix, &from))?)))
    }
}
