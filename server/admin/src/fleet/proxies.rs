//! Finds out which proxies reach a cell. Proxies send heartbeats to all members, and only those arrive that the network,
//! TLS and `--daymark-proxy-names` let through.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use daymark_api::daymark::v1::ProxiesResponse;
use daymark_client::Client;
use daymark_proxy::HEARTBEAT_TTL;
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use prost::Message;
use tokio::time::{sleep, timeout};

use super::survey::{Finding, Survey};
use super::{Cell, Fleet};
use crate::{Context, Error, ErrorKind, Result};

/// After this time, a new proxy has reached every cell that it can, and a stopped one is listed nowhere.
const CONVERGENCE_TIME: Duration = HEARTBEAT_TTL.saturating_add(Duration::from_secs(2));
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the other members may take after one has responded.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(500);
const NAMES_SHOWN_MAX: usize = 5;
const REMEDY: &str = "check --daymark-proxy-names on its members, and the logs of these proxies";

/// The names of proxies, by id.
type Proxies = BTreeMap<u64, String>;

async fn ask(member: &Client) -> Result<ProxiesResponse> {
    Ok(ProxiesResponse::decode(member.raw().read("/daymark.v1.Tenants/Proxies", Bytes::new()).await?)?)
}

/// Says which of the `expected` proxies are not among those that have `reached` the cell, if any.
fn shortfall(cell: &str, expected: &Proxies, reached: &Proxies) -> Option<String> {
    let missing: Vec<_> = expected.iter().filter(|(id, _)| !reached.contains_key(id)).map(|(_, it)| &**it).collect();
    let names = missing[..missing.len().min(NAMES_SHOWN_MAX)].join(", ");
    (!missing.is_empty())
        .then(|| format!("{} of {} proxies do not reach {cell} ({names})", missing.len(), expected.len()))
}

impl Cell {
    /// The proxies that reach at least one member.
    async fn proxies(&self) -> Result<Proxies> {
        let mut responses: FuturesUnordered<_> = self.members.iter().map(ask).collect();
        let mut known: Result<Proxies> = Err(Error::new(ErrorKind::Unavailable, "no answer"));
        let mut limit = self.timeout;
        while let Ok(Some(response)) = timeout(limit, responses.next()).await {
            known = match response {
                Ok(response) => {
                    let mut all = known.unwrap_or_default();
                    all.extend(response.proxies.into_iter().map(|proxy| (proxy.id, proxy.name)));
                    Ok(all)
                }
                Err(error) => known.or(Err(error)),
            };
            if known.is_ok() {
                limit = STRAGGLER_TIMEOUT;
            }
        }
        known.with_context(|| format!("the cell {}", self.name))
    }

    /// Fails unless all proxies that reach `source` also reach this cell. With `force`, one proxy is enough.
    pub(super) async fn check_proxies(&self, source: &Self, force: bool) -> Result<()> {
        let begun = Instant::now();
        loop {
            let expected = source.proxies().await?;
            let reached = self.proxies().await?;
            match shortfall(&self.name, &expected, &reached).filter(|_| !force || reached.is_empty()) {
                None => return Ok(()),
                Some(_) if begun.elapsed() < CONVERGENCE_TIME => sleep(POLL_INTERVAL).await,
                Some(problem) => fail!(UnreachableByProxies, "{problem}, so their clients would lose access: {REMEDY}"),
            }
        }
    }
}

impl Fleet {
    /// A finding for each cell that lacks a proxy of its pool, or that no proxy of the fleet reaches.
    pub(super) async fn unreached_cells(&self, survey: &Survey) -> Vec<Finding> {
        let begun = Instant::now();
        loop {
            let responding = survey.cells.iter().filter(|(_, listing)| listing.is_ok());
            let asked = join_all(responding.map(|(name, _)| async move {
                let reached = self.cell(name).await.ok()?.proxies().await.ok()?;
                Some((name, &survey.contents.cells.get(name)?.pool, reached))
            }));
            let cells: Vec<_> = asked.await.into_iter().flatten().collect();
            let mut findings = Vec::new();
            for (name, pool, reached) in &cells {
                let peers = cells.iter().filter(|(_, other, _)| other == pool || reached.is_empty());
                let expected = peers.flat_map(|(.., proxies)| proxies.clone()).collect();
                findings.extend(
                    shortfall(name, &expected, reached).map(|problem| Finding { problem, remedy: REMEDY.into() }),
                );
            }
            if findings.is_empty() || begun.elapsed() >= CONVERGENCE_TIME {
                return findings;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
