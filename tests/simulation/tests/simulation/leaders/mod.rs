//! When a leader has to stay, and when it has to go. Each test is a script of faults for three members without clients.
//! Only the script delays a member or a message for long, so each election is the product's decision, and each test has
//! to pass with every seed.

mod disks;
mod failover;
mod hung_disks;
mod links;
mod lost_writes;
mod network;
mod sick;
mod snapshots;
mod stops;
mod transfers;

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use daymark_api::etcdserverpb as pb;
use daymark_core::error::Error;
use daymark_core::request::{Reply, Request};
use daymark_raft::{Handle, ProposeError};
use daymark_test_support::size;
use daymark_tests::retry::this_test;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep};

use crate::cluster::{self, Cluster};
use crate::net::Net;
use crate::node::Node;
use crate::proposals::Proposal;
use crate::serving::Serving;
use crate::setup::Setup;
use crate::start::HEARTBEAT;

/// The default election timeout, which the members have.
const ELECTION: Duration = Duration::from_secs(1);
/// Deadline of everything that a script waits for.
const WAIT_MAX: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(2);
/// A sync that takes longer than openraft's shortest election timeout.
const SLOW_SYNC: Duration = Duration::from_millis(300);
const SEEDS: u64 = 8;
const ALL: [u64; 3] = [1, 2, 3];
/// The memory for entries that wait for the disk, as on a member with 64 MiB.
const QUEUE_BYTES: u64 = 4 << 20;

/// Runs the calling test's script with the usual seeds.
fn on_every_seed(script: impl AsyncFnOnce(&Trio) + Send + 'static) {
    on_seeds(SEEDS, script);
}

/// Runs the calling test's script with this many seeds, or with one if it is unoptimised. The process of each seed runs
/// that test again.
fn on_seeds(seeds: u64, script: impl AsyncFnOnce(&Trio) + Send + 'static) {
    match crate::inside() {
        Some((seed, _)) => crate::simulate(seed, async move || {
            let trio = Trio::start(seed).await;
            script(&trio).await;
            format!("{} proposals", trio.proposals.borrow().len())
        }),
        None => {
            let test = this_test();
            crate::expect_all_pass(size(1, seeds), |seed| crate::run_test(&test, seed, "script"));
        }
    }
}

/// Waits until `check` returns something.
async fn wait_for<T>(what: &str, mut check: impl FnMut() -> Option<T>) -> T {
    let give_up = Instant::now() + WAIT_MAX;
    loop {
        if let Some(found) = check() {
            return found;
        }
        assert!(Instant::now() < give_up, "{what} did not happen");
        sleep(POLL).await;
    }
}

async fn eventually(what: &str, mut check: impl FnMut() -> bool) {
    wait_for(what, || check().then_some(())).await;
}

/// Checks all the time that something stays true.
async fn throughout(time: Duration, what: &str, mut check: impl FnMut() -> bool) {
    let begun = Instant::now();
    while begun.elapsed() < time {
        assert!(check(), "not true after {:?}: {what}", begun.elapsed());
        sleep(POLL).await;
    }
}

async fn outcome(proposal: &Proposal) -> Result<(), ProposeError> {
    wait_for("the outcome of a proposal", || proposal.outcome()).await
}

/// The leader that all three members knew at one moment.
#[derive(Copy, Clone)]
struct Roles {
    leader: u64,
    /// In the order of their ids.
    followers: [u64; 2],
    term: u64,
}

/// The members 1, 2 and 3, and all that a script has proposed to them.
struct Trio {
    cluster: Rc<Cluster>,
    net: Net,
    proposals: RefCell<Vec<Proposal>>,
    /// The number of puts that went through a server.
    puts: Cell<u64>,
    /// The pause before the script's first fault, so that timers and ticks are in another phase with each seed.
    phase: Duration,
    seed: u64,
    /// The size of the values that [`Self::under_clients`] puts.
    value_bytes: Cell<usize>,
}

impl Trio {
    /// No member has done anything yet when this returns.
    async fn start(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let setup = Setup::new(seed, None, &mut random);
        let setup = Setup { tenant: None, has_auth: false, segment_bytes: 1 << 20, queue_bytes: QUEUE_BYTES, ..setup };
        let cluster = Cluster::start(3, Rc::new(setup), &mut random).await;
        let net = cluster.net.clone();
        net.lose_no_packets();
        let phase = random.random_range(Duration::ZERO..ELECTION);
        Self {
            cluster,
            net,
            proposals: RefCell::default(),
            puts: Cell::new(0),
            phase,
            seed,
            value_bytes: Cell::new(100),
        }
    }

    /// Waits until all members serve, have written, and have the same state.
    async fn settle(&self) -> Roles {
        self.cluster.wait_all_served().await;
        sleep(self.phase).await;
        self.expect_same().await;
        let leader = self.leader_of(&ALL).await;
        let followers = ALL.into_iter().filter(|id| *id != leader).collect::<Vec<_>>().try_into().expect("two");
        Roles { leader, followers, term: self.raft(leader).term() }
    }

    fn node(&self, id: u64) -> Rc<Node> {
        self.cluster.nodes().into_iter().find(|node| node.id == id).expect("it is a member")
    }

    fn serving(&self, id: u64) -> Serving {
        self.node(id).serving().expect("it serves")
    }

    fn raft(&self, id: u64) -> Handle {
        self.serving(id).raft
    }

    fn running(&self) -> Vec<u64> {
        ALL.into_iter().filter(|id| self.node(*id).is_running()).collect()
    }

    fn leader_known_to(&self, id: u64) -> Option<u64> {
        self.raft(id).status().leader
    }

    /// Waits until one of these members leads, and all of them know it.
    async fn leader_of(&self, ids: &[u64]) -> u64 {
        let is_known = |leader: &u64| ids.iter().all(|id| self.leader_known_to(*id) == Some(*leader));
        wait_for("a leader that all know", || ids.iter().copied().find(is_known)).await
    }

    fn cut_both(&self, one: u64, other: u64) {
        self.net.cut(one, other);
        self.net.cut(other, one);
    }

    fn delay_all(&self, one_way: Duration) {
        ALL.into_iter().for_each(|from| ALL.into_iter().for_each(|to| self.net.delay(from, to, one_way)));
    }

    fn slow_disks(&self, ids: &[u64], slowness: Duration) {
        ids.iter().for_each(|id| self.node(*id).slow_disk(slowness));
    }

    fn propose(&self, id: u64) -> Proposal {
        self.propose_value(id, Bytes::from_static(b"value"))
    }

    fn propose_value(&self, id: u64, value: Bytes) -> Proposal {
        let key = format!("key/{}", self.proposals.borrow().len()).into();
        let proposal = Proposal::send(&self.raft(id), &mut self.cluster.truth(), key, value);
        self.proposals.borrow_mut().push(proposal.clone());
        proposal
    }

    /// Writes through each of these members in turn. Each write has to succeed at the first try.
    async fn write(&self, ids: &[u64]) {
        for id in ids {
            assert_eq!(outcome(&self.propose(*id)).await, Ok(()), "a write through member {id}");
        }
    }

    /// Writes in rounds for so long, with a pause after each round.
    async fn write_for(&self, time: Duration, ids: &[u64], pause: Duration) {
        let until = Instant::now() + time;
        while Instant::now() < until {
            self.write(ids).await;
            sleep(pause).await;
        }
    }

    /// Runs `action` while each of these members gets a write at every `interval`, beginning half an election timeout
    /// earlier. All these writes have to succeed.
    async fn under_writes<T>(&self, ids: &[u64], interval: Duration, action: impl Future<Output = T>) -> T {
        let mut proposals = Vec::new();
        let writing = async {
            loop {
                proposals.extend(ids.iter().map(|id| self.propose(*id)));
                sleep(interval).await;
            }
        };
        let acting = async {
            sleep(ELECTION / 2).await;
            action.await
        };
        let result = tokio::select! {
            biased;
            result = acting => result,
            never = writing => never,
        };
        for proposal in proposals {
            assert_eq!(outcome(&proposal).await, Ok(()), "{:?}", proposal.key);
        }
        result
    }

    /// Puts a new key as a client of this member does.
    async fn put(&self, id: u64, value_bytes: usize) -> Result<(), Error> {
        let key = Bytes::from(format!("put/{}", self.puts.replace(self.puts.get() + 1)));
        let value = Bytes::from(vec![7; value_bytes]);
        self.cluster.truth().note_asked(&[(key.clone(), Some(value.clone()))]);
        let put = Request::Put(pb::PutRequest { key, value, ..Default::default() });
        self.serving(id).call(put).await.expect("it keeps running").map(drop)
    }

    /// Reads linearizably as a client of this member does.
    async fn get(&self, id: u64) -> Result<(), Error> {
        let range = Request::Range(pb::RangeRequest { key: "key".into(), ..Default::default() });
        self.serving(id).call(range).await.expect("it keeps running").map(drop)
    }

    /// Runs `action` while each of these members gets a put, a read and the renewal of a lease at every `interval`, until
    /// it is done. All have to succeed. Returns the times of the slowest put, read and renewal.
    async fn under_clients(&self, ids: &[u64], interval: Duration, action: impl Future<Output = ()>) -> [Duration; 3] {
        let id = self.cluster.truth().leases.plan(WAIT_MAX);
        let grant = Request::LeaseGrant(pb::LeaseGrantRequest { ttl: WAIT_MAX.as_secs() as i64, id });
        let Some(Ok(Reply::LeaseGrant(lease))) = self.serving(ids[0]).call(grant).await else { panic!("no lease") };
        let slowest = [(); 3].map(|()| Cell::new(Duration::ZERO));
        let call = async |id: u64, kind: usize| {
            let begun = Instant::now();
            let result = match kind {
                0 => self.put(id, self.value_bytes.get()).await,
                1 => self.get(id).await,
                _ => {
                    self.serving(id).keep_alive(lease.id).await.expect("it keeps running").map(|it| assert!(it.ttl > 0))
                }
            };
            assert_eq!(result, Ok(()), "call {kind} at member {id}, after {:?}", begun.elapsed());
            slowest[kind].set(slowest[kind].get().max(begun.elapsed()));
        };
        let mut calls = FuturesUnordered::new();
        let mut ticks = tokio::time::interval(interval);
        let mut acting = pin!(async {
            sleep(ELECTION / 2).await;
            action.await;
        });
        loop {
            tokio::select! {
                biased;
                () = &mut acting => break,
                Some(()) = calls.next() => {}
                _ = ticks.tick() => calls.extend(ids.iter().flat_map(|id| [0, 1, 2].map(|kind| call(*id, kind)))),
            }
        }
        while calls.next().await.is_some() {}
        slowest.each_ref().map(Cell::get)
    }

    /// Writes through a member whose connections were disturbed, once it has reached the leader again.
    async fn write_after_return(&self, id: u64) {
        let (raft, give_up) = (self.raft(id), Instant::now() + WAIT_MAX);
        while raft.read_barrier().await.is_err() {
            assert!(Instant::now() < give_up, "member {id} does not reach the leader");
            sleep(HEARTBEAT).await;
        }
        self.write(&[id]).await;
    }

    /// Waits until all running members have applied the same entries, with all that were acknowledged. The
    /// [`Truth`](crate::truth::Truth) checks that none is applied twice.
    async fn expect_same(&self) {
        let all: Vec<Serving> = self.running().into_iter().map(|id| self.serving(id)).collect();
        eventually("all members have the same", || {
            let applied = all[0].published.applied_index();
            all.iter().all(|serving| serving.published.applied_index() == applied)
                && all.iter().any(|serving| serving.raft.status().last_index == Some(applied))
        })
        .await;
        let last = cluster::check_equal(&self.cluster, &all).await;
        for proposal in self.proposals.borrow().iter().filter(|proposal| proposal.outcome() == Some(Ok(()))) {
            assert!(self.cluster.truth().at(&proposal.key, last).is_some(), "{:?} was acknowledged", proposal.key);
        }
    }

    /// Checks that all running members have the same state, and still the leader and the term of `roles`.
    async fn expect_kept(&self, roles: Roles) {
        self.expect_same().await;
        let running = self.running();
        assert_eq!(self.leader_of(&running).await, roles.leader, "the leader");
        running.iter().for_each(|id| assert_eq!(self.raft(*id).term(), roles.term, "the term of member {id}"));
    }
}
