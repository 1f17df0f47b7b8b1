//! Writes the metrics of the traffic between members: connections, bytes, failures, round-trip times and snapshots.
//! Most of them are etcd's `etcd_network_*` metrics. The network transport in `daymark_raft` does the counting. For
//! each request to `/metrics`, the member fetches the counts from that transport and passes them to [`expose`].

use std::time::Duration;

use daymark_core::metrics::HistogramSample;
use daymark_core::metrics::exposition::Exposition;
use daymark_raft::{PeerTraffic, SnapshotTraffic, round_trip_bounds, snapshot_bounds};

/// Writes the metrics to `out`. `member_id` is the id of this member, and `peers` has the counts for each other member.
pub fn expose(member_id: u64, peers: &[PeerTraffic], out: &mut Exposition) {
    let late = peers.iter().map(|peer| peer.late_heartbeats).sum::<u64>();
    out.counter("etcd_server_heartbeat_send_failures_total", "heartbeats that this leader sent late", late);
    let local = format!("{member_id:x}");
    let ids: Vec<_> = peers.iter().map(|peer| (format!("{:x}", peer.member_id), peer)).collect();

    let mut active = out.gauges("etcd_network_active_peers", "members with an open connection");
    for (id, peer) in &ids {
        active.row(&[("Local", &local), ("Remote", id)], u8::from(peer.open > 0));
    }
    let mut losses = out.counters("etcd_network_disconnected_peers_total", "losses of the last open connection");
    for (id, peer) in &ids {
        losses.row(&[("Local", &local), ("Remote", id)], peer.losses);
    }
    type Count = fn(&PeerTraffic) -> u64;
    let counts: [(&str, &str, &str, Count); 4] = [
        ("etcd_network_peer_sent_bytes_total", "bytes sent to members", "To", |peer| peer.sent_bytes),
        ("etcd_network_peer_sent_failures_total", "failed sends to members", "To", |peer| peer.sent_failures),
        ("etcd_network_peer_received_bytes_total", "bytes received from members", "From", |peer| peer.received_bytes),
        ("etcd_network_peer_received_failures_total", "broken connections of members", "From", |peer| {
            peer.received_failures
        }),
    ];
    for (name, help, direction, count) in counts {
        let mut rows = out.counters(name, help);
        ids.iter().for_each(|(id, peer)| rows.row(&[(direction, id)], count(peer)));
    }
    let mut round_trips =
        out.histograms("etcd_network_peer_round_trip_time_seconds", "duration of round trips between members");
    for (id, peer) in &ids {
        round_trips.histogram(&[("To", id)], &sample(&round_trip_bounds(), &peer.round_trips, peer.round_trip_sum));
    }

    let sent: Vec<_> = ids.iter().map(|(id, peer)| (id, &peer.sent_snapshots)).collect();
    snapshots(out, "send", "To", &sent);
    let received: Vec<_> = ids.iter().map(|(id, peer)| (id, &peer.received_snapshots)).collect();
    snapshots(out, "receive", "From", &received);
}

/// As in etcd, a member appears only after its first snapshot.
fn snapshots(out: &mut Exposition, verb: &str, direction: &str, traffic: &[(&String, &SnapshotTraffic)]) {
    let traffic = || traffic.iter().filter(|(_, snapshots)| **snapshots != SnapshotTraffic::default());
    let name = |what: &str| format!("etcd_network_snapshot_{verb}_{what}");
    let (success, failures, inflights) = (name("success"), name("failures"), name("inflights_total"));
    let mut rows = out.counters(&success, "installed snapshots");
    traffic().for_each(|(id, snapshots)| rows.row(&[(direction, id)], snapshots.times.iter().sum::<u64>()));
    let mut rows = out.counters(&failures, "failed snapshots");
    traffic().for_each(|(id, snapshots)| rows.row(&[(direction, id)], snapshots.failures));
    let mut rows = out.gauges(&inflights, "snapshots under way");
    traffic().for_each(|(id, snapshots)| rows.row(&[(direction, id)], snapshots.under_way));
    let duration = name("total_duration_seconds");
    let mut rows = out.histograms(&duration, "time until a snapshot was installed");
    for (id, snapshots) in traffic() {
        rows.histogram(&[(direction, id)], &sample(&snapshot_bounds(), &snapshots.times, snapshots.time_sum));
    }
}

/// Converts the counts of buckets to a histogram. The last of `counts` has no upper bound.
pub(super) fn sample(bounds: &[Duration], counts: &[u64], sum: Duration) -> HistogramSample {
    let mut count = 0;
    let cumulative = bounds.iter().zip(counts).map(|(bound, in_bucket)| {
        count += in_bucket;
        (bound.as_secs_f64(), count)
    });
    HistogramSample { cumulative: cumulative.collect(), count: counts.iter().sum(), sum: sum.as_secs_f64() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_show_under_etcds_names() {
        let mut traffic = PeerTraffic::default();
        traffic.member_id = 0xcd;
        traffic.sent_bytes = 7;
        traffic.received_bytes = 8;
        traffic.sent_failures = 1;
        traffic.late_heartbeats = 2;
        traffic.open = 1;
        traffic.losses = 3;
        traffic.round_trip_sum = Duration::from_millis(5);
        traffic.round_trips[1] = 4;
        traffic.round_trips[16] = 1;
        traffic.sent_snapshots = SnapshotTraffic { under_way: 1, failures: 2, ..SnapshotTraffic::default() };
        traffic.sent_snapshots.times[3] = 5;
        let mut out = Exposition::default();
        expose(0xab, &[traffic], &mut out);
        let text = out.finish();
        for line in [
            "etcd_network_active_peers{Local=\"ab\",Remote=\"cd\"} 1",
            "etcd_network_disconnected_peers_total{Local=\"ab\",Remote=\"cd\"} 3",
            "etcd_network_peer_sent_bytes_total{To=\"cd\"} 7",
            "etcd_network_peer_received_bytes_total{From=\"cd\"} 8",
            "etcd_network_peer_sent_failures_total{To=\"cd\"} 1",
            "etcd_network_peer_round_trip_time_seconds_bucket{To=\"cd\",le=\"0.0001\"} 0",
            "etcd_network_peer_round_trip_time_seconds_bucket{To=\"cd\",le=\"0.0002\"} 4",
            "etcd_network_peer_round_trip_time_seconds_count{To=\"cd\"} 5",
            "etcd_server_heartbeat_send_failures_total 2",
            "etcd_network_snapshot_send_success{To=\"cd\"} 5",
            "etcd_network_snapshot_send_failures{To=\"cd\"} 2",
            "etcd_network_snapshot_send_inflights_total{To=\"cd\"} 1",
            "etcd_network_snapshot_send_total_duration_seconds_bucket{To=\"cd\",le=\"0.4\"} 0",
            "etcd_network_snapshot_send_total_duration_seconds_bucket{To=\"cd\",le=\"0.8\"} 5",
        ] {
            assert!(text.lines().any(|found| found == line), "{line} is missing:\n{text}");
        }
        assert!(!text.contains("etcd_network_snapshot_receive"), "there was none");
    }
}
