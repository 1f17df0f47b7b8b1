//! A leader that alone is slow is replaced, whatever the cause. A cluster that is slow as a whole keeps its leader.

use super::*;
use crate::net::{APPENDS, LinkFault};
use crate::sickness::{Direction, Sickness};

const INTERVAL: Duration = Duration::from_millis(200);
/// By this time after a fault has begun, the other members serve at full speed again.
const RECOVERY: Duration = Duration::from_secs(5);
/// A request that takes longer is late.
const IN_TIME: Duration = Duration::from_millis(100);

fn others(id: u64) -> Vec<u64> {
    ALL.into_iter().filter(|other| *other != id).collect()
}

fn link(fault: LinkFault) -> Sickness {
    Sickness::Link(Direction::Both, fault)
}

/// Makes `victim` sick while these members have clients, none of whose requests may fail. Returns the time of the slowest
/// request after [`RECOVERY`].
async fn slowest_beside(trio: &Trio, victim: u64, sickness: Sickness, ids: &[u64]) -> Duration {
    trio.value_bytes.set(2500);
    let sick = sickness.strike(trio.net.clone(), trio.node(victim), others(victim), 2 * RECOVERY + ELECTION);
    let clients = async {
        // Each of these adds half an election timeout.
        trio.under_clients(ids, INTERVAL, sleep(RECOVERY - ELECTION / 2)).await;
        trio.under_clients(ids, INTERVAL, sleep(RECOVERY / 2)).await
    };
    let ((), slowest) = tokio::join!(biased; sick, clients);
    slowest.into_iter().max().expect("three kinds of requests")
}

/// Only one follower has clients, so the other one has to be told.
fn is_replaced(sickness: Sickness) {
    on_every_seed(async move |trio| {
        let Roles { leader, followers, .. } = trio.settle().await;
        let slowest = slowest_beside(trio, leader, sickness, &followers[..1]).await;
        assert!(slowest < IN_TIME, "{slowest:?}");
        assert_ne!(trio.settle().await.leader, leader);
    });
}

#[test]
fn a_leader_behind_a_slow_link_is_replaced() {
    is_replaced(link(LinkFault { delay: ELECTION / 4, ..LinkFault::default() }));
}

#[test]
fn a_leader_that_runs_in_short_turns_is_replaced() {
    is_replaced(Sickness::Pauses(ELECTION * 7 / 10, ELECTION / 10));
}

#[test]
fn a_leader_that_loses_large_packets_is_replaced() {
    is_replaced(Sickness::Link(Direction::Out, LinkFault { packet_bytes_max: Some(1400), ..LinkFault::default() }));
}

/// The candidate's log is often shorter than its voter's by the time that it asks.
#[test]
fn a_lossy_leader_with_only_its_own_clients_is_replaced() {
    on_every_seed(async |trio| {
        let Roles { leader, followers, .. } = trio.settle().await;
        for follower in followers {
            trio.net.spoil(leader, follower, LinkFault { jitter: ELECTION / 5, loss: 0.1, ..LinkFault::default() });
        }
        let begun = Instant::now();
        let replaced_after = async {
            trio.leader_of(&followers).await;
            begun.elapsed()
        };
        let took = trio.under_writes(&[leader], ELECTION / 100, replaced_after).await;
        assert!(took < RECOVERY, "{took:?}");
    });
}

#[test]
fn no_sickness_of_one_member_fails_a_call_at_the_others() {
    const FAULTS: usize = 4;
    on_seeds(3 * SEEDS, async |trio| {
        let mut random = StdRng::seed_from_u64(trio.seed);
        for _ in 0..FAULTS {
            let roles @ Roles { leader, followers, .. } = trio.settle().await;
            let victim = if random.random_ratio(2, 3) { leader } else { followers[0] };
            let sickness = Sickness::draw(&mut random);
            let slowest = slowest_beside(trio, victim, sickness, &others(victim)).await;
            crate::journal::tell(format_args!("{sickness:?} at {victim}, led by {leader}: slowest {slowest:?}"));
            if victim == leader {
                // It may stay if it is late only now and then.
                assert!(slowest < ELECTION * 3 / 2, "{slowest:?} under a leader with {sickness:?}");
            } else {
                assert!(slowest < IN_TIME, "{slowest:?} beside a follower with {sickness:?}");
                trio.expect_kept(roles).await;
            }
        }
    });
}

/// The follower that is well cannot be elected without the leader's vote, nor commit without its disk.
#[test]
fn a_slow_leader_stays_if_the_others_cannot_do_without_it() {
    on_every_seed(async |trio| {
        let roles @ Roles { leader, followers: [hangs, well], .. } = trio.settle().await;
        trio.node(hangs).hang_disk(15 * ELECTION);
        trio.write_for(2 * ELECTION, &[well], HEARTBEAT).await;
        let slow = link(LinkFault { delay: ELECTION / 5, ..LinkFault::default() });
        slowest_beside(trio, leader, slow, &[well]).await;
        assert_eq!(trio.raft(well).term(), roles.term);
    });
}

/// The disk has had nothing to write, so it is not known to hang, and the candidate waits for that vote.
#[test]
fn a_candidate_that_waits_for_a_hung_disk_asks_a_member_that_returns() {
    on_every_seed(async |trio| {
        let Roles { leader, followers: [hangs, well], .. } = trio.settle().await;
        sleep(ELECTION).await;
        trio.node(hangs).hang_disk(20 * ELECTION);
        [hangs, well].into_iter().for_each(|follower| trio.cut_both(leader, follower));
        sleep(4 * ELECTION).await;
        trio.net.mend();
        let begun = Instant::now();
        trio.write(&[well]).await;
        assert!(begun.elapsed() < 4 * ELECTION, "{:?}", begun.elapsed());
    });
}

/// Each entry fits into the buffers of the connection, so that writing to it keeps succeeding.
#[test]
fn a_dead_connection_for_entries_is_replaced() {
    on_every_seed(async |trio| {
        let roles @ Roles { leader, followers: [follower, _], .. } = trio.settle().await;
        trio.value_bytes.set(1000);
        let fault = async {
            trio.net.forget_connection(|ends, kind| ends == [leader, follower] && kind == Some(APPENDS), 0);
            sleep(RECOVERY).await;
        };
        let slowest = trio.under_clients(&[follower], ELECTION, fault).await;
        assert!(slowest.iter().all(|time| *time < ELECTION * 32 / 10), "{slowest:?}");
        trio.expect_kept(roles).await;
    });
}

#[test]
fn distant_members_serve_and_keep_their_leader() {
    on_every_seed(async |trio| {
        let roles = trio.settle().await;
        for round_trip_ms in [300, 550, 800] {
            trio.delay_all(Duration::from_millis(round_trip_ms / 2));
            trio.under_clients(&ALL, ELECTION / 2, sleep(10 * ELECTION)).await;
            assert_eq!(trio.leader_of(&ALL).await, roles.leader);
            assert_eq!(trio.raft(roles.leader).term(), roles.term);
        }
        trio.node(roles.leader).kill();
        trio.write(&[trio.leader_of(&roles.followers).await]).await;
        // Checkpoints of leases may come faster than an entry travels, so distant members never have the same log.
        trio.delay_all(Duration::ZERO);
        trio.expect_same().await;
    });
}

/// The operator may choose the region that is farthest from the others.
#[test]
fn members_in_three_regions_keep_their_leader() {
    on_every_seed(async |trio| {
        for (one, other, round_trip_ms) in [(1, 2, 10), (2, 3, 80), (1, 3, 150)] {
            trio.net.delay(one, other, Duration::from_millis(round_trip_ms / 2));
            trio.net.delay(other, one, Duration::from_millis(round_trip_ms / 2));
        }
        let first = trio.settle().await.leader;
        assert_eq!(trio.raft(first).transfer_leader(Some(3)).await, Ok(3));
        let roles = trio.settle().await;
        // Requests are late, so the members do compare the leader.
        trio.slow_disks(&ALL, ELECTION / 4);
        trio.under_clients(&ALL, ELECTION / 2, sleep(20 * ELECTION)).await;
        trio.expect_kept(roles).await;
    });
}

fn traffic(trio: &Trio, id: u64, other: u64) -> daymark_raft::PeerTraffic {
    trio.raft(id).peer_traffic().into_iter().find(|peer| peer.member_id == other).expect("a peer")
}

/// `daymark status` draws its conclusions from these counts.
#[test]
fn the_members_of_an_idle_cluster_see_which_of_them_is_late() {
    let delay = link(LinkFault { delay: ELECTION / 10, ..LinkFault::default() });
    let long_pauses = Sickness::Pauses(ELECTION * 7 / 10, ELECTION / 10);
    // As under a CPU limit.
    let short_pauses = Sickness::Pauses(ELECTION * 9 / 100, ELECTION / 100);
    for (sickness, is_paused) in [(delay, false), (long_pauses, true), (short_pauses, true)] {
        on_every_seed(async move |trio| {
            trio.net.lose_no_packets();
            let Roles { leader, followers: [victim, follower], .. } = trio.settle().await;
            sleep(20 * ELECTION).await;
            sickness.strike(trio.net.clone(), trio.node(victim), others(victim), 10 * ELECTION).await;
            let late = |id, other| traffic(trio, id, other).lateness.seconds();
            assert!(is_paused || late(leader, victim) >= 8 && late(follower, victim) >= 5);
            assert_eq!([late(leader, follower), late(follower, leader)], [0; 2]);
            assert_eq!(trio.raft(victim).pauses().seconds() >= 8, is_paused);
            sleep(20 * ELECTION).await;
            assert_eq!([late(leader, victim), late(follower, victim), trio.raft(victim).pauses().seconds()], [0; 3]);
        });
    }
}

#[test]
fn idle_followers_ping_each_other_less_than_once_per_election_timeout() {
    on_every_seed(async |trio| {
        trio.net.lose_no_packets();
        let Roles { followers: [one, other], .. } = trio.settle().await;
        let pings = || traffic(trio, one, other).round_trips.iter().sum::<u64>();
        sleep(20 * ELECTION).await;
        let before = pings();
        sleep(35 * ELECTION).await;
        assert!((19..=21).contains(&(pings() - before)), "{} pings", pings() - before);
    });
}
