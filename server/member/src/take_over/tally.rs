//! Decides from the verdicts about the other voters whether a member's data may become the state of the cluster.

use std::collections::BTreeMap;

use daymark_etcd_files::{EtcdData, Verdict};

use super::agreement::Status;

/// The verdict about each voter that was compared with this member, by id.
#[derive(Default)]
pub(super) struct Tally(pub BTreeMap<u64, Verdict>);

/// What the other voters say about this member's data.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    /// A majority, this member included, has the same data.
    Confirmed,
    /// No majority has confirmed it, and some voter has other data.
    Disputed,
    /// Too few voters could be compared, and none has other data.
    Unconfirmed,
}

impl Tally {
    pub fn standing(&self, voters: usize) -> Standing {
        let agreeing = 1 + self.0.values().filter(|verdict| **verdict == Verdict::Agrees).count();
        match self.0.values().any(|verdict| difference(verdict).is_some()) {
            _ if 2 * agreeing > voters => Standing::Confirmed,
            true => Standing::Disputed,
            false => Standing::Unconfirmed,
        }
    }

    /// A voter that is behind agrees with both sides of a dispute about later changes, and so decides nothing. It counts
    /// only once each of the `others` with different data, if it sees that voter, says that it differs from it, too.
    pub fn without_witnesses_of_both(&self, others: &[Status]) -> Self {
        let disputing = others.iter().filter(|other| self.0.get(&other.id).and_then(difference).is_some());
        let may_back_them = |id: &u64| {
            let mut presences = disputing.clone().filter_map(|other| other.presence.as_ref());
            presences.any(|it| it.agrees_with.get(id).copied().unwrap_or(it.sees.contains(id)))
        };
        let counted = self.0.iter().filter(|(id, verdict)| **verdict != Verdict::Agrees || !may_back_them(id));
        Self(counted.map(|(id, verdict)| (*id, verdict.clone())).collect())
    }

    /// Names the voters with other data, and how each differs.
    pub fn differences(&self, data: &EtcdData) -> Option<String> {
        let describe = |(id, verdict)| Some(format!("{} ({})", label(data, id), difference(verdict)?));
        let texts: Vec<_> = self.0.iter().map(|(id, verdict)| (*id, verdict)).filter_map(describe).collect();
        (!texts.is_empty()).then(|| texts.join(" and "))
    }
}

/// A tally is taken by a member whose log has every committed entry, so nobody can be ahead of intact data.
fn difference(verdict: &Verdict) -> Option<&str> {
    match verdict {
        Verdict::Differs(how) => Some(how),
        Verdict::Ahead => Some("it has revisions that this member lacks"),
        Verdict::Agrees | Verdict::Unknown => None,
    }
}

/// The name of the member `id`, or the id if it has none.
pub(super) fn label(data: &EtcdData, id: u64) -> String {
    match data.members.current.get(&id).filter(|member| !member.name.is_empty()) {
        Some(member) => format!("member {}", member.name),
        None => format!("member {id:x}"),
    }
}

#[cfg(test)]
mod tests {
    use super::super::agreement::Presence;
    use super::*;

    #[test]
    fn a_voter_that_agrees_with_both_sides_decides_nothing() {
        let tally = Tally([(1, Verdict::Agrees), (2, Verdict::Differs(String::new()))].into());
        for (verdict, expected) in
            [(Some(false), Standing::Confirmed), (Some(true), Standing::Disputed), (None, Standing::Disputed)]
        {
            let agrees_with = verdict.map(|agrees| (1, agrees)).into_iter().collect();
            let presence = Some(Presence { sees: [0, 1].into(), agrees_with, ..Presence::default() });
            let others = [Status { id: 2, presence, ..Status::default() }];
            assert_eq!(tally.without_witnesses_of_both(&others).standing(3), expected);
        }
    }

    #[test]
    fn only_a_majority_outweighs_other_data() {
        use Verdict::{Agrees, Ahead, Unknown};
        let differs = || Verdict::Differs(String::new());
        for (voters, verdicts, expected) in [
            (1, vec![], Standing::Confirmed),
            (2, vec![differs()], Standing::Disputed),
            (3, vec![Agrees, differs()], Standing::Confirmed),
            (3, vec![Unknown, Ahead], Standing::Disputed),
            (3, vec![Unknown], Standing::Unconfirmed),
            (5, vec![Agrees, differs()], Standing::Disputed),
        ] {
            assert_eq!(Tally((0..).zip(verdicts).collect()).standing(voters), expected);
        }
    }
}
