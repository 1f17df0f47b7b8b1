//! Statistics of the traffic with one other member: bytes, failures, round trips and snapshots. The connections to and
//! from that member update the statistics. The server gets copies from `Handle::peer_traffic` and exports them as
//! metrics.

use std::time::{Duration, SystemTime};

use parking_lot::{Mutex, MutexGuard};

use crate::lateness::{Lateness, MARGIN_SHARE};
use crate::runtime::{self, Instant};

/// Histograms have etcd's buckets: each upper bound is twice the one before.
const FIRST_ROUND_TRIP_BUCKET: Duration = Duration::from_micros(100);
const FIRST_SNAPSHOT_BUCKET: Duration = Duration::from_millis(100);

/// Number of bounded histogram buckets for round trips. One more bucket counts all longer times.
pub const ROUND_TRIP_BUCKETS: usize = 16;

/// Number of bounded histogram buckets for the duration of snapshot transfers. One more bucket counts all longer times.
pub const SNAPSHOT_BUCKETS: usize = 10;

/// The round trip to a member is the least of so many pings. The others have met a queue or a busy processor.
const RECENT_PINGS: usize = 8;

/// The usual round trip to a member is the least of the last one or two such periods. A member that has been slow for
/// longer is distant, for example because its route has changed.
const USUAL_PERIOD: Duration = Duration::from_mins(5);

/// A member counts as distant, and not as sick, only up to a round trip of the election timeout divided by this number.
/// That is twice the distance for which etcd advises that timeout.
const DISTANCE_SHARE: u32 = 5;

/// The [`PeerTraffic`] of one member behind a lock. The thread that runs Raft writes the statistics, and any thread may
/// read them.
#[derive(Debug, Default)]
pub(crate) struct PeerStats(Mutex<PeerTraffic>);

/// Statistics of the snapshots that were sent to one member, or received from it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotTraffic {
    /// Transfers in progress.
    pub under_way: u64,
    /// Transfers that ended before the snapshot was installed.
    pub failures: u64,
    /// Histogram of the durations of successful transfers: a count for each bucket of [`snapshot_bounds`], and one for
    /// longer transfers. The counts are not cumulative.
    pub times: [u64; SNAPSHOT_BUCKETS + 1],
    /// The total duration of the successful transfers.
    pub time_sum: Duration,
}

/// Guard that counts one snapshot transfer in the statistics. The transfer counts as failed if the guard is dropped
/// without a call of [`end`](Self::end).
pub(crate) struct Transfer<'a> {
    stats: &'a PeerStats,
    direction: Direction,
    begun: Instant,
    is_installed: bool,
}

/// Selects the sent or the received snapshots of a peer.
type Direction = fn(&mut PeerTraffic) -> &mut SnapshotTraffic;

impl<'a> Transfer<'a> {
    /// Counts a transfer as in progress. `direction` selects the statistics of sent or of received snapshots.
    pub(crate) fn begin(stats: &'a PeerStats, direction: Direction) -> Self {
        direction(&mut stats.lock()).under_way += 1;
        Self { stats, direction, begun: runtime::now(), is_installed: false }
    }

    /// Ends the transfer. It counts as successful if `is_installed`, and as failed otherwise.
    pub(crate) fn end(mut self, is_installed: bool) {
        self.is_installed = is_installed;
    }
}

impl Drop for Transfer<'_> {
    fn drop(&mut self) {
        let took = runtime::now().duration_since(self.begun);
        let mut traffic = self.stats.lock();
        let snapshots = (self.direction)(&mut traffic);
        snapshots.under_way -= 1;
        if self.is_installed {
            snapshots.times[bucket(&snapshot_bounds(), took)] += 1;
            snapshots.time_sum += took;
        } else {
            snapshots.failures += 1;
        }
    }
}

/// The traffic with one other member since the local member started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerTraffic {
    /// The other member.
    pub member_id: u64,
    pub sent_bytes: u64,
    pub received_bytes: u64,
    /// Requests and attempts to connect that failed. A request whose answer was only late does not count.
    pub sent_failures: u64,
    /// Connections that the other member has opened and that ended with an error.
    pub received_failures: u64,
    /// Heartbeats that this member, as leader, has sent more than one heartbeat interval late.
    pub late_heartbeats: u64,
    /// Number of connections that this member currently has open to the other member.
    pub open: u64,
    /// How often a lost connection left this member with no open connection to the other member.
    pub losses: u64,
    /// Histogram of the round-trip times of pings: a count for each bucket of [`round_trip_bounds`], and one for longer
    /// times. The counts are not cumulative.
    pub round_trips: [u64; ROUND_TRIP_BUCKETS + 1],
    /// The total of all round-trip times.
    pub round_trip_sum: Duration,
    /// The round-trip times of the last pings, newest first.
    pub recent_round_trips: [Option<Duration>; RECENT_PINGS],
    /// The least round trip of the current period and of the one before, and when the current one has begun.
    usual_round_trips: Option<([Duration; 2], Instant)>,
    /// When pings, heartbeats and votes have waited too long for their answers.
    pub lateness: Lateness,
    /// The other member's clock in its last pong, and when that has arrived.
    clock: Option<(SystemTime, Instant)>,
    pub sent_snapshots: SnapshotTraffic,
    pub received_snapshots: SnapshotTraffic,
}

impl PeerTraffic {
    /// The time that the network takes to the member and back. `None` until three pings were answered.
    pub fn round_trip(&self) -> Option<Duration> {
        self.recent_round_trips[2].and(self.recent_round_trips.iter().flatten().min().copied())
    }

    /// How far the other member's clock is at least ahead of this member's; negative if it is behind, and `None` if it is
    /// unknown. Its last reading is carried on by the monotonic clock, so a jump of this member's clock shows at once.
    pub fn clock_ahead_ms(&self) -> Option<i64> {
        let ((theirs, arrived_at), round_trip) = self.clock.zip(self.recent_round_trips[0])?;
        Some(ahead_ms(theirs.checked_add(arrived_at.elapsed())?, runtime::wall_clock(), round_trip))
    }
}

/// The least difference between two clocks, if `theirs` may be outdated by up to `round_trip`.
fn ahead_ms(theirs: SystemTime, ours: SystemTime, round_trip: Duration) -> i64 {
    match theirs.duration_since(ours) {
        Ok(ahead) => ahead.as_millis() as i64,
        Err(behind) => -(behind.duration().saturating_sub(round_trip).as_millis() as i64),
    }
}

/// Upper bounds of the buckets of [`PeerTraffic::round_trips`].
pub fn round_trip_bounds() -> [Duration; ROUND_TRIP_BUCKETS] {
    std::array::from_fn(|place| FIRST_ROUND_TRIP_BUCKET * (1 << place))
}

/// Upper bounds of the buckets of [`SnapshotTraffic::times`].
pub fn snapshot_bounds() -> [Duration; SNAPSHOT_BUCKETS] {
    std::array::from_fn(|place| FIRST_SNAPSHOT_BUCKET * (1 << place))
}

/// The index of the bucket for a duration.
fn bucket(bounds: &[Duration], took: Duration) -> usize {
    bounds.iter().position(|bound| took <= *bound).unwrap_or(bounds.len())
}

impl PeerStats {
    pub(crate) fn lock(&self) -> MutexGuard<'_, PeerTraffic> {
        self.0.lock()
    }

    /// Adds the round-trip time of a ping to the histogram.
    pub(crate) fn note_round_trip(&self, took: Duration) {
        let mut traffic = self.lock();
        traffic.round_trips[bucket(&round_trip_bounds(), took)] += 1;
        traffic.round_trip_sum += took;
        traffic.recent_round_trips.rotate_right(1);
        traffic.recent_round_trips[0] = Some(took);
        traffic.usual_round_trips = Some(match traffic.usual_round_trips {
            Some(([current, before], since)) if since.elapsed() < USUAL_PERIOD => ([current.min(took), before], since),
            Some(([current, _], _)) => ([took, current], runtime::now()),
            None => ([took; 2], runtime::now()),
        });
    }

    /// The longest time for so many round trips to the member that is not late: twice what they take when it is well, and
    /// a margin.
    pub(crate) fn time_max(&self, round_trips: u32, election: Duration) -> Duration {
        let usual = self.lock().usual_round_trips.map_or(Duration::ZERO, |([current, before], _)| current.min(before));
        election / MARGIN_SHARE + 2 * round_trips * usual.min(election / DISTANCE_SHARE)
    }

    /// Records that a message has waited so long for its answer.
    pub(crate) fn note_answer(&self, waited: Duration, election: Duration) {
        if waited > self.time_max(1, election) {
            self.lock().lateness.note(waited);
        }
    }

    /// See [`PeerTraffic::round_trip`]. `None` without a connection, too.
    pub(crate) fn round_trip(&self) -> Option<Duration> {
        let traffic = self.lock();
        traffic.round_trip().filter(|_| traffic.open > 0)
    }

    /// Records the other member's clock, from the pong whose round trip was recorded last.
    pub(crate) fn note_clock(&self, theirs: SystemTime) {
        self.lock().clock = Some((theirs, runtime::now()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_fall_into_their_buckets() {
        let stats = PeerStats::default();
        for micros in [50, 100, 101, 3_276_800, 3_276_801] {
            stats.note_round_trip(Duration::from_micros(micros));
        }
        let traffic = stats.lock();
        assert_eq!((traffic.round_trips[0], traffic.round_trips[1]), (2, 1));
        assert_eq!((traffic.round_trips[15], traffic.round_trips[16]), (1, 1));
        assert_eq!(traffic.round_trip_sum, Duration::from_micros(50 + 100 + 101 + 3_276_800 + 3_276_801));
    }

    #[test]
    fn a_clock_may_be_ahead_or_behind() {
        let now = SystemTime::UNIX_EPOCH;
        let later = now + Duration::from_millis(1500);
        for (theirs, ours, ahead) in [(later, now, 1500), (now, later, -1500), (now, now, 0)] {
            assert_eq!(ahead_ms(theirs, ours, Duration::ZERO), ahead);
        }
        assert_eq!(ahead_ms(now, later, Duration::from_secs(3)), 0, "a slow answer says nothing about the clock");
    }

    #[test]
    fn a_dropped_transfer_counts_as_failed() {
        let stats = PeerStats::default();
        let dropped = Transfer::begin(&stats, |traffic| &mut traffic.sent_snapshots);
        let installed = Transfer::begin(&stats, |traffic| &mut traffic.sent_snapshots);
        assert_eq!(stats.lock().sent_snapshots.under_way, 2);
        drop(dropped);
        installed.end(true);
        let SnapshotTraffic { under_way, failures, times, .. } = stats.lock().sent_snapshots;
        assert_eq!((under_way, failures, times[0]), (0, 1, 1));
        assert_eq!(snapshot_bounds().last(), Some(&Duration::from_millis(51_200)));
    }
}
