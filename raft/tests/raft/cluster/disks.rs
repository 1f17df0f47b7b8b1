//! Members whose disks are slow or hang.

use std::sync::RwLock;

use daymark_test_support::in_time;

use super::*;
use crate::faults::HeldDisk;

/// A cluster in which each sync takes longer by an adjustable duration.
fn start_on_slow_disks(seed: u64) -> (Cluster, Arc<RwLock<Duration>>) {
    let mut cluster = Cluster::stopped(seed);
    let held = Arc::new(RwLock::new(Duration::ZERO));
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
    fn hand_office_to(&self, id: u64) {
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

/// A vote takes one or two syncs on each of both disks, one after the other. A candidate has to wait for that.
#[test]
fn a_leader_is_elected_however_long_syncs_take() {
    for (seed, sync) in [(39, ELECTION * 2 / 5), (43, ELECTION * 6 / 5)] {
        let (mut cluster, held) = start_on_slow_disks(seed);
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
    in_time(1, &format!("{short} of {all} took less than a sync"), |_| 2 * short > all);
    cluster.stop();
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
