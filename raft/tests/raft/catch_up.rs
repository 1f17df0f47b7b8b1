//! Members that are behind, with three members in one process and real keyspaces. A member that needs released entries
//! gets a snapshot; one that is slightly behind gets none. Also what a crash may leave of a snapshot.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex, RwLock, mpsc};
use std::time::{Duration, Instant};

use bytes::Bytes;
use daymark_test_support::time_limit;

use daymark_raft::{
    Applied, AppliedProgress, Apply, Bootstrap, CommandBatch, Committed, End, EntryBody, Handle, Installed, MemberInfo,
    PeerOptions, ProposeError, RaftOptions, StartError,
};
use daymark_storage::backend::{CopyMode, Family, MemBackend};
use daymark_storage::disk::{Disk, RealDisk};
use daymark_storage::mvcc::{Keyspace, Writer};
use daymark_storage::sim_disk::SimDisk;
use daymark_storage::snapshot::{Received, SnapshotStore};
use daymark_storage::wal::{Identity, Wal, WalOptions};
use daymark_storage::{LogId, StorageError};

use crate::faults::HeldDisk;
use crate::net::Net;
use crate::support::{Client, ELECTION, HEARTBEAT, Told, WAIT_TIMEOUT, eventually, open_log};

const CLUSTER: u64 = 0xc2;
const ROW: &[u8] = b"raft/membership";

/// The last entry of each snapshot that was installed.
type Snapshots = Arc<Mutex<Vec<LogId>>>;

/// Snapshots whose installation is not reported yet. None: it is reported at once.
type Untold = Arc<Mutex<Option<Vec<Installed>>>>;

/// A state in which every command is a key.
struct KvState {
    keyspace: Arc<Keyspace>,
    writer: Writer,
    wal: Wal,
    progress: AppliedProgress,
    installed: Snapshots,
    untold: Untold,
}

impl Apply for KvState {
    fn applied(&mut self) -> Result<Applied, StorageError> {
        let (id, installed) = (self.keyspace.applied(), self.installed.lock().unwrap().last().copied());
        let membership = self.keyspace.meta(ROW)?.map(Bytes::from);
        let log_end = if id.is_some() && id == installed { Some(0) } else { self.keyspace.log_end()? };
        Ok(Applied { id, membership, log_end })
    }

    fn submit(&mut self, entries: Vec<Committed>) -> Result<(), StorageError> {
        for Committed { id, body } in entries {
            let mut waiting = None;
            match body {
                EntryBody::Blank => {}
                EntryBody::Membership(bytes) => self.writer.table_put(Family::Meta, ROW, &bytes),
                EntryBody::Commands { bytes, waiter } => {
                    let mut txn = self.writer.begin();
                    txn.put(bytes.slice(..8), bytes, 0)?;
                    txn.finish();
                    waiting = waiter;
                }
            }
            self.writer.commit_with_log(id, self.wal.durable_end(), daymark_storage::mvcc::Waiting::Allowed)?;
            self.writer.publish();
            self.progress.set(id.index);
            if let Some(waiter) = waiting {
                let client = (waiter as Box<dyn Any>).downcast::<Client>().expect("all waiters here are clients");
                let _ = client.tell.send((client.number, Ok(id)));
            }
        }
        Ok(())
    }

    fn install(&mut self, received: Received, done: Installed) -> Result<(), StorageError> {
        let applied = received.manifest().applied;
        let live = self.keyspace.backend().open_copy(&received.install()?, CopyMode::ReadWrite)?;
        self.writer = self.keyspace.replace(live)?;
        self.installed.lock().unwrap().push(applied);
        self.progress.set(applied.index);
        match &mut *self.untold.lock().unwrap() {
            Some(untold) => untold.push(done),
            None => done(Ok(())),
        }
        Ok(())
    }
}

struct Member {
    handle: Handle,
    wal: Wal,
    worker: Option<std::thread::JoinHandle<()>>,
    keyspace: Arc<Keyspace>,
    fatal: mpsc::Receiver<String>,
}

struct World {
    net: Net,
    dir: tempfile::TempDir,
    disks: BTreeMap<u64, SimDisk>,
    /// Delays the syncs of a member's log.
    held: BTreeMap<u64, Arc<RwLock<Duration>>>,
    /// Free space that snapshots must leave on a member's disk.
    reserves: BTreeMap<u64, u64>,
    keyspaces: BTreeMap<u64, (Arc<Keyspace>, Snapshots)>,
    untold: BTreeMap<u64, Untold>,
    members: BTreeMap<u64, Member>,
    runtime: tokio::runtime::Runtime,
    clients: mpsc::Sender<Told>,
    told: mpsc::Receiver<Told>,
    next: u64,
}

impl World {
    fn start() -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let (clients, told) = mpsc::channel();
        let mut world = Self {
            net: Net::default(),
            dir: tempfile::tempdir().unwrap(),
            disks: BTreeMap::new(),
            held: BTreeMap::new(),
            reserves: BTreeMap::new(),
            keyspaces: BTreeMap::new(),
            untold: BTreeMap::new(),
            members: BTreeMap::new(),
            runtime,
            clients,
            told,
            next: 0,
        };
        for id in 1..=3 {
            world.disks.insert(id, SimDisk::new(id));
            let (keyspace, _) = Keyspace::open(MemBackend::new()).unwrap();
            world.keyspaces.insert(id, (keyspace, Arc::default()));
            world.start_member(id).unwrap();
        }
        world
    }

    /// Starts a member with its disk and its state.
    fn start_member(&mut self, id: u64) -> Result<(), StartError> {
        self.start_member_as(id, None)
    }

    /// The same, with another kind of start than the log asks for.
    fn start_member_as(&mut self, id: u64, bootstrap: Option<Bootstrap>) -> Result<(), StartError> {
        let identity = Identity { cluster_id: CLUSTER, member_id: id };
        let options = WalOptions { segment_bytes: 1 << 20, ..WalOptions::new(Path::new("/member/wal"), identity) };
        let held = self.held.entry(id).or_default().clone();
        let disk = HeldDisk { disk: Arc::new(self.disks[&id].clone()), held };
        let (wal, worker, recovered) = open_log(Arc::new(disk), options);
        let founder = |id| MemberInfo {
            id,
            name: format!("m{id}"),
            peer_urls: vec![format!("memory://{id}")],
            client_urls: vec![],
            is_learner: false,
            is_replica: false,
            has_vote: true,
        };
        let anew = Bootstrap::New { members: (1..=3).map(founder).collect() };
        let (before, installed) = self.keyspaces[&id].clone();
        let (keyspace, writer) = Keyspace::open(before.backend()).unwrap();
        self.keyspaces.insert(id, (keyspace.clone(), installed.clone()));
        let progress = AppliedProgress::default();
        let untold = self.untold.entry(id).or_default().clone();
        let state = KvState {
            keyspace: keyspace.clone(),
            writer,
            wal: wal.clone(),
            progress: progress.clone(),
            installed,
            untold,
        };
        let disk = Arc::new(RealDisk::new());
        let dir = self.dir.path().join(format!("m{id}"));
        disk.create_dir_all(&dir).unwrap();
        let reserve_bytes = self.reserves.get(&id).copied().unwrap_or(0);
        let options = RaftOptions {
            identity,
            wal: wal.clone(),
            heartbeat: HEARTBEAT,
            election: ELECTION,
            queue_bytes: daymark_raft::limits::QUEUE_BYTES_MAX,
            bootstrap: bootstrap.unwrap_or_else(|| Bootstrap::from_recovered(&recovered, anew)),
            applied: progress,
            peers: PeerOptions { dialer: self.net.dialer(id), ..PeerOptions::none() },
            snapshots: Some(SnapshotStore::new(disk, dir, CLUSTER, keyspace.clone(), ROW, reserve_bytes)),
        };
        let (fatal_out, fatal) = mpsc::channel();
        let on_end = Box::new(move |end: End| drop(fatal_out.send(end.to_string())));
        let handle = match daymark_raft::start(options, Box::new(state), on_end) {
            Ok(handle) => handle,
            Err(error) => {
                wal.stop(Box::new(|_| ()));
                worker.join().unwrap();
                return Err(error);
            }
        };
        // No log is kept for peers, so a member that is behind gets a snapshot.
        handle.set_log_retention(0, u64::MAX);
        self.net.join(id, handle.clone());
        self.members.insert(id, Member { handle, wal, worker: Some(worker), keyspace, fatal });
        Ok(())
    }

    fn stop_member(&mut self, id: u64) {
        let mut member = self.members.remove(&id).unwrap();
        self.net.leave(id);
        self.runtime.block_on(async {
            tokio::time::timeout(WAIT_TIMEOUT, member.handle.stop()).await.expect("stops in time");
        });
        member.worker.take().unwrap().join().unwrap();
    }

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

    fn write(&mut self, id: u64, count: u64) -> LogId {
        // A few at a time, so that none times out behind the others on a busy machine.
        let parts = (0..count).step_by(10).map(|done| self.try_write(id, 10.min(count - done)).expect("applied"));
        parts.max().unwrap()
    }

    /// The last of these entries, or the error of the first batch that failed.
    fn try_write(&mut self, id: u64, count: u64) -> Result<LogId, ProposeError> {
        for number in self.next..self.next + count {
            let mut payload = number.to_be_bytes().to_vec();
            payload.resize(2000, number as u8);
            let waiter = Box::new(Client { number, tell: self.clients.clone() });
            self.members[&id].handle.propose(CommandBatch::copy_of(&payload, waiter));
        }
        self.next += count;
        let told = (0..count).map(|_| self.told.recv_timeout(WAIT_TIMEOUT).expect("told in time").1);
        told.reduce(|one, other| Ok(one?.max(other?))).unwrap()
    }

    /// Flushes everything that is applied, and waits until the log is released up to there.
    fn release(&self, id: u64) {
        eventually("the log is released", || {
            let durable = self.ask_to_release(id);
            self.members[&id].handle.released_log() == Some(durable)
        });
    }

    /// Flushes everything that is applied, reports it and waits a moment.
    fn ask_to_release(&self, id: u64) -> LogId {
        let member = &self.members[&id];
        member.keyspace.flush().unwrap();
        let durable = member.keyspace.durable_applied().unwrap().expect("something is applied");
        member.handle.release_log(durable);
        std::thread::sleep(Duration::from_millis(5));
        durable
    }

    fn expect_same(&self, last: LogId) {
        eventually("all members have applied it", || {
            self.members.values().all(|member| member.keyspace.applied() >= Some(last))
        });
        let hashes: Vec<_> = self.members.values().map(|member| member.keyspace.hash(0, &|| false).unwrap()).collect();
        assert!(hashes.iter().all(|hash| hash.as_ref().map(|hash| hash.sum) == hashes[0].as_ref().map(|h| h.sum)));
        for member in self.members.values() {
            assert_eq!(member.fatal.try_recv().ok(), None);
        }
    }
}

#[test]
fn a_member_that_lacks_released_entries_gets_a_snapshot() {
    let mut world = World::start();
    let leader = world.leader_of(&[1, 2, 3]);
    let first = world.write(leader, 50);
    world.expect_same(first);
    let away = (1..=3).find(|id| *id != leader).unwrap();
    let stays = 6 - leader - away;
    [leader, stays].iter().for_each(|id| world.net.cut_both(away, *id));
    let left_at = world.members[&away].keyspace.applied().unwrap();
    let missed = world.write(leader, 1500);
    world.release(leader);
    assert!(world.members[&leader].handle.released_log() > Some(left_at), "what it misses is in no log any more");
    let before = world.disks[&away].after_process_exit();

    world.net.heal();
    // Under load: the log continues where the snapshot ends.
    let mut leads = leader;
    for _ in 0..20 {
        eventually("more is written", || {
            // After a pause of the machine another member may lead.
            leads = world.leader_of(&[1, 2, 3]);
            world.try_write(leads, 20).is_ok()
        });
        world.release(leads);
    }
    let leader = world.leader_of(&[1, 2, 3]);
    let last = world.write(leader, 10);
    world.expect_same(last);
    let installed = || world.keyspaces[&away].1.lock().unwrap().first().copied();
    eventually("its log begins behind the snapshot", || {
        installed().is_some() && world.members[&away].wal.released() >= installed()
    });
    assert!(installed() >= Some(missed), "{:?}, {missed}", installed());
    let traffic = || world.members.values().flat_map(|member| member.handle.peer_traffic());
    eventually("both sides count it", || {
        traffic().any(|peer| peer.member_id == away && peer.sent_snapshots.times.iter().sum::<u64>() > 0)
            && traffic().any(|peer| peer.received_snapshots.times.iter().sum::<u64>() > 0)
    });

    // It can be restarted, and it can lead.
    world.stop_member(away);
    world.start_member(away).unwrap();
    let leader = world.leader_of(&[1, 2, 3]);
    if leader != away {
        let handle = world.members[&leader].handle.clone();
        world.runtime.block_on(handle.transfer_leader(Some(away))).expect("it is up to date");
    }
    assert_eq!(world.leader_of(&[1, 2, 3]), away);
    let last = world.write(away, 10);
    world.expect_same(last);

    // A crash after the state was replaced and before the log was reset: the state is the snapshot, the log is the old
    // one.
    world.stop_member(away);
    let swapped = world.keyspaces[&away].0.applied().unwrap();
    world.disks.insert(away, before.after_process_exit());
    let refused = world.start_member(away).unwrap_err();
    assert!(matches!(refused, StartError::LogBehindState { .. }), "entries were applied since the snapshot: {refused}");
    world.keyspaces[&away].1.lock().unwrap().push(swapped);
    world.start_member(away).unwrap();
    assert!(world.members[&away].wal.released() >= Some(swapped), "the reset is made up for");
    let leader = world.leader_of(&[1, 2, 3]);
    let last = world.write(leader, 10);
    world.expect_same(last);
    for id in 1..=3 {
        world.stop_member(id);
    }

    // The same crash, and all other members are lost.
    let swapped = world.keyspaces[&away].0.applied().unwrap();
    world.keyspaces[&away].1.lock().unwrap().push(swapped);
    world.disks.insert(away, before);
    world.start_member_as(away, Some(Bootstrap::ForceNewCluster)).unwrap();
    assert_eq!(world.leader_of(&[away]), away);
    let last = world.write(away, 10);
    assert!(last.index > swapped.index, "it goes on behind the snapshot");
    world.stop_member(away);
}

/// Without its leader the cluster needs this member for every write, which must not wait for the whole state.
#[test]
fn a_member_slightly_behind_continues_with_the_next_leader() {
    const KEPT_BYTES: u64 = 200_000;
    let mut world = World::start();
    let leader = world.leader_of(&[1, 2, 3]);
    let away = (1..=3).find(|id| *id != leader).unwrap();
    let next = 6 - leader - away;
    world.members[&next].handle.set_log_retention(KEPT_BYTES, u64::MAX);
    let first = world.write(leader, 300);
    world.expect_same(first);
    eventually("it releases what is beyond that", || {
        world.ask_to_release(next);
        world.members[&next].handle.released_log().is_some()
    });

    // No entry may be on its way to the member.
    [leader, next].iter().for_each(|id| world.net.break_between(away, *id));
    let missed = world.write(leader, 50);
    eventually("the next leader has it", || world.members[&next].keyspace.applied() >= Some(missed));
    for _ in 0..20 {
        world.ask_to_release(next);
    }
    let Member { handle, wal, .. } = &world.members[&next];
    assert!(wal.bytes_after(handle.released_log().unwrap().index) >= KEPT_BYTES);
    world.stop_member(leader);
    let begun = Instant::now();
    world.net.heal();
    assert_eq!(world.leader_of(&[away, next]), next, "the other one lacks what was committed");
    let last = world.write(next, 1);
    println!("written {:?} after the others met", begun.elapsed());
    assert!(begun.elapsed() < time_limit(10 * ELECTION));
    world.expect_same(last);
    assert!(world.keyspaces[&away].1.lock().unwrap().is_empty(), "it needed no snapshot");
    [away, next].into_iter().for_each(|id| world.stop_member(id));
}

/// Entries are applied once a quorum has them. This member's disk need not be part of it.
#[test]
fn a_member_with_its_state_ahead_of_its_log_restarts() {
    let mut world = World::start();
    let leader = world.leader_of(&[1, 2, 3]);
    let behind = (1..=3).find(|id| *id != leader).unwrap();
    let shortened = world.disks[&behind].after_process_exit();
    let first = world.write(leader, 50);
    world.expect_same(first);
    eventually("its log has them", || world.members[&behind].wal.durable_end() > first.index);

    let held = world.held[&behind].clone();
    let hold = held.write().unwrap();
    // The log's thread is syncing the first of these, and the others are queued.
    for count in [1, 200] {
        let last = world.write(leader, count);
        eventually("they are applied", || world.members[&behind].keyspace.applied() >= Some(last));
    }
    let (dir, backend) = (world.dir.path().join("crashed"), world.members[&behind].keyspace.backend());
    backend.checkpoint(&dir).unwrap();
    let crashed = world.disks[&behind].after_process_exit();
    drop(hold);
    world.stop_member(behind);
    let (keyspace, _) = Keyspace::open(backend.open_copy(&dir, CopyMode::ReadWrite).unwrap()).unwrap();
    let applied = keyspace.applied();
    world.keyspaces.insert(behind, (keyspace, Arc::default()));

    world.disks.insert(behind, shortened);
    let refused = world.start_member(behind).unwrap_err();
    assert!(matches!(refused, StartError::LogBehindState { .. }), "it has lost what was durable: {refused}");
    world.disks.insert(behind, crashed);
    world.start_member(behind).unwrap();
    assert!(world.members[&behind].wal.released() >= applied, "the log goes on behind the state");
    let leader = world.leader_of(&[1, 2, 3]);
    let last = world.write(leader, 10);
    world.expect_same(last);
    for id in 1..=3 {
        world.stop_member(id);
    }
}

/// The member still answers pings and heartbeats.
#[test]
fn a_member_whose_disk_hangs_does_not_delay_log_releases() {
    let mut world = World::start();
    let leader = world.leader_of(&[1, 2, 3]);
    let first = world.write(leader, 50);
    world.expect_same(first);
    let hangs = (1..=3).find(|id| *id != leader).unwrap();
    // It may get a snapshot between the two releases, and cannot finish installing that. So that needs a limit, too.
    world.members[&leader].handle.set_log_retention(0, 0);
    let held = world.held[&hangs].clone();
    let hold = held.write().unwrap();
    for _ in 0..2 {
        world.write(leader, 500);
        world.release(leader);
    }
    drop(hold);
    let last = world.write(leader, 10);
    world.expect_same(last);
    for id in 1..=3 {
        world.stop_member(id);
    }
}

/// The member answers, but always too late for the next part of the log that could be released.
#[test]
fn a_member_always_behind_does_not_delay_log_releases() {
    let mut world = World::start();
    let leader = world.leader_of(&[1, 2, 3]);
    let first = world.write(leader, 50);
    world.expect_same(first);
    let slow = (1..=3).find(|id| *id != leader).unwrap();
    let installed = world.keyspaces[&slow].1.clone();
    world.net.clog(slow);
    let healthy = [leader, 6 - leader - slow];
    eventually("it gets a snapshot", || {
        // After a pause of the machine another member may lead, and only the leader's releases cause a snapshot.
        let leader = world.leader_of(&healthy);
        if world.try_write(leader, 10).is_ok() {
            // Half of that.
            world.net.let_through(slow, 10_000);
        }
        let Member { keyspace, handle, .. } = &world.members[&leader];
        keyspace.flush().unwrap();
        handle.release_log(keyspace.durable_applied().unwrap().unwrap());
        std::thread::sleep(Duration::from_millis(20));
        !installed.lock().unwrap().is_empty()
    });
    world.net.heal();
    let leader = world.leader_of(&[1, 2, 3]);
    world.release(leader);
    let last = world.write(leader, 10);
    world.expect_same(last);
    for id in 1..=3 {
        world.stop_member(id);
    }
}

/// The snapshot is offered repeatedly.
#[test]
fn a_member_with_a_full_disk_does_not_delay_log_releases() {
    let mut world = World::start();
    let old = world.leader_of(&[1, 2, 3]);
    let full = (1..=3).find(|id| *id != old).unwrap();
    world.stop_member(full);
    world.reserves.insert(full, u64::MAX);
    world.start_member(full).unwrap();
    let leader = world.leader_of(&[1, 2, 3]);
    let first = world.write(leader, 50);
    world.expect_same(first);
    [leader, 6 - leader - full].iter().for_each(|id| world.net.cut_both(full, *id));
    world.write(leader, 500);
    world.release(leader);
    world.net.heal();
    let refusals = |world: &World| -> u64 {
        let traffic = world.members[&full].handle.peer_traffic();
        traffic.iter().map(|peer| peer.received_snapshots.failures).sum()
    };
    eventually("it refuses a snapshot", || refusals(&world) > 0);
    let mut next = None;
    eventually("the log is released further", || {
        // After a pause of the machine another member may lead.
        let leader = world.leader_of(&[1, 2, 3]);
        let written = world.try_write(leader, 10).ok();
        next = next.or(written);
        world.ask_to_release(leader);
        std::thread::sleep(Duration::from_millis(20));
        next.is_some() && world.members[&leader].handle.released_log() >= next
    });
    // Each attempt may have to make a new snapshot, so the pauses grow.
    assert!(refusals(&world) < 8, "{}", refusals(&world));
    for id in 1..=3 {
        world.stop_member(id);
    }
}

/// A new member could get its vote by this, and all writes would wait for it.
#[test]
fn a_snapshot_is_acknowledged_only_when_it_is_installed() {
    let mut world = World::start();
    let leader = world.leader_of(&[1, 2, 3]);
    let first = world.write(leader, 50);
    world.expect_same(first);
    let away = (1..=3).find(|id| *id != leader).unwrap();
    // No entry may be on its way to the member.
    [leader, 6 - leader - away].iter().for_each(|id| world.net.break_between(away, *id));
    let missed = world.write(leader, 500);
    world.release(leader);
    let untold = world.untold[&away].clone();
    *untold.lock().unwrap() = Some(Vec::new());
    world.net.heal();
    eventually("it installs a snapshot", || untold.lock().unwrap().as_ref().is_some_and(|untold| !untold.is_empty()));

    let losses = |world: &World| -> u64 {
        let traffic = world.members[&leader].handle.peer_traffic();
        traffic.iter().map(|peer| peer.sent_snapshots.failures).sum()
    };
    let refusals = |world: &World| -> u64 {
        let traffic = world.members[&away].handle.peer_traffic();
        traffic.iter().map(|peer| peer.received_snapshots.failures).sum()
    };
    let before = (losses(&world), refusals(&world));
    world.net.break_between(leader, away);
    eventually("the leader loses the connection", || losses(&world) > before.0);
    world.net.heal();
    eventually("the snapshot is offered again, and that is put off", || {
        let matched = world.members[&leader].handle.matched_index(away);
        assert!(matched < Some(missed.index), "it counts as installed");
        refusals(&world) > before.1
    });
    let untold = untold.lock().unwrap().take().unwrap();
    untold.into_iter().for_each(|done| done(Ok(())));
    let last = world.write(leader, 10);
    world.expect_same(last);
    for id in 1..=3 {
        world.stop_member(id);
    }
}

/// The member puts off every offer, so the leader's snapshot stays in use.
#[test]
fn a_snapshot_that_is_never_installed_is_replaced() {
    let mut world = World::start();
    let leader = world.leader_of(&[1, 2, 3]);
    let first = world.write(leader, 50);
    world.expect_same(first);
    let hangs = (1..=3).find(|id| *id != leader).unwrap();
    let healthy = [leader, 6 - leader - hangs];
    healthy.iter().for_each(|id| world.net.break_between(hangs, *id));
    world.write(leader, 500);
    world.release(leader);
    let untold = world.untold[&hangs].clone();
    *untold.lock().unwrap() = Some(Vec::new());
    world.net.heal();
    eventually("it installs a snapshot", || untold.lock().unwrap().as_ref().is_some_and(|untold| !untold.is_empty()));
    let losses = |world: &World| -> u64 {
        let traffic = healthy.iter().flat_map(|id| world.members[id].handle.peer_traffic());
        traffic.map(|peer| peer.sent_snapshots.failures).sum()
    };
    let before = losses(&world);
    healthy.iter().for_each(|id| world.net.break_between(hangs, *id));
    eventually("the leader loses the connection", || losses(&world) > before);
    world.net.heal();

    healthy.iter().for_each(|id| world.members[id].handle.set_log_retention(0, 20_000));
    let (disk, mut snapshots) = (RealDisk::new(), BTreeSet::new());
    eventually("newer snapshots replace an old one", || {
        // After a pause of the machine another member may lead.
        let leader = world.leader_of(&healthy);
        let _ = world.try_write(leader, 1);
        world.ask_to_release(leader);
        let dir = world.dir.path().join(format!("m{leader}"));
        let names = disk.list(&dir).unwrap().into_iter().filter(|name| name.starts_with("snapshot-out-"));
        snapshots.extend(names.map(|name| dir.join(name)));
        snapshots.len() > 1 && snapshots.iter().any(|snapshot| !disk.exists(snapshot).unwrap())
    });

    let untold = untold.lock().unwrap().take().unwrap();
    untold.into_iter().for_each(|done| done(Ok(())));
    let mut last = None;
    eventually("more is written", || {
        last = world.try_write(world.leader_of(&healthy), 10).ok();
        last.is_some()
    });
    world.expect_same(last.unwrap());
    for id in 1..=3 {
        world.stop_member(id);
    }
}

#[test]
fn snapshots_for_replicas_take_turns_and_none_waits_for_a_lost_one() {
    let mut world = World::start();
    let leader = world.leader_of(&[1, 2, 3]);
    world.write(leader, 50);
    (1..=3).for_each(|id| world.release(id));
    // Replica 4 never starts. The others do not report their installations until they are told to.
    for id in 4..=7 {
        eventually("the replica is added", || {
            let Member { handle, keyspace, .. } = &world.members[&world.leader_of(&[1, 2, 3])];
            let based_on = daymark_raft::membership_of(&keyspace.meta(ROW).unwrap().unwrap()).unwrap().id;
            let change = daymark_raft::MemberChange::AddReplica { id, peer_urls: vec![format!("memory://{id}")] };
            let added = world.runtime.block_on(handle.change_members(change, based_on));
            added.is_ok() || handle.status().learners.contains(&id)
        });
    }
    for id in 5..=7 {
        world.disks.insert(id, SimDisk::new(id));
        world.keyspaces.insert(id, (Keyspace::open(MemBackend::new()).unwrap().0, Arc::default()));
        world.untold.insert(id, Arc::new(Some(Vec::new()).into()));
        world.start_member_as(id, Some(Bootstrap::Joining)).unwrap();
    }
    let installing = |id: &u64| world.untold[id].lock().unwrap().as_ref().is_some_and(|untold| !untold.is_empty());
    for _ in 5..=7 {
        eventually("the next one gets its snapshot", || (5..=7).any(|id| installing(&id)));
        // Long enough for all to get theirs, if they did not have to wait.
        std::thread::sleep(ELECTION);
        for voter in 1..=3 {
            let traffic = world.members[&voter].handle.peer_traffic();
            assert!(traffic.iter().filter(|peer| peer.sent_snapshots.under_way > 0).count() <= 1, "{traffic:?}");
        }
        let id = (5..=7).find(installing).unwrap();
        world.untold[&id].lock().unwrap().take().unwrap().into_iter().for_each(|done| done(Ok(())));
    }
    let last = world.write(world.leader_of(&[1, 2, 3]), 10);
    world.expect_same(last);
}
