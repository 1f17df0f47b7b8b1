//! A write that is lost with its leader or its connection is proposed again, and none is applied twice. The
//! [`Truth`](crate::truth::Truth) fails the run at a second application.

use super::*;

const INTERVAL: Duration = Duration::from_millis(25);

#[test]
fn no_call_fails_when_the_leader_is_killed() {
    on_every_seed(async |trio| {
        let Roles { leader, followers, .. } = trio.settle().await;
        let fault = async {
            trio.node(leader).kill();
            sleep(2 * ELECTION).await;
        };
        let slowest = trio.under_clients(&followers, INTERVAL, fault).await;
        assert!(slowest.iter().all(|time| *time < ELECTION * 3 / 10), "{slowest:?}");
        trio.expect_same().await;
    });
}

#[test]
fn no_call_outlasts_the_election_after_a_freeze() {
    on_every_seed(async |trio| {
        let Roles { leader, followers, .. } = trio.settle().await;
        let elected_after = Cell::new(Duration::ZERO);
        let fault = async {
            let begun = Instant::now();
            trio.node(leader).pause(true);
            trio.leader_of(&followers).await;
            elected_after.set(begun.elapsed());
            sleep(2 * ELECTION).await;
        };
        let slowest = trio.under_clients(&followers, INTERVAL, fault).await;
        let limit = elected_after.get() + ELECTION / 10;
        assert!(slowest.iter().all(|time| *time < limit), "{slowest:?}, with a leader after {elected_after:?}");
        trio.node(leader).pause(false);
        trio.expect_same().await;
    });
}

#[test]
fn a_deposed_leader_serves_the_writes_that_it_has_lost() {
    on_every_seed(async |trio| {
        let Roles { leader, followers, .. } = trio.settle().await;
        let fault = async {
            followers.into_iter().for_each(|id| trio.cut_both(leader, id));
            trio.leader_of(&followers).await;
            trio.write(&followers).await;
            trio.net.mend();
        };
        let (put, ()) = tokio::join!(biased; trio.put(leader, 1), fault);
        assert_eq!(put, Ok(()));
        trio.expect_same().await;
    });
}

#[test]
fn no_call_fails_when_connections_to_the_leader_break() {
    on_every_seed(async |trio| {
        let roles @ Roles { leader, followers: [follower, _], .. } = trio.settle().await;
        let fault = async {
            for _ in 0..10 {
                trio.net.break_between(leader, follower);
                sleep(ELECTION * 301 / 1000).await;
            }
        };
        let slowest = trio.under_clients(&[follower], INTERVAL / 5, fault).await;
        assert!(slowest.iter().all(|time| *time < ELECTION / 5), "{slowest:?}");
        trio.expect_kept(roles).await;
    });
}

/// Forwards a write that gets stuck. The leader loses its office, and wins it back before the write arrives.
async fn deliver_to_reelected_leader(trio: &Trio, roles: Roles) -> Result<(), ProposeError> {
    let Roles { leader, followers: [follower, other], .. } = roles;
    trio.net.hold_forwards(follower, leader);
    let proposal = trio.propose(follower);
    sleep(HEARTBEAT).await;
    trio.raft(leader).transfer_leader(Some(other)).await.expect("a transfer");
    let result = outcome(&proposal).await;
    trio.raft(other).transfer_leader(Some(leader)).await.expect("a transfer");
    trio.net.mend();
    trio.write(&[follower]).await;
    trio.expect_same().await;
    result
}

#[test]
fn a_delayed_write_does_not_enter_a_later_term() {
    on_every_seed(async |trio| {
        let roles = trio.settle().await;
        assert_eq!(deliver_to_reelected_leader(trio, roles).await, Ok(()));
    });
}

#[test]
fn a_delayed_write_does_not_pass_the_fence() {
    on_every_seed(async |trio| {
        let roles @ Roles { leader, followers: [follower, _], .. } = trio.settle().await;
        trio.net.hold_forwards(follower, leader);
        let proposal = trio.propose(follower);
        sleep(HEARTBEAT).await;
        trio.net.reset_forwards(follower, leader);
        assert_eq!(outcome(&proposal).await, Ok(()));
        trio.net.mend();
        sleep(HEARTBEAT).await;
        trio.expect_kept(roles).await;
    });
}

/// Forwards a write that is committed, while its member receives no entries.
async fn commit_unseen(trio: &Trio, roles: Roles) -> Proposal {
    let Roles { leader, followers: [follower, _], .. } = roles;
    trio.net.clog(follower);
    let proposal = trio.propose(follower);
    sleep(HEARTBEAT).await;
    let revision = trio.serving(leader).published.keyspace.current_revision();
    assert!(trio.cluster.truth().at(&proposal.key, revision).is_some(), "the others have applied it");
    proposal
}

#[test]
fn a_write_before_the_fence_is_awaited() {
    on_every_seed(async |trio| {
        let roles @ Roles { leader, followers: [follower, _], .. } = trio.settle().await;
        let proposal = commit_unseen(trio, roles).await;
        trio.net.reset_forwards(follower, leader);
        sleep(ELECTION / 2).await;
        trio.net.mend();
        assert_eq!(outcome(&proposal).await, Ok(()));
        trio.expect_kept(roles).await;
    });
}

/// The member knows the new leader from its heartbeats, long before it has the entries of the old one.
#[test]
fn a_new_leader_alone_does_not_prove_that_a_write_is_lost() {
    on_every_seed(async |trio| {
        let roles @ Roles { leader, followers: [follower, other], .. } = trio.settle().await;
        let proposal = commit_unseen(trio, roles).await;
        trio.raft(leader).transfer_leader(Some(other)).await.expect("a transfer");
        eventually("it follows", || trio.leader_known_to(follower) == Some(other)).await;
        sleep(ELECTION / 2).await;
        trio.net.mend();
        assert_eq!(outcome(&proposal).await, Ok(()));
        trio.expect_same().await;
    });
}

#[test]
fn a_write_inside_a_snapshot_is_not_proposed_again() {
    on_every_seed(async |trio| {
        let roles @ Roles { leader, followers: [follower, other], .. } = trio.settle().await;
        let proposal = commit_unseen(trio, roles).await;
        // As a follower, the next leader keeps only a short log for others.
        let missed = trio.raft(leader).status().last_index;
        for _ in 0..3 {
            assert_eq!(trio.put(leader, 100_000).await, Ok(()));
        }
        eventually("the next leader has released the entry", || {
            trio.node(other).flush();
            trio.raft(other).released_log().map(|released| released.index) >= missed
        })
        .await;
        trio.raft(leader).transfer_leader(Some(other)).await.expect("a transfer");
        trio.net.break_between(leader, follower);
        trio.net.mend();
        let result = outcome(&proposal).await;
        trio.write(&[follower]).await;
        trio.expect_same().await;
        assert_eq!(result, Err(ProposeError::LeaderLost));
    });
}

/// Go's client asks for a leader with each watch and each renewal of a lease.
#[test]
fn a_call_that_requires_a_leader_waits_for_a_transfer() {
    on_every_seed(async |trio| {
        let Roles { leader, followers: [follower, other], .. } = trio.settle().await;
        trio.slow_disks(&ALL, HEARTBEAT);
        let calling = async |id| {
            eventually("it has no leader", || trio.leader_known_to(id).is_none()).await;
            let context = daymark_core::request::Context::default().with_caller(|caller| caller.requires_leader = true);
            let range = Request::Range(pb::RangeRequest { key: "key".into(), ..Default::default() });
            let answer = trio.serving(id).call_as(context, range).await;
            assert!(matches!(answer, Some(Ok(_))), "member {id}: {answer:?}");
        };
        let raft = trio.raft(leader);
        let (transferred, ..) =
            tokio::join!(biased; raft.transfer_leader(Some(other)), calling(leader), calling(follower));
        assert_eq!(transferred, Ok(other));
    });
}
