//! A leader goes if its own disk hangs and another member can do better. With all other slow disks it stays.

use super::*;

#[test]
fn members_on_slow_disks_elect_a_leader_and_keep_it() {
    on_every_seed(async |trio| {
        trio.slow_disks(&ALL, Duration::from_millis(100));
        let roles @ Roles { leader, .. } = trio.settle().await;
        trio.write_for(3 * ELECTION, &[leader], Duration::ZERO).await;
        throughout(3 * ELECTION, "all follow", || ALL.map(|id| trio.leader_known_to(id)) == [Some(leader); 3]).await;
        trio.expect_kept(roles).await;
    });
}

/// Their answers come too late for a leader lease while they write, but another leader would not get them earlier.
#[test]
fn a_leader_stays_while_the_disks_of_all_others_are_slow() {
    on_every_seed(async |trio| {
        let roles @ Roles { leader, followers, .. } = trio.settle().await;
        trio.slow_disks(&followers, ELECTION * 7 / 10);
        let until = Instant::now() + 10 * ELECTION;
        while Instant::now() < until {
            trio.propose(leader);
            sleep(HEARTBEAT / 4).await;
        }
        trio.slow_disks(&followers, Duration::ZERO);
        trio.write(&[leader]).await;
        trio.expect_kept(roles).await;
    });
}

/// From time to time the disk of another member has an entry that the leader's disk has not.
#[test]
fn a_leader_stays_while_all_disks_are_equally_slow() {
    on_every_seed(async |trio| {
        let roles = trio.settle().await;
        trio.slow_disks(&ALL, ELECTION * 7 / 10);
        trio.write_for(8 * ELECTION, &[roles.leader], HEARTBEAT).await;
        // On equal disks, one entry may take longer than on the others, because it waits for an earlier sync.
        trio.slow_disks(&[roles.leader], ELECTION * 14 / 10);
        trio.write_for(3 * ELECTION, &[roles.leader], ELECTION).await;
        trio.slow_disks(&ALL, Duration::ZERO);
        trio.expect_kept(roles).await;
    });
}

/// Its answers wait for its disk, but contact with the leader does not.
#[test]
fn a_follower_whose_disk_hangs_keeps_its_leader() {
    on_every_seed(async |trio| {
        let roles @ Roles { leader, followers: [hangs, _], .. } = trio.settle().await;
        trio.node(hangs).hang_disk(4 * ELECTION);
        trio.write(&[leader]).await;
        throughout(3 * ELECTION, "it follows", || trio.leader_known_to(hangs) == Some(leader)).await;
        trio.expect_kept(roles).await;
    });
}

/// The disks of the others may be as slow, or the network.
#[test]
fn a_leader_whose_disk_hangs_stays_if_no_log_is_longer() {
    on_every_seed(async |trio| {
        let roles @ Roles { leader, followers, .. } = trio.settle().await;
        followers.into_iter().for_each(|id| trio.net.clog(id));
        trio.node(leader).hang_disk(2 * ELECTION);
        let proposal = trio.propose(leader);
        throughout(2 * ELECTION, "no transfer begins", || trio.leader_known_to(leader) == Some(leader)).await;
        trio.net.mend();
        assert_eq!(outcome(&proposal).await, Ok(()));
        trio.expect_kept(roles).await;
    });
}

/// The winner needs its vote, which would have to be saved on the same disk. Reads need no disk.
#[test]
fn a_leader_whose_disk_hangs_stays_if_nobody_else_can_win() {
    on_every_seed(async |trio| {
        let roles @ Roles { leader, followers: [other, gone], .. } = trio.settle().await;
        trio.node(gone).kill();
        trio.node(leader).hang_disk(3 * ELECTION);
        let proposal = trio.propose(other);
        sleep(2 * ELECTION).await;
        trio.raft(other).read_barrier().await.expect("a read index");
        assert_eq!(proposal.outcome(), None, "the disk still hangs");
        trio.write(&[other]).await;
        trio.expect_kept(roles).await;
    });
}

#[test]
fn a_leader_whose_disk_hangs_transfers_leadership_in_time() {
    on_every_seed(async |trio| {
        let Roles { leader, followers, .. } = trio.settle().await;
        let (begun, hang) = (Instant::now(), 5 * ELECTION);
        trio.node(leader).hang_disk(hang);
        let proposal = trio.propose(followers[1]);
        trio.leader_of(&followers).await;
        assert!(begun.elapsed() < ELECTION * 5 / 4, "another member leads only after {:?}", begun.elapsed());
        trio.write(&followers).await;
        assert!(begun.elapsed() < hang, "the writes have waited for the disk");
        assert!(proposal.outcome().is_some(), "its outcome comes before those of later writes");
        tokio::time::sleep_until(begun + hang).await;
        trio.write_after_return(leader).await;
        trio.expect_same().await;
    });
}

/// A learner applies entries before they are on its disk, but the leader counts only durable ones.
#[test]
fn a_learner_on_a_slow_disk_is_promoted_once_it_serves() {
    on_every_seed(async |trio| {
        let leader = trio.serving(trio.settle().await.leader);
        // The membership changes only after all members have been connected for this long.
        sleep(5 * ELECTION).await;
        let add = pb::MemberAddRequest { peer_ur_ls: vec!["http://learner:2380".into()], is_learner: true };
        let id = match leader.call(Request::MemberAdd(add)).await {
            Some(Ok(Reply::MemberAdd(added))) => added.member.expect("the new member").id,
            other => panic!("{other:?}"),
        };
        trio.cluster.add_node(id, 0);
        trio.slow_disks(&[id], ELECTION);
        eventually("it serves", || trio.node(id).serving().is_some()).await;
        let promoted = leader.call(Request::MemberPromote(pb::MemberPromoteRequest { id })).await;
        assert!(matches!(promoted, Some(Ok(_))), "{promoted:?}");
    });
}
