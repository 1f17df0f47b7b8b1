//! Derives openraft's configuration and Daymark's own Raft timeouts from two settings: the heartbeat interval and the
//! election timeout. The server has validated both. The module `driver` calls [`openraft_config`] once at the start.
//! The comments in that function give the reason for each value that differs from openraft's default.

use std::time::Duration;

use openraft::{Config, ConfigError, SnapshotPolicy};

/// How long a removed member keeps running, so that the caller who asked for its removal gets an answer; as in etcd.
pub const REMOVED_GRACE: Duration = Duration::from_secs(1);

/// How many commits may wait for the thread that applies them: enough for minutes. If there are more, all of raft
/// waits, including heartbeats and votes. Memory is allocated as they arrive, some 200 bytes each; the entries stay in
/// the log.
const APPLY_COMMANDS_MAX: u64 = 1 << 18;

/// The fixed part of a proposal's timeout, as in etcd. Twice the election timeout is added, so that one change of
/// leader fits.
const PROPOSE_TIMEOUT_BASE: Duration = Duration::from_secs(5);

/// How long a proposed batch of commands may wait for its commit before it fails with
/// [`TimedOut`](crate::ProposeError::TimedOut). `election` is the election timeout.
pub(crate) fn propose_timeout(election: Duration) -> Duration {
    PROPOSE_TIMEOUT_BASE + 2 * election
}

/// The leader lease. For this long after the last answer of a quorum, a leader may assume that no other member leads.
/// `election` is the election timeout. In openraft a follower campaigns after the lease plus a random time, and that
/// sum should be about one election timeout. So the lease is only 0.65 election timeouts.
pub(crate) fn leader_lease(election: Duration) -> Duration {
    election * 13 / 20
}

/// Builds openraft's configuration. `heartbeat` and `election` have the meaning of etcd's `--heartbeat-interval` and
/// `--election-timeout`: followers replace a silent leader after about one `election`.
pub(crate) fn openraft_config(heartbeat: Duration, election: Duration) -> Result<Config, ConfigError> {
    let heartbeat_ms = millis(heartbeat);
    let election_ms = millis(election);
    let lease_ms = millis(leader_lease(election));
    // A removed leader transfers leadership before its process ends. Otherwise the others would have to start an
    // election.
    let hand_over_ms = heartbeat_ms.min(millis(REMOVED_GRACE) / 4);
    let config = Config {
        // openraft campaigns after `max + rand(min, max)`, not after `rand(min, max)`. With these values that is 0.9 to
        // 1.3 election timeouts. An etcd follower takes 1 to 2, and the faster of two takes 1.3 in the median. So
        // writes usually resume at least as soon as in etcd. `max` is also the leader lease.
        election_timeout_min: (election_ms / 4).max(heartbeat_ms + 1),
        election_timeout_max: lease_ms,
        heartbeat_interval: heartbeat_ms,
        // Appends do not replace heartbeats, because `election_timeout_min` leaves no time for a delayed heartbeat.
        heartbeat_min_interval: Some(0),
        // Entries per append to a follower. An entry is a command batch of up to some hundred kB, so there are few;
        // `LogReader::read_chunk` limits the bytes.
        max_payload_entries: 64,
        // Entries per append to the own log. The log's thread groups commits by itself.
        max_append_entries: Some(1024),
        // openraft counts entries, whereas `log_retention` counts bytes and time.
        snapshot_policy: SnapshotPolicy::Never,
        // `log_retention` decides exactly which entries may be purged, so openraft needs no margin of its own.
        max_in_snapshot_log_to_keep: 0,
        // Each command to the state machine ends with a notification. Only openraft's core receives them, and it sends
        // some itself. With a smaller channel, commands that end while the core waits for the sync of a vote could
        // block it forever.
        notification_channel_size: Some(APPLY_COMMANDS_MAX + 65_536),
        state_machine_channel_size: Some(APPLY_COMMANDS_MAX),
        // A removed leader soon transfers leadership and steps down, because the others have stopped connecting to it
        // and their clients wait. The next leader has the entry with the removal. If necessary, its own first entry
        // commits the removal.
        removed_leader_step_down: openraft::StepDownPolicy::After(hand_over_ms),
        // A leader without a quorum refuses reads and writes anyway. openraft would also stop its heartbeats at once;
        // `election/quiet_leader.rs` waits longer.
        quorum_loss_probe_interval: None,
        // A member that was cut off must not depose a healthy leader with its higher term when it comes back.
        enable_pre_vote: Some(true),
        // A member whose log went backwards has lost acknowledged entries. Without this openraft would send it entries
        // that it cannot append, again and again without a pause. `Peer::note_missing` reports it.
        allow_log_reversion: Some(true),
        // A restored leader could serve an older state than before its restart, because `save_committed` is not stored
        // and apply is asynchronous. An election costs a lone voter milliseconds.
        enable_leader_restore: Some(false),
        ..Config::default()
    };
    config.validate()
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX / 8)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etcds_default_timing_is_accepted() {
        let config = openraft_config(Duration::from_millis(100), Duration::from_millis(1000)).unwrap();
        assert_eq!((config.election_timeout_min, config.election_timeout_max), (250, 650));
        assert_eq!(config.enable_leader_restore, Some(false));
        assert_eq!(config.snapshot_policy, SnapshotPolicy::Never);
        assert!(config.notification_channel_size > config.state_machine_channel_size);
    }

    #[test]
    fn a_removed_leader_hands_over_before_its_process_ends() {
        for (heartbeat_ms, hand_over_ms) in [(100, 100), (2000, 250)] {
            let config = openraft_config(Duration::from_millis(heartbeat_ms), Duration::from_secs(20)).unwrap();
            assert_eq!(config.removed_leader_step_down, openraft::StepDownPolicy::After(hand_over_ms));
        }
    }

    #[test]
    fn an_election_shorter_than_the_heartbeat_is_refused() {
        assert!(openraft_config(Duration::from_millis(100), Duration::from_millis(100)).is_err());
    }
}
