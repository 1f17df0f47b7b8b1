//! A member whose disk hangs keeps serving its clients, and acknowledges nothing to other members.

use super::*;

const INTERVAL: Duration = Duration::from_millis(20);
const HANG: Duration = Duration::from_secs(12);
const LATE: Duration = Duration::from_millis(100);

async fn expect_no_late_call(trio: &Trio, hangs: u64) {
    let fault = async {
        trio.node(hangs).hang_disk(HANG);
        sleep(HANG + ELECTION).await;
    };
    let slowest = trio.under_clients(&[hangs], INTERVAL, fault).await;
    assert!(slowest.iter().all(|time| *time < LATE), "{slowest:?}");
}

#[test]
fn a_follower_serves_while_its_disk_hangs() {
    on_every_seed(async |trio| {
        let roles = trio.settle().await;
        expect_no_late_call(trio, roles.followers[0]).await;
        trio.expect_kept(roles).await;
    });
}

/// It can save neither the new term, nor acknowledge the new leader's probes.
#[test]
fn a_leader_whose_disk_hangs_serves_as_a_follower() {
    on_every_seed(async |trio| {
        let Roles { leader, .. } = trio.settle().await;
        expect_no_late_call(trio, leader).await;
        assert_ne!(trio.leader_of(&ALL).await, leader);
        trio.expect_same().await;
    });
}

#[test]
fn a_member_whose_disk_hangs_acknowledges_no_entry() {
    on_every_seed(async |trio| {
        let Roles { leader, followers: [hangs, gone], .. } = trio.settle().await;
        trio.node(gone).kill();
        trio.node(hangs).hang_disk(3 * ELECTION);
        let proposal = trio.propose(leader);
        throughout(ELECTION * 29 / 10, "only one disk has the entry", || proposal.outcome().is_none()).await;
        assert_eq!(outcome(&proposal).await, Ok(()));
    });
}

/// After a power cut it could otherwise vote for a second candidate of that term.
#[test]
fn a_member_whose_disk_hangs_gives_no_vote() {
    on_every_seed(async |trio| {
        let Roles { leader, followers: followers @ [candidate, hangs], .. } = trio.settle().await;
        trio.node(hangs).hang_disk(3 * ELECTION);
        trio.node(leader).kill();
        throughout(ELECTION * 29 / 10, "nobody is elected", || trio.leader_known_to(candidate) != Some(candidate))
            .await;
        trio.write(&[trio.leader_of(&followers).await]).await;
    });
}

/// Only the log's disk hangs. The state gets ahead of the log, which still has the old term and entries that were never
/// committed.
#[test]
fn a_member_restarts_with_a_state_of_a_later_term_than_its_log() {
    on_every_seed(async |trio| {
        let Roles { leader, followers, .. } = trio.settle().await;
        followers.into_iter().for_each(|id| trio.cut_both(leader, id));
        let uncommitted: Vec<_> = (0..20).map(|_| trio.propose(leader)).collect();
        let next = trio.leader_of(&followers).await;
        // They are not proposed again, so the old log stays longer than the new one.
        wait_for("they time out", || uncommitted[19].outcome()).await.expect_err("no quorum");
        trio.node(leader).hang_disk(WAIT_MAX);
        followers.into_iter().for_each(|id| trio.net.break_between(leader, id));
        trio.net.mend();
        trio.write(&[next]).await;
        trio.expect_same().await;
        trio.node(leader).flush();
        for _ in 0..2 {
            trio.node(leader).cut_power();
            trio.node(leader).start();
            trio.settle().await;
        }
    });
}

#[test]
fn a_member_out_of_memory_for_its_disk_refuses_and_recovers() {
    on_every_seed(async |trio| {
        let roles @ Roles { leader, followers: [hangs, _], .. } = trio.settle().await;
        let (begun, value_bytes) = (Instant::now(), QUEUE_BYTES as usize / 8);
        trio.node(hangs).hang_disk(HANG);
        for _ in 0..7 {
            assert_eq!(trio.put(hangs, value_bytes).await, Ok(()));
        }
        for _ in 0..5 {
            assert_eq!(trio.put(leader, value_bytes).await, Ok(()));
        }
        let last_index = |id| trio.raft(id).status().last_index;
        assert!(last_index(hangs) < last_index(leader), "it has stopped taking entries");
        // These calls are waiting when the member gives up.
        let calls = tokio::join!(biased; trio.get(hangs), trio.put(hangs, 1));
        assert_eq!(calls, (Err(Error::NoLeader), Err(Error::TimedOut)));
        assert!(begun.elapsed() < 2 * ELECTION, "after {:?}", begun.elapsed());
        while begun.elapsed() < HANG - ELECTION {
            let asked = Instant::now();
            assert_eq!([trio.get(hangs).await, trio.put(hangs, 1).await], [Err(Error::NoLeader), Err(Error::NoLeader)]);
            assert!(asked.elapsed() < LATE);
            sleep(ELECTION).await;
        }
        eventually("it recovers", || !trio.raft(hangs).is_blocked_by_disk()).await;
        assert_eq!([trio.get(hangs).await, trio.put(hangs, 1).await], [Ok(()), Ok(())]);
        trio.expect_kept(roles).await;
    });
}

/// The log has a disk of its own, which works.
#[test]
fn a_member_whose_state_hangs_refuses_and_recovers() {
    on_every_seed(async |trio| {
        let Roles { leader, followers: [follower, other], .. } = trio.settle().await;
        for hangs in [follower, leader] {
            trio.node(hangs).hang_state(HANG);
            assert_eq!(trio.put(other, 1).await, Ok(()));
            assert_eq!(trio.put(hangs, 1).await, Err(Error::TimedOut));
            sleep(ELECTION).await;
            let asked = Instant::now();
            assert_eq!([trio.get(hangs).await, trio.put(hangs, 1).await], [Err(Error::NoLeader), Err(Error::NoLeader)]);
            assert!(asked.elapsed() < LATE);
            assert_eq!(trio.put(other, 1).await, Ok(()));
            eventually("it recovers", || !trio.raft(hangs).is_blocked_by_disk()).await;
            assert_eq!([trio.get(hangs).await, trio.put(hangs, 1).await], [Ok(()), Ok(())]);
        }
        trio.expect_same().await;
    });
}

/// It could renew no lease, for the clients of any member.
#[test]
fn a_member_whose_state_hangs_does_not_stay_the_leader() {
    on_every_seed(async |trio| {
        let Roles { leader: hangs, followers, .. } = trio.settle().await;
        trio.node(hangs).hang_state(3 * HANG);
        assert_eq!(trio.put(followers[0], 1).await, Ok(()));
        for _ in 0..3 {
            let begun = Instant::now();
            let next = trio.leader_of(&followers).await;
            assert!(begun.elapsed() < 4 * ELECTION, "after {:?}", begun.elapsed());
            _ = trio.raft(next).transfer_leader(Some(hangs)).await;
        }
    });
}

/// Its own vote reaches the quorum without a message, so no answer can be held back for it.
#[test]
fn a_candidate_whose_disk_hangs_does_not_lead() {
    on_every_seed(async |trio| {
        let Roles { leader, followers: [candidate, _], term } = trio.settle().await;
        trio.node(candidate).hang_disk(20 * ELECTION);
        let raft = trio.raft(leader);
        let does_not_lead = || ALL.into_iter().all(|id| trio.leader_known_to(id) != Some(candidate));
        let (transferred, ()) = tokio::join!(
            biased;
            raft.transfer_leader(Some(candidate)),
            throughout(10 * ELECTION, "the candidate does not lead", does_not_lead),
        );
        assert!(transferred.is_err() && raft.term() > term, "{transferred:?}");
    });
}

/// Its own vote would stop its Raft node, and with it its clients. With the lowest id, it is the first to campaign.
#[test]
fn a_follower_whose_disk_hangs_does_not_campaign() {
    on_every_seed(async |trio| {
        let Roles { leader, followers: [hangs, other], term } = trio.settle().await;
        trio.node(hangs).hang_disk(5 * ELECTION);
        trio.write_for(ELECTION, &[leader], HEARTBEAT).await;
        trio.node(leader).kill();
        sleep(3 * ELECTION).await;
        // The other follower needs its vote, so there is no election until the disk is back.
        assert_eq!([hangs, other].map(|id| trio.raft(id).term()), [term; 2]);
        trio.write(&[trio.leader_of(&[hangs, other]).await]).await;
    });
}

#[test]
fn a_voter_whose_disk_hangs_for_ten_seconds_is_uncounted() {
    on_every_seed(async |trio| {
        let Roles { leader, followers: [hangs, _], .. } = trio.settle().await;
        let uncounted = || ALL.into_iter().filter(|id| trio.raft(*id).is_uncounted()).collect::<Vec<_>>();
        trio.node(hangs).hang_disk(12 * ELECTION);
        trio.write(&[leader]).await;
        throughout(9 * ELECTION, "all count", || uncounted().is_empty()).await;
        sleep(2 * ELECTION).await;
        assert_eq!(uncounted(), [hangs]);
        trio.write(&[hangs]).await;
        eventually("it counts again", || uncounted().is_empty()).await;
    });
}
