//! Clients of the Lock and Election services. They wait for their turn through any member, give up and call again, and
//! write under their fence. Some hang while they hold a lock, and write when their lease has long ended.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use daymark_api::v3electionpb::{CampaignRequest, LeaderKey, LeaderRequest, ProclaimRequest, ResignRequest};
use daymark_api::v3lockpb::{LockRequest, LockResponse, UnlockRequest};
use daymark_core::error::Error;
use daymark_core::request::{Reply, Request};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::sleep;

use super::calls::{Caller, is_of_the_moment, revision, travel};
use super::clients::put;
use super::cluster::Cluster;
use super::journal::{self, fail};
use super::lies::Lie;
use super::serving::Serving;
use super::sessions::Session;
use super::tally;
use super::truth::locks::{Candidate, FENCE_DIGITS, FENCED};

pub const LOCK: &str = "queue/lock";
pub const ELECTION: &str = "queue/election";
/// Longer than any run. Only a client that waits so long notices a lost wake-up.
const FOREVER: Duration = Duration::from_secs(3_600);

pub struct Locker {
    cluster: Rc<Cluster>,
    caller: Caller,
    /// [`LOCK`] or [`ELECTION`].
    queue: &'static str,
    sent: u64,
}

/// What a call for a lock has come to.
enum Turn {
    /// With its fence.
    Held(i64),
    /// The client may call again with the same lease.
    Failed,
    Expired,
}

impl Locker {
    pub fn new(cluster: Rc<Cluster>, number: usize, queue: &'static str, random: StdRng) -> Self {
        Self { caller: Caller::root(&cluster, format!("locker-{number}"), random), cluster, queue, sent: 0 }
    }

    /// Competes until it is over, and then finishes its last turn.
    pub async fn run(mut self) {
        if self.cluster.setup.lies(Lie::Blocker) {
            let (key, value) = (Bytes::from(format!("{}/blocker", self.queue)), self.value());
            let request = Request::Put(pb::PutRequest { key: key.clone(), value: value.clone(), ..Default::default() });
            self.caller.ask(&self.cluster, request, &[(key, Some(value))]).await;
        }
        while !self.cluster.is_over() {
            self.caller.pause(20..600).await;
            let Some(session) = Session::open(&self.cluster, &mut self.caller).await else { continue };
            let key = Bytes::from(format!("{}/{:x}", self.queue, session.id));
            let candidate = Candidate { queue: self.queue, lease: session.id, ..Candidate::default() };
            self.cluster.truth().candidates.insert(key.clone(), candidate);
            for _ in 0..self.caller.random.random_range(1..8) {
                let goes_on = match self.acquire(&session, &key).await {
                    Turn::Held(fence) => self.hold(&session, &key, fence).await,
                    Turn::Failed => true,
                    Turn::Expired => false,
                };
                if !goes_on || self.cluster.is_over() {
                    break;
                }
                self.caller.pause(0..400).await;
            }
            session.close(&self.cluster, &mut self.caller).await;
        }
    }

    fn value(&mut self) -> Bytes {
        self.sent += 1;
        format!("{}/{}", self.caller.name, self.sent).into()
    }

    async fn acquire(&mut self, session: &Session, key: &Bytes) -> Turn {
        let (cluster, name, lease, value) = (self.cluster.clone(), self.queue.into(), session.id, self.value());
        let request = match self.queue {
            _ if cluster.setup.lies(Lie::NoWait) => {
                Request::Put(pb::PutRequest { key: key.clone(), lease, ..Default::default() })
            }
            LOCK => Request::Lock(LockRequest { name, lease }),
            _ => Request::Campaign(CampaignRequest { name, lease, value }),
        };
        let (random, before, is_calm) = (&mut self.caller.random, cluster.truth().answered(), cluster.is_calm());
        let node = cluster.any_node(random);
        let what = format!("{} asked {} for {} with lease {lease}", self.caller.name, node.id, self.queue);
        journal::tell(&what);
        let patience = match random.random_range(0..6) {
            0 => Duration::from_millis(random.random_range(1..20)),
            1 | 2 => Duration::from_millis(random.random_range(20..2_000)),
            _ => FOREVER,
        };
        let note_failed = || cluster.truth().candidates.get_mut(key).expect("it has joined").may_be_withdrawn = true;
        // The member begins the withdrawal while its error is still on the way.
        let call = async |serving: Serving| {
            serving.call(request).await.inspect(|it| _ = it.as_ref().inspect_err(|_| note_failed()))
        };
        let answer = travel(&node, random, patience, call).await;
        if answer.is_none() {
            note_failed();
        }
        let mut truth = cluster.truth();
        let (header, told_key, told_fence) = match answer {
            Some(Ok(Reply::Lock(LockResponse { header, key }))) => (header, key, None),
            Some(Ok(Reply::Campaign(won))) => {
                let leader = won.leader.unwrap_or_default();
                (won.header, leader.key, Some(leader.rev))
            }
            Some(Ok(Reply::Put(put))) => (put.header, key.clone(), None),
            Some(Err(Error::LeaseNotFound)) => {
                truth.leases.note_gone(&what, lease);
                return Turn::Expired;
            }
            Some(Err(Error::SessionExpired | Error::ElectionNotLeader))
                if truth.deletions(key).any(|deleted| deleted > before) =>
            {
                tally::count("locks", "waits that ended without a key");
                return Turn::Expired;
            }
            Some(Err(error)) if !is_calm && (is_of_the_moment(&error) || error == Error::OldAuthRevision) => {
                return Turn::Failed;
            }
            None => return Turn::Failed,
            Some(other) => fail(format_args!("{what} and got {other:?}")),
        };
        truth.note_answer(&what, before, revision(&header));
        let fence = truth.note_holder(&what, self.queue, key, revision(&header));
        if told_key != key || told_fence.is_some_and(|told| told != fence) {
            fail(format_args!("{what} and got {told_key:?} of {told_fence:?}, not {key:?} of {fence}"));
        }
        journal::tell(format_args!("{} holds {} with the fence {fence}", self.caller.name, self.queue));
        tally::count("locks", if self.queue == LOCK { "locks acquired" } else { "elections won" });
        Turn::Held(fence)
    }

    /// Works as the holder, and gives the lock up. Returns whether the session can be used again.
    async fn hold(&mut self, session: &Session, key: &Bytes, fence: i64) -> bool {
        let leader = LeaderKey { name: self.queue.into(), key: key.clone(), rev: fence, lease: session.id };
        let hangs = !self.cluster.is_over() && self.caller.random.random_ratio(1, 12);
        if hangs {
            session.stall();
            sleep(session.ttl + Duration::from_millis(self.caller.random.random_range(0..3_000))).await;
        }
        for _ in 0..self.caller.random.random_range(1..3) {
            self.write(key, fence).await;
            if self.queue == ELECTION {
                self.proclaim(&leader).await;
                self.ask_for_leader().await;
            }
            self.caller.pause(0..300).await;
        }
        if !self.cluster.setup.lies(Lie::Eviction) {
            self.cluster.truth().candidates.get_mut(key).expect("it has joined").releases += 1;
        }
        let request = match self.queue {
            LOCK => Request::Unlock(UnlockRequest { key: key.clone() }),
            _ => Request::Resign(ResignRequest { leader: Some(leader) }),
        };
        let mut answered = self.caller.ask(&self.cluster, request, &[]).await;
        let header = match answered.reply() {
            Some(Reply::Unlock(unlocked)) => unlocked.header,
            Some(Reply::Resign(resigned)) => resigned.header,
            Some(other) => answered.unexpected(other),
            // It may still be carried out, and would then end the next turn.
            None => return false,
        };
        let mut truth = self.cluster.truth();
        truth.note_answer(&answered.what, answered.before, revision(&header));
        if let Some(kept) = truth.at(key, revision(&header)).filter(|pair| pair.create_revision == fence) {
            answered.unexpected(kept);
        }
        tally::count("locks", "releases");
        !hangs
    }

    /// Writes what the lock protects, if `key` still has the create revision `fence`.
    async fn write(&mut self, key: &Bytes, fence: i64) {
        let protected = Bytes::from(format!("{FENCED}{}", self.queue));
        let value = Bytes::from([format!("{fence:0FENCE_DIGITS$}/").as_bytes(), &self.value()].concat());
        let is_held = pb::Compare {
            result: CompareResult::Equal as i32,
            target: CompareTarget::Create as i32,
            key: key.clone(),
            target_union: Some(TargetUnion::CreateRevision(fence)),
            ..Default::default()
        };
        let compare = if self.cluster.setup.lies(Lie::NoFence) { Vec::new() } else { vec![is_held] };
        let txn = pb::TxnRequest { compare, success: vec![put(&protected, &value)], failure: Vec::new() };
        let writes = [(protected, Some(value))];
        let mut answered = self.caller.ask(&self.cluster, Request::Txn(txn), &writes).await;
        let Some(reply) = answered.reply() else { return };
        let Reply::Txn(txn) = reply else { answered.unexpected(reply) };
        let (mut truth, revision) = (self.cluster.truth(), revision(&txn.header));
        if txn.succeeded {
            tally::count("locks", "fenced writes");
            return truth.note_write(&answered.what, answered.before, revision, &writes);
        }
        truth.note_not_done(&writes);
        if truth.at(key, revision).is_some_and(|pair| pair.create_revision == fence) {
            answered.unexpected(txn);
        }
        tally::count("locks", "writes of former holders refused");
    }

    /// A new value takes effect exactly if the client still leads.
    async fn proclaim(&mut self, leader: &LeaderKey) {
        let value = self.value();
        let request = Request::Proclaim(ProclaimRequest { leader: Some(leader.clone()), value: value.clone() });
        let answered = self.caller.ask(&self.cluster, request, &[]).await;
        let truth = self.cluster.truth();
        let leading_at = |revision| truth.first_of(ELECTION, revision).filter(|it| it.create_revision == leader.rev);
        match &answered.result {
            Some(Ok(Reply::Proclaim(it))) if leading_at(revision(&it.header)).is_some_and(|it| it.value == value) => {}
            Some(Err(Error::ElectionNotLeader)) if leading_at(truth.last()).is_none() => {}
            Some(other) => answered.unexpected(other),
            None => return,
        }
        tally::count("locks", "proclamations");
    }

    async fn ask_for_leader(&mut self) {
        let request = Request::Leader(LeaderRequest { name: ELECTION.into() });
        let answered = self.caller.ask(&self.cluster, request, &[]).await;
        let mut truth = self.cluster.truth();
        match &answered.result {
            Some(Ok(Reply::Leader(told))) => {
                truth.note_answer(&answered.what, answered.before, revision(&told.header));
                let first = truth.first_of(ELECTION, revision(&told.header));
                if first.map(|pair| (&pair.key, &pair.value)) != told.kv.as_ref().map(|pair| (&pair.key, &pair.value)) {
                    answered.unexpected(told);
                }
            }
            Some(Err(Error::ElectionNoLeader))
                if (answered.before..=truth.last()).any(|revision| truth.first_of(ELECTION, revision).is_none()) => {}
            Some(other) => answered.unexpected(other),
            None => return,
        }
        tally::count("locks", "questions for the leader");
    }
}
