//! A cluster, what happens to it, and what has to be true in the end.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use daymark_api::etcdserverpb as pb;
use daymark_core::request::{Reply, Request};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{Instant, sleep, timeout};

use super::clients::Client;
use super::consumers::Consumer;
use super::journal::fail;
use super::lies::{Lie, Workload};
use super::lockers::{ELECTION, LOCK, Locker};
use super::net::Net;
use super::node::Node;
use super::serving::Serving;
use super::sessions::Holder;
use super::setup::Setup;
use super::trouble::{Trouble, add_replica};
use super::truth::Truth;
use super::users::{self, USERS, User};
use super::watchers::Watcher;
use super::{machine, neighbours, tally};

/// How long things go wrong, in seconds.
const TROUBLE_SECS: std::ops::Range<u64> = 10..50;
/// After that every member has to serve again within this time.
const RECOVERY_MAX: Duration = Duration::from_secs(30);
/// After this another member is asked who is one.
const ANSWER_MAX: Duration = Duration::from_secs(2);
/// The key with which a member shows that it serves.
const SERVED: Bytes = Bytes::from_static(b"served");
const CLIENTS: std::ops::Range<usize> = 1..10;
const WATCHERS: usize = 2;
const CONSUMERS: usize = 2;
const HOLDERS: usize = 2;
/// How many clients compete for the lock, and for the election.
const LOCKERS: std::ops::Range<usize> = 1..4;

pub struct Cluster {
    nodes: RefCell<Vec<Rc<Node>>>,
    pub setup: Rc<Setup>,
    pub net: Net,
    truth: Arc<Mutex<Truth>>,
    /// The faults have ended.
    is_healed: Cell<bool>,
    /// Nothing has gone wrong for a while: everything has to be answered.
    is_calm: Cell<bool>,
    is_over: Cell<bool>,
}

impl Cluster {
    fn new(members: u64, setup: Rc<Setup>, random: &mut StdRng) -> Self {
        let (net, truth) = (Net::new(random.random()), Arc::<Mutex<Truth>>::default());
        let founders: Vec<u64> = (1..=members).collect();
        let node = |id: &u64| {
            let (net, truth, setup) = (net.clone(), truth.clone(), setup.clone());
            Rc::new(Node::new(*id, founders.clone(), net, truth, setup, random.random()))
        };
        let nodes = RefCell::new(founders.iter().map(node).collect());
        let (is_healed, is_calm, is_over) = Default::default();
        Self { nodes, setup, net, truth, is_healed, is_calm, is_over }
    }

    /// Starts its members, and creates the tenants if it has any.
    pub async fn start(members: u64, setup: Rc<Setup>, random: &mut StdRng) -> Rc<Self> {
        let cluster = Rc::new(Self::new(members, setup, random));
        cluster.nodes().iter().for_each(|node| node.start());
        match cluster.setup.tenant {
            Some(_) => neighbours::create_tenants(&cluster).await,
            None => cluster.truth().tenant_id = Some(0),
        }
        cluster
    }

    /// The members, as their operators see it.
    pub fn nodes(&self) -> Vec<Rc<Node>> {
        self.nodes.borrow().clone()
    }

    pub fn any_node(&self, random: &mut StdRng) -> Rc<Node> {
        self.nodes.borrow().choose(random).expect("there are members").clone()
    }

    /// Starts one that the cluster has added.
    pub fn add_node(&self, id: u64, seed: u64) {
        let (net, truth, setup) = (self.net.clone(), self.truth.clone(), self.setup.clone());
        let node = Rc::new(Node::new(id, Vec::new(), net, truth, setup, seed));
        node.start();
        self.nodes.borrow_mut().push(node);
    }

    /// Ends one that the cluster has removed.
    pub fn remove_node(&self, id: u64) {
        for node in self.nodes().iter().filter(|node| node.id == id) {
            node.kill();
            self.net.forget(id);
        }
        self.nodes.borrow_mut().retain(|node| node.id != id);
    }

    /// Finds out who is a member, and ends the others.
    pub async fn settle_members(&self) {
        let asked = async {
            loop {
                for serving in self.nodes().iter().filter_map(|node| node.serving()) {
                    // A removal whose call has failed may still be in the log. A write is committed behind it.
                    let listing = async {
                        self.write_through(&serving).await.then_some(())?;
                        serving.call_in(None, Request::MemberList(pb::MemberListRequest { linearizable: true })).await
                    };
                    // One that was removed may end before it answers.
                    let answer = timeout(ANSWER_MAX, listing).await;
                    if let Ok(Some(Ok(Reply::MemberList(reply)))) = answer {
                        return reply.members;
                    }
                }
                sleep(Duration::from_millis(50)).await;
            }
        };
        let Ok(members) = timeout(RECOVERY_MAX, asked).await else {
            fail(format_args!("nobody serves {RECOVERY_MAX:?} after all is well"))
        };
        for node in self.nodes() {
            if members.iter().all(|member| member.id != node.id) {
                self.remove_node(node.id);
            }
        }
    }

    pub fn is_healed(&self) -> bool {
        self.is_healed.get()
    }

    pub fn is_calm(&self) -> bool {
        self.is_calm.get()
    }

    pub fn is_over(&self) -> bool {
        self.is_over.get()
    }

    pub fn truth(&self) -> MutexGuard<'_, Truth> {
        self.truth.lock().expect("not held over a panic")
    }

    /// Whether a write through this member succeeds.
    async fn write_through(&self, serving: &Serving) -> bool {
        let value = Bytes::from(format!("{:?}", Instant::now()));
        self.truth().note_asked(&[(SERVED, Some(value.clone()))]);
        let put = pb::PutRequest { key: SERVED, value, ..Default::default() };
        matches!(serving.call(Request::Put(put)).await, Some(Ok(Reply::Put(_))))
    }

    /// Waits until a member serves and has answered a write and a read.
    pub async fn wait_served(&self, node: &Node) -> Serving {
        let get = || pb::RangeRequest { key: SERVED, ..Default::default() };
        let served = async {
            loop {
                if let Some(serving) = node.serving()
                    && self.write_through(&serving).await
                    && let Some(Ok(Reply::Range(_))) = serving.call(Request::Range(get())).await
                {
                    return serving;
                }
                sleep(Duration::from_millis(50)).await;
            }
        };
        match timeout(RECOVERY_MAX, served).await {
            Ok(serving) => serving,
            Err(_) => fail(format_args!("member {} does not serve, {RECOVERY_MAX:?} after all is well", node.id)),
        }
    }

    pub async fn wait_all_served(&self) -> Vec<Serving> {
        let mut all = Vec::new();
        for node in self.nodes() {
            all.push(self.wait_served(&node).await);
        }
        all
    }
}

/// The tasks of a cluster's clients.
#[derive(Default)]
struct Tasks {
    /// They end after their present call when it is over.
    clients: Vec<JoinHandle<()>>,
    watchers: Vec<JoinHandle<()>>,
    lockers: Vec<JoinHandle<()>>,
    administrator: Option<JoinHandle<()>>,
}

impl Tasks {
    /// All members must serve.
    async fn start(cluster: &Rc<Cluster>, random: &mut StdRng) -> Self {
        let (mut tasks, setup) = (Self::default(), &cluster.setup);
        let clients = random.random_range(CLIENTS);
        let queues = [LOCK, ELECTION].map(|queue| vec![queue; random.random_range(LOCKERS)]).concat();
        let mut random = || StdRng::from_rng(random);
        if setup.runs(Workload::Keys) {
            for number in 0..clients {
                tasks.clients.push(spawn_local(Client::new(cluster.clone(), number, random()).run()));
            }
            for number in 0..WATCHERS {
                tasks.watchers.push(spawn_local(Watcher::new(cluster.clone(), number, random()).run()));
            }
            for number in 0..CONSUMERS {
                tasks.watchers.push(spawn_local(Consumer::new(cluster.clone(), number, random()).await.run()));
            }
        }
        if setup.runs(Workload::Leases) {
            for number in 0..HOLDERS {
                tasks.clients.push(spawn_local(Holder::new(cluster.clone(), number, random()).run()));
            }
        }
        if setup.runs(Workload::Locks) {
            for (number, queue) in queues.into_iter().enumerate() {
                tasks.lockers.push(spawn_local(Locker::new(cluster.clone(), number, queue, random()).run()));
            }
        }
        if setup.runs(Workload::Users) {
            tasks.clients.extend(USERS.map(|name| spawn_local(User::new(cluster.clone(), name, random()).run())));
            tasks.administrator = Some(spawn_local(users::administer(cluster.clone(), random())));
        }
        if setup.runs(Workload::Visitors) {
            tasks.clients.push(spawn_local(users::visit(cluster.clone(), random())));
        }
        tasks
    }

    /// Waits for their ends, once it is over.
    async fn finish(self) {
        join(self.clients, "a client does not end").await;
        join(self.lockers, "a waiter does not get its lock").await;
        join(self.watchers, "a watcher or a consumer does not get all events").await;
    }
}

async fn join(tasks: impl IntoIterator<Item = JoinHandle<()>>, otherwise: &str) {
    for task in tasks {
        let ended = timeout(RECOVERY_MAX, task).await.unwrap_or_else(|_| fail(otherwise));
        ended.unwrap_or_else(|error| fail(error));
    }
}

/// Runs a whole cluster, and says in a line what it was.
pub async fn run(seed: u64, lie: Option<Lie>) -> String {
    let mut random = StdRng::seed_from_u64(seed);
    let members = if random.random_range(0..4) == 0 { 5 } else { 3 };
    let setup = Rc::new(Setup::new(seed, lie, &mut random));
    let cluster = Cluster::start(members, setup.clone(), &mut random).await;
    let first = cluster.wait_all_served().await.swap_remove(0);
    if setup.has_auth {
        users::enable(&cluster, &first).await;
    }
    let busy = setup.tenant.map(|_| spawn_local(neighbours::run(cluster.clone(), StdRng::from_rng(&mut random))));
    let replicas = random.random_range(0..5_u32).saturating_sub(2);
    for _ in 0..replicas {
        if !add_replica(&cluster, &first, random.random()).await {
            fail("a healthy cluster refuses a replica");
        }
    }
    cluster.wait_all_served().await;
    let mut tasks = Tasks::start(&cluster, &mut random).await;

    let time = Duration::from_secs(random.random_range(TROUBLE_SECS));
    let mut trouble = Trouble::new(cluster.clone(), random);
    match lie.is_none_or(|lie| lie.control().needs_faults) {
        true => trouble.make(Instant::now() + time).await,
        false => sleep(time).await,
    }
    let healed = Instant::now();
    cluster.is_healed.set(true);
    trouble.end().await;
    cluster.wait_all_served().await;
    let recovery = healed.elapsed();
    join(tasks.administrator.take(), "the administrator does not end").await;
    trouble.lose_leader_on_slow_disks().await;
    cluster.wait_all_served().await;
    sleep(Duration::from_secs(1)).await;
    cluster.is_calm.set(true);
    spawn_local(check_leases_end(cluster.clone()));
    sleep(Duration::from_secs(2)).await;
    cluster.is_over.set(true);
    tasks.finish().await;
    while cluster.truth().leases.is_any_live() {
        sleep(Duration::from_millis(100)).await;
    }
    let mut place = String::new();
    if let Some(busy) = busy {
        let writes = busy.await.unwrap_or_else(|error| fail(error));
        if writes == 0 {
            fail("the neighbours have written nothing");
        }
        neighbours::check_equal(&cluster.wait_all_served().await).await;
        place = format!(" in a tenant beside {writes} writes");
    }
    let revision = check_equal(&cluster, &cluster.wait_all_served().await).await;
    let tokens = match (setup.has_auth, setup.has_simple_tokens()) {
        (false, _) => "without authentication",
        (true, true) => "with simple tokens",
        (true, false) => "with signed tokens",
    };
    tally::count("runs", tally::CLUSTERS);
    tally::count("runs", tokens);
    tally::add("runs", "in a tenant", setup.tenant.is_some().into());
    tally::add("runs", "with checkpoints of leases", setup.checkpoints.is_some().into());
    tally::add("runs", tally::FAULT_MILLIS, time.as_millis() as u64);
    format!(
        "{members} members and {replicas} replicas{place}, {tokens}, revision {revision}, recovered in {recovery:?}"
    )
}

/// From now on all is well, and each lease that is not renewed has to end in time. Never returns.
async fn check_leases_end(cluster: Rc<Cluster>) {
    let calm_at = machine::elapsed();
    loop {
        sleep(Duration::from_millis(100)).await;
        cluster.truth().leases.check_none_overdue(calm_at);
    }
}

/// These members have to come to the same state, and that of the clients' answers. Returns its revision.
pub async fn check_equal(cluster: &Cluster, all: &[Serving]) -> i64 {
    let last = cluster.truth().last();
    // The ticks of bookmarks change the state without a revision.
    let is_behind = |serving: &Serving| {
        serving.checked().keyspace.current_revision() < last
            || all.iter().any(|other| other.published.applied_index() > serving.published.applied_index())
    };
    let arrived = async {
        while all.iter().any(is_behind) {
            sleep(Duration::from_millis(10)).await;
        }
    };
    if timeout(RECOVERY_MAX, arrived).await.is_err() {
        fail(format_args!("not all members come to revision {last}"));
    }
    let hashes: Vec<_> = all
        .iter()
        .map(|serving| {
            let keyspace = &serving.checked().keyspace;
            let of_records = keyspace.hash(last, &|| false).unwrap_or_else(|error| fail(error));
            (
                of_records.map(|hash| hash.sum),
                keyspace.hash_everything(|_, row| row.len(), &|| false).unwrap_or_else(|error| fail(error)),
            )
        })
        .collect();
    if hashes.iter().any(|hash| *hash != hashes[0]) {
        fail(format_args!("the members' states differ at revision {last}: {hashes:x?}"));
    }
    for serving in all {
        cluster.truth().note_history(serving.published.member_id, &serving.checked().keyspace, 1);
    }
    last
}
