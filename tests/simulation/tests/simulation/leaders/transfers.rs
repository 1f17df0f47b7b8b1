//! A transfer of leadership takes one election and fails no write. One that cannot succeed changes nothing.

use daymark_raft::TransferError;

use super::*;

#[test]
fn leadership_moves_under_writes_on_slow_disks() {
    on_every_seed(async |trio| {
        for sync in [Duration::ZERO, SLOW_SYNC, 2 * SLOW_SYNC] {
            let Roles { leader, followers: [target, other], term } = trio.settle().await;
            trio.slow_disks(&ALL, sync);
            let moved = trio.under_writes(&ALL, HEARTBEAT, trio.raft(leader).transfer_leader(Some(target))).await;
            assert_eq!(moved, Ok(target), "with syncs of {sync:?}");
            trio.slow_disks(&ALL, Duration::ZERO);
            trio.expect_kept(Roles { leader: target, followers: [leader, other], term: term + 1 }).await;
        }
    });
}

/// Scripts look for the leader as soon as `move-leader` has returned.
#[test]
fn the_target_reports_that_it_leads_when_the_transfer_returns() {
    on_every_seed(async |trio| {
        for sync in [Duration::ZERO, SLOW_SYNC] {
            let Roles { leader, followers: [target, _], .. } = trio.settle().await;
            trio.slow_disks(&ALL, sync);
            assert_eq!(trio.raft(leader).transfer_leader(Some(target)).await, Ok(target));
            assert_eq!(trio.raft(target).status().leader, Some(target), "with syncs of {sync:?}");
        }
    });
}

/// The other two would win any election in which they competed.
#[test]
fn leadership_moves_to_the_only_member_with_a_slow_disk() {
    on_every_seed(async |trio| {
        let Roles { leader, followers: [target, _], .. } = trio.settle().await;
        trio.slow_disks(&[target], 5 * SLOW_SYNC);
        assert_eq!(trio.raft(leader).transfer_leader(Some(target)).await, Ok(target));
    });
}

/// The answers to its heartbeats are late, as on an overloaded machine.
#[test]
fn a_leader_whose_lease_has_lapsed_can_hand_over() {
    on_every_seed(async |trio| {
        let Roles { leader, followers, .. } = trio.settle().await;
        followers.into_iter().for_each(|id| trio.net.cut(id, leader));
        let raft = trio.raft(leader);
        eventually("its lease lapses", || !raft.status().is_leader).await;
        let mend = async {
            sleep(HEARTBEAT / 2).await;
            trio.net.mend();
        };
        let (transferred, ()) = tokio::join!(biased; raft.transfer_leader(Some(followers[0])), mend);
        assert_eq!(transferred, Ok(followers[0]));
    });
}

/// It has the whole log, and has answered a moment ago.
#[test]
fn a_transfer_to_a_member_that_has_ended_delays_no_write() {
    on_every_seed(async |trio| {
        let roles @ Roles { leader, followers: [gone, other], .. } = trio.settle().await;
        trio.node(gone).kill();
        let writing = async {
            sleep(HEARTBEAT).await;
            tokio::time::timeout(ELECTION / 2, trio.write(&[leader, other])).await
        };
        let raft = trio.raft(leader);
        assert_eq!(tokio::join!(raft.transfer_leader(Some(gone)), writing), (Err(TransferError::TimedOut), Ok(())));
        trio.expect_kept(roles).await;
    });
}

#[test]
fn held_writes_continue_if_the_target_does_not_catch_up() {
    on_every_seed(async |trio| {
        let roles @ Roles { leader, followers: [hangs, other], term } = trio.settle().await;
        sleep(HEARTBEAT).await;
        // The target has every committed entry, but will not have the next one in time.
        trio.node(hangs).hang_disk(4 * ELECTION);
        trio.propose(leader);
        let raft = trio.raft(leader);
        let meanwhile = async {
            sleep(ELECTION / 2).await;
            let held = [leader, other].map(|id| trio.propose(id));
            throughout(ELECTION, "it may renew leases", || raft.leading_term() == Some(term)).await;
            trio.raft(other).read_barrier().await.expect("a read index");
            assert_eq!(held.each_ref().map(Proposal::outcome), [None, None]);
            [outcome(&held[0]).await, outcome(&held[1]).await]
        };
        let outcomes = tokio::join!(raft.transfer_leader(Some(hangs)), meanwhile);
        assert_eq!(outcomes, (Err(TransferError::TimedOut), [Ok(()), Ok(())]));
        trio.expect_kept(roles).await;
    });
}

/// The third member lacks entries, so only the old leader can win.
#[test]
fn the_old_leader_returns_if_the_target_ends_as_candidate() {
    on_every_seed(async |trio| {
        let Roles { leader, followers: [target, behind], .. } = trio.settle().await;
        trio.net.clog(behind);
        trio.write(&[leader]).await;
        trio.slow_disks(&[target], SLOW_SYNC);
        let raft = trio.raft(leader);
        let killing = async {
            eventually("the last step begins", || !raft.status().is_leader).await;
            trio.node(target).kill();
        };
        assert_eq!(tokio::join!(raft.transfer_leader(Some(target)), killing).0, Err(TransferError::TimedOut));
        assert_eq!(trio.leader_of(&[leader, behind]).await, leader);
        trio.net.mend();
        trio.write(&[leader]).await;
    });
}

/// It would refuse, and there would be no leader until the next election.
#[test]
fn leadership_is_not_handed_to_a_member_that_is_behind() {
    on_every_seed(async |trio| {
        let Roles { leader, followers: [behind, other], term } = trio.settle().await;
        trio.net.clog(behind);
        trio.write(&[leader]).await;
        let raft = trio.raft(leader);
        assert_eq!(raft.transfer_leader(Some(behind)).await, Err(TransferError::TimedOut));
        assert_eq!((trio.leader_of(&[leader, other]).await, raft.term()), (leader, term));
        trio.net.mend();
        assert_eq!(raft.transfer_leader(Some(behind)).await, Ok(behind));
    });
}

#[test]
fn a_transfer_ends_at_once_when_another_member_is_elected() {
    on_every_seed(async |trio| {
        let Roles { leader, followers: [behind, other], .. } = trio.settle().await;
        trio.net.clog(behind);
        trio.write(&[leader]).await;
        let raft = trio.raft(leader);
        let transfers = tokio::join!(raft.transfer_leader(Some(behind)), raft.transfer_leader(Some(other)));
        assert_eq!(transfers, (Err(TransferError::NotLeader), Ok(other)));
    });
}
