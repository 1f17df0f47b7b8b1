//! `daymark bench put` measures the throughput and latency of puts. Each operation puts one generated key with a random
//! value.

use std::sync::Arc;

use anyhow::Result;
use clap::Args;
use daymark_api::etcdserverpb::PutRequest;
use serde::Serialize;

use crate::{
    cli::{CommonArgs, KeyArgs},
    driver::{self, Load, OpResult},
    grpc::{CallError, Client},
    keys::{Keys, Values},
    report::Report,
    store::{Growth, put_bytes},
};

/// Flags of `bench put`.
#[derive(Args, Clone, Debug, Serialize)]
pub struct PutArgs {
    #[command(flatten)]
    #[serde(skip)]
    pub common: CommonArgs,
    #[command(flatten)]
    #[serde(flatten)]
    keys: KeyArgs,
    /// Bytes of a value; values are random and cannot be compressed.
    #[arg(long, default_value_t = 256, value_parser = crate::cli::size(0..=16_777_216))]
    val_size: u32,
    /// Attach the keys to this lease (decimal).
    #[arg(long, default_value_t = 0)]
    lease: i64,
}

impl PutArgs {
    pub fn growth(&self) -> Growth {
        Growth::new(&self.common, 0, put_bytes(self.keys.key_size, self.val_size))
    }
}

struct Puts {
    keys: Keys,
    values: Values,
    lease: i64,
}

impl Load for Puts {
    type ClientData = ();

    async fn perform(&self, (): &mut (), client: &mut Client, op: u64) -> Result<OpResult, CallError> {
        let (key, value) = (self.keys.for_op(op), self.values.for_op(op));
        client.call(&PutRequest { key, value, lease: self.lease, ..Default::default() }).await?;
        Ok(OpResult::default())
    }
}

/// Runs `bench put`, and returns its report.
pub fn run(args: &PutArgs) -> Result<Report> {
    let PutArgs { common, keys, val_size, lease } = args;
    let (keys, values) =
        (Keys::new(keys, common.seed).under(&common.scope.prefix), Values::new(*val_size, common.seed));
    let outcome = driver::run(common, Arc::new(Puts { keys, values, lease: *lease }))?;
    Ok(Report::new("put", common, args, outcome))
}
