//! Detects corruption by comparing hashes of the keyspace between members. The leader runs the periodic checks with
//! [`step`], and raises etcd's CORRUPT alarm for a member that differs. The trait [`Cluster`] provides the hashes.
//!
//! A member has two hashes of its keyspace ([`HashSource`]). Every write updates the *kept hash*, so it is cheap to
//! get. The *hash of all records* is computed by reading the whole keyspace, so it also reveals damage to stored data.
//!
//! | enabled by | when | compares |
//! |---|---|---|
//! | `--corrupt-check-time` | periodically | all members' hashes of all records; also the leader's two hashes |
//! | feature gate `CompactHashCheck` | periodically | all members' kept hashes |
//! | feature gate `InitialCorruptCheck` | at startup ([`may_serve`]) | own hash of all records, peers' kept hashes |
//!
//! The leader leaves replicas out, because the alarm stops all writes. A replica compares itself with the others, at the
//! same intervals, and stops if it differs ([`check_replica`]).

use std::collections::BTreeMap;

use daymark_core::error::Error;
use futures_util::future::{join, join_all};

use crate::peers::{HashSource, MemberHash};

/// The operations that a check needs from the member that runs it. Tests implement this trait with a fake cluster.
#[expect(async_fn_in_trait, reason = "all on the first net thread")]
pub trait Cluster {
    /// The ids of the other members, except replicas.
    fn peers(&self) -> Vec<u64>;
    /// The id of this member.
    fn member_id(&self) -> u64;
    /// Whether this member is the Raft leader.
    fn leads(&self) -> bool;
    /// Whether this member is a replica.
    fn is_replica(&self) -> bool;
    /// The hash of this member at `revision`; 0 means the current revision.
    async fn own(&self, revision: i64, source: HashSource) -> Result<MemberHash, Error>;
    /// Asks another member for its hash at `revision`. A member that is behind waits briefly to reach that revision.
    async fn of(&self, member_id: u64, revision: i64, source: HashSource) -> Result<MemberHash, Error>;
    /// Waits until this member has applied every write that the cluster acknowledged before this call.
    async fn barrier(&self) -> Result<(), Error>;
    /// Raises the CORRUPT alarm for a member. The id 0 means that members differ, but it is unknown which is wrong.
    async fn raise(&self, member_id: u64) -> Result<(), Error>;
}

/// Runs [`check`] if this member leads, and [`check_replica`] if it is a replica. `checked` is what the last step for the
/// same store has left there. Returns false if this replica has to stop.
pub async fn step(cluster: &impl Cluster, source: HashSource, checked: &mut i64) -> Result<bool, Error> {
    if cluster.leads() {
        *checked = check(cluster, source, *checked).await?;
    } else if cluster.is_replica() {
        return check_replica(cluster, source).await;
    }
    Ok(true)
}

/// Why a replica stops after [`check_replica`], and the remedy.
pub fn replica_differs(member_id: u64) -> String {
    format!(
        "the data of this replica is corrupt: run `daymark member remove {member_id:x}`, delete the data directory of \
         this replica, and add it again with `daymark member add --replica`"
    )
}

/// Whether this replica may go on serving. It may not if its records are not what was written, or if a majority of
/// the members that are no replicas agree on another hash. Those only read their kept hashes for this.
pub async fn check_replica(cluster: &impl Cluster, source: HashSource) -> Result<bool, Error> {
    let kept = cluster.own(0, HashSource::Kept).await?;
    let peers = cluster.peers();
    let answers = join_all(peers.iter().map(|peer| cluster.of(*peer, kept.revision, HashSource::Kept))).await;
    let others: Vec<u128> = answers.into_iter().flatten().map(|hash| hash.sum).filter(|sum| *sum != kept.sum).collect();
    let is_majority = |sum: &u128| others.iter().filter(|other| *other == sum).count() > peers.len() / 2;
    if others.iter().any(is_majority) {
        return Ok(false);
    }
    Ok(source == HashSource::Kept || cluster.own(kept.revision, source).await?.sum == kept.sum)
}

/// Compares the hashes of all members once, and raises the CORRUPT alarm for the members that differ. Returns the
/// compared revision if all members answered and agreed. Otherwise returns `checked`.
///
/// `checked` is the result of the previous call, or 0 at the first call. If `source` selects the kept hash and the
/// current revision is still `checked`, nothing is compared.
pub async fn check(cluster: &impl Cluster, source: HashSource, checked: i64) -> Result<i64, Error> {
    // This is cheap, and gives the revision at which to read the records.
    let kept = cluster.own(0, HashSource::Kept).await?;
    if source == HashSource::Kept && kept.revision == checked {
        return Ok(checked);
    }
    let me = cluster.member_id();
    let asked = cluster.peers().into_iter().map(async |peer| (peer, cluster.of(peer, kept.revision, source).await));
    let own = async {
        match source {
            HashSource::Kept => Ok(kept),
            HashSource::Records => cluster.own(kept.revision, source).await,
        }
    };
    // All members read at the same time: reading takes long, and a member that began after a compaction would miss
    // the revision. Even if this member fails, it waits for all answers: the others go on reading, and a retry would
    // make them read again.
    let (own, answers) = join(own, join_all(asked)).await;
    let own = own?;
    let mut corrupt = Vec::new();
    if own.sum != kept.sum {
        tracing::error!(revision = own.revision, "the records of this member are not what was written");
        corrupt.push(me);
    }
    // From here on, this member has applied everything that the others had when they answered.
    cluster.barrier().await?;
    let now = cluster.own(0, HashSource::Kept).await?;
    let mut hashes = BTreeMap::from([(me, own.sum)]);
    let mut silent = 0;
    for (peer, answer) in answers {
        let id = format!("{peer:x}");
        match answer {
            Ok(hash) if hash.current_revision > now.current_revision => {
                let (theirs, ours) = (hash.current_revision, now.current_revision);
                tracing::error!(member = id, theirs, ours, "a follower's revision is above the leader's");
                corrupt.push(peer);
            }
            Ok(hash) if hash.compact_revision > now.compact_revision => {
                let (theirs, ours) = (hash.compact_revision, now.compact_revision);
                tracing::error!(member = id, theirs, ours, "a follower's compact revision is above the leader's");
                corrupt.push(peer);
            }
            Ok(hash) => drop(hashes.insert(peer, hash.sum)),
            Err(error) => {
                tracing::warn!(member = id, revision = own.revision, %error, "a member's hash is not known");
                silent += 1;
            }
        }
    }
    corrupt.extend(judge(&hashes, cluster.peers().len() + 1));
    corrupt.sort_unstable();
    corrupt.dedup();
    for member in &corrupt {
        let hashes: Vec<_> = hashes.iter().map(|(id, sum)| format!("{id:x}: {sum:032x}")).collect();
        tracing::error!(
            member = format!("{member:x}"),
            revision = own.revision,
            ?hashes,
            "members hold different data"
        );
        cluster.raise(*member).await?;
    }
    tracing::info!(revision = own.revision, members = hashes.len(), silent, "compared what members hold");
    Ok(if corrupt.is_empty() && silent == 0 { own.revision } else { checked })
}

/// The members that differ from the majority of all members. Without a majority it is unknown which
/// ones are wrong, and the result is 0.
fn judge(hashes: &BTreeMap<u64, u128>, members: usize) -> Vec<u64> {
    let mut holders: BTreeMap<u128, usize> = BTreeMap::new();
    hashes.values().for_each(|sum| *holders.entry(*sum).or_default() += 1);
    if holders.len() < 2 {
        return Vec::new();
    }
    match holders.into_iter().find(|(_, count)| *count > members / 2) {
        Some((right, _)) => hashes.iter().filter(|(_, sum)| **sum != right).map(|(id, _)| *id).collect(),
        None => vec![0],
    }
}

/// Decides whether a starting member may serve clients although some members have a different hash. The member may
/// serve if a majority of the voters have the same hash as it has. `voters` counts all voters. `agreeing` counts the
/// voters with that hash, including the starting member. `silent` counts the voters that have not answered. Returns
/// `None` if the result depends on the missing answers.
pub fn may_serve(voters: usize, agreeing: usize, silent: usize) -> Option<bool> {
    let majority = voters / 2 + 1;
    match agreeing >= majority {
        true => Some(true),
        false if agreeing + silent >= majority => None,
        false => Some(false),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use super::*;

    /// The kept hash and the hash of the records, by member id. The checking member is 1.
    #[derive(Default)]
    struct Fake {
        members: BTreeMap<u64, Result<(MemberHash, MemberHash), Error>>,
        /// The records were read, which takes so long that the revision was compacted.
        is_compacted: Cell<bool>,
        raised: RefCell<Vec<u64>>,
    }

    impl Cluster for Fake {
        fn peers(&self) -> Vec<u64> {
            self.members.keys().copied().filter(|id| *id != 1).collect()
        }
        fn member_id(&self) -> u64 {
            1
        }
        fn leads(&self) -> bool {
            true
        }
        fn is_replica(&self) -> bool {
            false
        }
        async fn own(&self, revision: i64, source: HashSource) -> Result<MemberHash, Error> {
            self.of(1, revision, source).await
        }
        async fn of(&self, member_id: u64, revision: i64, source: HashSource) -> Result<MemberHash, Error> {
            let (kept, read) = self.members[&member_id].clone()?;
            assert!([0, kept.revision].contains(&revision));
            if revision != 0 && self.is_compacted.get() {
                return Err(Error::Compacted);
            }
            if source == HashSource::Kept {
                return Ok(kept);
            }
            tokio::task::yield_now().await;
            self.is_compacted.set(true);
            Ok(read)
        }
        async fn barrier(&self) -> Result<(), Error> {
            Ok(())
        }
        async fn raise(&self, member_id: u64) -> Result<(), Error> {
            self.raised.borrow_mut().push(member_id);
            Ok(())
        }
    }

    fn hash(sum: u128) -> MemberHash {
        MemberHash { revision: 9, current_revision: 9, compact_revision: 3, sum }
    }

    fn same(sum: u128) -> Result<(MemberHash, MemberHash), Error> {
        Ok((hash(sum), hash(sum)))
    }

    #[tokio::test]
    async fn a_replica_stops_only_if_it_is_the_one_that_differs() {
        let silent = || Err(Error::TimedOut);
        for (members, source, may_serve) in [
            ([same(7), same(7), same(7), same(7)], HashSource::Records, true),
            ([same(8), same(7), same(7), silent()], HashSource::Kept, false),
            ([same(7), same(8), same(7), same(7)], HashSource::Kept, true),
            ([same(7), same(8), silent(), silent()], HashSource::Kept, true),
            ([Ok((hash(7), hash(8))), same(7), same(7), same(7)], HashSource::Records, false),
        ] {
            let cluster = Fake { members: (1..).zip(members).collect(), ..Fake::default() };
            assert_eq!(check_replica(&cluster, source).await, Ok(may_serve), "{:?}", cluster.members);
            assert!(cluster.raised.borrow().is_empty());
        }
    }

    /// The result of a check, and the members that it raised the alarm for.
    fn checked(
        members: &[Result<(MemberHash, MemberHash), Error>],
        source: HashSource,
    ) -> (Result<i64, Error>, Vec<u64>) {
        let fake = Fake { members: (1..).zip(members.iter().cloned()).collect(), ..Fake::default() };
        let result = run_check(&fake, source, 4);
        (result, fake.raised.into_inner())
    }

    fn run_check(fake: &Fake, source: HashSource, checked: i64) -> Result<i64, Error> {
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("runtime");
        runtime.block_on(check(fake, source, checked))
    }

    #[test]
    fn a_member_that_differs_from_the_majority_is_corrupt() {
        let unknown = || Err(Error::TimedOut);
        for source in [HashSource::Kept, HashSource::Records] {
            assert_eq!(checked(&[same(7), same(7), same(7)], source), (Ok(9), vec![]));
            assert_eq!(checked(&[same(7), same(8), same(7)], source), (Ok(4), vec![2]));
            assert_eq!(checked(&[same(8), same(7), same(7)], source), (Ok(4), vec![1]), "the leader itself");
            assert_eq!(checked(&[same(7), same(8)], source), (Ok(4), vec![0]), "there is no majority");
            assert_eq!(checked(&[same(7), same(8), same(9)], source), (Ok(4), vec![0]));
            assert_eq!(checked(&[same(7), same(8), unknown()], source), (Ok(4), vec![0]), "two of three differ");
            assert_eq!(
                checked(&[same(7), unknown(), same(7)], source),
                (Ok(4), vec![]),
                "the next check compares again"
            );
            assert_eq!(checked(&[same(7)], source), (Ok(9), vec![]));
            assert_eq!(checked(&[unknown(), same(7)], source), (Err(Error::TimedOut), vec![]));
        }
    }

    #[test]
    fn a_starting_member_needs_a_majority_that_agrees() {
        for (voters, agreeing, silent, may) in [
            (3, 2, 0, Some(true)),
            (3, 1, 1, None),
            (3, 1, 0, Some(false)),
            (2, 1, 0, Some(false)),
            (4, 2, 0, Some(false)),
            (5, 1, 2, None),
            (5, 1, 1, Some(false)),
            // Only a learner differs, or a learner starts.
            (1, 1, 0, Some(true)),
            (3, 0, 1, Some(false)),
        ] {
            assert_eq!(may_serve(voters, agreeing, silent), may, "{agreeing} of {voters}, {silent} silent");
        }
    }

    #[test]
    fn damaged_records_are_found_by_reading_them() {
        let damaged = || Ok((hash(7), hash(8)));
        assert_eq!(checked(&[damaged(), same(7), same(7)], HashSource::Kept), (Ok(9), vec![]));
        assert_eq!(checked(&[damaged(), same(7), same(7)], HashSource::Records), (Ok(4), vec![1]));
        assert_eq!(checked(&[same(7), damaged(), same(7)], HashSource::Records), (Ok(4), vec![2]));
        assert_eq!(checked(&[damaged()], HashSource::Records), (Ok(4), vec![1]), "also with one member");
    }

    #[test]
    fn a_member_ahead_of_the_leader_is_corrupt() {
        let ahead = MemberHash { current_revision: 10, ..hash(7) };
        assert_eq!(checked(&[same(7), Ok((ahead, ahead)), same(7)], HashSource::Kept), (Ok(4), vec![2]));
        let compacted = MemberHash { compact_revision: 4, ..hash(7) };
        assert_eq!(checked(&[same(7), same(7), Ok((compacted, compacted))], HashSource::Kept), (Ok(4), vec![3]));
    }

    #[test]
    fn kept_hashes_are_compared_once_per_revision() {
        let fake = Fake { members: [(1, same(7)), (2, same(8))].into(), ..Fake::default() };
        assert_eq!(run_check(&fake, HashSource::Kept, 9), Ok(9));
        assert!(fake.raised.borrow().is_empty());
        assert_eq!(run_check(&fake, HashSource::Records, 9), Ok(9), "a disk may damage records at any time");
        assert_eq!(*fake.raised.borrow(), [0]);
    }

    #[test]
    fn a_check_of_kept_hashes_survives_a_compaction() {
        let fake = Fake { members: [(1, same(7))].into(), is_compacted: Cell::new(true), ..Fake::default() };
        assert_eq!(run_check(&fake, HashSource::Kept, 4), Ok(9), "the own hash is read only once");
    }
}
