//! How a member learns that it was removed.

use super::*;

#[test]
fn a_removed_member_learns_it_and_stops() {
    let mut cluster = Cluster::start(12);
    let leader = cluster.leader_of(&[1, 2, 3]);
    let [removed, other] = cluster.others(leader);
    let state = cluster.stop_member(removed);
    for id in [leader, other] {
        cluster.members[&id].calls.removed.lock().unwrap().push(removed);
    }
    // It has no contact, campaigns, and gets the refusal.
    cluster.net.cut(leader, removed);
    cluster.net.cut(other, removed);
    cluster.start_member(removed, state);
    std::thread::sleep(ELECTION);
    let begun = Instant::now();
    cluster.net.heal();
    let member = &cluster.members[&removed];
    cluster.runtime.block_on(async { drop(member.handle.call(leader, Bytes::new(), 20 * ELECTION).await) });
    let why = member.fatal.recv_timeout(WAIT_TIMEOUT).expect("it stops");
    assert!(why.contains("was removed") && why.contains("empty data directory"), "{why}");
    assert!(begun.elapsed() >= limits::REMOVED_GRACE, "its clients are told first");
    assert_eq!(member.id, removed);
    assert!(member.wal.last().is_some());
    cluster.stop();
}

/// It has the membership without itself, so it asks nobody for a vote, and nobody sends it anything.
#[test]
fn a_removed_member_without_a_leader_asks_the_others() {
    let mut cluster = Cluster::start(13);
    let leader = cluster.leader_of(&[1, 2, 3]);
    // A leader changes the membership only after its first commit.
    cluster.write(leader);
    let [removed, other] = cluster.others(leader);
    let change = MemberChange::Remove { id: removed };
    let founding = LogId { term: 0, index: 0 };
    cluster.runtime.block_on(cluster.members[&leader].handle.change_members(change, founding)).unwrap();
    let member = &cluster.members[&removed];
    eventually("nobody leads it", || member.handle.status().leader.is_none());
    for id in [leader, other] {
        cluster.members[&id].calls.removed.lock().unwrap().push(removed);
    }
    assert!(member.fatal.recv_timeout(WAIT_TIMEOUT).expect("it stops").contains("was removed"));
    cluster.stop();
}
