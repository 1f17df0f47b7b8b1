//! Clients: each asks one thing after the other, of any member, and holds every answer against what has really
//! happened.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use daymark_api::etcdserverpb::request_op::Request as Op;
use daymark_api::etcdserverpb::response_op::Response;
use daymark_api::mvccpb;
use daymark_core::error::Error;
use daymark_core::request::{Reply, Request};
use daymark_storage::mvcc::KeyValue;
use rand::RngExt;
use rand::rngs::StdRng;

use super::calls::{Caller, revision};
use super::cluster::Cluster;
use super::journal::fail;
use super::lies::Lie;
use super::tally;
use super::truth::Write;

/// Few, so that clients meet.
const KEYS: usize = 8;
/// The one that may have large values.
const LARGE: &str = "k0";
/// All keys, and nothing else.
const ALL: (&str, &str) = ("k", "l");

pub struct Client {
    cluster: Rc<Cluster>,
    caller: Caller,
    sent: u64,
    /// Mod revisions as this client knows them.
    known: BTreeMap<Bytes, i64>,
}

/// What has become of a request.
struct Answered {
    what: String,
    /// The newest revision that anybody had been told of when it was asked.
    before: i64,
    /// None if nobody knows what was done, or history that was asked for is gone.
    reply: Option<Reply>,
    is_compacted: bool,
}

impl Client {
    pub fn new(cluster: Rc<Cluster>, number: usize, random: StdRng) -> Self {
        Self { caller: Caller::root(&cluster, number.to_string(), random), cluster, sent: 0, known: BTreeMap::new() }
    }

    /// Asks until it is over.
    pub async fn run(mut self) {
        while !self.cluster.is_over() {
            self.caller.pause(1..60).await;
            match self.caller.random.random_range(0..100) {
                0..30 => self.put().await,
                30..40 => self.put_two().await,
                40..50 => self.delete().await,
                50..65 => self.compare_and_swap().await,
                65..80 => self.read(false).await,
                80..85 => self.read(true).await,
                85..92 => self.read_all(false).await,
                92..95 => self.read_all(true).await,
                95..99 => self.read_old().await,
                _ => self.compact().await,
            }
        }
    }

    fn key(&mut self) -> Bytes {
        format!("k{}", self.caller.random.random_range(0..KEYS)).into()
    }

    fn value(&mut self, key: &Bytes) -> Bytes {
        self.sent += 1;
        // Now and then one that fills a good part of a segment. Only of one key: all together stay below what a member
        // reads on its own thread (32 KiB), as the clock does not wait for others.
        let padding = if key == LARGE && self.caller.random.random_range(0..6) == 0 { 20_000 } else { 0 };
        format!("{}/{}{}", self.caller.name, self.sent, ".".repeat(padding)).into()
    }

    /// `writes` is what the request does, if it does anything.
    async fn ask(&mut self, request: Request, writes: &[Write]) -> Answered {
        let (kind, asks_for_history) = match &request {
            Request::Compact(_) => ("compactions", true),
            Request::Range(range) if range.revision > 0 => ("reads of the past", true),
            Request::Range(range) if range.serializable => ("serializable reads", false),
            Request::Range(_) => ("linearizable reads", false),
            Request::Put(_) => ("puts", false),
            Request::DeleteRange(_) => ("deletes", false),
            _ => ("transactions", false),
        };
        let mut answered = self.caller.ask(&self.cluster, request, writes).await;
        tally::add("keys", kind, answered.result.is_some().into());
        let is_compacted = asks_for_history && matches!(answered.result, Some(Err(Error::Compacted)));
        let reply = if is_compacted { None } else { answered.reply() };
        Answered { what: answered.what, before: answered.before, reply, is_compacted }
    }

    async fn put(&mut self) {
        let key = self.key();
        let value = self.value(&key);
        let writes = [(key.clone(), Some(value.clone()))];
        let request = pb::PutRequest { key: key.clone(), value, prev_kv: true, ..Default::default() };
        let Answered { what, before, reply, .. } = self.ask(Request::Put(request), &writes).await;
        let Some(Reply::Put(reply)) = reply else { return none(&what, reply) };
        let (revision, mut truth) = (revision(&reply.header), self.cluster.truth());
        truth.note_write(&what, before, revision, &writes);
        expect(&what, reply.prev_kv.as_slice(), truth.at(&key, revision - 1).as_slice());
        self.known.insert(key, revision);
    }

    async fn put_two(&mut self) {
        let (one, other) = (self.key(), self.key());
        if one == other {
            return;
        }
        let values = [self.value(&one), self.value(&other)];
        let success = vec![put(&one, &values[0]), put(&other, &values[1])];
        let [first, second] = values;
        let writes = [(one, Some(first)), (other, Some(second))];
        let request = Request::Txn(pb::TxnRequest { success, ..Default::default() });
        let Answered { what, before, reply, .. } = self.ask(request, &writes).await;
        let Some(Reply::Txn(reply)) = reply else { return none(&what, reply) };
        self.cluster.truth().note_write(&what, before, revision(&reply.header), &writes);
    }

    async fn delete(&mut self) {
        let key = self.key();
        let writes = [(key.clone(), None)];
        let request = pb::DeleteRangeRequest { key: key.clone(), prev_kv: true, ..Default::default() };
        let Answered { what, before, reply, .. } = self.ask(Request::DeleteRange(request), &writes).await;
        let Some(Reply::DeleteRange(reply)) = reply else { return none(&what, reply) };
        let (revision, mut truth) = (revision(&reply.header), self.cluster.truth());
        match reply.deleted {
            0 => {
                truth.note_not_done(&writes);
                truth.note_answer(&what, before, revision);
                expect(&what, &[], truth.at(&key, revision).as_slice());
            }
            _ => {
                truth.note_write(&what, before, revision, &writes);
                expect(&what, &reply.prev_kvs, truth.at(&key, revision - 1).as_slice());
            }
        }
    }

    /// Writes if nobody else has since this client has last seen the key; else reads it.
    async fn compare_and_swap(&mut self) {
        let key = self.key();
        let value = self.value(&key);
        let writes = [(key.clone(), Some(value.clone()))];
        let known = self.known.get(&key).copied().unwrap_or(0);
        let compare = pb::Compare {
            result: CompareResult::Equal as i32,
            target: CompareTarget::Mod as i32,
            key: key.clone(),
            target_union: Some(TargetUnion::ModRevision(known)),
            ..Default::default()
        };
        let read = Op::RequestRange(pb::RangeRequest { key: key.clone(), ..Default::default() });
        let request = pb::TxnRequest {
            compare: vec![compare],
            success: vec![put(&key, &value)],
            failure: vec![pb::RequestOp { request: Some(read) }],
        };
        let Answered { what, before, reply, .. } = self.ask(Request::Txn(request), &writes).await;
        let Some(Reply::Txn(reply)) = reply else { return none(&what, reply) };
        let (revision, mut truth) = (revision(&reply.header), self.cluster.truth());
        let found_at = if reply.succeeded { revision - 1 } else { revision };
        let found = truth.at(&key, found_at).map_or(0, |pair| pair.mod_revision);
        if reply.succeeded != (found == known) {
            fail(format_args!("{what} for {known}: {}, it was of {found}", reply.succeeded));
        }
        let now = match &reply.responses[..] {
            [pb::ResponseOp { response: Some(Response::ResponseRange(range)) }] if !reply.succeeded => {
                truth.note_not_done(&writes);
                truth.note_answer(&what, before, revision);
                expect_range(&what, range, truth.at(&key, revision).as_slice());
                found
            }
            _ => {
                truth.note_write(&what, before, revision, &writes);
                revision
            }
        };
        self.known.insert(key, now);
    }

    async fn read(&mut self, serializable: bool) {
        let key = self.key();
        let is_stale = serializable || self.cluster.setup.lies(Lie::Stale);
        let request = pb::RangeRequest { key: key.clone(), serializable: is_stale, ..Default::default() };
        let Answered { what, before, reply, .. } = self.ask(Request::Range(request), &[]).await;
        let Some(Reply::Range(reply)) = reply else { return none(&what, reply) };
        let (revision, mut truth) = (revision(&reply.header), self.cluster.truth());
        truth.note_answer(&what, if serializable { 0 } else { before }, revision);
        let now = truth.at(&key, revision);
        expect_range(&what, &reply, now.as_slice());
        self.known.insert(key, now.map_or(0, |pair| pair.mod_revision));
    }

    async fn read_all(&mut self, serializable: bool) {
        let (key, range_end) = (ALL.0.into(), ALL.1.into());
        let request = pb::RangeRequest { key, range_end, serializable, ..Default::default() };
        let Answered { what, before, reply, .. } = self.ask(Request::Range(request), &[]).await;
        let Some(Reply::Range(reply)) = reply else { return none(&what, reply) };
        let (revision, mut truth) = (revision(&reply.header), self.cluster.truth());
        truth.note_answer(&what, if serializable { 0 } else { before }, revision);
        expect_range(&what, &reply, &truth.all_at(ALL, revision));
    }
}

impl Client {
    /// A key as it was some time ago.
    async fn read_old(&mut self) {
        let (key, ago) = (self.key(), self.caller.random.random_range(0..200));
        let revision = (self.cluster.truth().answered() - ago).max(1);
        let request = pb::RangeRequest { key: key.clone(), revision, ..Default::default() };
        let Answered { what, before, reply, is_compacted } = self.ask(Request::Range(request), &[]).await;
        let mut truth = self.cluster.truth();
        if is_compacted && !truth.may_be_compacted(revision) {
            fail(format_args!("{what} and was told that it is compacted, which nobody has asked for"));
        }
        let Some(Reply::Range(reply)) = reply else { return none(&what, reply) };
        truth.note_answer(&what, before, self::revision(&reply.header));
        expect_range(&what, &reply, truth.at(&key, revision).as_slice());
    }

    async fn compact(&mut self) {
        let ago = self.caller.random.random_range(20..300);
        let revision = self.cluster.truth().answered() - ago;
        if revision < 2 {
            return;
        }
        self.cluster.truth().note_compaction(revision);
        let request = Request::Compact(pb::CompactionRequest { revision, physical: false });
        let Answered { what, before, reply, .. } = self.ask(request, &[]).await;
        let Some(Reply::Compact(reply)) = reply else { return none(&what, reply) };
        self.cluster.truth().note_answer(&what, before, self::revision(&reply.header));
    }
}

pub fn put(key: &Bytes, value: &Bytes) -> pb::RequestOp {
    let put = pb::PutRequest { key: key.clone(), value: value.clone(), ..Default::default() };
    pb::RequestOp { request: Some(Op::RequestPut(put)) }
}

/// No reply is nothing to look at, one of another kind must not be.
fn none(what: &str, reply: Option<Reply>) {
    if let Some(reply) = reply {
        fail(format_args!("{what} and got {reply:?}"));
    }
}

/// All that is in a range, as none has a limit.
pub fn expect_range(what: &str, answered: &pb::RangeResponse, expected: &[&KeyValue]) {
    expect(what, &answered.kvs, expected);
    if answered.more || answered.count != expected.len() as i64 {
        fail(format_args!("{what} and got all, with a count of {}, more: {}", answered.count, answered.more));
    }
}

fn expect(what: &str, answered: &[mvccpb::KeyValue], expected: &[&KeyValue]) {
    let fields = |pair: &mvccpb::KeyValue| {
        (pair.key.clone(), pair.value.clone(), pair.create_revision, pair.mod_revision, pair.version)
    };
    let known = |pair: &&KeyValue| {
        (pair.key.clone(), pair.value.clone(), pair.create_revision, pair.mod_revision, pair.version)
    };
    if !answered.iter().map(fields).eq(expected.iter().map(known)) {
        fail(format_args!("{what} and got {answered:?}, there was {expected:?}"));
    }
}
