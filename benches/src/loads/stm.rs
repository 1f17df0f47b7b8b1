//! `daymark bench stm`: software transactional memory, as in etcd's clients. A client reads keys, and commits its
//! writes in a transaction that compares their revisions. It starts again if another client has changed them.

use std::sync::Arc;

use anyhow::{Result, ensure};
use bytes::Bytes;
use clap::{Args, ValueEnum};
use daymark_api::{
    etcdserverpb::{
        Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op::Request,
        response_op::Response,
    },
    mvccpb::KeyValue,
};
use serde::Serialize;

use crate::{
    cli::CommonArgs,
    driver::{self, Load, OpResult},
    grpc::{CallError, Client},
    keys::{Values, choose},
    report::Report,
    store::{Growth, put_bytes},
};

/// Flags of `bench stm`.
#[derive(Args, Clone, Debug, Serialize)]
pub struct StmArgs {
    #[command(flatten)]
    #[serde(skip)]
    pub common: CommonArgs,
    /// Read committed (c): the commit checks nothing. Repeatable reads (r): it fails if a key that was read has
    /// changed. Serializable (s): in addition, all reads are at one revision. Serializable snapshot (ss): in addition,
    /// it fails if a key that is written has changed since that revision.
    #[arg(long, value_enum, default_value_t = Isolation::RepeatableReads)]
    isolation: Isolation,
    /// Number of different keys.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// Number of keys that a transaction reads.
    #[arg(long, default_value_t = 1)]
    keys_per_txn: u32,
    /// Percentage of these keys that it also writes.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(0..=100))]
    txn_wr_percent: u32,
    /// Bytes of a value; values are random and cannot be compressed.
    #[arg(long, default_value_t = 8, value_parser = crate::cli::size(0..=16_777_216))]
    val_size: u32,
}

impl StmArgs {
    pub fn growth(&self) -> Growth {
        let writes = u64::from(self.keys_per_txn) * u64::from(self.txn_wr_percent) / 100;
        Growth::new(&self.common, 0, writes * put_bytes(16, self.val_size))
    }
}

/// The isolation levels of etcd's clients.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum Isolation {
    #[value(name = "c")]
    ReadCommitted,
    #[value(name = "r")]
    RepeatableReads,
    #[value(name = "s")]
    Serializable,
    #[value(name = "ss")]
    SerializableSnapshot,
}

impl Isolation {
    /// Whether all reads are at the revision of the first one.
    fn reads_one_revision(self) -> bool {
        matches!(self, Self::Serializable | Self::SerializableSnapshot)
    }
}

struct Stm {
    prefix: String,
    isolation: Isolation,
    keys: u64,
    keys_per_txn: usize,
    /// How many of them are written.
    writes: usize,
    values: Values,
    seed: u64,
}

/// One attempt to commit, with the reads so far.
#[derive(Debug, Default)]
struct Attempt {
    /// Revision of the first read.
    revision: i64,
    /// Each key with its mod revision; 0 if it does not exist.
    reads: Vec<(Bytes, i64)>,
}

impl Load for Stm {
    type ClientData = ();

    async fn perform(&self, (): &mut (), client: &mut Client, op: u64) -> Result<OpResult, CallError> {
        let keys = choose(self.seed, op, self.keys_per_txn, self.keys);
        let keys: Vec<_> =
            keys.into_iter().map(|number| Bytes::from(format!("{}stm/{number:012}", self.prefix))).collect();
        let (mut done, mut attempt) = (OpResult::default(), Attempt::default());
        loop {
            for key in &keys[attempt.reads.len()..] {
                let mut range = RangeRequest { key: key.clone(), ..Default::default() };
                if self.isolation.reads_one_revision() && attempt.revision > 0 {
                    (range.revision, range.serializable) = (attempt.revision, true);
                }
                let answer = client.call(&range).await?;
                if attempt.revision == 0 {
                    attempt.revision = answer.header.map_or(0, |header| header.revision);
                }
                done.keys += answer.kvs.len() as u64;
                attempt.reads.push((key.clone(), mod_revision(&answer.kvs)));
            }
            let answer = client.call(&self.commit(&attempt, op)).await?;
            if answer.succeeded {
                return Ok(done);
            }
            done.retries += 1;
            attempt = self.next_attempt(&keys, &answer)?;
        }
    }
}

impl Stm {
    /// The transaction that writes if the compared keys are unchanged, and reads all keys again otherwise.
    fn commit(&self, attempt: &Attempt, op: u64) -> TxnRequest {
        let compare = |key: &Bytes, result: CompareResult, revision: i64| Compare {
            result: result as i32,
            target: CompareTarget::Mod as i32,
            key: key.clone(),
            target_union: Some(TargetUnion::ModRevision(revision)),
            ..Default::default()
        };
        let written = &attempt.reads[..self.writes];
        let mut compares = Vec::new();
        if self.isolation != Isolation::ReadCommitted {
            compares.extend(attempt.reads.iter().map(|(key, revision)| compare(key, CompareResult::Equal, *revision)));
        }
        if self.isolation == Isolation::SerializableSnapshot {
            compares.extend(written.iter().map(|(key, _)| compare(key, CompareResult::Less, attempt.revision + 1)));
        }
        let puts = written.iter().map(|(key, _)| {
            let put = PutRequest { key: key.clone(), value: self.values.for_op(op), ..Default::default() };
            RequestOp { request: Some(Request::RequestPut(put)) }
        });
        let reads = attempt.reads.iter().filter(|_| self.isolation.reads_one_revision()).map(|(key, _)| {
            let range = RangeRequest { key: key.clone(), ..Default::default() };
            RequestOp { request: Some(Request::RequestRange(range)) }
        });
        TxnRequest { compare: compares, success: puts.collect(), failure: reads.collect() }
    }

    /// The next attempt after a failed commit. The commit has already read the keys again if all reads must be at one
    /// revision.
    fn next_attempt(&self, keys: &[Bytes], answer: &TxnResponse) -> Result<Attempt, CallError> {
        if !self.isolation.reads_one_revision() {
            return Ok(Attempt::default());
        }
        let revision = answer.header.map_or(0, |header| header.revision);
        let reads = keys.iter().zip(&answer.responses).filter_map(|(key, op)| match &op.response {
            Some(Response::ResponseRange(range)) => Some((key.clone(), mod_revision(&range.kvs))),
            _ => None,
        });
        let reads: Vec<_> = reads.collect();
        if reads.len() < keys.len() {
            return Err(CallError::Protocol("transaction's answer does not fit its operations"));
        }
        Ok(Attempt { revision, reads })
    }
}

/// The mod revision of the key that a read of one key has returned in `kvs`; 0 if the key does not exist.
pub fn mod_revision(kvs: &[KeyValue]) -> i64 {
    kvs.first().map_or(0, |kv| kv.mod_revision)
}

/// Runs `bench stm`, and returns its report.
pub fn run(args: &StmArgs) -> Result<Report> {
    let common = &args.common;
    ensure!(u64::from(args.keys_per_txn) <= args.keys, "--keys-per-txn must be at most --keys");
    let stm = Stm {
        prefix: common.scope.prefix.clone(),
        isolation: args.isolation,
        keys: args.keys,
        keys_per_txn: args.keys_per_txn as usize,
        writes: (args.keys_per_txn * args.txn_wr_percent / 100) as usize,
        values: Values::new(args.val_size, common.seed),
        seed: common.seed,
    };
    let outcome = driver::run(common, Arc::new(stm))?;
    Ok(Report::new("stm", common, args, outcome))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_isolation_compares_what_it_promises() {
        let compared = |isolation| {
            let stm = Stm {
                prefix: String::new(),
                isolation,
                keys: 10,
                keys_per_txn: 2,
                writes: 1,
                values: Values::new(8, 1),
                seed: 1,
            };
            let txn = stm.commit(&Attempt { revision: 20, reads: vec![("a".into(), 7), ("b".into(), 0)] }, 1);
            assert_eq!(txn.success.len(), 1, "one of two keys is written");
            let compare = |c: Compare| (c.key, c.result == CompareResult::Less as i32, c.target_union);
            txn.compare.into_iter().map(compare).collect::<Vec<_>>()
        };
        let unchanged = [("a", 7), ("b", 0)];
        let unchanged: Vec<_> =
            unchanged.map(|(key, at)| (key.into(), false, Some(TargetUnion::ModRevision(at)))).into();
        assert_eq!(compared(Isolation::ReadCommitted), []);
        assert_eq!(compared(Isolation::RepeatableReads), unchanged);
        assert_eq!(compared(Isolation::Serializable), unchanged);
        let mut with_written = unchanged;
        with_written.push(("a".into(), true, Some(TargetUnion::ModRevision(21))));
        assert_eq!(compared(Isolation::SerializableSnapshot), with_written);
    }
}
