//! What goes wrong in a cluster, some of it at once, and what its operators change meanwhile.

use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use daymark_api::daymark::v1;
use daymark_api::etcdserverpb as pb;
use daymark_core::request::{Reply, Request};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{Instant, sleep, timeout};

use super::cluster::Cluster;
use super::lies::Lie;
use super::net::Firewall;
use super::node::Node;
use super::serving::Serving;
use super::sickness::Sickness;
use super::{journal, tally};

/// Fewest and most voters that operators want.
const MEMBERS: Range<usize> = 3..6;
const REPLICAS_MAX: usize = 3;
/// How long a change of members may take before its operator gives up.
const CHANGE_MAX: Duration = Duration::from_secs(15);

/// How much longer a sync may take.
const SLOWNESS_MAX_MILLIS: u64 = 2_000;

/// Kinds of trouble: the arms of [`Trouble::begin_one`].
const KINDS: u32 = 31;

/// Has things go wrong, some at once.
pub struct Trouble {
    cluster: Rc<Cluster>,
    random: StdRng,
    /// What can go wrong in this run. Not everything: much of it keeps other things from happening.
    kinds: Vec<u32>,
    /// Most time between two of them.
    pause_millis: u64,
    /// One in so many times the network is mended then.
    mended: u32,
    /// When a member's process starts again.
    down: BTreeMap<u64, Instant>,
    /// When it goes on.
    stopped: BTreeMap<u64, Instant>,
    /// The leaders that were asked to stop. Each ends when its task does.
    retiring: Vec<(Rc<Node>, JoinHandle<()>)>,
    /// The change of members that is under way.
    change: Option<JoinHandle<()>>,
}

impl Trouble {
    pub fn new(cluster: Rc<Cluster>, mut random: StdRng) -> Self {
        let mut kinds: Vec<u32> = (0..KINDS).filter(|_| random.random()).collect();
        kinds.push(random.random_range(0..KINDS));
        let (pause_millis, mended) = (random.random_range(100..4_000), random.random_range(1..6));
        journal::tell(format_args!("{kinds:?} can go wrong, every {pause_millis} ms at least"));
        let (down, stopped) = (BTreeMap::new(), BTreeMap::new());
        Self { cluster, random, kinds, pause_millis, mended, down, stopped, retiring: Vec::new(), change: None }
    }

    pub async fn make(&mut self, until: Instant) {
        let mut next = Instant::now();
        while Instant::now() < until {
            self.look();
            if Instant::now() >= next {
                self.begin_one();
                next = Instant::now() + self.millis(20..self.pause_millis);
            }
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// Ends what is over.
    fn look(&mut self) {
        let now = Instant::now();
        for node in self.cluster.nodes() {
            if node.has_lost_power() || node.has_failed() {
                tally::count(
                    "faults",
                    if node.has_lost_power() { "power cuts within a write" } else { "failed disks" },
                );
                if node.has_lost_power() {
                    node.cut_power()
                } else {
                    node.kill()
                }
                let back = now + self.millis(10..5_000);
                self.down.insert(node.id, back);
            }
            if self.stopped.get(&node.id).is_some_and(|until| *until <= now) {
                self.stopped.remove(&node.id);
                node.pause(false);
            }
            if self.down.get(&node.id).is_some_and(|until| *until <= now) {
                self.down.remove(&node.id);
                if self.cluster.setup.lies(Lie::Amnesia) {
                    node.forget_all();
                }
                node.start();
            }
        }
        self.end_retiring(JoinHandle::is_finished);
    }

    fn end_retiring(&mut self, is_due: impl Fn(&JoinHandle<()>) -> bool) {
        let due: Vec<_> = self.retiring.extract_if(.., |(_, task)| is_due(task)).collect();
        for (node, task) in due {
            task.abort();
            self.end_process(&node, Node::kill);
        }
    }

    fn millis(&mut self, range: std::ops::Range<u64>) -> Duration {
        Duration::from_millis(self.random.random_range(range))
    }

    fn begin_one(&mut self) {
        let (cluster, nodes) = (self.cluster.clone(), self.cluster.nodes());
        let [node, other] = [(); 2].map(|()| nodes.choose(&mut self.random).expect("there are members"));
        match *self.kinds.choose(&mut self.random).expect("there is one") {
            0 | 1 => self.end_process(node, Node::cut_power),
            2 => self.end_process(node, Node::kill),
            3 => node.cut_power_soon(self.random.random_range(1..40)),
            4 => node.fail_disk_soon(self.random.random_range(1..40)),
            5 if self.random.random_range(0..3) == 0 => {
                nodes.iter().for_each(|node| self.end_process(node, Node::cut_power));
            }
            5 | 6 => {
                tally::count("faults", "cuts of links");
                journal::tell(format_args!("{} hears nobody", node.id));
                nodes.iter().for_each(|other| cluster.net.cut(other.id, node.id));
            }
            7 => {
                tally::count("faults", "cuts of links");
                journal::tell(format_args!("nobody hears {}", node.id));
                nodes.iter().for_each(|other| cluster.net.cut(node.id, other.id));
            }
            8 => {
                tally::count("faults", "cuts of links");
                journal::tell(format_args!("{} does not hear {}", other.id, node.id));
                cluster.net.cut(node.id, other.id);
            }
            9 => {
                tally::count("faults", "lost connections");
                journal::tell(format_args!("{} and {} lose their connections", node.id, other.id));
                cluster.net.break_between(node.id, other.id);
            }
            10 => {
                let detour = self.millis(10..400);
                tally::count("faults", "slow links");
                journal::tell(format_args!("{} takes {detour:?} to {}", node.id, other.id));
                cluster.net.delay(node.id, other.id, detour);
            }
            11 => {
                let (slowness, is_shared) = (self.millis(5..SLOWNESS_MAX_MILLIS), self.random.random_range(0..4) == 0);
                tally::count("faults", "slow disks");
                match is_shared {
                    true => nodes.iter().for_each(|node| node.slow_disk(slowness)),
                    false => node.slow_disk(slowness),
                }
            }
            12 => {
                let time = self.millis(100..6_000);
                tally::count("faults", "hanging disks");
                node.hang_disk(time);
            }
            13 if node.is_running() => {
                tally::count("faults", "frozen members");
                node.pause(true);
                let until = Instant::now() + self.millis(50..5_000);
                self.stopped.insert(node.id, until);
            }
            14 if node.id < other.id => self.stop_leaders(),
            14 => self.hand_over(other.id),
            15 | 16 if self.change.as_ref().is_none_or(JoinHandle::is_finished) => {
                let removed = if self.random.random() { Some(other.id) } else { None };
                let number = self.random.random();
                if let Some(asked) = cluster.any_node(&mut self.random).serving() {
                    self.change = Some(spawn_local(change_members(cluster.clone(), asked, removed, number)));
                }
            }
            19 | 20 if self.change.as_ref().is_none_or(JoinHandle::is_finished) => {
                let changed = self.random.random_ratio(3, 4).then_some(other.id);
                let number = self.random.random();
                if let Some(asked) = cluster.any_node(&mut self.random).serving() {
                    self.change = Some(spawn_local(change_replicas(cluster.clone(), asked, changed, number)));
                }
            }
            17 => {
                let free_mib = self.random.random_range(0..800);
                tally::count("faults", "filled disks");
                // More than is ever written in a run.
                node.fill_disk((free_mib + 60) << 20);
                cluster.truth().leases.may_lack_space = true;
            }
            kind @ 21..=25 => self.disturb_network(kind, node.id, other.id),
            26 => {
                tally::count("faults", "damaged states");
                let is_cached = self.random.random();
                // Only a leader sends snapshots.
                let leader = nodes.iter().find(|node| node.serving().is_some_and(|up| up.raft.status().is_leader));
                leader.unwrap_or(node).rot(is_cached);
            }
            kind @ 27..=28 => {
                tally::count("faults", "delayed forwarded writes");
                journal::tell(format_args!("what {} forwards gets stuck", node.id));
                nodes.iter().for_each(|other| cluster.net.hold_forwards(node.id, other.id));
                if kind == 28 {
                    let (net, id, delay) = (cluster.net.clone(), node.id, self.millis(10..500));
                    let others: Vec<u64> = nodes.iter().map(|other| other.id).collect();
                    spawn_local(async move {
                        sleep(delay).await;
                        others.into_iter().for_each(|other| net.reset_forwards(id, other));
                    });
                }
            }
            // Frozen members and slow disks have their own kinds, which end with the run.
            29 | 30
                if let sickness @ (Sickness::Link(..) | Sickness::DeadConnection(_)) =
                    Sickness::draw(&mut self.random) =>
            {
                tally::count("faults", "sick links");
                journal::tell(format_args!("{} has {sickness:?}", node.id));
                let others = nodes.iter().map(|other| other.id).filter(|id| *id != node.id).collect();
                spawn_local(sickness.strike(cluster.net.clone(), node.clone(), others, self.millis(500..15_000)));
            }
            _ => node.flush(),
        }
        if self.random.random_range(0..self.mended) == 0 {
            journal::tell("the network is mended");
            cluster.net.mend();
        }
    }

    /// What real networks do, and loopback does not.
    fn disturb_network(&mut self, kind: u32, id: u64, other: u64) {
        let net = self.cluster.net.clone();
        let all: Vec<u64> = self.cluster.nodes().iter().map(|node| node.id).collect();
        let firewall = if self.random.random() { Firewall::Drops } else { Firewall::Rejects };
        match kind {
            21 => {
                tally::count("faults", "one-way firewalls");
                journal::tell(format_args!("a firewall {firewall:?} all connections to {id}"));
                all.iter().for_each(|from| net.firewall(*from, id, firewall));
            }
            22 => {
                tally::count("faults", "one-way firewalls");
                let targets = if self.random.random() { all } else { vec![other] };
                journal::tell(format_args!("a firewall {firewall:?} the connections of {id} to {targets:?}"));
                targets.iter().for_each(|to| net.firewall(id, *to, firewall));
            }
            23 => {
                let time = self.millis(200..10_000);
                tally::count("faults", "slow lookups");
                journal::tell(format_args!("a lookup takes {time:?} at {id}, which loses {other}"));
                net.slow_lookups(id, time);
                net.break_between(id, other);
            }
            24 => {
                let one_way = self.millis(25..300);
                tally::count("faults", "long links");
                journal::tell(format_args!("all members are {one_way:?} apart"));
                all.iter().for_each(|from| all.iter().for_each(|to| net.delay(*from, *to, one_way)));
            }
            _ => {
                let bytes_per_second = 2_000 << self.random.random_range(0..8);
                tally::count("faults", "narrow links");
                journal::tell(format_args!("the links of {id} carry {bytes_per_second} bytes a second"));
                for other in all {
                    net.narrow(id, other, bytes_per_second);
                    net.narrow(other, id, bytes_per_second);
                }
            }
        }
    }

    fn end_process(&mut self, node: &Node, how: impl Fn(&Node)) {
        if node.is_running() {
            how(node);
            tally::count("faults", "kills and power cuts");
            self.stopped.remove(&node.id);
            // Now and then for so long that the others do not keep their logs for it.
            let pause = if self.random.random_range(0..8) == 0 { 12_000..20_000 } else { 10..5_000 };
            let back = Instant::now() + self.millis(pause);
            self.down.insert(node.id, back);
        }
    }

    /// Whoever leads gets SIGTERM.
    fn stop_leaders(&mut self) {
        for node in self.cluster.nodes() {
            if node.serving().is_some_and(|serving| serving.raft.status().is_leader) {
                tally::count("faults", "stops of leaders");
                self.retiring.push((node.clone(), spawn_local(node.retire())));
            }
        }
    }

    /// Whoever leads is asked to hand over.
    fn hand_over(&self, to: u64) {
        let nodes = self.cluster.nodes();
        let serving = nodes.iter().filter_map(|node| node.serving());
        for Serving { raft, .. } in serving.filter(|serving| serving.raft.status().is_leader) {
            tally::count("faults", "transfers of leadership");
            journal::tell(format_args!("{} is to hand over to {to}", raft.status().member_id));
            spawn_local(async move { raft.transfer_leader(Some(to)).await.map(|_| ()) });
        }
    }

    /// All is well from now on.
    pub async fn end(&mut self) {
        journal::tell("all is well from now on");
        self.cluster.net.mend();
        self.look();
        self.end_retiring(|_| true);
        for node in self.cluster.nodes() {
            node.mend_disk();
            if self.stopped.remove(&node.id).is_some() {
                node.pause(false);
            }
            if self.down.remove(&node.id).is_some() {
                node.start();
            }
        }
        if let Some(change) = self.change.take() {
            // It says nothing.
            let _ = change.await;
        }
        self.cluster.settle_members().await;
    }

    /// Nothing is wrong but that some disks are slow, or all are. The others have to elect a leader and serve.
    pub async fn lose_leader_on_slow_disks(&mut self) {
        let nodes = self.cluster.nodes();
        let (slowness, is_shared) = (self.millis(0..SLOWNESS_MAX_MILLIS), self.random.random());
        for node in &nodes {
            if is_shared || self.random.random() {
                node.slow_disk(slowness);
            }
        }
        // Of two voters one alone can do nothing. A member that was added last may not have its vote yet.
        let can_be_lost = |node: &&Rc<Node>| {
            let status = node.serving().map(|serving| serving.raft.status());
            status.is_some_and(|status| status.is_leader && status.voters.len() > 2)
        };
        if let Some(leader) = nodes.iter().find(can_be_lost) {
            leader.kill();
            for other in nodes.iter().filter(|node| node.id != leader.id) {
                self.cluster.wait_served(other).await;
            }
            leader.start();
        }
        nodes.iter().for_each(|node| node.mend_disk());
        // A slow write that is under way still takes its time.
        sleep(slowness).await;
    }
}

/// Removes a member, or adds one. If nobody answers it may have happened all the same.
async fn change_members(cluster: Rc<Cluster>, asked: Serving, removed: Option<u64>, number: u32) {
    tally::count("faults", "requests to change members");
    let replicas = asked.published.members.load().replicas.clone();
    let members = cluster.nodes().iter().filter(|node| !replicas.contains(&node.id)).count();
    match removed {
        Some(id) if members > MEMBERS.start || replicas.contains(&id) => {
            journal::tell(format_args!("{id} is to be removed"));
            cluster.nodes().iter().filter(|node| node.id == id).for_each(|node| node.may_be_removed());
            let request = Request::MemberRemove(pb::MemberRemoveRequest { id });
            if let Ok(Some(Ok(_))) = timeout(CHANGE_MAX, asked.call_in(None, request)).await {
                cluster.remove_node(id);
            }
        }
        None if members < MEMBERS.end => {
            let peer_ur_ls = vec![format!("http://added-{number}:2380")];
            journal::tell(format_args!("{peer_ur_ls:?} is to be added"));
            let request = Request::MemberAdd(pb::MemberAddRequest { peer_ur_ls, is_learner: false });
            if let Ok(Some(Ok(Reply::MemberAdd(reply)))) = timeout(CHANGE_MAX, asked.call_in(None, request)).await
                && let Some(member) = reply.member
            {
                cluster.add_node(member.id, number.into());
            }
        }
        _ => {}
    }
}

/// Makes a replica a voter or a voter a replica, or adds a replica.
async fn change_replicas(cluster: Rc<Cluster>, asked: Serving, changed: Option<u64>, number: u32) {
    tally::count("faults", "requests to change members");
    let replicas = asked.published.members.load().replicas.clone();
    let request = match changed {
        Some(id) if replicas.contains(&id) => Request::MemberPromote(pb::MemberPromoteRequest { id }),
        Some(id) => Request::ReplicaDemote(v1::DemoteRequest { id }),
        None if replicas.len() < REPLICAS_MAX => {
            add_replica(&cluster, &asked, number).await;
            return;
        }
        None => return,
    };
    journal::tell(format_args!("{request:?} is asked for"));
    let answer = timeout(CHANGE_MAX, asked.call_in(None, request)).await;
    journal::tell(format_args!("the role of {changed:?} has changed: {}", matches!(answer, Ok(Some(Ok(_))))));
}

/// Adds a replica and starts it. False if that was not answered with success.
pub async fn add_replica(cluster: &Cluster, asked: &Serving, number: u32) -> bool {
    let peer_urls = vec![format!("http://replica-{number}:2380")];
    journal::tell(format_args!("{peer_urls:?} is to be added"));
    let answer =
        timeout(CHANGE_MAX, asked.call_in(None, Request::ReplicaAdd(v1::AddReplicaRequest { peer_urls }))).await;
    let Ok(Some(Ok(Reply::ReplicaAdd(v1::ReplicasResponse { member: Some(member), .. })))) = answer else {
        return false;
    };
    cluster.add_node(member.id, number.into());
    true
}
