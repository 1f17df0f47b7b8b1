//! Fills the status of this member, which `daymark status`, the consoles and the metrics show. Each value is read from
//! the component that maintains it. Nothing here waits for a leader or another member.

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use daymark_api::daymark::v1::bookmark::State;
use daymark_api::daymark::v1::member_status::unreachable::Kind;
use daymark_api::daymark::v1::member_status::{
    BookmarkTotals, KnownMember, Lateness, Peer, TakeOver, TooFar, Unreachable,
};
use daymark_api::daymark::v1::{Bookmark, ListedTenant, MemberStatus};
use daymark_core::machine::unix_secs;
use daymark_core::metrics::memory;
use daymark_core::metrics::process::Process;
use daymark_core::status::Audience;
use daymark_core::version::{ETCD_VERSION, VERSION};
use daymark_diagnostics::health::tenants;
use daymark_state::apply::state::bookmarks::rows::Listing;
use daymark_state::published::members::Role;
use daymark_state::published::{DiskSpace, Published};
use daymark_state::watch::gauges::WatchGauges;

use super::certificates::OwnCertificates;
use super::own_address::OwnAddress;
use super::{repair, sampling, tenant_metrics};
use crate::frontend::Shared;
use crate::tenants::Tenants;

/// Only so many bookmarks are named: those that hold the most events.
const NAMED_BOOKMARKS_MAX: usize = 100;

/// Builds the status of this member on demand.
#[derive(Clone)]
pub(super) struct Reporter {
    /// Gives access to raft, the applied state and the settings.
    pub shared: Arc<Shared>,
    pub tenants: Arc<Tenants>,
    /// The statistics of watches, one for each thread that serves clients.
    pub watched: Arc<[Arc<WatchGauges>]>,
    pub certificates: OwnCertificates,
    pub address: OwnAddress,
    pub start_unix_secs: f64,
}

impl Reporter {
    /// Returns the current status.
    pub fn status(&self, audience: Audience) -> MemberStatus {
        let tenants = tenant_metrics::list(&self.tenants);
        let mut status = self.without_totals(audience, &tenants);
        if audience == Audience::Clients {
            status.tenants = Some(tenants::totals(&tenants, unix_secs() as i64));
            // No other fact is read from the database.
            if !status.is_blocked_by_disk {
                status.bookmarks = list_bookmarks(&self.shared.published).as_ref().map(bookmark_totals);
            }
        }
        status
    }

    /// The status without the totals of bookmarks and tenants. `tenants` is the complete list.
    pub fn without_totals(&self, audience: Audience, tenants: &[ListedTenant]) -> MemberStatus {
        let Shared { published, raft, work, settings, .. } = &*self.shared;
        let has_users = published.auth.load().is_enabled();
        let is_for_console = audience == Audience::Consoles;
        let shows_addresses = is_for_console || !has_users;
        let leadership = raft.status();
        let log = published.diagnosis.log_health(Instant::now());
        let [in_tenants, behind_in_tenants] = tenant_metrics::watchers(tenants);
        MemberStatus {
            member_id: published.member_id,
            cluster_id: published.cluster_id,
            name: self.address.name.clone(),
            version: VERSION.to_owned(),
            api_version: ETCD_VERSION.to_owned(),
            now_unix_seconds: if is_for_console { unix_secs() } else { 0 },
            start_unix_seconds: Some(self.start_unix_secs),
            is_waiting: !published.diagnosis.is_serving(),
            take_over: self.address.has_taken_over.then(TakeOver::default),
            has_leader: leadership.leader.is_some(),
            is_leader: leadership.is_leader,
            leader_id: leadership.leader.filter(|_| is_for_console).unwrap_or(0),
            term: if is_for_console { leadership.term } else { 0 },
            committed_index: Some(leadership.committed_index.unwrap_or(0)),
            applied_index: Some(published.applied_index()),
            is_installing_snapshot: raft.is_installing(),
            recent_elections: sampling::recent_elections(published) as u64,
            replica_lag_seconds: (published.role() == Role::Replica).then(|| raft.lag().time.as_secs_f64()),
            members: self.members(shows_addresses),
            peers: raft.peer_traffic().iter().map(|traffic| peer(traffic, raft.last_slow_leader())).collect(),
            unreachable: self.unreachable(shows_addresses),
            too_far: raft.too_far().and_then(too_far),
            strangers_asking_seconds: published.diagnosis.asked_for(Instant::now()).as_secs(),
            is_peer_url_unserved: self.is_peer_url_unserved(),
            pauses: lateness(raft.pauses()),
            clock_jump_seconds: published.diagnosis.recent_clock_jump_secs(Instant::now()),
            revision: Some(published.keyspace.current_revision() as u64),
            compact_revision: published.keyspace.compact_revision(),
            keys: published.keyspace.key_count(),
            data_bytes: Some(published.size.data_bytes()),
            quota_bytes: Some(settings.quota_bytes),
            file_bytes: Some(published.size.file_bytes(&published.keyspace)),
            alarms: published.alarms.load().to_vec(),
            // Not every file system reports its free space.
            disk_free_bytes: Some(published.free_bytes()).filter(|bytes| *bytes < u64::MAX),
            disk_reserve_bytes: daymark_core::limits::disk_reserves(published.volume_bytes()).0,
            is_disk_full: published.disk_space() != DiskSpace::Ok,
            is_blocked_by_disk: raft.is_blocked_by_disk(),
            is_log_full: log.is_full,
            log_unsynced_entries: log.unsynced_entries,
            log_stalled_seconds: log.stalled_for.as_secs_f64(),
            log_sync_seconds: work.samples.recent_sync_secs().unwrap_or(0.0),
            last_repair_unix_seconds: repair::last_secs().unwrap_or(0),
            certificates: self.certificates.status(),
            is_root_password_ignored: work.is_root_password_applied.load(Ordering::Relaxed) && !has_users,
            memory: Some(memory::status()),
            resident_bytes: Some(Process::read().resident_bytes),
            admission: Some(work.top.admission.status(Instant::now())),
            troubled_calls: work.top.troubles.status(tokio::time::Instant::now()),
            watchers: self.watch_total(|thread| &thread.watchers) + in_tenants,
            slow_watchers: self.watch_total(|thread| &thread.behind) + behind_in_tenants,
            bookmarks: None,
            tenants: None,
        }
    }

    fn members(&self, shows_addresses: bool) -> Vec<KnownMember> {
        let list = self.shared.published.members.load();
        let known = self.shared.published.known_members().into_iter().map(|member| KnownMember {
            id: member.id,
            is_learner: list.role(&member) != Role::Voter,
            is_replica: list.role(&member) == Role::Replica,
            has_served: !member.client_ur_ls.is_empty(),
            name: member.name,
            client_urls: if shows_addresses { member.client_ur_ls } else { Vec::new() },
        });
        known.collect()
    }

    fn unreachable(&self, shows_addresses: bool) -> Vec<Unreachable> {
        let Shared { published, raft, .. } = &*self.shared;
        let peers = raft.unreachable().into_iter().filter(|peer| published.member_name(peer.member_id).is_some());
        let peers = peers.map(|peer| {
            let (kind, texts) = match peer.is_of_other_cluster {
                true => (Kind::OtherCluster, published.diagnosis.other_cluster(peer.member_id).unwrap_or_default()),
                false if peer.is_one_way => (Kind::OneWay, (peer.why, String::new())),
                false => (Kind::NoConnection, (peer.why, String::new())),
            };
            let (cause, remedy) = if shows_addresses { texts } else { Default::default() };
            Unreachable { id: peer.member_id, kind: kind.into(), cause, remedy }
        });
        peers.collect()
    }

    /// `None` with more than one member, because the others then report that they cannot connect.
    fn is_peer_url_unserved(&self) -> Option<bool> {
        let [only] = &self.shared.published.known_members()[..] else { return None };
        Some(!only.peer_ur_ls.iter().any(|url| self.address.may_serve(url)))
    }

    /// Adds up one watch statistic over all threads that serve clients. `gauge` selects the statistic.
    pub fn watch_total(&self, gauge: fn(&WatchGauges) -> &AtomicU64) -> u64 {
        self.watched.iter().map(|thread| gauge(thread).load(Ordering::Relaxed)).sum()
    }
}

fn peer(traffic: &daymark_raft::PeerTraffic, slow_leader: Option<(u64, Duration)>) -> Peer {
    let is_connected = traffic.open > 0;
    Peer {
        id: traffic.member_id,
        is_connected,
        lateness: lateness(traffic.lateness),
        round_trip_seconds: traffic.round_trip().map(|time| time.as_secs_f64()),
        clock_ahead_seconds: traffic.clock_ahead_ms().filter(|_| is_connected).map_or(0.0, |ms| ms as f64 / 1000.0),
        slow_leader_seconds_ago: slow_leader.filter(|(id, _)| *id == traffic.member_id).map(|(_, ago)| ago.as_secs()),
    }
}

fn lateness(found: daymark_raft::Lateness) -> Option<Lateness> {
    Some(Lateness { seconds: found.seconds(), longest_seconds: found.longest().as_secs_f64() })
        .filter(|lateness| lateness.seconds > 0)
}

fn too_far(found: daymark_raft::TooFar) -> Option<TooFar> {
    let text = found.to_string();
    let (cause, remedy) = text.split_once(": ")?;
    Some(TooFar { round_trip_seconds: found.round_trip.as_secs_f64(), cause: cause.into(), remedy: remedy.into() })
}

/// Reads the bookmarks outside the tenants. A storage error is skipped here. The next request that meets it reports it
/// and stops the member.
pub(super) fn list_bookmarks(published: &Published) -> Option<Listing> {
    published.keyspace.pin().tables().and_then(|tables| Listing::read(&tables)).ok()
}

pub(super) fn bookmark_totals(listing: &Listing) -> BookmarkTotals {
    let (lost, mut others): (Vec<_>, Vec<_>) =
        listing.bookmarks(unix_secs() as i64).partition(|bookmark| bookmark.state() == State::Lost);
    others.sort_by_key(|bookmark| Reverse(bookmark.lag.unwrap_or_default().bytes));
    let named = |it: &Bookmark| Bookmark { name: it.name.clone(), lag: it.lag, ..Bookmark::default() };
    let lagging = others.iter().take(NAMED_BOOKMARKS_MAX).map(named).collect();
    BookmarkTotals { count: (lost.len() + others.len()) as u64, lost: lost.len() as u64, lagging }
}

/// Formats the id of a member or a cluster in hexadecimal, as log lines and `etcdctl` do.
pub(super) fn id_text(id: u64) -> String {
    format!("{id:x}")
}
