//! A cluster, what happens to it, and what has to be true in the end.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use daymark_api::etcdserverpb as pb;
use daymark_server::auth::password::Passwords;
use daymark_server::request::{Reply, Request};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, timeout};

use super::clients::Client;
use super::consumers::Consumer;
use super::journal::fail;
use super::neighbours;
use super::net::Net;
use super::node::{Node, Serving};
use super::trouble::{Trouble, add_replica};
use super::truth::Truth;
use super::watchers::Watcher;

/// How long things go wrong, in seconds.
const TROUBLE_SECS: std::ops::Range<u64> = 10..50;
/// After that every member has to serve again within this time.
const RECOVERY_MAX: Duration = Duration::from_secs(30);
/// After this another member is asked who is one.
const ANSWER_MAX: Duration = Duration::from_secs(2);
const CLIENTS: std::ops::Range<usize> = 1..12;
const WATCHERS: usize = 2;
const CONSUMERS: usize = 2;
/// Seeds that are a multiple of this run in a tenant.
const SEEDS_A_TENANT: u64 = 3;

pub struct Cluster {
    nodes: RefCell<Vec<Rc<Node>>>,
    pub lie: Option<Lie>,
    pub net: Net,
    truth: Arc<Mutex<Truth>>,
    passwords: Passwords,
    /// Nothing has gone wrong for a while: everything has to be answered.
    is_calm: Cell<bool>,
    is_over: Cell<bool>,
    answered: Cell<u64>,
    unanswered: Cell<u64>,
}

impl Cluster {
    fn new(members: u64, lie: Option<Lie>, random: &mut StdRng) -> Self {
        let (net, truth) = (Net::new(random.random()), Arc::<Mutex<Truth>>::default());
        let founders: Vec<u64> = (1..=members).collect();
        let passwords = Passwords::default();
        let node = |id: &u64| {
            let (net, truth, passwords) = (net.clone(), truth.clone(), passwords.clone());
            Rc::new(Node::new(*id, founders.clone(), net, truth, passwords, random.random()))
        };
        let nodes = RefCell::new(founders.iter().map(node).collect());
        let (is_calm, is_over) = (Cell::new(false), Cell::new(false));
        let (answered, unanswered) = (Cell::new(0), Cell::new(0));
        Self { nodes, lie, net, truth, passwords, is_calm, is_over, answered, unanswered }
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
        let (net, truth, passwords) = (self.net.clone(), self.truth.clone(), self.passwords.clone());
        let node = Rc::new(Node::new(id, Vec::new(), net, truth, passwords, seed));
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
                    let request = Request::MemberList(pb::MemberListRequest { linearizable: true });
                    // One that was removed may end before it answers.
                    let answer = timeout(ANSWER_MAX, serving.call_in(None, request)).await;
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

    pub fn is_calm(&self) -> bool {
        self.is_calm.get()
    }

    pub fn is_over(&self) -> bool {
        self.is_over.get()
    }

    pub fn truth(&self) -> MutexGuard<'_, Truth> {
        self.truth.lock().expect("not held over a panic")
    }

    /// Counts a request.
    pub fn count(&self, is_answered: bool) {
        let counter = if is_answered { &self.answered } else { &self.unanswered };
        counter.set(counter.get() + 1);
    }

    /// Waits until a member serves and has answered a write and a read.
    pub async fn wait_served(&self, node: &Node) -> Serving {
        let key = || Bytes::from_static(b"served");
        let put = || {
            let value = Bytes::from(format!("{:?}", Instant::now()));
            self.truth().note_asked(&[(key(), Some(value.clone()))]);
            pb::PutRequest { key: key(), value, ..Default::default() }
        };
        let get = || pb::RangeRequest { key: key(), ..Default::default() };
        let served = async {
            loop {
                if let Some(serving) = node.serving()
                    && let Some(Ok(Reply::Put(_))) = serving.call(Request::Put(put())).await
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

    async fn wait_all_served(&self) -> Vec<Serving> {
        let mut all = Vec::new();
        for node in self.nodes() {
            all.push(self.wait_served(&node).await);
        }
        all
    }
}

/// What is wrong on purpose, to see that it is noticed.
#[derive(Copy, Clone, PartialEq, Eq)]
pub enum Lie {
    /// Clients take whatever a member has for the newest there is.
    Stale,
    /// Members come back without what was on their disks.
    Amnesia,
}

impl Lie {
    pub fn named(name: &str) -> Self {
        match name {
            "stale" => Self::Stale,
            "amnesia" => Self::Amnesia,
            _ => panic!("there is no lie called {name}"),
        }
    }
}

/// Runs a whole cluster, and says in a line what it was.
pub async fn run(seed: u64, lie: Option<Lie>) -> String {
    let mut random = StdRng::seed_from_u64(seed);
    let members = if random.random_range(0..4) == 0 { 5 } else { 3 };
    let cluster = Rc::new(Cluster::new(members, lie, &mut random));
    let is_in_tenant = seed.is_multiple_of(SEEDS_A_TENANT);
    cluster.truth().tenant = is_in_tenant.then_some(neighbours::CHECKED);
    cluster.nodes().iter().for_each(|node| node.start());
    let mut busy = None;
    if is_in_tenant {
        neighbours::create_tenants(&cluster).await;
        busy = Some(spawn_local(neighbours::run(cluster.clone(), StdRng::from_rng(&mut random))));
    }
    let first = cluster.wait_all_served().await.swap_remove(0);
    let replicas = random.random_range(0..5_u32).saturating_sub(2);
    for _ in 0..replicas {
        if !add_replica(&cluster, &first, random.random()).await {
            fail("a healthy cluster refuses a replica");
        }
    }
    cluster.wait_all_served().await;
    let clients = random.random_range(CLIENTS);
    let client = |number| {
        let client = Client::new(cluster.clone(), number, StdRng::from_rng(&mut random));
        spawn_local(client.run())
    };
    let clients: Vec<_> = (0..clients).map(client).collect();
    let watcher = |number| {
        let watcher = Watcher::new(cluster.clone(), number, StdRng::from_rng(&mut random));
        spawn_local(watcher.run())
    };
    let mut watchers: Vec<_> = (0..WATCHERS).map(watcher).collect();
    for number in 0..CONSUMERS {
        watchers.push(spawn_local(Consumer::new(cluster.clone(), number, StdRng::from_rng(&mut random)).await.run()));
    }

    let time = Duration::from_secs(random.random_range(TROUBLE_SECS));
    let mut trouble = Trouble::new(cluster.clone(), random);
    trouble.make(Instant::now() + time).await;
    let healed = Instant::now();
    trouble.end().await;
    cluster.wait_all_served().await;
    let recovery = healed.elapsed();
    trouble.lose_leader_on_slow_disks().await;
    cluster.wait_all_served().await;
    sleep(Duration::from_secs(1)).await;
    cluster.is_calm.set(true);
    sleep(Duration::from_secs(2)).await;
    cluster.is_over.set(true);
    for client in clients {
        client.await.unwrap_or_else(|error| fail(error));
    }
    for watcher in watchers {
        if timeout(RECOVERY_MAX, watcher).await.is_err() {
            fail("a watcher or a consumer does not get all events");
        }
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
    let revision = check_equal(&cluster).await;
    let (answered, unanswered) = (cluster.answered.get(), cluster.unanswered.get());
    format!(
        "{members} members and {replicas} replicas{place}, {answered} answers, {unanswered} without, revision {revision}, recovered in {recovery:?}"
    )
}

/// All members have to come to the same state, and that of the clients' answers.
async fn check_equal(cluster: &Cluster) -> i64 {
    let all = cluster.wait_all_served().await;
    let last = cluster.truth().last();
    let arrived = async {
        while all.iter().any(|serving| serving.checked().keyspace.current_revision() < last) {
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
            (of_records.map(|hash| hash.sum), keyspace.hash_everything(&|| false).unwrap_or_else(|error| fail(error)))
        })
        .collect();
    if hashes.iter().any(|hash| *hash != hashes[0]) {
        fail(format_args!("the members' states differ at revision {last}: {hashes:x?}"));
    }
    for (serving, node) in all.iter().zip(cluster.nodes()) {
        cluster.truth().note_history(node.id, &serving.checked().keyspace, 1);
    }
    last
}
