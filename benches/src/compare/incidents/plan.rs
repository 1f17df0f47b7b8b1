//! The incidents: their names, their descriptions and their sizes.

use std::time::Duration;

use serde::Serialize;

use super::leases::LEASE_TTL;
use crate::compare::{plan::Case, servers::Equipment};

pub const STALLS: u32 = 12;
pub const STALL_MILLIS: u64 = 400;
/// A leader that pauses stands still for the first time, runs for the second, and so on.
pub const PAUSE: Duration = Duration::from_millis(700);
pub const BETWEEN_PAUSES: Duration = Duration::from_millis(100);
pub const SLOW_ROUND_TRIP: Duration = Duration::from_millis(500);
pub const SMALL_MTU_BYTES: usize = 1400;
const VALUE_BYTES: u32 = 1 << 10;
/// A write that no packet of [`SMALL_MTU_BYTES`] holds.
const LARGE_VALUE_BYTES: u32 = 2500;
const LEASES: u32 = 20;
/// The data of the defragmentation is written in transactions of this size: 100 values of 5,000 bytes.
const TXNS_PER_MEGABYTE: u32 = 2;

/// The sizes of the incidents and of their load.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct IncidentSettings {
    /// Requests per second.
    pub rate: u32,
    /// How long a hang, a freeze or another lasting fault goes on.
    pub hang_seconds: f64,
    /// What is written before the compaction.
    pub megabytes: u32,
}

/// The member that an incident hits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Victim {
    Leader,
    /// The follower that gets the requests.
    Own,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Incident {
    Defragmentation,
    DiskHang(Victim),
    DiskStalls(Victim),
    Kill(Victim),
    LeaderFreeze,
    RollingRestart,
    LeaderPauses,
    BlockedLog,
    AllDisksHang,
    LeaderSlowLink,
    LeaderSmallMtu,
    FollowerCutOff,
}

const ALL: [(&str, Incident); 15] = [
    ("defrag", Incident::Defragmentation),
    ("leader-disk-hang", Incident::DiskHang(Victim::Leader)),
    ("leader-disk-stalls", Incident::DiskStalls(Victim::Leader)),
    ("own-disk-stalls", Incident::DiskStalls(Victim::Own)),
    ("leader-kill", Incident::Kill(Victim::Leader)),
    ("leader-freeze", Incident::LeaderFreeze),
    ("own-disk-hang", Incident::DiskHang(Victim::Own)),
    ("rolling-restart", Incident::RollingRestart),
    ("own-kill", Incident::Kill(Victim::Own)),
    ("leader-pauses", Incident::LeaderPauses),
    ("blocked-log", Incident::BlockedLog),
    ("all-disks-hang", Incident::AllDisksHang),
    ("leader-slow-link", Incident::LeaderSlowLink),
    ("leader-mtu", Incident::LeaderSmallMtu),
    ("follower-cut-off", Incident::FollowerCutOff),
];

impl Incident {
    /// The incident with the name of one of [`IncidentSettings::cases`].
    pub fn named(case: &str) -> Self {
        ALL.into_iter().find(|(name, _)| *name == case).expect("the case is an incident").1
    }

    /// What the members need for the fault.
    pub fn equipment(self) -> Option<Equipment> {
        match self {
            Self::DiskHang(_) | Self::DiskStalls(_) | Self::AllDisksHang => Some(Equipment::Disk),
            Self::LeaderSlowLink | Self::LeaderSmallMtu | Self::FollowerCutOff => Some(Equipment::Network),
            Self::BlockedLog => Some(Equipment::LogPipe),
            Self::Defragmentation | Self::Kill(_) | Self::LeaderFreeze | Self::RollingRestart | Self::LeaderPauses => {
                None
            }
        }
    }

    /// Whether the client has the endpoints of all members, instead of only that of the own member.
    pub fn uses_all_endpoints(self) -> bool {
        self == Self::FollowerCutOff
    }

    pub fn value_bytes(self) -> u32 {
        if self == Self::LeaderSmallMtu { LARGE_VALUE_BYTES } else { VALUE_BYTES }
    }

    /// How many leases the client keeps alive.
    pub fn leases(self) -> u32 {
        if self == Self::AllDisksHang { LEASES } else { 0 }
    }
}

impl IncidentSettings {
    pub fn cases(&self) -> Vec<Case> {
        let Self { rate, hang_seconds, megabytes } = self;
        let txns = megabytes * TXNS_PER_MEGABYTE;
        // Each key is written twice.
        let fill =
            format!("txn-put --txn-ops 100 --val-size 5000 --total {txns} --key-space-size {} --clients 4", txns * 50);
        let case = |(name, incident)| Case {
            name,
            about: self.describe(incident),
            prepare: (incident == Incident::Defragmentation).then(|| fill.clone()),
            command: format!(
                "compare --preset incidents --loads {name} --rate {rate} --seconds {hang_seconds} --megabytes {megabytes}"
            ),
            metrics: &[],
        };
        ALL.map(case).into()
    }

    fn describe(&self, incident: Incident) -> String {
        let Self { hang_seconds, megabytes, .. } = self;
        let whose = |victim| if victim == Victim::Leader { "The leader's" } else { "The own member's" };
        match incident {
            Incident::Defragmentation => format!(
                "A store of {megabytes} MB, half of which is history, is compacted. Then its members are defragmented in turn."
            ),
            Incident::DiskHang(victim) => format!("{} disk hangs for {hang_seconds} s.", whose(victim)),
            Incident::DiskStalls(victim) => {
                format!("{} disk stalls {STALLS} times for {STALL_MILLIS} ms, once a second.", whose(victim))
            }
            Incident::Kill(Victim::Leader) => "The leader is killed, and stays down.".to_owned(),
            Incident::Kill(Victim::Own) => "The own member is killed, and is started again at once.".to_owned(),
            Incident::LeaderFreeze => format!("The leader's process is frozen for {hang_seconds} s."),
            Incident::RollingRestart => {
                "The other follower and then the leader are stopped and started again.".to_owned()
            }
            Incident::LeaderPauses => format!(
                "For {hang_seconds} s, signals stop the leader's process for {PAUSE:?} at a time, and let it run for \
                 {BETWEEN_PAUSES:?} in between."
            ),
            Incident::BlockedLog => format!(
                "The own member's stderr is a full pipe that nobody reads for {hang_seconds} s. To give it something to \
                 log, the leadership is moved to the other follower."
            ),
            Incident::AllDisksHang => format!(
                "The file systems of all members are frozen for {hang_seconds} s, so no store can write. The client also \
                 keeps {LEASES} leases with a TTL of {LEASE_TTL:?} alive."
            ),
            Incident::LeaderSlowLink => format!(
                "For {hang_seconds} s, the IP packets between the leader and its peers are delayed to a round trip of \
                 {SLOW_ROUND_TRIP:?}."
            ),
            Incident::LeaderSmallMtu => format!(
                "For {hang_seconds} s, IP packets of more than {SMALL_MTU_BYTES} bytes between the leader and its peers \
                 are dropped, as with a wrong MTU. The values have {LARGE_VALUE_BYTES} bytes."
            ),
            Incident::FollowerCutOff => format!(
                "For {hang_seconds} s, all IP packets between one follower and its peers are dropped. The client takes \
                 turns among all members, and still reaches that follower."
            ),
        }
    }
}
