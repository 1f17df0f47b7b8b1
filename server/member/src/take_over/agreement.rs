//! Decides whose data becomes the state of the cluster. Each member publishes its [`Status`], reads those of the others,
//! and calls [`decide`], which is a pure function. Decision 31 in `docs/decisions` argues why this is safe.
//!
//! A *pledge* names the member whose data the pledging member accepts. It is durable, and locks etcd out, so the log of
//! a pledged member never changes. A *candidate* has converted its data, and has pledged to itself.
//!
//! ```text
//! waiting --convert--> candidate --a majority has pledged to it--> source
//!    |                     | a better candidate
//!    +--a candidate--> follower <--+ its candidate has become a follower
//!                          +-------+
//! ```
//!
//! Invariant: a pledge is withdrawn only after its candidate has become a follower, and a follower never becomes a
//! candidate. So the pledges that a candidate has seen still hold when it counts them, and there is at most one source.

use std::collections::BTreeMap;

use daymark_storage::LogId;
use serde_json::{Value, json};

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
}

/// What a member does next.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Wait,
    /// Convert the own data, without changing etcd's files.
    Convert,
    /// Pledge to the member with this id, which may be the own one.
    Pledge(u64),
    /// Start the cluster from the converted data.
    Found,
}

/// `others` are the members of the same cluster that have answered, each once. Their answers may be of any age.
pub(super) fn decide(me: &Status, is_converted: bool, others: &[Status]) -> Step {
    let find = |id: u64| others.iter().find(|other| other.id == id);
    let has_majority = |supports: &dyn Fn(&Status) -> bool| {
        let supporters = others.iter().filter(|other| other.may_follow(me) && supports(other)).count();
        me.is_voter() && 2 * (supporters + 1) > me.voters.len()
    };
    let candidates = others.iter().filter(|other| other.is_candidate() && me.may_follow(other));
    let best = candidates.max_by_key(|candidate| candidate.rank());
    let follow = |candidate: Option<&Status>| candidate.map_or(Step::Wait, |candidate| Step::Pledge(candidate.id));
    match me.pledge {
        Some(id) if id == me.id && has_majority(&|other| other.pledge == Some(id)) => Step::Found,
        Some(id) if id == me.id => follow(best.filter(|best| best.rank() > me.rank())),
        Some(id) if find(id).is_some_and(Status::is_follower) => follow(best),
        Some(_) => Step::Wait,
        None if best.is_some() => follow(best),
        // The follower of a member that does not answer may have made that member the source.
        None if !has_majority(&|other| other.pledge.is_none_or(|id| find(id).is_some())) => Step::Wait,
        None if is_converted => Step::Pledge(me.id),
        None if others.iter().any(|it| it.pledge.is_none() && it.is_voter() && it.rank() > me.rank()) => Step::Wait,
        None => Step::Convert,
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

    fn is_candidate(&self) -> bool {
        self.pledge == Some(self.id)
    }

    fn is_follower(&self) -> bool {
        self.pledge.is_some_and(|id| id != self.id)
    }

    fn may_follow(&self, candidate: &Self) -> bool {
        candidate.voters.contains_key(&self.id) && self.last <= candidate.last
    }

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
        is_converted: Vec<bool>,
        source: Option<usize>,
    }

    impl Model {
        fn status(&self, member: usize) -> &Status {
            self.published[member].last().unwrap()
        }

        /// `member` sees a status of each other member that is so many changes old, or none.
        fn step(&mut self, member: usize, ages: &[usize]) {
            let seen = self.published.iter().zip(ages).filter_map(|(all, age)| all.iter().nth_back(*age));
            let others: Vec<_> = seen.filter(|other| other.id != member as u64).cloned().collect();
            let me = self.status(member).clone();
            match decide(&me, self.is_converted[member], &others) {
                _ if self.source == Some(member) => {}
                Step::Wait => {}
                Step::Convert => self.is_converted[member] = true,
                Step::Pledge(id) => self.published[member].push(Status { pledge: Some(id), ..me }),
                Step::Found => {
                    assert!(self.is_converted[member]);
                    assert_eq!(self.source.replace(member), None, "a second source");
                }
            }
        }

        /// etcd runs on `member` again, unless it is locked out.
        fn extend_log(&mut self, member: usize) {
            let mut status = self.status(member).clone();
            if status.pledge.is_none() {
                status.last.index += 1;
                self.published[member].push(status);
                self.is_converted[member] = false;
            }
        }
    }

    proptest! {
        #![proptest_config(cases!(1000))]

        #[test]
        fn there_is_one_source_and_it_has_every_committed_entry(
            logs in prop::collection::vec(0..3_u64, 1..=5),
            steps in prop::collection::vec((0..60_usize, 0..10, prop::array::uniform5(0..5_usize)), 0..120),
        ) {
            let size = logs.len();
            let voters: BTreeMap<_, _> = (0..size as u64).map(|id| (id, Vec::new())).collect();
            let first = |(id, index)| vec![Status { id, last: LogId { term: 1, index }, voters: voters.clone(), ..Status::default() }];
            let published = (0..).zip(logs).map(first).collect();
            let mut model = Model { published, is_converted: vec![false; size], source: None };
            for (member, action, ages) in steps {
                match action {
                    0 => model.extend_log(member % size),
                    _ => model.step(member % size, &ages.map(|age| [0, 0, 1, 2, 99][age])),
                }
            }
            (0..8 * size).for_each(|turn| model.step(turn % size, &[0; 5]));
            let source = model.status(model.source.expect("members that all see each other finish"));
            let is_covered = |member: &usize| model.status(*member).pledge.is_some() && model.status(*member).last <= source.last;
            prop_assert!(2 * (0..size).filter(is_covered).count() > size);
        }
    }
}
