//! `daymark bench txn-mixed`: a mix of transactions that read a range and transactions that put a key. The report has
//! the latencies of each kind.

use std::sync::Arc;

use anyhow::{Result, ensure};
use bytes::Bytes;
use clap::Args;
use daymark_api::etcdserverpb::{
    PutRequest, RangeRequest, RequestOp, TxnRequest, request_op::Request, response_op::Response,
};
use daymark_client::KeyRange;
use serde::Serialize;

use crate::{
    cli::{CommonArgs, KeyArgs},
    driver::{self, Load, OpResult},
    grpc::{CallError, Client},
    keys::{Keys, Values, fraction},
    loads::range::Consistency,
    report::Report,
    store::{Growth, put_bytes},
};

/// Flags of `bench txn-mixed`.
#[derive(Args, Clone, Debug, Serialize)]
pub struct TxnMixedArgs {
    /// First key of the range that is read; without it, the range begins at the first key of the store. In a store
    /// with other keys, the default range is that of this load's keys.
    #[arg(id = "first_key", value_name = "KEY")]
    key: Option<String>,
    /// End of the range; without it, the range ends at the last key of the store.
    #[arg(long)]
    end_key: Option<String>,
    #[command(flatten)]
    #[serde(skip)]
    pub common: CommonArgs,
    #[command(flatten)]
    #[serde(flatten)]
    keys: KeyArgs,
    /// Bytes of a value; values are random and cannot be compressed.
    #[arg(long, default_value_t = 256, value_parser = crate::cli::size(0..=16_777_216))]
    val_size: u32,
    /// Maximum number of keys in an answer; 0: all.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(i64).range(0..))]
    limit: i64,
    /// Linearizable (l) or serializable (s) reads.
    #[arg(long, value_enum, default_value_t = Consistency::Linearizable)]
    #[serde(rename = "serializable")]
    consistency: Consistency,
    /// Number of reads for each write.
    #[arg(long, default_value_t = 1.0)]
    rw_ratio: f64,
}

impl TxnMixedArgs {
    pub fn growth(&self) -> Growth {
        let share_of_writes = 1.0 / (1.0 + self.rw_ratio.max(0.0));
        Growth::new(
            &self.common,
            0,
            (put_bytes(self.keys.key_size, self.val_size) as f64 * share_of_writes).ceil() as u64,
        )
    }
}

struct MixedTxns {
    keys: Keys,
    values: Values,
    read: RangeRequest,
    /// The share of reads among all operations.
    share_of_reads: f64,
    seed: u64,
}

impl Load for MixedTxns {
    type ClientData = ();

    async fn perform(&self, (): &mut (), client: &mut Client, op: u64) -> Result<OpResult, CallError> {
        let reads = fraction(self.seed, op) < self.share_of_reads;
        let request = if reads {
            Request::RequestRange(self.read.clone())
        } else {
            let (key, value) = (self.keys.for_op(op), self.values.for_op(op));
            Request::RequestPut(PutRequest { key, value, ..Default::default() })
        };
        let success = vec![RequestOp { request: Some(request) }];
        let answer = client.call(&TxnRequest { success, ..Default::default() }).await?;
        match answer.responses.first().and_then(|op| op.response.as_ref()) {
            Some(Response::ResponseRange(range)) if reads => {
                Ok(OpResult { keys: range.kvs.len() as u64, kind: Some("read"), ..OpResult::default() })
            }
            Some(Response::ResponsePut(_)) if !reads => Ok(OpResult { kind: Some("write"), ..OpResult::default() }),
            _ => Err(CallError::Protocol("transaction's answer does not fit its operation")),
        }
    }
}

/// Runs `bench txn-mixed`, and returns its report.
pub fn run(args: &TxnMixedArgs) -> Result<Report> {
    let common = &args.common;
    ensure!(args.rw_ratio >= 0.0 && args.rw_ratio.is_finite(), "--rw-ratio must not be negative");
    // In etcd's protocol one zero byte stands for the first key, and as an end for "no end".
    let bound = |key: &Option<String>| key.clone().map_or(Bytes::from_static(&[0]), Bytes::from);
    let (key, range_end) = match (&args.key, &args.end_key) {
        (None, None) => KeyRange::prefix(common.scope.prefix.clone()).into_wire(),
        (key, end) => (bound(key), bound(end)),
    };
    let load = MixedTxns {
        keys: Keys::new(&args.keys, common.seed).under(&common.scope.prefix),
        values: Values::new(args.val_size, common.seed),
        read: RangeRequest {
            key,
            range_end,
            limit: args.limit,
            serializable: args.consistency.is_serializable(),
            ..Default::default()
        },
        share_of_reads: args.rw_ratio / (1.0 + args.rw_ratio),
        seed: common.seed,
    };
    let outcome = driver::run(common, Arc::new(load))?;
    Ok(Report::new("txn-mixed", common, args, outcome))
}
