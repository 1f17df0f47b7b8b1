//! A leader whose process has ended is replaced without an election timeout. One that only seems so stays.

use super::*;

#[test]
fn a_leader_whose_process_ends_is_replaced_at_once() {
    on_every_seed(async |trio| {
        for _ in 0..3 {
            let Roles { leader, followers, .. } = trio.settle().await;
            let begun = Instant::now();
            trio.node(leader).kill();
            trio.write(&[trio.leader_of(&followers).await]).await;
            // No follower replaces a silent leader so early.
            assert!(begun.elapsed() < ELECTION * 13 / 20, "the next leader wrote only after {:?}", begun.elapsed());
            trio.node(leader).start();
        }
        trio.settle().await;
    });
}

#[test]
fn a_reset_by_the_dying_leader_does_not_delay_the_election() {
    on_every_seed(async |trio| {
        let Roles { leader, followers, .. } = trio.settle().await;
        let begun = Instant::now();
        followers.into_iter().for_each(|id| trio.net.reset_next_dial(id, leader));
        trio.node(leader).kill();
        trio.leader_of(&followers).await;
        assert!(begun.elapsed() < ELECTION / 5, "the next leader came only after {:?}", begun.elapsed());
    });
}

/// The connections of a leader do not all end at once. A second election would cost two more syncs.
#[test]
fn a_late_end_of_a_connection_starts_no_second_election() {
    on_every_seed(async |trio| {
        let Roles { leader, followers: followers @ [first, _], term } = trio.settle().await;
        trio.slow_disks(&followers, ELECTION * 6 / 5);
        // This holds back the end of the connection for appends.
        trio.net.clog(first);
        trio.node(leader).kill();
        // The follower with the lower id campaigns first, and is saving its vote by now.
        sleep(ELECTION * 2 / 5).await;
        trio.net.mend();
        let next = trio.leader_of(&followers).await;
        assert_eq!(trio.raft(next).term(), term + 1);
    });
}

#[test]
fn a_leader_that_one_member_takes_for_dead_stays() {
    on_every_seed(async |trio| {
        let roles @ Roles { leader, followers: [doubter, other], .. } = trio.settle().await;
        let dialed = trio.net.dialed();
        trio.net.refuse_between(leader, doubter);
        trio.write_for(3 * ELECTION, &[leader, other], ELECTION / 20).await;
        assert!(trio.net.dialed() > dialed, "somebody tried to reach the other");
        trio.net.mend();
        trio.write_after_return(doubter).await;
        trio.expect_kept(roles).await;
    });
}

/// A member that has doubted the leader for a moment protects it again after the next contact.
#[test]
fn a_short_doubt_costs_the_leader_nothing_later() {
    on_every_seed(async |trio| {
        let roles @ Roles { leader, followers: [doubter, deaf], term } = trio.settle().await;
        trio.net.refuse_between(leader, doubter);
        sleep(ELECTION).await;
        trio.net.mend();
        trio.expect_kept(roles).await;
        trio.net.cut(leader, deaf);
        sleep(4 * ELECTION).await;
        assert_eq!(trio.raft(doubter).term(), term, "a single member without contact replaces no leader");
    });
}

/// One heartbeat is enough before the election timeout.
#[test]
fn a_leader_that_was_held_up_for_a_moment_stays() {
    on_every_seed(async |trio| {
        let roles = trio.settle().await;
        trio.node(roles.leader).pause(true);
        // Longer than a leader lease.
        sleep(ELECTION * 68 / 100).await;
        trio.node(roles.leader).pause(false);
        sleep(3 * ELECTION).await;
        trio.expect_kept(roles).await;
    });
}
