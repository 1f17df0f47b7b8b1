//! Decides whose data becomes the state of the cluster. Each member publishes its [`Status`], reads those of the others,
//! and calls [`decide`], which is a pure function. Decision 31 in `docs/decisions` argues why this is safe.
//!
//! A *pledge* names the member whose data the pledging member accepts. It is durable, and locks etcd out, so the log of
//! a pledged member never changes. A *candidate* has converted its data, has had it confirmed by the
//! other voters, and has pledged to itself.
//!
//! ```text
//! waiting --compare--> candidate --a majority has pledged to it--> source
//!    |                     | a better candidate
//!    +--a candidate--> follower <--+ its candidate has become a follower
//!                          +-------+
//! ```
//!
//! Invariant: a pledge is withdrawn only after its candidate has become a follower, and a follower never becomes a
//! candidate. So the pledges that a candidate has seen still hold when it counts them, and there is at most one source.

use std::collections::{BTreeMap, BTreeSet};

use daymark_etcd_files::Sample;
use daymark_storage::LogId;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::tables::TablesDigest;

/// What a member tells the others during a take-over.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Status {
    pub cluster_id: u64,
    pub id: u64,
    /// The last entry of etcd's log.
    pub last: LogId,
    /// The voters according to that log, with their peer URLs.
    pub voters: BTreeMap<u64, Vec<String>>,
    /// The revision of a directory that was just restored. The logs of all restores look the same.
    pub restored_revision: Option<u64>,
    pub pledge: Option<u64>,
    /// Empty in a record.
    pub presence: Presence,
}

/// The part of a status that holds only while the process runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Presence {
    /// The members that have answered its last survey.
    pub sees: BTreeSet<u64>,
    /// Its committed state, once that is known.
    pub sample: Option<Sample>,
    /// Its users and leases, if they are known.
    pub tables: Option<TablesDigest>,
    /// The voters whose samples contradict its data.
    pub differs_from: BTreeSet<u64>,
    /// Whether it cannot become a candidate, because other voters have other data.
    pub is_disputed: bool,
}

/// How far a member is with its own data.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Readiness {
    Unconverted,
    Converted,
    /// The comparison with the other voters allows it to become the state of the cluster.
    Confirmed,
}

/// What a member does next.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Wait,
    /// Convert the own data, without changing etcd's files.
    Convert,
    /// Compare the converted data with that of the other voters.
    Compare,
    /// Pledge to the member with this id, which may be the own one.
    Pledge(u64),
    /// Start the cluster from the converted data.
    Found,
}

/// `others` are the members of the same cluster that have answered, each once. Their answers may be of any age.
pub(super) fn decide(me: &Status, readiness: Readiness, others: &[Status]) -> Step {
    let find = |id: u64| others.iter().find(|other| other.id == id);
    let has_majority = |supports: &dyn Fn(&Status) -> bool| {
        let supporters = others.iter().filter(|other| other.may_follow(me) && supports(other)).count();
        me.is_voter() && 2 * (supporters + 1) > me.voters.len()
    };
    let candidates = others.iter().filter(|other| other.is_candidate() && other.sees(me.id) && me.may_follow(other));
    let best = candidates.max_by_key(|candidate| candidate.rank());
    let follow = |candidate: Option<&Status>| candidate.map_or(Step::Wait, |candidate| Step::Pledge(candidate.id));
    match me.pledge {
        Some(id) if id == me.id && has_majority(&|other| other.pledge == Some(id)) => Step::Found,
        Some(id) if id == me.id => follow(best.filter(|best| best.rank() > me.rank())),
        Some(id) if find(id).is_some_and(Status::is_follower) => follow(best),
        Some(_) => Step::Wait,
        None if best.is_some() => follow(best),
        // The follower of a member that does not answer may have made that member the source. And a member that cannot
        // connect to this one would never pledge, which would leave etcd locked out here for nothing.
        None if !has_majority(&|other| other.sees(me.id) && other.pledge.is_none_or(|id| find(id).is_some())) => {
            Step::Wait
        }
        None => match readiness {
            Readiness::Confirmed => Step::Pledge(me.id),
            Readiness::Converted => Step::Compare,
            Readiness::Unconverted if others.iter().any(|it| it.may_stand() && it.rank() > me.rank()) => Step::Wait,
            Readiness::Unconverted => Step::Convert,
        },
    }
}

impl Status {
    /// Raft's order of logs. The id breaks ties.
    fn rank(&self) -> (LogId, u64) {
        (self.last, self.id)
    }

    fn is_voter(&self) -> bool {
        self.voters.contains_key(&self.id)
    }

    pub fn sees(&self, id: u64) -> bool {
        self.presence.sees.contains(&id)
    }

    /// Whether it can still become a candidate.
    fn may_stand(&self) -> bool {
        let is_hindered = self.presence.is_disputed || self.presence.sees.is_empty();
        self.pledge.is_none() && self.is_voter() && !is_hindered
    }

    fn is_candidate(&self) -> bool {
        self.pledge == Some(self.id)
    }

    fn is_follower(&self) -> bool {
        self.pledge.is_some_and(|id| id != self.id)
    }

    fn may_follow(&self, candidate: &Self) -> bool {
        candidate.voters.contains_key(&self.id) && self.last <= candidate.last
    }

    /// The status as the other members get it.
    pub fn to_answer(&self) -> Value {
        let mut json = self.to_json();
        json["presence"] = json!(self.presence);
        json
    }

    pub fn from_answer(json: &Value) -> Option<Self> {
        Some(Self { presence: Presence::deserialize(&json["presence"]).ok()?, ..Self::from_json(json)? })
    }

    /// The durable part.
    pub fn to_json(&self) -> Value {
        json!({
            "version": 1,
            "cluster": self.cluster_id,
            "member": self.id,
            "last": [self.last.term, self.last.index],
            "voters": self.voters,
            "restored_revision": self.restored_revision,
            "pledge": self.pledge,
        })
    }

    pub fn from_json(json: &Value) -> Option<Self> {
        (json["version"] == 1).then_some(Self {
            cluster_id: json["cluster"].as_u64()?,
            id: json["member"].as_u64()?,
            last: log_id(&json["last"])?,
            voters: serde_json::from_value(json["voters"].clone()).ok()?,
            restored_revision: json.get("restored_revision")?.as_u64(),
            pledge: json.get("pledge")?.as_u64(),
            presence: Presence::default(),
        })
    }
}

/// Decodes `[term, index]`.
pub(super) fn log_id(json: &Value) -> Option<LogId> {
    Some(LogId { term: json[0].as_u64()?, index: json[1].as_u64()? })
}

#[cfg(test)]
mod tests {
    use daymark_test_support::cases;
    use proptest::prelude::*;

    use super::*;

    /// Members with every status that they have ever published.
    struct Model {
        published: Vec<Vec<Status>>,
        readiness: Vec<Readiness>,
        /// The member whose data differs from that of all others.
        diverged: Option<usize>,
        source: Option<usize>,
    }

    impl Model {
        fn new(logs: &[u64], diverged: Option<usize>) -> Self {
            let voters: BTreeMap<_, _> = (0..logs.len() as u64).map(|id| (id, Vec::new())).collect();
            let first = |(id, &index)| {
                vec![Status { id, last: LogId { term: 1, index }, voters: voters.clone(), ..Status::default() }]
            };
            let published = (0..).zip(logs).map(first).collect();
            Self { published, readiness: vec![Readiness::Unconverted; logs.len()], diverged, source: None }
        }

        fn status(&self, member: usize) -> &Status {
            self.published[member].last().unwrap()
        }

        /// `member` sees a status of each other member that is so many changes old, or none.
        fn step(&mut self, member: usize, ages: &[usize]) {
            let seen = self.published.iter().zip(ages).filter_map(|(all, age)| all.iter().nth_back(*age));
            let others: Vec<_> = seen.filter(|other| other.id != member as u64).cloned().collect();
            let mut me = self.status(member).clone();
            me.presence.sees = others.iter().map(|other| other.id).collect();
            match decide(&me, self.readiness[member], &others) {
                _ if self.source == Some(member) => {}
                Step::Wait => {}
                Step::Convert => self.readiness[member] = Readiness::Converted,
                Step::Compare if self.diverged == Some(member) => me.presence.is_disputed = true,
                Step::Compare => self.readiness[member] = Readiness::Confirmed,
                Step::Pledge(id) => me.pledge = Some(id),
                Step::Found => {
                    assert_eq!(self.readiness[member], Readiness::Confirmed);
                    assert_eq!(self.source.replace(member), None, "a second source");
                }
            }
            if me != *self.status(member) {
                self.published[member].push(me);
            }
        }

        /// etcd runs on `member` again, unless it is locked out.
        fn extend_log(&mut self, member: usize) {
            let mut status = self.status(member).clone();
            if status.pledge.is_none() {
                status.last.index += 1;
                status.presence = Presence::default();
                self.published[member].push(status);
                self.readiness[member] = Readiness::Unconverted;
            }
        }
    }

    #[test]
    fn nobody_pledges_without_a_majority_that_sees_each_other() {
        let mut model = Model::new(&[1, 1, 1], None);
        // Only member 0 can be reached.
        (0..30).for_each(|turn| model.step(turn % 3, &[0, 99, 99]));
        assert!((0..3).all(|member| model.status(member).pledge.is_none()));
    }

    #[test]
    fn a_member_does_not_pledge_to_one_that_cannot_see_it() {
        let mut model = Model::new(&[1, 1, 1], None);
        (0..30).for_each(|turn| model.step(turn % 3, &[99, 0, 0]));
        assert_eq!((model.source, model.status(0).pledge), (Some(2), None));
    }

    #[test]
    fn a_record_has_no_presence_and_an_answer_needs_one() {
        let json = json!({"version": 1, "cluster": 1, "member": 2, "last": [3, 4], "voters": {"2": ["http://b"]}, "restored_revision": null, "pledge": 2});
        let status = Status::from_json(&json).unwrap();
        assert_eq!(status.to_json(), json);
        assert_eq!(Status::from_answer(&json), None);
        assert_eq!(Status::from_answer(&status.to_answer()), Some(status));
    }

    proptest! {
        #![proptest_config(cases!(1000))]

        #[test]
        fn there_is_one_source_and_it_has_every_committed_entry(
            logs in prop::collection::vec(0..3_u64, 1..=5),
            diverged in 0..8_usize,
            steps in prop::collection::vec((0..60_usize, 0..10, prop::array::uniform5(0..5_usize)), 0..120),
        ) {
            let size = logs.len();
            let mut model = Model::new(&logs, (size > 2).then_some(diverged));
            for (member, action, ages) in steps {
                match action {
                    0 => model.extend_log(member % size),
                    _ => model.step(member % size, &ages.map(|age| [0, 0, 1, 2, 99][age])),
                }
            }
            (0..16 * size).for_each(|turn| model.step(turn % size, &[0; 5]));
            let source = model.status(model.source.expect("members that all see each other finish"));
            prop_assert_ne!(model.source, model.diverged);
            let is_covered = |member: &usize| model.status(*member).pledge.is_some() && model.status(*member).last <= source.last;
            prop_assert!(2 * (0..size).filter(is_covered).count() > size);
        }
    }
}
