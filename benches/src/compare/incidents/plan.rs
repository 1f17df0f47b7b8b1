//! The incidents: their names, their descriptions and their sizes.

use serde::Serialize;

use crate::compare::plan::Case;

pub const STALLS: u32 = 12;
pub const STALL_MILLIS: u64 = 400;
/// The data of the defragmentation is written in transactions of this size: 100 values of 5,000 bytes.
const TXNS_PER_MEGABYTE: u32 = 2;

/// The sizes of the incidents and of their load.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct IncidentSettings {
    /// Requests per second.
    pub rate: u32,
    /// How long a disk hangs, and the leader is frozen.
    pub hang_seconds: f64,
    /// What is written before the compaction.
    pub megabytes: u32,
}

/// The member that an incident hits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Victim {
    Leader,
    /// The follower that gets all requests.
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
}

const ALL: [(&str, Incident); 9] = [
    ("defrag", Incident::Defragmentation),
    ("leader-disk-hang", Incident::DiskHang(Victim::Leader)),
    ("leader-disk-stalls", Incident::DiskStalls(Victim::Leader)),
    ("own-disk-stalls", Incident::DiskStalls(Victim::Own)),
    ("leader-kill", Incident::Kill(Victim::Leader)),
    ("leader-freeze", Incident::LeaderFreeze),
    ("own-disk-hang", Incident::DiskHang(Victim::Own)),
    ("rolling-restart", Incident::RollingRestart),
    ("own-kill", Incident::Kill(Victim::Own)),
];

impl Incident {
    /// The incident of one of [`IncidentSettings::cases`].
    pub fn of(case: &Case) -> Self {
        ALL.into_iter().find(|(name, _)| *name == case.name).expect("the case is an incident").1
    }

    /// Whether the members need file systems of their own, and so root.
    pub fn needs_disks(self) -> bool {
        matches!(self, Self::DiskHang(_) | Self::DiskStalls(_))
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
        }
    }
}
