//! Decides from the verdicts about the other voters whether a member's data may become the state of the cluster.

use std::collections::{BTreeMap, BTreeSet};

use daymark_etcd_files::{EtcdData, Verdict};

/// The verdict about each voter that was compared with this member, by id.
#[derive(Default)]
pub(super) struct Tally(pub BTreeMap<u64, Verdict>);

/// What a voter has last said of its own data. This still holds when it stops answering.
pub(super) struct Account {
    pub revision: i64,
    /// Whether its users and leases are those of this member. `None` if they could not be compared, as with any etcd.
    pub has_same_tables: Option<bool>,
    pub differs_from: BTreeSet<u64>,
}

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
    /// only against voters that are not ahead of it, or that have said that they differ from it, too. Likewise, a dispute
    /// about users and leases is decided only by voters whose own were compared.
    pub fn without_witnesses_of_both(&self, accounts: &BTreeMap<u64, Account>) -> Self {
        let disputing = self.0.iter().filter(|(_, verdict)| difference(verdict).is_some()).map(|(id, _)| &accounts[id]);
        self.counting(|id| {
            let witness = &accounts[&id];
            disputing.clone().all(|other| {
                let has_seen_tables = other.has_same_tables != Some(false) || witness.has_same_tables.is_some();
                other.revision <= witness.revision && has_seen_tables || other.differs_from.contains(&id)
            })
        })
    }

    /// Keeps the agreement only of the voters that `counts` accepts.
    pub fn counting(&self, counts: impl Fn(u64) -> bool) -> Self {
        let counted = self.0.iter().filter(|(id, verdict)| **verdict != Verdict::Agrees || counts(**id));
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
    use super::*;

    #[test]
    fn a_voter_that_may_agree_with_both_sides_decides_nothing() {
        let tally = Tally([(1, Verdict::Agrees), (2, Verdict::Differs(String::new()))].into());
        for (revision, differs_from, expected) in
            [(7, vec![0], Standing::Confirmed), (6, vec![0], Standing::Disputed), (6, vec![0, 1], Standing::Confirmed)]
        {
            let witness = Account { revision, has_same_tables: None, differs_from: BTreeSet::new() };
            let disputing =
                Account { revision: 7, has_same_tables: None, differs_from: differs_from.into_iter().collect() };
            assert_eq!(tally.without_witnesses_of_both(&[(1, witness), (2, disputing)].into()).standing(3), expected);
        }
    }

    #[test]
    fn an_etcd_does_not_decide_a_dispute_about_users() {
        let tally = Tally([(1, Verdict::Agrees), (2, Verdict::Differs(String::new()))].into());
        let account = |has_same_tables| Account { revision: 7, has_same_tables, differs_from: BTreeSet::new() };
        for (of_witness, expected) in [(None, Standing::Disputed), (Some(true), Standing::Confirmed)] {
            let accounts = [(1, account(of_witness)), (2, account(Some(false)))].into();
            assert_eq!(tally.without_witnesses_of_both(&accounts).standing(3), expected);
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
