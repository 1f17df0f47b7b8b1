//! Which leaders are replaced, and which are not.

use super::*;

#[test]
fn a_leader_whose_process_ends_is_replaced_at_once() {
    let mut cluster = Cluster::start(13);
    let (mut acknowledged, mut quick) = (Vec::new(), 0);
    // If both followers campaign at the same moment, only the election timeout helps.
    for _ in 0..6 {
        let leader = cluster.leader_of(&[1, 2, 3]);
        let others = cluster.others(leader);
        acknowledged.push(cluster.write(others[0]).0);
        cluster.expect_same(&acknowledged);
        let begun = Instant::now();
        let state = cluster.stop_member(leader);
        let stopped = begun.elapsed();
        let next = cluster.leader_of(&others);
        acknowledged.push(cluster.write(next).0);
        let took = begun.elapsed();
        println!("stopped after {stopped:?}, written after {took:?}");
        // No follower replaces a silent leader so early.
        if took < ELECTION * 13 / 20 {
            quick += 1;
        } else {
            retry::report(&retry::this_test(), &format!("the next leader wrote only after {took:?}"));
        }
        cluster.start_member(leader, state);
        acknowledged.push(cluster.write(leader).0);
        if quick == 3 {
            break;
        }
    }
    assert_eq!(quick, 3, "so many of six were replaced before a time-out");
    cluster.expect_same(&acknowledged);
    cluster.stop();
}

#[test]
fn a_leader_that_one_member_takes_for_dead_stays() {
    one_of_three_keeps_its_leader(14, |seed| {
        let mut cluster = Cluster::start(seed);
        let leader = cluster.leader_of(&[1, 2, 3]);
        let others = cluster.others(leader);
        let mut acknowledged = vec![cluster.write(others[0]).0];
        let term = cluster.members[&leader].handle.term();
        let dialed = cluster.net.dialed();
        cluster.net.break_between(leader, others[0]);
        let (mut leads, give_up) = (true, Instant::now() + 3 * ELECTION);
        while leads && Instant::now() < give_up {
            let written = [leader, others[1]].map(|id| cluster.write_in_term(id, term));
            leads = written.iter().all(Option::is_some);
            acknowledged.extend(written.into_iter().flatten());
            std::thread::sleep(ELECTION / 20);
        }
        assert!(!leads || cluster.net.dialed() > dialed, "somebody tried to reach the other");
        cluster.net.heal();
        acknowledged.push(cluster.write(others[0]).0);
        cluster.expect_same(&acknowledged);
        let keeps = leads && cluster.has_kept(leader, term);
        cluster.stop();
        keeps
    });
}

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
    assert!(begun.elapsed() < 20 * ELECTION);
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

/// One heartbeat is enough before the election timeout.
#[test]
fn a_leader_that_was_held_up_for_a_moment_stays() {
    // A busy machine may take longer.
    retry::in_time(5, "the leader was held up until it was replaced", |n| stays_after_a_moment(44 + n));
}

fn stays_after_a_moment(seed: u64) -> bool {
    let mut cluster = Cluster::start(seed);
    let leader = cluster.leader_of(&[1, 2, 3]);
    let acknowledged = vec![cluster.write(leader).0];
    cluster.expect_same(&acknowledged);
    let term = cluster.members[&leader].handle.term();
    // Longer than a leader lease.
    let held_up = Box::pin(async { std::thread::sleep(ELECTION * 68 / 100) });
    cluster.members[&leader].handle.spawn_io(held_up);
    std::thread::sleep(3 * ELECTION);
    let stays = cluster.has_kept(leader, term);
    cluster.stop();
    stays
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
    assert!(begun.elapsed() < 5 * ELECTION);
    let new = cluster.leader_of(&others);
    acknowledged.extend([cluster.write(new).0, cluster.write(others[0]).0]);
    cluster.net.heal();
    acknowledged.push(cluster.write(old).0);
    cluster.expect_same(&acknowledged);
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
        assert!(begun.elapsed() < 10 * ELECTION, "nobody replaces it");
    }
    println!("replaced after {:?}", begun.elapsed());
    cluster.net.heal();
    cluster.stop();
}

/// A member that has doubted the leader for a moment protects it again after the next contact.
#[test]
fn a_short_doubt_costs_the_leader_nothing_later() {
    one_of_three_keeps_its_leader(23, |seed| {
        let mut cluster = Cluster::start(seed);
        let leader = cluster.leader_of(&[1, 2, 3]);
        let [doubter, deaf] = cluster.others(leader);
        let acknowledged = vec![cluster.write(deaf).0];
        let term = cluster.members[&leader].handle.term();
        cluster.net.break_between(leader, doubter);
        std::thread::sleep(ELECTION);
        cluster.net.heal();
        let is_back = cluster.leader_of(&[1, 2, 3]) == leader;
        cluster.expect_same(&acknowledged);
        cluster.net.cut(leader, deaf);
        std::thread::sleep(4 * ELECTION);
        // A single member without contact replaces no leader.
        let keeps = is_back && cluster.members[&doubter].handle.term() == term;
        cluster.net.heal();
        cluster.stop();
        keeps
    });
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
    for _ in 0..2000 {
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

/// It would refuse, and there would be no leader until the next election.
#[test]
fn leadership_is_not_handed_to_a_member_that_is_behind() {
    // A pause of the machine may end a leadership at any time.
    retry::in_time(3, "a time-out has cost the leader its leadership", |n| stays_until_the_next_has_caught_up(50 + n));
}

fn stays_until_the_next_has_caught_up(seed: u64) -> bool {
    let mut cluster = Cluster::start(seed);
    let leader = cluster.leader_of(&[1, 2, 3]);
    let [behind, other] = cluster.others(leader);
    cluster.write(behind);
    cluster.net.clog(behind);
    cluster.write(leader);
    let handle = cluster.members[&leader].handle.clone();
    let transfer = || cluster.runtime.block_on(handle.transfer_leader(Some(behind)));
    let term = handle.term();
    let stays = is_timed_out(transfer()) && (cluster.leader_of(&[leader, other]), handle.term()) == (leader, term);
    cluster.net.heal();
    let goes = transfer() == Ok(behind);
    cluster.stop();
    stays && goes
}

#[test]
fn a_transfer_ends_at_once_when_another_member_is_elected() {
    // A long pause of the machine may still cause a timeout.
    retry::in_time(3, "the transfer timed out", |n| says_that_another_one_leads(60 + n));
}

fn says_that_another_one_leads(seed: u64) -> bool {
    let mut cluster = Cluster::start(seed);
    let leader = cluster.leader_of(&[1, 2, 3]);
    let [behind, other] = cluster.others(leader);
    cluster.write(behind);
    cluster.net.clog(behind);
    cluster.write(leader);
    let handle = cluster.members[&leader].handle.clone();
    let transfers = async { tokio::join!(handle.transfer_leader(Some(behind)), handle.transfer_leader(Some(other))) };
    let (waited, handed_over) = cluster.runtime.block_on(transfers);
    cluster.net.heal();
    cluster.stop();
    !is_timed_out(waited) && handed_over == Ok(other)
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
