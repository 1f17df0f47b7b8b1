//! Writes the metrics that come from a member's status and that the alerts need. A running member adds many others. One
//! that is taking over etcd's data has only these.

use daymark_api::daymark::v1::MemberStatus;
use daymark_api::daymark::v1::member_status::Peer;
use daymark_api::daymark::v1::member_status::unreachable::Kind;
use daymark_core::metrics::exposition::{Exposition, Labels};
use daymark_core::metrics::memory;

/// The values of the label `kind`, in the order of their numbers.
pub(super) const UNREACHABLE_KINDS: [(Kind, &str); 3] =
    [(Kind::NoConnection, "no-connection"), (Kind::OneWay, "one-way"), (Kind::OtherCluster, "other-cluster")];

/// Writes the metrics of `status` to `out`.
pub fn expose(status: &MemberStatus, out: &mut Exposition) {
    identity(status, out);
    log(status, out);
    peers(status, out);
    timing(status, out);
    status.memory.iter().for_each(|memory| memory::expose(memory, out));
    let is_ignored = u8::from(status.is_root_password_ignored);
    out.gauge("daymark_root_password_ignored", "1: a root password is set, but the store is open", is_ignored);
    let help = "time of the last repair in seconds since 1970; 0: never";
    out.gauge("daymark_last_repair_timestamp_seconds", help, status.last_repair_unix_seconds);
    let mut refused =
        out.gauges("daymark_certificate_refused", "1 for a certificate of this member that the other members refuse");
    for certificate in status.certificates.iter().filter(|it| !it.refusal.is_empty()) {
        refused.row(&[("use", &certificate.usage), ("reason", &certificate.refusal)], 1);
    }
}

fn identity(status: &MemberStatus, out: &mut Exposition) {
    out.gauges("etcd_server_id", "id of this member").row(&[("server_id", &format!("{:x}", status.member_id))], 1);
    let cluster_id = format!("{:x}", status.cluster_id);
    out.gauges("daymark_member_info", "this member")
        .row(&[("name", &status.name), ("version", &status.version), ("cluster_id", &cluster_id)], 1);
    out.gauge("daymark_member_serving", "0: this member still waits for its cluster", u8::from(!status.is_waiting));
    if let Some(take_over) = &status.take_over {
        let labels: Labels<'_> = if take_over.is_under_way { &[("activity", &take_over.activity)] } else { &[] };
        out.gauges("daymark_taking_over", "1: this member is taking over etcd's data; 0: it has finished")
            .row(labels, u8::from(take_over.is_under_way));
    }
    if let Some(secs) = status.replica_lag_seconds {
        out.gauge("daymark_replica_lag_seconds", "how long ago this replica was last known to be current", secs);
    }
}

fn log(status: &MemberStatus, out: &mut Exposition) {
    let is_full = u8::from(status.is_log_full);
    out.gauge("daymark_log_is_full", "1: the disk has no space for the next segment of the log", is_full);
    let unsynced = status.log_unsynced_entries;
    out.gauge("daymark_log_unsynced_entries", "entries and votes that are not durable yet", unsynced);
    let stalled = status.log_stalled_seconds;
    out.gauge("daymark_log_stalled_seconds", "how long these have waited while none became durable", stalled);
    let is_blocked = u8::from(status.is_blocked_by_disk);
    out.gauge("daymark_blocked_by_disk", "1: this member refuses requests because a disk hangs", is_blocked);
    let sync = status.log_sync_seconds;
    out.gauge("daymark_log_recent_sync_seconds", "mean duration of the syncs of the log in 5 recent seconds", sync);
}

fn peers(status: &MemberStatus, out: &mut Exposition) {
    out.gauge("etcd_server_has_leader", "whether a leader exists", u8::from(status.has_leader));
    out.gauge("daymark_recent_elections", "new leaders seen in the last 15 minutes", status.recent_elections);
    if let Some(is_unserved) = status.is_peer_url_unserved {
        let help = "1: this lone member does not listen at its listed peer URLs";
        out.gauge("daymark_peer_url_unserved", help, u8::from(is_unserved));
    }
    let asked = status.strangers_asking_seconds;
    out.gauge("daymark_peer_strangers_asking_seconds", "how long non-members have kept asking for the members", asked);
    let mut members = out.gauges("daymark_cluster_member", "members of the cluster; 0: it has never served");
    for member in &status.members {
        let id = format!("{:x}", member.id);
        let role = match member {
            _ if member.is_replica => "replica",
            _ if member.is_learner => "learner",
            _ => "voter",
        };
        let urls = member.client_urls.join(",");
        let labels: Labels<'_> = &[("id", &id), ("name", &member.name), ("role", &role), ("client_urls", &urls)];
        members.row(labels, u8::from(member.has_served));
    }
    let mut unreachable = out.gauges("daymark_peer_unreachable", "members that this one failed to reach, and why");
    for peer in &status.unreachable {
        let id = format!("{:x}", peer.id);
        let (_, kind) = UNREACHABLE_KINDS[peer.kind() as usize];
        unreachable.row(&[("id", &id), ("kind", &kind), ("cause", &peer.cause), ("remedy", &peer.remedy)], 1);
    }
    if let Some(found) = &status.too_far {
        out.gauges("daymark_quorum_too_far_seconds", "a round trip that is too long for the election timeout")
            .row(&[("cause", &format!("{}: {}", found.cause, found.remedy))], found.round_trip_seconds);
    }
}

fn timing(status: &MemberStatus, out: &mut Exposition) {
    let paused = status.pauses.unwrap_or_default().seconds;
    out.gauge("daymark_paused_seconds", "in how many of the last 15 seconds this member has stood still", paused);
    let help = "the last jump of this member's clock within 15 minutes";
    out.gauge("daymark_clock_jump_seconds", help, status.clock_jump_seconds);
    let mut of_peers = |metric, help, value: fn(&Peer) -> f64| {
        let mut gauges = out.gauges(metric, help);
        for member in &status.members {
            if let Some(peer) = status.peers.iter().find(|peer| peer.id == member.id) {
                gauges.row(&[("id", &format!("{:x}", peer.id)), ("name", &member.name)], value(peer));
            }
        }
    };
    let help = "in how many of the last 15 seconds the answers of another member were late";
    of_peers("daymark_peer_late_seconds", help, |peer| peer.lateness.unwrap_or_default().seconds.into());
    let help = "how far the clock of another member is at least ahead";
    of_peers("daymark_peer_clock_ahead_seconds", help, |peer| peer.clock_ahead_seconds);
}
