//! A leader that is asked to stop hands over in one election, and fails no write of the other members.

use super::*;

/// Stops a member as SIGTERM does.
async fn stop(trio: &Trio, id: u64) {
    trio.node(id).retire().await;
    trio.node(id).kill();
}

#[test]
fn a_leader_stops_under_writes_on_slow_disks() {
    on_every_seed(async |trio| {
        let Roles { leader, followers, term } = trio.settle().await;
        trio.slow_disks(&ALL, SLOW_SYNC);
        trio.under_writes(&followers, HEARTBEAT, stop(trio, leader)).await;
        assert_eq!(trio.raft(trio.leader_of(&followers).await).term(), term + 1);
        trio.expect_same().await;
    });
}

/// These writes are still on their way to the old leader when its successor has been elected.
#[test]
fn a_stopping_leader_answers_writes_that_arrive_late() {
    on_every_seed(async |trio| {
        let Roles { leader, followers: [far, _], .. } = trio.settle().await;
        trio.write(&[far]).await;
        trio.net.delay(far, leader, ELECTION / 5);
        trio.under_writes(&[far], HEARTBEAT / 5, stop(trio, leader)).await;
        trio.expect_same().await;
    });
}

/// The voter with the most entries freezes, so its connections stay open.
#[test]
fn a_stopping_leader_hands_over_to_a_voter_that_answers() {
    on_every_seed(async |trio| {
        let Roles { leader, followers: [ahead, behind], term } = trio.settle().await;
        trio.slow_disks(&[behind], SLOW_SYNC);
        trio.write(&[leader]).await;
        trio.node(ahead).pause(true);
        trio.node(leader).retire().await;
        assert_eq!((trio.leader_known_to(leader), trio.raft(leader).term()), (Some(behind), term + 1));
    });
}

#[test]
fn the_last_member_stops_without_waiting() {
    on_every_seed(async |trio| {
        let Roles { leader, followers, .. } = trio.settle().await;
        followers.into_iter().for_each(|id| trio.node(id).kill());
        tokio::time::timeout(ELECTION / 2, stop(trio, leader)).await.expect("it stops in time");
    });
}

/// The follower with the lower id would otherwise campaign first.
#[test]
fn a_stopping_follower_votes_but_does_not_campaign() {
    on_every_seed(async |trio| {
        let Roles { leader, followers: followers @ [stopping, other], .. } = trio.settle().await;
        trio.node(stopping).retire().await;
        trio.node(leader).kill();
        assert_eq!(trio.leader_of(&followers).await, other);
    });
}
