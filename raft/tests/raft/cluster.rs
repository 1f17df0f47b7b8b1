//! Three members in one process, on simulated disks and a network with switches. They elect, replicate and forward, and
//! survive a lost leader and cut connections without losing anything that was acknowledged.

mod disks;
mod removed;
mod replaced;
mod traffic;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, mpsc};
use std::time::{Duration, Instant};

use bytes::Bytes;
use daymark_raft::{
    Bootstrap, CallError, CallReply, Calls, CommandBatch, End, Handle, MemberChange, MemberInfo, PeerOptions,
    PeerTraffic, ProposeError, RaftOptions, TransferError, ask, limits, round_trip_bounds,
};
use daymark_storage::LogId;
use daymark_storage::codec::u64_at;
use daymark_storage::disk::Disk;
use daymark_storage::sim_disk::SimDisk;
use daymark_storage::wal::{Identity, Wal, WalOptions};
use daymark_test_support::time_limit;

use crate::net::Net;
use crate::support::{
    Client, Contents, ELECTION, HANDED_BACK, HEARTBEAT, State, Told, WAIT_TIMEOUT, eventually, open_log,
};

const CLUSTER: u64 = 0xc1;
const DIR: &str = "/member/wal";

/// Answers calls with their request, or later. Knows the removed members.
#[derive(Default)]
struct Echo {
    removed: Mutex<Vec<u64>>,
    /// Calls that are not answered yet.
    open: Mutex<Vec<CallReply>>,
    /// Refuses forwarded batches while this log has no space.
    log: OnceLock<Wal>,
    /// Refuses all forwarded batches.
    is_full: AtomicBool,
}

impl Calls for Echo {
    fn serve(&self, from: u64, request: Bytes, reply: CallReply) {
        match &request[..] {
            b"hold" => self.open.lock().unwrap().push(reply),
            b"drop" => drop(reply),
            _ => reply.send([&from.to_le_bytes()[..], &request].concat().into()),
        }
    }
    fn ask(&self, request: Bytes, reply: CallReply) {
        reply.send([b"asked ", &request[..]].concat().into());
    }
    fn is_removed(&self, member_id: u64) -> bool {
        self.removed.lock().unwrap().contains(&member_id)
    }
    fn has_disk_space_for(&self, _commands: Bytes) -> bool {
        !self.is_full.load(Ordering::Relaxed) && self.log.get().is_none_or(|log| log.check_space().is_ok())
    }
}

struct Member {
    id: u64,
    handle: Handle,
    wal: Wal,
    worker: Option<std::thread::JoinHandle<()>>,
    state: State,
    fatal: mpsc::Receiver<String>,
    clients: mpsc::Sender<Told>,
    told: mpsc::Receiver<Told>,
    calls: Arc<Echo>,
}

struct Cluster {
    net: Net,
    disks: BTreeMap<u64, SimDisk>,
    members: BTreeMap<u64, Member>,
    runtime: tokio::runtime::Runtime,
    next: u64,
}

impl Cluster {
    fn start(seed: u64) -> Self {
        let mut cluster = Self::stopped(seed);
        (1..=3).for_each(|id| cluster.start_member(id, State::default()));
        cluster
    }

    fn stopped(seed: u64) -> Self {
        Self::stopped_of(seed, 3)
    }

    fn stopped_of(seed: u64, members: u64) -> Self {
        println!("seed {seed}");
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let disks = (1..=members).map(|id| (id, SimDisk::new(seed + id))).collect();
        Self { net: Net::default(), disks, members: BTreeMap::new(), runtime, next: 0 }
    }

    fn start_member(&mut self, id: u64, state: State) {
        let disk = Arc::new(self.disks[&id].clone());
        self.start_member_on(disk, Path::new(DIR), id, state);
    }

    fn start_member_on(&mut self, disk: Arc<dyn Disk>, dir: &Path, id: u64, state: State) {
        let identity = Identity { cluster_id: CLUSTER, member_id: id };
        let options = WalOptions { segment_bytes: 1 << 20, ..WalOptions::new(dir, identity) };
        let (wal, worker, recovered) = open_log(disk, options);
        let founder = |id| MemberInfo {
            id,
            name: format!("m{id}"),
            peer_urls: vec![format!("memory://{id}")],
            client_urls: vec![],
            is_learner: false,
            is_replica: false,
            has_vote: true,
        };
        let calls = Arc::new(Echo::default());
        let options = RaftOptions {
            identity,
            wal: wal.clone(),
            heartbeat: HEARTBEAT,
            election: ELECTION,
            queue_bytes: daymark_raft::limits::QUEUE_BYTES_MAX,
            bootstrap: Bootstrap::from_recovered(
                &recovered,
                Bootstrap::New { members: self.disks.keys().copied().map(founder).collect() },
            ),
            applied: state.progress.clone(),
            peers: PeerOptions { dialer: self.net.dialer(id), calls: calls.clone(), version: "test".into() },
            snapshots: None,
        };
        let (fatal_out, fatal) = mpsc::channel();
        let on_end = Box::new(move |end: End| drop(fatal_out.send(end.to_string())));
        let handle = daymark_raft::start(options, Box::new(state.clone()), on_end).unwrap();
        self.net.join(id, handle.clone());
        let (clients, told) = mpsc::channel();
        let worker = Some(worker);
        self.members.insert(id, Member { id, handle, wal, worker, state, fatal, clients, told, calls });
    }

    /// Stops a member. Its disk stays, and its state loses what was not flushed.
    fn stop_member(&mut self, id: u64) -> State {
        let mut member = self.members.remove(&id).unwrap();
        self.net.leave(id);
        self.runtime.block_on(async {
            tokio::time::timeout(WAIT_TIMEOUT, member.handle.stop()).await.expect("stops in time");
        });
        member.worker.take().unwrap().join().unwrap();
        member.state.after_crash()
    }

    /// The leader that all of these members know.
    fn leader_of(&self, ids: &[u64]) -> u64 {
        let mut leader = None;
        eventually("a leader that all know", || {
            let mut known = ids.iter().map(|id| self.members[id].handle.status().leader);
            let first = known.next().flatten();
            leader = first.filter(|id| ids.contains(id) && known.all(|other| other == first));
            leader.is_some()
        });
        leader.unwrap()
    }

    fn others(&self, id: u64) -> [u64; 2] {
        let others: Vec<u64> = (1..=3).filter(|other| *other != id).collect();
        others.try_into().unwrap()
    }

    fn propose(&mut self, id: u64) -> u64 {
        self.propose_bytes(id, 8)
    }

    fn propose_bytes(&mut self, id: u64, bytes: usize) -> u64 {
        let number = self.next;
        self.next += 1;
        let member = &self.members[&id];
        let mut payload = number.to_le_bytes().to_vec();
        payload.resize(bytes, number as u8);
        let waiter = Box::new(Client { number, tell: member.clients.clone() });
        member.handle.propose(CommandBatch::copy_of(&payload, waiter));
        number
    }

    fn next_told(&self, id: u64) -> Told {
        self.members[&id].told.recv_timeout(WAIT_TIMEOUT).expect("somebody is told in time")
    }

    /// Proposes on a member until a batch is applied there. Skips results of earlier batches.
    fn write(&mut self, id: u64) -> (u64, LogId) {
        let give_up = Instant::now() + WAIT_TIMEOUT;
        loop {
            let number = self.propose(id);
            loop {
                let (told, outcome) = self.next_told(id);
                match outcome {
                    Ok(entry) if told == number => return (number, entry),
                    Err(_) if told == number => break,
                    _ => {}
                }
            }
            assert!(Instant::now() < give_up, "nothing can be written on member {id}");
        }
    }

    fn read(&self, id: u64) -> Result<u64, ProposeError> {
        let handle = &self.members[&id].handle;
        self.runtime
            .block_on(async { tokio::time::timeout(WAIT_TIMEOUT, handle.read_barrier()).await.expect("in time") })
    }

    fn numbers(&self, id: u64) -> Vec<u64> {
        self.members[&id].state.payloads().iter().map(|bytes| u64_at(bytes, 0)).collect()
    }

    /// Waits until all members have applied the same entries, including these.
    fn expect_same(&self, acknowledged: &[u64]) {
        let ids: Vec<u64> = self.members.keys().copied().collect();
        let mut states = Vec::new();
        eventually("all members have the same", || {
            // Compares copies, because the members may still apply entries.
            states = ids.iter().map(|id| self.members[id].state.volatile()).collect();
            let last: Vec<_> = states.iter().map(|state| state.applied.id).collect();
            let reached = last[0].map(|id| id.index);
            reached.is_some()
                && last.iter().all(|id| *id == last[0])
                && ids.iter().any(|id| self.members[id].handle.status().last_index == reached)
        });
        let numbers = |state: &Contents| state.commands.iter().map(|(_, bytes)| u64_at(bytes, 0)).collect::<Vec<_>>();
        let all = numbers(&states[0]);
        for (id, state) in ids.iter().zip(&states) {
            assert_eq!(numbers(state), all, "member {id}");
            assert!(self.members[id].fatal.try_recv().is_err());
        }
        assert!(acknowledged.iter().all(|number| all.contains(number)), "what was acknowledged is there");
        let mut once = all.clone();
        once.sort_unstable();
        once.dedup();
        assert_eq!(once.len(), all.len(), "each once");
    }

    fn stop(mut self) {
        for id in self.members.keys().copied().collect::<Vec<_>>() {
            self.stop_member(id);
        }
    }
}

#[test]
fn three_members_elect_replicate_and_all_take_requests() {
    let mut cluster = Cluster::start(1);
    let leader = cluster.leader_of(&[1, 2, 3]);
    for member in cluster.members.values() {
        let ready =
            cluster.runtime.block_on(async { tokio::time::timeout(WAIT_TIMEOUT, member.handle.wait_ready()).await });
        ready.expect("ready in time").unwrap();
        assert_eq!(*member.handle.status().voters, [1, 2, 3]);
        assert_eq!(member.handle.read_barrier_now(), None, "not alone");
    }
    let mut acknowledged = Vec::new();
    for id in [1, 2, 3] {
        let numbers: Vec<u64> = (0..200).map(|_| cluster.propose(id)).collect();
        let mut last = None;
        for number in numbers {
            let (told, outcome) = cluster.next_told(id);
            let entry = outcome.unwrap();
            assert_eq!(told, number, "answered in order by the own apply of member {id}");
            assert!(Some(entry) > last);
            last = Some(entry);
            acknowledged.push(number);
        }
        for reader in [1, 2, 3] {
            let index = cluster.read(reader).unwrap();
            assert!(index >= last.unwrap().index, "a read on {reader} sees what was written on {id}");
        }
    }
    cluster.expect_same(&acknowledged);
    let terms: Vec<u64> = cluster.members.values().map(|member| member.handle.term()).collect();
    assert!(terms.iter().all(|term| *term == terms[0]));
    let status = cluster.members[&leader].handle.status();
    assert!(status.is_leader);
    for (id, member) in &cluster.members {
        let leads_in = (*id == leader).then_some(terms[0]);
        eventually("each knows whether it leads", || member.handle.leading_term() == leads_in);
    }
    let wal = &cluster.members[&leader].wal;
    assert!(wal.is_in_memory(wal.last().unwrap().index), "for those who may not have it yet");
    cluster.stop();
}

/// A member checks only its own disk before it forwards a batch. An append that finds no space would stop the leader.
#[test]
fn a_leader_with_a_full_disk_refuses_forwarded_batches() {
    let mut cluster = Cluster::start(37);
    let leader = cluster.leader_of(&[1, 2, 3]);
    let other = cluster.others(leader)[0];
    let (log, disk) = (cluster.members[&leader].wal.clone(), cluster.disks[&leader].clone());
    assert!(cluster.members[&leader].calls.log.set(log.clone()).is_ok());
    disk.set_capacity(disk.contents().values().map(|file| file.len() as u64).sum());
    // In the middle of a segment the log wants the next one, for which there is no space.
    let mut taken = Vec::new();
    let refused = loop {
        let number = cluster.propose_bytes(other, 20_000);
        match cluster.next_told(other).1 {
            Ok(_) => taken.push(number),
            Err(why) => break why,
        }
        // Behind the middle. If the segment were full before the log notices this, the leader would have to stop.
        if taken.len() == 30 {
            eventually("the full disk is noticed", || log.check_space().is_err());
        }
    };
    assert_eq!(refused, ProposeError::DiskFull);
    for _ in 0..100 {
        cluster.propose_bytes(other, 20_000);
    }
    (0..100).for_each(|_| assert_eq!(cluster.next_told(other).1, Err(ProposeError::DiskFull)));
    assert_eq!(cluster.leader_of(&[1, 2, 3]), leader);

    disk.set_capacity(u64::MAX);
    eventually("the log has space again", || log.check_space().is_ok());
    let last = cluster.write(other).0;
    cluster.expect_same(&[taken, vec![last]].concat());
    cluster.stop();
}

#[test]
fn the_loss_of_a_leader_costs_an_election_and_nothing_else() {
    let mut cluster = Cluster::start(3);
    let first = cluster.leader_of(&[1, 2, 3]);
    let others = cluster.others(first);
    let mut acknowledged = vec![cluster.write(first).0, cluster.write(others[0]).0];
    let term = cluster.members[&others[0]].handle.term();
    let state = cluster.stop_member(first);

    // Proposed without a leader, so the batch is held.
    let held = cluster.propose(others[0]);
    let (told, outcome) = cluster.next_told(others[0]);
    assert_eq!(told, held);
    match outcome {
        Ok(_) => acknowledged.push(held),
        Err(why) => assert_eq!(why, HANDED_BACK, "it may have been given to the one that stopped"),
    }
    let second = cluster.leader_of(&others);
    assert!(cluster.members[&second].handle.term() > term);
    acknowledged.push(cluster.write(others[1]).0);
    cluster.start_member(first, state);
    acknowledged.push(cluster.write(first).0);
    cluster.expect_same(&acknowledged);
    assert_eq!(cluster.leader_of(&[1, 2, 3]), second, "who comes back does not disturb");
    cluster.stop();
}

/// After a suspension a leader finds old answers in its sockets. They prove nothing about a read that began later.
#[test]
fn answers_from_before_a_read_do_not_confirm_it() {
    let mut cluster = Cluster::start(15);
    let leader = cluster.leader_of(&[1, 2, 3]);
    let others = cluster.others(leader);
    let mut acknowledged = vec![cluster.write(leader).0];
    cluster.expect_same(&acknowledged);

    others.iter().for_each(|other| cluster.net.cut(*other, leader));
    let before = cluster.members[&leader].handle.status().last_index;
    acknowledged.push(cluster.propose(leader));
    let last_index = |id: &u64| cluster.members[id].handle.status().last_index;
    eventually("the others have it", || others.iter().all(|id| last_index(id) > before));
    // From now on nothing arrives that the leader sends.
    others.iter().for_each(|other| cluster.net.cut(leader, *other));
    let handle = cluster.members[&leader].handle.clone();
    // The runtime of the cluster runs only while something waits in it.
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let read = std::thread::spawn(move || runtime.block_on(handle.read_barrier()));
    std::thread::sleep(HEARTBEAT / 2);
    // The first answer commits the entry, and the leader would tell the others.
    for other in others {
        cluster.net.mend(other, leader);
        std::thread::sleep(HEARTBEAT / 2);
    }
    assert!(!read.is_finished(), "nobody has heard of this read");
    cluster.net.heal();
    read.join().expect("no panic").expect("confirmed");
    cluster.expect_same(&acknowledged);
    cluster.stop();
}

#[test]
fn requests_do_not_wait_for_a_deposed_leader() {
    let mut cluster = Cluster::start(15);
    let old = cluster.leader_of(&[1, 2, 3]);
    let others = cluster.others(old);
    let mut acknowledged: Vec<u64> = others.iter().map(|other| cluster.write(*other).0).collect();
    others.iter().for_each(|other| cluster.net.cut_both(old, *other));
    // A request is always on its way to the leader, and on a new connection once the old one is closed.
    let new = loop {
        for other in others {
            cluster.propose(other);
        }
        std::thread::sleep(ELECTION / 40);
        let known = others.map(|other| cluster.members[&other].handle.status().leader);
        if known[0] == known[1] && known[0].is_some_and(|leader| leader != old) {
            break known[0].unwrap();
        }
    };
    let begun = Instant::now();
    acknowledged.extend(others.iter().map(|other| cluster.write(*other).0));
    let took = begun.elapsed();
    println!("{new} leads, written after {took:?}");
    assert!(
        took < time_limit(ELECTION),
        "two election time-outs, as a connection may take, are not waited for: {took:?}"
    );
    cluster.net.heal();
    cluster.expect_same(&acknowledged);
    cluster.stop();
}

#[test]
fn a_leader_without_a_quorum_knows_it_and_is_replaced() {
    let mut cluster = Cluster::start(4);
    // On a busy machine, the first leader may be replaced while the members start.
    let mut acknowledged = vec![cluster.write(1).0];
    cluster.expect_same(&acknowledged);
    let old = cluster.leader_of(&[1, 2, 3]);
    let others = cluster.others(old);
    let applied = cluster.members[&old].state.payloads().len();
    others.iter().for_each(|other| cluster.net.cut_both(old, *other));
    let lost = cluster.propose(old);
    let begun = Instant::now();
    eventually("the old leader knows", || cluster.members[&old].handle.status().leader.is_none());
    println!("noticed after {:?}", begun.elapsed());
    assert!(!cluster.members[&old].handle.status().is_leader);
    assert_eq!(cluster.members[&old].handle.leading_term(), None);
    let new = cluster.leader_of(&others);
    acknowledged.extend([cluster.write(new).0, cluster.write(others[0]).0]);
    assert_eq!(cluster.members[&old].state.payloads().len(), applied, "the minority applies nothing");

    cluster.net.heal();
    assert_eq!(cluster.leader_of(&[1, 2, 3]), new);
    let (told, outcome) = cluster.next_told(old);
    assert_eq!((told, outcome), (lost, Err(HANDED_BACK)));
    acknowledged.push(cluster.write(old).0);
    cluster.expect_same(&acknowledged);
    assert!(!cluster.numbers(old).contains(&lost), "it never was in a quorum");
    cluster.stop();
}

/// The old leader does not know that the others have its last entry. The next leader commits it.
#[test]
fn a_write_that_outlives_its_leader_is_answered() {
    let mut cluster = Cluster::start(26);
    let old = cluster.leader_of(&[1, 2, 3]);
    let others = cluster.others(old);
    let mut acknowledged = vec![cluster.write(old).0];
    cluster.expect_same(&acknowledged);

    others.iter().for_each(|other| cluster.net.cut(*other, old));
    let before = cluster.members[&old].handle.status().last_index;
    let survivor = cluster.propose(old);
    let last_index = |id: &u64| cluster.members[id].handle.status().last_index;
    eventually("the others have it", || others.iter().all(|id| last_index(id) > before));
    others.iter().for_each(|other| cluster.net.cut(old, *other));
    let new = cluster.leader_of(&others);
    acknowledged.push(cluster.write(new).0);
    cluster.net.heal();
    let (told, outcome) = cluster.next_told(old);
    assert_eq!((told, outcome.is_ok()), (survivor, true), "{outcome:?}");
    acknowledged.push(survivor);
    cluster.expect_same(&acknowledged);
    cluster.stop();
}

#[test]
fn a_leader_that_is_lost_and_comes_back_counts_as_a_change() {
    let mut cluster = Cluster::start(19);
    let leader = cluster.leader_of(&[1, 2, 3]);
    let [away, stays] = cluster.others(leader);
    cluster.write(away);
    let status = |cluster: &Cluster| cluster.members[&away].handle.status();
    let seen = status(&cluster).leader_changes_seen;
    for _ in 0..2 {
        cluster.net.cut_both(away, leader);
        cluster.net.cut_both(away, stays);
        eventually("it gives the leader up", || status(&cluster).leader.is_none());
        cluster.net.heal();
        eventually("it hears the leader again", || status(&cluster).leader == Some(leader));
        assert!(status(&cluster).leader_came_back);
    }
    assert_eq!(status(&cluster).leader_changes_seen, seen + 2);
    cluster.stop();
}

/// The round trips are too long for a leader, although the connections work.
#[test]
fn late_answers_count_as_round_trips_not_as_failures() {
    let cluster = Cluster::start(20);
    let leader = cluster.leader_of(&[1, 2, 3]);
    let traffic = || cluster.members[&leader].handle.peer_traffic();
    eventually("pings are answered", || traffic().iter().all(|peer| !peer.round_trip_sum.is_zero()));
    let before = traffic();
    let one_way = ELECTION * 7 / 20;
    cluster.net.delay(one_way);
    let slow = round_trip_bounds().iter().position(|bound| *bound >= 2 * one_way).unwrap();
    let late = |peer: &PeerTraffic| peer.round_trips[slow..].iter().sum::<u64>();
    eventually("late answers", || traffic().iter().zip(&before).all(|(peer, before)| late(peer) > late(before)));
    for (peer, before) in traffic().iter().zip(&before) {
        assert_eq!((peer.sent_failures, peer.losses), (before.sent_failures, before.losses), "{peer:?}");
    }
    cluster.net.delay(Duration::ZERO);
    cluster.stop();
}

#[test]
fn a_batch_on_a_lost_connection_is_soon_handed_back() {
    let mut cluster = Cluster::start(15);
    let leader = cluster.leader_of(&[1, 2, 3]);
    let [follower, other] = cluster.others(leader);
    let mut acknowledged = vec![cluster.write(follower).0];
    let term = cluster.members[&leader].handle.term();
    // What it sends gets stuck. Then the connection breaks, and everything on it is lost.
    cluster.net.cut(follower, leader);
    let lost = cluster.propose(follower);
    // Two calls to itself show that its thread has taken the batch.
    for _ in 0..2 {
        cluster.runtime.block_on(cluster.members[&follower].handle.call(follower, Bytes::new(), WAIT_TIMEOUT)).unwrap();
    }
    std::thread::sleep(HEARTBEAT);
    cluster.net.break_between(follower, leader);
    // The leader has to find the connection broken, or it would read the batch once the network has healed.
    for _ in 0..2 {
        cluster.runtime.block_on(cluster.members[&leader].handle.call(leader, Bytes::new(), WAIT_TIMEOUT)).unwrap();
    }
    let is_connected = |peer: &PeerTraffic| peer.member_id == leader && peer.open > 0;
    eventually("it notices", || !cluster.members[&follower].handle.peer_traffic().iter().any(is_connected));
    cluster.net.heal();
    let begun = Instant::now();
    assert_eq!(cluster.next_told(follower), (lost, Err(HANDED_BACK)));
    println!("told {:?} after the connection was lost", begun.elapsed());
    assert!(begun.elapsed() < time_limit(ELECTION), "not by a time-out");
    acknowledged.extend([cluster.write(follower).0, cluster.write(other).0]);
    assert_eq!(cluster.leader_of(&[1, 2, 3]), leader, "the leader has stayed");
    assert_eq!(cluster.members[&leader].handle.term(), term);
    cluster.expect_same(&acknowledged);
    assert!(!cluster.numbers(leader).contains(&lost), "nothing is sent again");
    cluster.stop();
}

#[test]
fn a_cluster_without_quorum_answers_nothing_and_recovers() {
    let mut cluster = Cluster::start(9);
    let leader = cluster.leader_of(&[1, 2, 3]);
    let before = cluster.write(leader).0;
    let others = cluster.others(leader);
    let states: Vec<State> = others.iter().map(|id| cluster.stop_member(*id)).collect();
    eventually("it knows", || cluster.members[&leader].handle.status().leader.is_none());
    let held = cluster.propose(leader);
    assert!(cluster.members[&leader].told.recv_timeout(2 * ELECTION).is_err(), "held, not refused and not applied");
    for (id, state) in others.into_iter().zip(states) {
        cluster.start_member(id, state);
    }
    let (told, outcome) = cluster.next_told(leader);
    assert_eq!((told, outcome.is_ok()), (held, true), "brought to the next leader");
    cluster.expect_same(&[before, held]);
    cluster.stop();
}

#[test]
fn writes_continue_after_a_leader_transfer() {
    let mut cluster = Cluster::start(10);
    let old = cluster.leader_of(&[1, 2, 3]);
    let [to, other] = cluster.others(old);
    let mut acknowledged = vec![cluster.write(other).0];
    let transfer = |cluster: &Cluster, id: u64, to: Option<u64>| {
        cluster.runtime.block_on(cluster.members[&id].handle.transfer_leader(to))
    };
    assert_eq!(transfer(&cluster, other, Some(to)), Err(TransferError::NotLeader));
    assert_eq!(transfer(&cluster, old, Some(99)), Err(TransferError::NotVoter { member_id: 99 }));
    assert_eq!(transfer(&cluster, old, Some(old)), Ok(old));
    std::thread::sleep(2 * ELECTION);
    let begun = Instant::now();
    assert_eq!(transfer(&cluster, old, Some(to)), Ok(to));
    println!("handed over in {:?}", begun.elapsed());
    assert!(begun.elapsed() < time_limit(ELECTION), "without waiting for a time-out");
    assert_eq!(cluster.leader_of(&[1, 2, 3]), to);
    eventually("the new leader knows that the others have been there", || {
        let answering_for = |id| cluster.members[&to].handle.answering_for(id);
        [old, other].iter().all(|id| answering_for(*id).is_some_and(|time| time > begun.elapsed() + ELECTION))
    });
    acknowledged.extend([cluster.write(old).0, cluster.write(to).0, cluster.write(other).0]);
    let chosen = transfer(&cluster, to, None).unwrap();
    assert_ne!(chosen, to);
    assert_eq!(cluster.leader_of(&[1, 2, 3]), chosen);
    acknowledged.push(cluster.write(to).0);
    cluster.expect_same(&acknowledged);
    cluster.stop();
}

#[test]
fn a_dead_member_is_dialed_with_pauses_and_found_again() {
    let mut cluster = Cluster::start(13);
    let leader = cluster.leader_of(&[1, 2, 3]);
    let dead = cluster.others(leader)[0];
    let state = cluster.stop_member(dead);
    std::thread::sleep(2 * ELECTION);
    let before = cluster.net.dialed();
    std::thread::sleep(5 * ELECTION);
    let dialed = cluster.net.dialed() - before;
    // The leader always needs two kinds of connection, the other follower needs one. Their pauses are half an election
    // timeout to a whole one.
    assert!((4..=36).contains(&dialed), "dialed {dialed} times");
    cluster.start_member(dead, state);
    let written = cluster.write(dead).0;
    cluster.expect_same(&[written]);
    let traffic = || {
        let traffic = cluster.members[&leader].handle.peer_traffic();
        traffic.into_iter().find(|traffic| traffic.member_id == dead).unwrap()
    };
    let of_dead = traffic();
    assert!(of_dead.open > 0 && of_dead.losses >= 1 && of_dead.sent_failures > 0 && of_dead.sent_bytes > 0);
    eventually("a ping is answered", || traffic().round_trips.iter().sum::<u64>() > 0);
    cluster.stop();
}

#[test]
fn members_call_each_other() {
    let cluster = Cluster::start(11);
    cluster.leader_of(&[1, 2, 3]);
    let call = |from: u64, to: u64, request: &'static [u8], timeout: Duration| {
        let handle = &cluster.members[&from].handle;
        cluster.runtime.block_on(handle.call(to, Bytes::from_static(request), timeout))
    };
    let long = WAIT_TIMEOUT;
    for (from, to) in [(1u64, 2), (2, 1), (3, 3)] {
        let expected = [&from.to_le_bytes()[..], b"hallo"].concat();
        assert_eq!(call(from, to, b"hallo", long).unwrap(), expected);
    }
    assert_eq!(call(1, 2, b"drop", long), Err(CallError::NotServed));
    assert_eq!(call(1, 2, b"hold", Duration::from_millis(50)), Err(CallError::TimedOut));
    assert!(matches!(call(1, 9, b"hallo", long), Err(CallError::Unreachable { member_id: 9, .. })));
    // A process that belongs to no cluster yet.
    let (near, far) = cluster.net.wires(77, 2);
    cluster.members[&2].handle.accept_peer(far);
    let asked = cluster.runtime.block_on(ask(near, Bytes::from_static(b"who are you"), long));
    assert_eq!(asked.unwrap(), "asked who are you");
    cluster.stop();
}
