//! Members whose disks are slow or hang.

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;
use crate::hostile::hello;

/// A cluster in which each sync takes longer by an adjustable duration.
fn start_on_slow_disks(seed: u64, longer: Duration) -> (Cluster, Arc<RwLock<Duration>>) {
    let mut cluster = Cluster::stopped(seed);
    let held = Arc::new(RwLock::new(longer));
    for id in 1..=3 {
        let disk = HeldDisk { disk: Arc::new(cluster.disks[&id].clone()), held: held.clone() };
        cluster.start_member_on(Arc::new(disk), Path::new(DIR), id, State::default());
    }
    (cluster, held)
}

/// Member 1 leads. The disks of the named members can be paused; the others are ordinary.
fn start_led_by_the_first(seed: u64, on_held_disks: &[u64]) -> (Cluster, Arc<RwLock<Duration>>) {
    let mut cluster = Cluster::stopped(seed);
    let held = Arc::new(RwLock::new(Duration::ZERO));
    for id in 1..=3 {
        if on_held_disks.contains(&id) {
            let disk = HeldDisk { disk: Arc::new(cluster.disks[&id].clone()), held: held.clone() };
            cluster.start_member_on(Arc::new(disk), Path::new(DIR), id, State::default());
        } else {
            cluster.start_member(id, State::default());
        }
    }
    cluster.hand_office_to(1);
    (cluster, held)
}

impl Cluster {
    /// Stops the leader, and writes as soon as there is another one.
    fn write_without(&mut self, leader: u64, others: &[u64]) -> u64 {
        self.stop_member(leader);
        let begun = Instant::now();
        let next = self.leader_of(others);
        println!("{next} leads after {:?}", begun.elapsed());
        let (number, _) = self.write(next);
        println!("written after {:?}", begun.elapsed());
        number
    }

    /// Makes this member the leader.
    pub(super) fn hand_office_to(&self, id: u64) {
        let all: Vec<u64> = self.members.keys().copied().collect();
        eventually("it leads", || {
            let leader = self.leader_of(&all);
            if leader != id {
                // Fails if the machine is busy or another member was elected meanwhile.
                let _ = self.runtime.block_on(self.members[&leader].handle.transfer_leader(Some(id)));
            }
            leader == id
        });
    }
}

#[test]
fn members_on_slow_disks_elect_a_leader_and_keep_it() {
    one_of_three_keeps_its_leader(38, |seed| {
        let (mut cluster, _) = start_on_slow_disks(seed, Duration::from_millis(100));
        let leader = cluster.leader_of(&[1, 2, 3]);
        let term = cluster.members[&leader].handle.term();
        let (mut acknowledged, until) = (Vec::new(), Instant::now() + 3 * ELECTION);
        while Instant::now() < until {
            acknowledged.push(cluster.write(leader).0);
        }
        let follows = |member: &Member| knows_leader(member, leader, ELECTION) && member.handle.term() == term;
        let keeps = cluster.members.values().all(follows);
        cluster.expect_same(&acknowledged);
        cluster.stop();
        keeps
    });
}

/// Their answers come too late for a leader lease while they write, but another leader would not get them earlier.
#[test]
fn a_leader_stays_while_the_disks_of_all_others_are_slow() {
    one_of_three_keeps_its_leader(42, stays_while_other_disks_are_slow);
}

fn stays_while_other_disks_are_slow(seed: u64) -> bool {
    let (mut cluster, held) = start_led_by_the_first(seed, &[2, 3]);
    let mut acknowledged = vec![cluster.write(1).0];
    let term = cluster.members[&1].handle.term();
    *held.write().unwrap() = ELECTION * 7 / 10;
    let until = Instant::now() + 10 * ELECTION;
    while Instant::now() < until {
        cluster.propose(1);
        std::thread::sleep(HEARTBEAT / 4);
    }
    *held.write().unwrap() = Duration::ZERO;
    acknowledged.push(cluster.write(1).0);
    cluster.expect_same(&acknowledged);
    let stays = cluster.members.values().all(|member| member.handle.term() == term);
    cluster.stop();
    stays
}

/// A vote takes one or two syncs on each of both disks, one after the other. A candidate has to wait for that.
#[test]
fn a_leader_is_elected_however_long_syncs_take() {
    for (seed, sync) in [(39, ELECTION * 2 / 5), (43, ELECTION * 6 / 5)] {
        let (mut cluster, held) = start_on_slow_disks(seed, Duration::ZERO);
        let leader = cluster.leader_of(&[1, 2, 3]);
        let others = cluster.others(leader);
        let mut acknowledged = vec![cluster.write(others[0]).0];
        cluster.expect_same(&acknowledged);
        *held.write().unwrap() = sync;
        acknowledged.push(cluster.write_without(leader, &others));
        *held.write().unwrap() = Duration::ZERO;
        cluster.expect_same(&acknowledged);
        cluster.stop();
    }
}

/// Whichever of the two campaigns first.
#[test]
fn a_leader_is_elected_though_one_of_the_others_has_a_slow_disk() {
    for (seed, slow) in [(44, 2), (45, 3)] {
        let (mut cluster, held) = start_led_by_the_first(seed, &[slow]);
        let mut acknowledged = vec![cluster.write(1).0];
        cluster.expect_same(&acknowledged);
        *held.write().unwrap() = ELECTION * 6 / 5;
        acknowledged.push(cluster.write_without(1, &[2, 3]));
        *held.write().unwrap() = Duration::ZERO;
        cluster.expect_same(&acknowledged);
        cluster.stop();
    }
}

/// The connections of a leader do not all end at once. A second election would cost two more syncs.
#[test]
fn a_late_end_of_a_connection_starts_no_second_election() {
    const CONTROL: u8 = 2;
    let needs_one_term = |seed| {
        let (mut cluster, held) = start_led_by_the_first(seed, &[2, 3]);
        let acknowledged = [cluster.write(1).0];
        cluster.expect_same(&acknowledged);
        let (mut last_connection, far) = cluster.net.wires(1, 2);
        cluster.members[&2].handle.accept_peer(far);
        cluster.runtime.block_on(async {
            last_connection.write_all(&hello(1, CONTROL, CLUSTER, 1, 2)).await.unwrap();
            last_connection.read_u8().await.expect("the handshake is answered");
        });
        let term = cluster.members[&2].handle.term();
        *held.write().unwrap() = ELECTION * 6 / 5;
        cluster.stop_member(1);
        // Member 2 campaigns first, and is saving its vote by now.
        std::thread::sleep(ELECTION * 2 / 5);
        drop(last_connection);
        let leader = cluster.leader_of(&[2, 3]);
        let terms = cluster.members[&leader].handle.term() - term;
        *held.write().unwrap() = Duration::ZERO;
        cluster.stop();
        terms == 1
    };
    // A pause of the machine may cost one cluster a second election.
    assert!([47, 48, 49].into_iter().any(needs_one_term));
}

/// The two others have voted long before it, and would campaign themselves.
#[test]
fn the_vote_of_a_slow_disk_decides_an_election() {
    let mut cluster = Cluster::stopped_of(46, 5);
    let held = Arc::new(RwLock::new(Duration::ZERO));
    (1..=4).for_each(|id| cluster.start_member(id, State::default()));
    let disk = HeldDisk { disk: Arc::new(cluster.disks[&5].clone()), held: held.clone() };
    cluster.start_member_on(Arc::new(disk), Path::new(DIR), 5, State::default());
    cluster.hand_office_to(1);
    let mut acknowledged = vec![cluster.write(1).0];
    cluster.expect_same(&acknowledged);
    cluster.stop_member(2);
    let term = cluster.members[&5].handle.term();
    *held.write().unwrap() = ELECTION * 6 / 5;
    acknowledged.push(cluster.write_without(1, &[3, 4, 5]));
    let terms = cluster.members[&5].handle.term() - term;
    *held.write().unwrap() = Duration::ZERO;
    cluster.expect_same(&acknowledged);
    cluster.stop();
    assert!(terms <= 3, "it took {terms} elections");
}

/// Reads do not depend on the writes in progress.
#[test]
fn reads_do_not_wait_for_the_disks_of_others() {
    let (mut cluster, held) = start_led_by_the_first(47, &[2, 3]);
    let mut acknowledged = vec![cluster.write(1).0];
    cluster.expect_same(&acknowledged);
    let (hold, before) = (held.write().unwrap(), cluster.members[&2].wal.last());
    acknowledged.push(cluster.propose(1));
    // The entry is in their logs, but not durable.
    eventually("it arrives", || cluster.members[&2].wal.last() != before);
    let read = [1, 2].map(|id| cluster.read(id));
    drop(hold);
    assert!(read.iter().all(Result::is_ok), "{read:?}");
    cluster.expect_same(&acknowledged);
    cluster.stop();
}

/// From time to time the disk of another member has an entry that the leader's disk has not.
#[test]
fn a_leader_stays_while_all_disks_are_equally_slow() {
    one_of_three_keeps_its_leader(54, |seed| {
        let (mut cluster, held) = start_on_slow_disks(seed, Duration::ZERO);
        let leader = cluster.leader_of(&[1, 2, 3]);
        let mut acknowledged = vec![cluster.write(leader).0];
        let term = cluster.members[&leader].handle.term();
        *held.write().unwrap() = ELECTION * 7 / 10;
        let until = Instant::now() + 8 * ELECTION;
        while Instant::now() < until {
            acknowledged.push(cluster.write(leader).0);
            std::thread::sleep(HEARTBEAT);
        }
        *held.write().unwrap() = Duration::ZERO;
        cluster.expect_same(&acknowledged);
        let keeps = cluster.members.values().all(|member| member.handle.term() == term);
        cluster.stop();
        keeps
    });
}

/// Whether the member has had this leader for so long, except for short pauses of a busy machine.
fn knows_leader(member: &Member, leader: u64, time: Duration) -> bool {
    let (begun, mut known) = (Instant::now(), Instant::now());
    while begun.elapsed() < time {
        if member.handle.status().leader == Some(leader) {
            known = Instant::now();
        }
        if known.elapsed() >= ELECTION {
            return false;
        }
        std::thread::sleep(HEARTBEAT / 4);
    }
    true
}

/// Its answers wait for its disk, but contact with the leader does not.
#[test]
fn a_follower_whose_disk_hangs_keeps_its_leader() {
    one_of_three_keeps_its_leader(41, |seed| {
        let (mut cluster, held) = start_led_by_the_first(seed, &[1]);
        cluster.hand_office_to(2);
        let mut acknowledged = vec![cluster.write(1).0];
        cluster.expect_same(&acknowledged);
        let hold = held.write().unwrap();
        acknowledged.push(cluster.write(2).0);
        let keeps = knows_leader(&cluster.members[&1], 2, 3 * ELECTION);
        drop(hold);
        cluster.expect_same(&acknowledged);
        cluster.stop();
        keeps
    });
}

/// The disks of the others may be as slow, or the network.
#[test]
fn a_leader_whose_disk_hangs_stays_if_no_log_is_longer() {
    one_of_three_keeps_its_leader(40, |seed| {
        let (mut cluster, held) = start_led_by_the_first(seed, &[1]);
        let mut acknowledged = vec![cluster.write(1).0];
        cluster.expect_same(&acknowledged);
        let term = cluster.members[&1].handle.term();
        [2, 3].iter().for_each(|id| cluster.net.clog(*id));
        let hold = held.write().unwrap();
        let number = cluster.propose(1);
        // It does not even begin a transfer.
        let (mut leads, until) = (true, Instant::now() + 2 * ELECTION);
        while leads && Instant::now() < until {
            leads = cluster.members[&1].handle.status().leader == Some(1);
            std::thread::sleep(HEARTBEAT / 4);
        }
        drop(hold);
        cluster.net.heal();
        let (told, outcome) = cluster.next_told(1);
        assert_eq!(told, number);
        acknowledged.extend(outcome.is_ok().then_some(number));
        cluster.expect_same(&acknowledged);
        let keeps = leads && outcome.is_ok() && cluster.members[&2].handle.term() == term;
        cluster.stop();
        keeps
    });
}

/// Otherwise a slow disk would look like a slow network.
#[test]
fn round_trips_are_short_though_disks_are_slow() {
    let (mut cluster, held) = start_led_by_the_first(48, &[2, 3]);
    cluster.write(1);
    let sync = ELECTION / 5;
    let shorter = round_trip_bounds().iter().take_while(|bound| **bound < sync).count();
    let count = |cluster: &Cluster| {
        let traffic = cluster.members[&1].handle.peer_traffic();
        let short = traffic.iter().flat_map(|peer| &peer.round_trips[..shorter]).sum::<u64>();
        (short, traffic.iter().flat_map(|peer| &peer.round_trips).sum::<u64>())
    };
    *held.write().unwrap() = sync;
    let (before, mut since) = (count(&cluster), (0, 0));
    eventually("enough round trips", || {
        // There is always an entry that the answer to a heartbeat would have to wait for.
        cluster.propose(1);
        std::thread::sleep(HEARTBEAT / 4);
        let now = count(&cluster);
        since = (now.0 - before.0, now.1 - before.1);
        since.1 >= 20
    });
    *held.write().unwrap() = Duration::ZERO;
    let (short, all) = since;
    assert!(2 * short > all, "{short} of {all} took less than a sync");
    cluster.stop();
}

/// The winner needs its vote, which would have to be saved on the same disk. Reads need no disk.
#[test]
fn a_leader_whose_disk_hangs_stays_if_nobody_else_can_win() {
    // A long pause of the machine may still end a leadership.
    retry::in_time(3, "a time-out has cost the leader its leadership", |n| stays_while_its_vote_is_needed(50 + n));
}

fn stays_while_its_vote_is_needed(seed: u64) -> bool {
    let (mut cluster, held) = start_led_by_the_first(seed, &[1]);
    let mut acknowledged = vec![cluster.write(1).0];
    let term = cluster.members[&1].handle.term();
    cluster.stop_member(3);
    let hold = held.write().unwrap();
    cluster.propose(2);
    std::thread::sleep(2 * ELECTION);
    let is_read = is_served(&cluster.read(2));
    drop(hold);
    acknowledged.push(cluster.write(2).0);
    cluster.expect_same(&acknowledged);
    let stays = cluster.members.values().all(|member| member.handle.term() == term);
    cluster.stop();
    is_read && stays
}

/// The missing entries may be on the disk that hangs, and nothing could be committed before it continues.
#[test]
fn a_member_that_is_behind_does_not_prevent_a_transfer() {
    let (mut cluster, held) = start_led_by_the_first(53, &[1]);
    let mut acknowledged = vec![cluster.write(1).0];
    cluster.expect_same(&acknowledged);
    cluster.net.clog(3);
    acknowledged.push(cluster.write(1).0);
    let hold = held.write().unwrap();
    cluster.propose(1);
    eventually("the one that has everything leads", || cluster.members[&2].handle.status().is_leader);
    drop(hold);
    cluster.net.heal();
    acknowledged.push(cluster.write(1).0);
    cluster.expect_same(&acknowledged);
    cluster.stop();
}
