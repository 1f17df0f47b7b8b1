//! A leader stays although links are cut, long or full.

use super::*;

/// Each of these seeds moves 30 MB.
const LARGE_SEEDS: u64 = 3;

/// Proposes 60 large batches at once, to these members in turn. All have to succeed.
async fn write_large(trio: &Trio, ids: &[u64]) {
    let value = Bytes::from(vec![7; 500_000]);
    let proposals: Vec<_> = ids.iter().cycle().take(60).map(|id| trio.propose_value(*id, value.clone())).collect();
    for proposal in proposals {
        assert_eq!(outcome(&proposal).await, Ok(()), "{:?}", proposal.key);
    }
}

#[test]
fn large_batches_do_not_delay_heartbeats() {
    on_seeds(LARGE_SEEDS, async |trio| {
        let roles @ Roles { leader, followers: [follower, _], .. } = trio.settle().await;
        // A connection then carries 10 MB a second, so the batches take several election timeouts.
        trio.delay_all(Duration::from_millis(25));
        let changes = || ALL.map(|id| trio.raft(id).status().leader_changes_seen);
        let before = changes();
        write_large(trio, &[leader, follower]).await;
        trio.expect_kept(roles).await;
        assert_eq!(changes(), before, "nobody has lost its leader for a moment");
    });
}

#[test]
fn a_follower_that_was_cut_off_comes_back_without_an_election() {
    on_every_seed(async |trio| {
        let roles @ Roles { leader, followers: [away, stays], .. } = trio.settle().await;
        trio.cut_both(away, leader);
        trio.cut_both(away, stays);
        eventually("it gives the leader up", || trio.leader_known_to(away).is_none()).await;
        // Long enough for an election or two.
        sleep(2 * ELECTION).await;
        trio.write(&[leader, stays]).await;
        trio.net.mend();
        trio.write_after_return(away).await;
        trio.expect_kept(roles).await;
    });
}

#[test]
fn a_follower_without_contact_does_not_disturb_the_others() {
    on_every_seed(async |trio| {
        let roles @ Roles { leader, followers: [deaf, other], .. } = trio.settle().await;
        // It reaches the other follower, which refuses its pre-vote, because it has a leader.
        trio.net.cut(leader, deaf);
        eventually("it gives the leader up", || trio.leader_known_to(deaf) != Some(leader)).await;
        trio.write_for(2 * ELECTION, &[leader, other], HEARTBEAT).await;
        assert_eq!(trio.leader_known_to(leader), Some(leader));
        trio.net.mend();
        trio.write_after_return(deaf).await;
        trio.expect_kept(roles).await;
    });
}

/// Without writes, only the answers to heartbeats confirm a leader.
#[test]
fn distant_members_keep_their_leader_while_nobody_writes() {
    on_every_seed(async |trio| {
        let roles @ Roles { leader, term, .. } = trio.settle().await;
        let last_index = trio.raft(leader).status().last_index;
        // A round trip takes two heartbeat intervals.
        trio.delay_all(HEARTBEAT);
        let idle = 5 * ELECTION;
        sleep(idle).await;
        for status in ALL.map(|id| trio.raft(id).status()) {
            assert_eq!((status.leader, status.term, status.last_index), (Some(leader), term, last_index));
            assert!(status.leader_for >= Some(idle), "{status:?}");
        }
        trio.write(&[leader]).await;
        trio.expect_kept(roles).await;
    });
}

/// More appends than the connections and the window hold get stuck on the way to one member. Small messages pass, so it
/// still receives heartbeats and still votes.
#[test]
fn votes_and_heartbeats_pass_a_link_that_is_full_of_appends() {
    on_seeds(LARGE_SEEDS, async |trio| {
        let Roles { leader, followers: [clogged, next], term } = trio.settle().await;
        trio.net.clog(clogged);
        // Two of three members are enough.
        write_large(trio, &[leader]).await;
        sleep(2 * ELECTION).await;
        for status in ALL.map(|id| trio.raft(id).status()) {
            assert_eq!((status.leader, status.term), (Some(leader), term), "member {}", status.member_id);
        }
        let applied = |id| trio.serving(id).published.applied_index();
        assert!(applied(clogged) < applied(leader), "it did not get all of it");

        // The other two are cut off from each other, so the next leader needs its vote.
        trio.cut_both(leader, next);
        trio.cut_both(leader, clogged);
        assert_eq!(trio.leader_of(&[next, clogged]).await, next, "the one that has everything");
        trio.net.mend();
        trio.write_after_return(clogged).await;
        trio.expect_same().await;
    });
}
