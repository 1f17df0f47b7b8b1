//! `daymark bench txn-put` measures transactions without a condition, each of which puts `--txn-ops` different keys.

use std::sync::Arc;

use anyhow::{Result, ensure};
use clap::Args;
use daymark_api::etcdserverpb::{PutRequest, RequestOp, TxnRequest, request_op::Request};
use serde::Serialize;

use crate::{
    cli::{CommonArgs, KeyArgs},
    driver::{self, Load, OpResult},
    grpc::{CallError, Client},
    keys::{Keys, Values},
    report::Report,
    store::{Growth, put_bytes},
};

/// Flags of `bench txn-put`.
#[derive(Args, Clone, Debug, Serialize)]
pub struct TxnPutArgs {
    #[command(flatten)]
    #[serde(skip)]
    pub common: CommonArgs,
    /// The transactions use the keys in turn, because a transaction must not put a key twice.
    #[command(flatten)]
    #[serde(flatten)]
    keys: KeyArgs,
    /// Bytes of a value; values are random and cannot be compressed.
    #[arg(long, default_value_t = 256, value_parser = crate::cli::size(0..=16_777_216))]
    val_size: u32,
    /// Number of puts in a transaction.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=65_536))]
    txn_ops: u64,
}

impl TxnPutArgs {
    pub fn growth(&self) -> Growth {
        Growth::new(&self.common, 0, self.txn_ops * put_bytes(self.keys.key_size, self.val_size))
    }
}

struct PutTxns {
    keys: Keys,
    values: Values,
    ops: u64,
}

impl Load for PutTxns {
    type ClientData = ();

    async fn perform(&self, (): &mut (), client: &mut Client, op: u64) -> Result<OpResult, CallError> {
        let puts = (op * self.ops..(op + 1) * self.ops).map(|number| {
            let (key, value) = (self.keys.in_turn(number), self.values.for_op(number));
            RequestOp { request: Some(Request::RequestPut(PutRequest { key, value, ..Default::default() })) }
        });
        client.call(&TxnRequest { success: puts.collect(), ..Default::default() }).await?;
        Ok(OpResult::default())
    }
}

/// Runs `bench txn-put`, and returns its report.
pub fn run(args: &TxnPutArgs) -> Result<Report> {
    let TxnPutArgs { common, keys, val_size, txn_ops } = args;
    ensure!(
        keys.key_space_size == 0 || keys.key_space_size >= *txn_ops,
        "--key-space-size must be 0 or at least --txn-ops: a transaction may put a key only once"
    );
    let (keys, values) =
        (Keys::new(keys, common.seed).under(&common.scope.prefix), Values::new(*val_size, common.seed));
    let outcome = driver::run(common, Arc::new(PutTxns { keys, values, ops: *txn_ops }))?;
    Ok(Report::new("txn-put", common, args, outcome))
}
