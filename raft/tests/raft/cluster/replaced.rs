//! Which leaders are replaced, and which are not.

use daymark_test_support::time_limit;

use super::*;

/// Its heartbeats arrive and prevent an election, but it cannot commit.
#[test]
fn a_leader_that_receives_nothing_is_replaced() {
    let mut cluster = Cluster::start(7);
    let old = cluster.leader_of(&[1, 2, 3]);
    let others = cluster.others(old);
    let mut acknowledged = vec![cluster.write(others[1]).0];
    others.iter().for_each(|other| cluster.net.cut(*other, old));
    let begun = Instant::now();
    eventually("the deaf leader knows", || cluster.members[&old].handle.status().leader.is_none());
    let new = cluster.leader_of(&others);
    println!("replaced after {:?}", begun.elapsed());
    assert!(begun.elapsed() < time_limit(20 * ELECTION));
    acknowledged.extend([cluster.write(new).0, cluster.write(others[0]).0]);
    cluster.net.heal();
    acknowledged.push(cluster.write(old).0);
    cluster.expect_same(&acknowledged);
    cluster.stop();
}

/// It reaches one member, and the others need the vote of that member.
#[test]
fn a_leader_that_reaches_too_few_lets_them_go() {
    let mut cluster = Cluster::stopped(43);
    cluster.disks.insert(4, SimDisk::new(47));
    (1..=4).for_each(|id| cluster.start_member(id, State::default()));
    let old = cluster.leader_of(&[1, 2, 3, 4]);
    let others: Vec<u64> = (1..=4).filter(|id| *id != old).collect();
    let mut acknowledged = vec![cluster.write(others[0]).0];
    cluster.expect_same(&acknowledged);
    others[1..].iter().for_each(|other| cluster.net.cut_both(old, *other));
    let begun = Instant::now();
    let new = cluster.leader_of(&others);
    println!("replaced after {:?}", begun.elapsed());
    acknowledged.push(cluster.write(new).0);
    cluster.net.heal();
    acknowledged.push(cluster.write(old).0);
    cluster.expect_same(&acknowledged);
    cluster.stop();
}

/// Its heartbeats arrive and are answered, but all requests to it fail.
#[test]
fn an_unreachable_leader_is_replaced() {
    let mut cluster = Cluster::start(14);
    let old = cluster.leader_of(&[1, 2, 3]);
    let others = cluster.others(old);
    // They do not check at the same moments.
    let state = cluster.stop_member(others[0]);
    std::thread::sleep(ELECTION / 4);
    cluster.start_member(others[0], state);
    assert_eq!(cluster.leader_of(&[1, 2, 3]), old);
    let mut acknowledged = vec![cluster.write(others[1]).0];
    cluster.net.hide(old);
    let begun = Instant::now();
    eventually("another one leads", || cluster.members[&others[0]].handle.status().leader.is_some_and(|id| id != old));
    println!("replaced after {:?}", begun.elapsed());
    assert!(begun.elapsed() < time_limit(5 * ELECTION));
    let new = cluster.leader_of(&others);
    acknowledged.extend([cluster.write(new).0, cluster.write(others[0]).0]);
    cluster.net.heal();
    acknowledged.push(cluster.write(old).0);
    cluster.expect_same(&acknowledged);
    cluster.stop();
}

/// The follower that campaigns first lacks an entry. It ends the leader's term, and cannot win.
#[test]
fn an_unreachable_leader_is_not_elected_again() {
    let mut cluster = Cluster::start(16);
    let old = cluster.leader_of(&[1, 2, 3]);
    let [behind, other] = cluster.others(old);
    let acknowledged = [cluster.write(old).0];
    cluster.expect_same(&acknowledged);
    let term = cluster.members[&old].handle.term();
    cluster.net.clog(behind);
    cluster.write(other);
    cluster.net.hide(old);
    eventually("the other one leads", || {
        let status = cluster.members[&old].handle.status();
        assert!(!status.is_leader || status.term == term, "it leads again");
        cluster.members[&other].handle.status().is_leader
    });
    cluster.net.heal();
    cluster.stop();
}

/// As after its certificate has expired: it keeps only the connections that it has, to one follower.
#[test]
fn an_unreachable_leader_is_replaced_if_a_follower_restarts() {
    let mut cluster = Cluster::start(15);
    let old = cluster.leader_of(&[1, 2, 3]);
    let others = cluster.others(old);
    let state = cluster.stop_member(others[0]);
    cluster.write(others[1]);
    cluster.net.hide(old);
    cluster.start_member(others[0], state);
    eventually("another one leads", || cluster.members[&others[1]].handle.status().is_leader);
    cluster.net.heal();
    cluster.stop();
}

/// Its writes must not end the pre-votes of the others.
#[test]
fn an_unreachable_busy_leader_is_replaced() {
    let mut cluster = Cluster::start(24);
    let old = cluster.leader_of(&[1, 2, 3]);
    cluster.write(old);
    cluster.net.delay(Duration::from_millis(2));
    cluster.net.hide(old);
    let begun = Instant::now();
    while cluster.members[&old].handle.status().is_leader {
        cluster.propose(old);
        std::thread::sleep(Duration::from_micros(200));
        assert!(begun.elapsed() < time_limit(10 * ELECTION), "nobody replaces it");
    }
    println!("replaced after {:?}", begun.elapsed());
    cluster.net.heal();
    cluster.stop();
}

/// Before a member is removed, the server has to know whether it is down.
#[test]
fn a_new_leader_first_finds_out_which_members_answer() {
    let mut cluster = Cluster::start(21);
    let old = cluster.leader_of(&[1, 2, 3]);
    let others = cluster.others(old);
    cluster.write(old);
    others.iter().for_each(|other| cluster.net.cut_both(old, *other));
    let handles = others.map(|id| (id, cluster.members[&id].handle.clone()));
    let mut leads = None;
    eventually("another one leads and knows who answers", || {
        leads = handles.iter().position(|(_, handle)| handle.knows_who_answers());
        leads.is_some()
    });
    let (new, other) = (leads.unwrap(), 1 - leads.unwrap());
    assert!(handles[new].1.answering_for(handles[other].0).is_some(), "it has just voted for it");
    assert!(handles[new].1.answering_for(old).is_none());
    cluster.net.heal();
    cluster.stop();
}

#[test]
fn a_leader_whose_messages_are_lost_is_replaced() {
    let mut cluster = Cluster::start(8);
    let old = cluster.leader_of(&[1, 2, 3]);
    let others = cluster.others(old);
    let mut acknowledged = vec![cluster.write(old).0];
    others.iter().for_each(|other| cluster.net.cut(old, *other));
    let new = cluster.leader_of(&others);
    assert_ne!(new, old);
    acknowledged.push(cluster.write(new).0);
    cluster.net.heal();
    acknowledged.push(cluster.write(old).0);
    cluster.expect_same(&acknowledged);
    cluster.stop();
}

/// Nobody would vote for it, and it would only end the leader's term.
#[test]
fn a_member_far_behind_does_not_end_a_term() {
    let mut cluster = Cluster::start(25);
    let old = cluster.leader_of(&[1, 2, 3]);
    let [behind, other] = cluster.others(old);
    cluster.write(old);
    let term = cluster.members[&old].handle.term();
    cluster.net.clog(behind);
    for _ in 0..100 {
        for _ in 1..20 {
            cluster.propose(old);
        }
        cluster.write(old);
    }
    cluster.net.hide(old);
    eventually("the other one leads", || cluster.members[&other].handle.status().is_leader);
    assert_eq!(cluster.members[&other].handle.term(), term + 1);
    cluster.net.heal();
    cluster.stop();
}

/// The next leader may have space.
#[test]
fn a_full_disk_of_a_member_that_leads_no_more_refuses_nothing() {
    let mut cluster = Cluster::start(43);
    let old = cluster.leader_of(&[1, 2, 3]);
    let [new, other] = cluster.others(old);
    let before = cluster.write(other).0;
    // It does not learn of the new leader, and sends to the old one for a while.
    cluster.net.cut_both(new, other);
    cluster.members[&old].calls.is_full.store(true, Ordering::Relaxed);
    let handed_over = cluster.runtime.block_on(cluster.members[&old].handle.transfer_leader(Some(new)));
    assert_eq!(handed_over, Ok(new));
    let forwarded = cluster.propose(other);
    let early = cluster.members[&other].told.recv_timeout(ELECTION / 4).ok();
    // On a busy machine the old leader may be elected again at any time.
    cluster.members[&old].calls.is_full.store(false, Ordering::Relaxed);
    cluster.net.heal();
    let told = early.unwrap_or_else(|| cluster.next_told(other));
    assert_ne!(told, (forwarded, Err(ProposeError::DiskFull)));
    cluster.expect_same(&[before]);
    cluster.stop();
}

/// The server of such a leader hands over within a moment.
#[test]
fn a_batch_that_a_full_leader_refuses_goes_to_its_successor() {
    let mut cluster = Cluster::start(44);
    let old = cluster.leader_of(&[1, 2, 3]);
    let [new, other] = cluster.others(old);
    let before = cluster.write(other).0;
    cluster.members[&old].calls.is_full.store(true, Ordering::Relaxed);
    let forwarded = cluster.propose(other);
    assert!(cluster.members[&other].told.recv_timeout(Duration::from_millis(50)).is_err(), "it waits");
    let handed_over = cluster.runtime.block_on(cluster.members[&old].handle.transfer_leader(Some(new)));
    assert_eq!(handed_over, Ok(new));
    assert!(cluster.next_told(other).1.is_ok());
    cluster.expect_same(&[before, forwarded]);
    cluster.stop();
}

/// Stops the leader `old`. Votes and heartbeats pass, but the first entry of the next leader does not. Returns the read
/// indexes that the others get meanwhile, if any.
fn read_indexes_of_a_stuck_successor(cluster: &mut Cluster, old: u64) -> Vec<u64> {
    let others = cluster.others(old);
    others.iter().for_each(|id| cluster.net.clog(*id));
    cluster.stop_member(old);
    cluster.leader_of(&others);
    let read = |id: &u64| {
        let reading = async { tokio::time::timeout(ELECTION / 2, cluster.members[id].handle.read_barrier()).await };
        cluster.runtime.block_on(reading).ok()?.ok()
    };
    others.iter().filter_map(read).collect()
}

/// The old leader may have acknowledged its last entry, although the new one does not know that it is committed.
#[test]
fn a_new_leader_reads_all_entries_of_the_old_one() {
    let mut cluster = Cluster::start(72);
    let old = cluster.leader_of(&[1, 2, 3]);
    let others = cluster.others(old);
    let acknowledged = [cluster.write(old).0];
    cluster.expect_same(&acknowledged);
    others.iter().for_each(|id| cluster.net.cut(*id, old));
    let before = cluster.members[&old].handle.status().last_index;
    cluster.propose(old);
    eventually("the others have it", || {
        others.iter().all(|id| cluster.members[id].handle.status().last_index > before)
    });
    for index in read_indexes_of_a_stuck_successor(&mut cluster, old) {
        assert!(Some(index) > before, "the read index {index} lies before the last entry of the old leader");
    }
    cluster.net.heal();
    eventually("both can read", || others.iter().all(|id| cluster.read(*id).is_ok()));
    cluster.stop();
}

/// The next leader could overwrite that entry, and a starting member would wait for its index until somebody writes.
#[test]
fn a_read_index_names_no_uncommitted_entry() {
    let mut cluster = Cluster::start(71);
    let old = cluster.leader_of(&[1, 2, 3]);
    let others = cluster.others(old);
    let acknowledged = [cluster.write(old).0];
    cluster.expect_same(&acknowledged);
    let indexes = read_indexes_of_a_stuck_successor(&mut cluster, old);
    let committed = || others.iter().map(|id| cluster.members[id].handle.status().committed_index).max().flatten();
    for index in indexes {
        eventually("the read index is committed", || committed() >= Some(index));
    }
    cluster.net.heal();
    eventually("both can read", || others.iter().all(|id| cluster.read(*id).is_ok()));
    cluster.expect_same(&acknowledged);
    cluster.stop();
}
