//! A transfer of leadership that cannot succeed.

use daymark_raft::TransferError;

use super::*;

#[test]
fn leadership_goes_to_the_member_that_was_named_or_stays() {
    on_every_seed(async |trio| {
        let Roles { leader: old, followers: [gone, other], .. } = trio.settle().await;
        trio.node(gone).kill();
        // It has just answered, so the transfer may begin. But another member gets the leadership.
        let refused = trio.raft(old).transfer_leader(Some(gone)).await;
        assert!(matches!(refused, Err(TransferError::TimedOut | TransferError::NotLeader)), "{refused:?}");
        trio.write(&[other]).await;

        let leader = trio.leader_of(&[old, other]).await;
        let raft = trio.raft(leader);
        eventually("its silence is noticed", || raft.answering_for(gone).is_none()).await;
        let term = raft.term();
        assert_eq!(raft.transfer_leader(Some(gone)).await, Err(TransferError::TimedOut));
        assert_eq!((trio.leader_of(&[old, other]).await, raft.term()), (leader, term));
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
