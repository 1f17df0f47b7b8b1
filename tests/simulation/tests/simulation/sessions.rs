//! Clients with leases. A [`Session`] is a lease that a task renews through any member. A [`Holder`] attaches keys to
//! one session after the other, asks for its time, and revokes or abandons it.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use daymark_api::etcdserverpb as pb;
use daymark_core::error::Error;
use daymark_core::request::{Reply, Request};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{Instant, sleep};

use super::calls::{Caller, WAIT_TIMEOUT, is_of_the_moment, revision, travel};
use super::cluster::Cluster;
use super::journal::{self, fail};
use super::lies::Lie;
use super::serving::Serving;
use super::truth::leases::ROUNDING;
use super::{machine, tally};

/// From the shortest that a member grants. Many faults last longer.
const TTL_SECS: std::ops::Range<u64> = 2..7;
/// The keys of one holder, which pass from lease to lease.
const KEYS: usize = 4;

/// A lease that is renewed until this is dropped.
pub struct Session {
    pub id: i64,
    pub ttl: Duration,
    renewing: JoinHandle<()>,
}

impl Session {
    /// None if the grant is not acknowledged. The lease may exist all the same, and has to expire then.
    pub async fn open(cluster: &Rc<Cluster>, caller: &mut Caller) -> Option<Self> {
        let ttl = Duration::from_secs(caller.random.random_range(TTL_SECS));
        let id = cluster.truth().leases.plan(ttl);
        let request = Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl: ttl.as_secs() as i64 });
        let mut answered = caller.ask(cluster, request, &[]).await;
        match answered.reply()? {
            Reply::LeaseGrant(granted) if granted.id == id => {
                cluster.truth().leases.note_promise(id, answered.begun, granted.ttl);
            }
            other => answered.unexpected(other),
        }
        journal::tell(format_args!("{} has lease {id} for {ttl:?}", caller.name));
        tally::count("leases", "granted");
        let renewing = spawn_local(renew(cluster.clone(), id, ttl, StdRng::from_rng(&mut caller.random)));
        Some(Self { id, ttl, renewing })
    }

    /// Whether a renewal was told that the lease is gone.
    pub fn is_lost(&self) -> bool {
        self.renewing.is_finished()
    }

    /// Stops the renewals, as a client does that hangs.
    pub fn stall(&self) {
        self.renewing.abort();
    }

    /// Revokes the lease, or leaves it to expire.
    pub async fn close(self, cluster: &Cluster, caller: &mut Caller) {
        if caller.random.random() {
            return;
        }
        let answered = caller.ask(cluster, Request::LeaseRevoke(pb::LeaseRevokeRequest { id: self.id }), &[]).await;
        match &answered.result {
            Some(Ok(Reply::LeaseRevoke(_)) | Err(Error::LeaseNotFound)) => {
                cluster.truth().leases.note_gone(&answered.what, self.id);
            }
            Some(other) => answered.unexpected(other),
            None => {}
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.stall();
    }
}

/// Renews a lease until it is gone. As real clients do, it stays with a member for as long as that answers, even if it
/// is a leader that has been replaced.
async fn renew(cluster: Rc<Cluster>, id: i64, ttl: Duration, mut random: StdRng) {
    let (mut node, mut has_failed) = (cluster.any_node(&mut random), false);
    loop {
        sleep(match random.random_range(0..12) {
            _ if has_failed => Duration::from_millis(random.random_range(20..300)),
            // The renewal races with the expiry.
            0 => ttl - Duration::from_millis(100) + Duration::from_millis(random.random_range(0..700)),
            _ => ttl.mul_f64(random.random_range(0.02..0.4)),
        })
        .await;
        if has_failed || cluster.is_calm() || random.random_ratio(1, 8) {
            node = cluster.any_node(&mut random);
        }
        let what = format!("lease {id} was renewed through {}", node.id);
        let (begun, is_calm) = (machine::elapsed(), cluster.is_calm());
        let patience = if is_calm { WAIT_TIMEOUT } else { Duration::from_millis(random.random_range(300..8_000)) };
        let call = async |serving: Serving| match cluster.setup.lie {
            Some(Lie::NoRenewal) => {
                Some(Ok(pb::LeaseKeepAliveResponse { header: None, id, ttl: ttl.as_secs() as i64 }))
            }
            Some(Lie::OtherLease) => serving.keep_alive(-id).await,
            _ => serving.keep_alive(id).await,
        };
        // The session may end during the call, so the attempt counts from both of its ends.
        cluster.truth().leases.note_attempt(id);
        let answer = travel(&node, &mut random, patience, call).await;
        let leases = &mut cluster.truth().leases;
        leases.note_attempt(id);
        has_failed = !matches!(answer, Some(Ok(_)));
        match answer {
            Some(Ok(renewed)) if renewed.ttl > 0 => {
                journal::tell(format_args!("{what}, asked at {begun:?}"));
                tally::count("leases", "renewals");
                leases.note_promise(id, begun, renewed.ttl);
            }
            Some(Ok(_)) => {
                tally::count("leases", "renewals that came too late");
                return leases.note_gone(&what, id);
            }
            _ if is_calm => fail(format_args!("{what}, and although all is well got {answer:?}")),
            Some(Err(error)) if !is_of_the_moment(&error) && error != Error::OldAuthRevision => {
                fail(format_args!("{what} and got {error:?}"))
            }
            _ => {}
        }
    }
}

pub struct Holder {
    cluster: Rc<Cluster>,
    caller: Caller,
    sent: u64,
}

impl Holder {
    pub fn new(cluster: Rc<Cluster>, number: usize, random: StdRng) -> Self {
        Self { caller: Caller::root(&cluster, format!("holder-{number}"), random), cluster, sent: 0 }
    }

    /// Holds one lease after the other until it is over.
    pub async fn run(mut self) {
        while !self.cluster.is_over() {
            self.caller.pause(20..400).await;
            let Some(session) = Session::open(&self.cluster, &mut self.caller).await else { continue };
            let until = Instant::now() + session.ttl.mul_f64(self.caller.random.random_range(0.1..3.0));
            while Instant::now() < until && !session.is_lost() && !self.cluster.is_over() {
                match self.caller.random.random_range(0..10) {
                    0..5 => self.put(session.id).await,
                    5 => self.put(0).await,
                    _ => self.ask_for_time(&session).await,
                }
                self.caller.pause(20..800).await;
            }
            session.close(&self.cluster, &mut self.caller).await;
        }
    }

    /// Attaches a key to a lease, or with 0 to none. The key may have had an earlier one.
    async fn put(&mut self, lease: i64) {
        self.sent += 1;
        let key = Bytes::from(format!("leased/{}/{}", self.caller.name, self.caller.random.random_range(0..KEYS)));
        let value = Bytes::from(format!("{}/{}", self.caller.name, self.sent));
        let writes = [(key.clone(), Some(value.clone()))];
        let request = Request::Put(pb::PutRequest { key: key.clone(), value, lease, ..Default::default() });
        let answered = self.caller.ask(&self.cluster, request, &writes).await;
        let mut truth = self.cluster.truth();
        match &answered.result {
            Some(Ok(Reply::Put(put))) => {
                truth.note_write(&answered.what, answered.before, revision(&put.header), &writes);
                let written = truth.at(&key, revision(&put.header));
                if written.is_none_or(|pair| pair.lease != lease) {
                    answered.unexpected(written);
                }
            }
            Some(Err(Error::LeaseNotFound)) => truth.leases.note_gone(&answered.what, lease),
            Some(other) => answered.unexpected(other),
            None => return,
        }
        tally::count("leases", "puts with or from a lease");
    }

    /// The remaining time must cover what was promised, and the keys are those of some revision during the call.
    async fn ask_for_time(&mut self, session: &Session) {
        let (id, keys) = (session.id, self.caller.random.random());
        let promised_until = self.cluster.truth().leases.promised_until(id);
        let request = Request::LeaseTimeToLive(pb::LeaseTimeToLiveRequest { id, keys });
        let mut answered = self.caller.ask(&self.cluster, request, &[]).await;
        let Some(reply) = answered.reply() else { return };
        let Reply::LeaseTimeToLive(told) = &reply else { answered.unexpected(reply) };
        tally::count("leases", "questions for the time to live");
        let (truth, what) = (self.cluster.truth(), &answered.what);
        if told.ttl < 0 {
            return truth.leases.note_gone(what, id);
        }
        let promised = promised_until.saturating_sub(machine::elapsed() + ROUNDING);
        let had_ended = truth.leases.ended_at(id).is_some_and(|ended_at| ended_at < answered.begun);
        if had_ended || told.ttl < promised.as_secs() as i64 || told.granted_ttl != session.ttl.as_secs() as i64 {
            fail(format_args!("{what}: it is said to have {told:?}; promised: {promised:?}, ended: {had_ended}"));
        }
        let are_those_at = |revision| {
            let attached = truth.all_at(("leased/", "leased0"), revision).into_iter().filter(|pair| pair.lease == id);
            attached.map(|pair| &pair.key).eq(&told.keys)
        };
        if keys && !(answered.before..=truth.last()).any(are_those_at) {
            answered.unexpected(told);
        }
    }
}
