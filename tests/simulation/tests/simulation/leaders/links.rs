//! Members work together across firewalls, slow name servers, and long or narrow links.

use daymark_test_support::size;

use super::*;
use crate::net::Firewall;

/// Each of these seeds moves several MB.
const LARGE_SEEDS: u64 = 3;

fn others(id: u64) -> impl Iterator<Item = u64> {
    ALL.into_iter().filter(move |other| *other != id)
}

/// Each role in turn is behind a firewall. `close` gets that member and another one.
fn with_firewall(close: fn(&Net, u64, u64, Firewall)) {
    on_every_seed(async move |trio| {
        let cases = [Firewall::Drops, Firewall::Rejects].map(|it| [(it, false), (it, true)]).concat();
        // The first and the last case cover both firewalls and both roles.
        for (firewall, is_leader) in cases.into_iter().step_by(size(3, 1)) {
            let Roles { leader, followers: [follower, _], .. } = trio.settle().await;
            let walled = if is_leader { leader } else { follower };
            others(walled).for_each(|other| close(&trio.net, walled, other, firewall));
            sleep(6 * ELECTION).await;
            let roles = trio.settle().await;
            trio.write_for(8 * ELECTION, &ALL, HEARTBEAT).await;
            trio.expect_kept(roles).await;

            // The member is needed for a majority, also after it has restarted.
            trio.node(walled).kill();
            trio.node(walled).start();
            trio.settle().await;
            let lost = others(walled).next().expect("there are two");
            trio.node(lost).kill();
            trio.cluster.wait_served(&trio.node(walled)).await;
            trio.node(lost).start();
            trio.net.mend();
        }
    });
}

#[test]
fn a_member_that_nobody_can_connect_to_takes_part() {
    with_firewall(|net, walled, other, firewall| net.firewall(other, walled, firewall));
}

#[test]
fn a_member_that_can_connect_to_nobody_takes_part() {
    with_firewall(|net, walled, other, firewall| net.firewall(walled, other, firewall));
}

/// The first name server is dead, and the second one answers after the resolver's 5 seconds.
#[test]
fn members_find_each_other_with_slow_lookups() {
    on_every_seed(async |trio| {
        let Roles { leader, .. } = trio.settle().await;
        ALL.into_iter().for_each(|id| trio.net.slow_lookups(id, Duration::from_secs(5)));
        trio.node(leader).kill();
        trio.node(leader).start();
        trio.settle().await;
    });
}

/// The link needs several election timeouts for each of these entries.
#[test]
fn a_follower_catches_up_over_a_narrow_link() {
    on_seeds(LARGE_SEEDS, async |trio| {
        let roles @ Roles { leader, followers: [far, _], .. } = trio.settle().await;
        const RATE: u32 = 250_000;
        trio.net.narrow(leader, far, RATE);
        let (begun, value) = (Instant::now(), Bytes::from(vec![7; 900_000]));
        let proposals = [(); 8].map(|()| trio.propose_value(leader, value.clone()));
        for proposal in &proposals {
            assert_eq!(outcome(proposal).await, Ok(()));
        }
        trio.expect_kept(roles).await;
        let once = Duration::from_secs((proposals.len() * value.len()) as u64) / RATE;
        assert!(begun.elapsed() < once * 5 / 4, "{:?} for what passes in {once:?}", begun.elapsed());
    });
}

#[test]
fn a_write_survives_a_stall_of_its_link() {
    on_every_seed(async |trio| {
        let roles @ Roles { leader, followers: [stalled, other], .. } = trio.settle().await;
        trio.write(&[stalled]).await;
        trio.cut_both(stalled, leader);
        trio.cut_both(stalled, other);
        let proposal = trio.propose(stalled);
        sleep(2 * ELECTION).await;
        trio.net.mend();
        assert_eq!(outcome(&proposal).await, Ok(()));
        trio.expect_kept(roles).await;
    });
}

/// No write waits for the answer to an earlier one.
#[test]
fn many_small_writes_take_one_round_trip_each() {
    on_every_seed(async |trio| {
        let roles @ Roles { leader, .. } = trio.settle().await;
        let round_trip = Duration::from_millis(240);
        trio.delay_all(round_trip / 2);
        sleep(3 * ELECTION).await;
        for _ in 0..300 {
            trio.propose(leader);
            sleep(Duration::from_millis(2)).await;
        }
        let begun = Instant::now();
        trio.write(&[leader]).await;
        assert!(begun.elapsed() < round_trip * 11 / 10, "{:?}", begun.elapsed());
        trio.expect_kept(roles).await;
    });
}

/// A round trip takes longer than the election timeout.
#[test]
fn members_that_are_too_far_apart_say_so() {
    on_every_seed(async |trio| {
        trio.settle().await;
        assert_eq!(ALL.map(|id| trio.raft(id).too_far()), [None; 3]);
        trio.delay_all(ELECTION * 6 / 10);
        let found = wait_for("a complaint", || ALL.into_iter().find_map(|id| trio.raft(id).too_far())).await;
        assert!(found.to_string().contains("--election-timeout="), "{found}");
        trio.net.mend();
        trio.settle().await;
        eventually("it ends", || ALL.into_iter().all(|id| trio.raft(id).too_far().is_none())).await;
    });
}
