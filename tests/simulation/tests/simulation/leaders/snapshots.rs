//! A snapshot brings no damage along, and arrives over any link.

use super::*;

/// Lets a follower miss more than the others keep of their logs. Returns the roles; the first follower is down.
async fn leave_behind(trio: &Trio, value_bytes: usize) -> Roles {
    let roles @ Roles { leader, followers: [away, stays], .. } = trio.settle().await;
    let missed = trio.raft(leader).status().last_index;
    trio.node(away).kill();
    let has_released = |id| trio.raft(id).released_log().map(|released| released.index) > missed;
    for round in 0.. {
        assert!(round < 100, "the logs are not released");
        let value = Bytes::from(vec![7; if round < 10 { value_bytes } else { 1 }]);
        assert_eq!(outcome(&trio.propose_value(leader, value)).await, Ok(()));
        [leader, stays].into_iter().for_each(|id| trio.node(id).flush());
        sleep(ELECTION).await;
        if round >= 10 && has_released(leader) && has_released(stays) {
            break;
        }
    }
    roles
}

/// The [`Rows`](crate::rows::Rows) fail the run if a damaged snapshot is installed.
fn with_damaged_leader(is_cached: bool) {
    on_seeds(3, async move |trio| {
        let Roles { leader, followers: [away, _], .. } = leave_behind(trio, 200_000).await;
        trio.node(leader).rot(is_cached);
        trio.node(away).start();
        eventually("the sender repairs itself", || trio.node(leader).has_failed()).await;
        trio.node(leader).kill();
        trio.node(leader).start();
        trio.settle().await;
    });
}

#[test]
fn a_sender_finds_its_damage_and_keeps_it() {
    with_damaged_leader(false);
}

#[test]
fn a_receiver_refuses_damage_that_the_sender_has_missed() {
    with_damaged_leader(true);
}

/// One piece of the snapshot takes longer than any timeout of the protocol.
#[test]
fn a_snapshot_arrives_over_a_narrow_link() {
    on_seeds(3, async |trio| {
        let Roles { leader, followers: [away, stays], .. } = leave_behind(trio, 200_000).await;
        [leader, stays].into_iter().for_each(|id| trio.net.narrow(id, away, 100_000));
        trio.node(away).start();
        wait_for("it serves", || trio.node(away).serving()).await;
        trio.expect_same().await;
    });
}
