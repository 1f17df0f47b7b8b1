//! `daymark bench watch-progress` measures how fast the server answers progress requests. Each client watches a key
//! that nobody writes, on a stream of its own, and each operation is one request with its answer. Run it while another
//! benchmark writes.

use std::sync::Arc;

use anyhow::Result;
use clap::Args;
use daymark_api::etcdserverpb::{WatchCreateRequest, WatchProgressRequest, WatchRequest, watch_request::RequestUnion};
use serde::Serialize;

use crate::{
    cli::CommonArgs,
    driver::{self, Load, OpResult},
    grpc::{CallError, Client, Duplex},
    report::Report,
};

/// Flags of `bench watch-progress`.
#[derive(Args, Clone, Debug, Serialize)]
pub struct WatchProgressArgs {
    /// Each client has a stream of its own.
    #[command(flatten)]
    #[serde(skip)]
    pub common: CommonArgs,
}

struct ProgressRequests;

impl Load for ProgressRequests {
    type ClientData = Option<Duplex<WatchRequest>>;

    async fn open(&self, _: u32, client: &mut Client) -> Result<Self::ClientData, CallError> {
        let create = WatchCreateRequest { key: "bench-watch-progress".into(), ..Default::default() };
        let mut stream =
            client.stream(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }).await?;
        if stream.next().await?.canceled { Err(CallError::Protocol("the watch is refused")) } else { Ok(Some(stream)) }
    }

    async fn perform(&self, stream: &mut Self::ClientData, _: &mut Client, _: u64) -> Result<OpResult, CallError> {
        let stream = stream.as_mut().ok_or(CallError::Protocol("no stream"))?;
        stream.send(&WatchRequest { request_union: Some(RequestUnion::ProgressRequest(WatchProgressRequest {})) })?;
        let answer = stream.next().await?;
        let is_progress = answer.events.is_empty() && !answer.canceled;
        if is_progress { Ok(OpResult::default()) } else { Err(CallError::Protocol("the answer is no progress")) }
    }
}

/// Runs `bench watch-progress`, and returns its report.
pub fn run(args: &WatchProgressArgs) -> Result<Report> {
    let outcome = driver::run(&args.common, Arc::new(ProgressRequests))?;
    Ok(Report::new("watch-progress", &args.common, args, outcome))
}
