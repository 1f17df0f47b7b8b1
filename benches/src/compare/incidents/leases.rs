//! Leases that are kept alive during an incident, by the rules of etcd's Go client: a renewal after a third of the TTL,
//! another attempt 500 ms after a failure, and the end of the lease if no renewal has succeeded for a whole TTL.

use std::{
    iter::Sum,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result};
use daymark_api::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest};
use serde::Serialize;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout_at},
};

use super::{client::RetryingClient, retry::Mutability};
use crate::grpc::{CallError, Duplex};

pub const LEASE_TTL: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct LeaseCounts {
    pub granted: u64,
    /// The store has reported them as expired, or the client has given them up.
    pub lost: u64,
    /// Includes those that have failed.
    pub renewals: u64,
    pub failed_renewals: u64,
}

impl Sum for LeaseCounts {
    fn sum<I: Iterator<Item = Self>>(counts: I) -> Self {
        counts.fold(Self::default(), |sum, more| Self {
            granted: sum.granted + more.granted,
            lost: sum.lost + more.lost,
            renewals: sum.renewals + more.renewals,
            failed_renewals: sum.failed_renewals + more.failed_renewals,
        })
    }
}

impl std::fmt::Display for LeaseCounts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { granted, lost, renewals, failed_renewals } = self;
        write!(f, "{lost} of {granted} leases were lost, and {failed_renewals} of {renewals} renewals failed")
    }
}

/// The tasks that each hold one lease.
pub struct LeaseHolders {
    tasks: JoinSet<Result<LeaseCounts, CallError>>,
    is_stopped: Arc<AtomicBool>,
}

impl LeaseHolders {
    pub fn start(client: &Arc<RetryingClient>, leases: u32) -> Self {
        let is_stopped = Arc::<AtomicBool>::default();
        // The renewals are spread evenly, so that the fault meets leases of every age.
        let holder = |number| hold(client.clone(), LEASE_TTL / 3 * number / leases, is_stopped.clone());
        Self { tasks: (0..leases).map(holder).collect(), is_stopped }
    }

    /// Renews each lease once more, which shows whether it still exists.
    pub async fn finish(self) -> Result<LeaseCounts> {
        self.is_stopped.store(true, Ordering::Relaxed);
        self.tasks.join_all().await.into_iter().sum::<Result<_, _>>().context("cannot grant a lease")
    }
}

async fn hold(
    client: Arc<RetryingClient>,
    first_pause: Duration,
    is_stopped: Arc<AtomicBool>,
) -> Result<LeaseCounts, CallError> {
    let grant = LeaseGrantRequest { ttl: LEASE_TTL.as_secs() as i64, id: 0 };
    // The Go client repeats a grant as it does a read.
    let id = client.call(&grant, Mutability::Immutable).await.outcome?.id;
    let mut counts = LeaseCounts { granted: 1, ..LeaseCounts::default() };
    let mut deadline = Instant::now() + LEASE_TTL;
    let mut stream = None;
    sleep(first_pause).await;
    loop {
        let is_last = is_stopped.load(Ordering::Relaxed);
        counts.renewals += 1;
        match timeout_at(deadline, renew(&client, &mut stream, id, deadline)).await {
            Ok(Ok(1..)) if is_last => return Ok(counts),
            Ok(Ok(1..)) => {
                deadline = Instant::now() + LEASE_TTL;
                sleep(LEASE_TTL / 3).await;
            }
            Ok(Err(_)) if Instant::now() + RETRY_PAUSE < deadline => {
                counts.failed_renewals += 1;
                sleep(RETRY_PAUSE).await;
            }
            _ => return Ok(LeaseCounts { lost: 1, failed_renewals: counts.failed_renewals + 1, ..counts }),
        }
    }
}

/// Returns the new TTL, which is not positive if the lease has expired. A failure closes the stream.
async fn renew(
    client: &RetryingClient,
    stream: &mut Option<Duplex<LeaseKeepAliveRequest>>,
    id: i64,
    deadline: Instant,
) -> Result<i64, CallError> {
    let request = LeaseKeepAliveRequest { id };
    let mut open = match stream.take() {
        Some(mut open) => open.send(&request).map(|()| open)?,
        None => client.ready(deadline).await.stream(&request).await?,
    };
    let ttl = open.next().await?.ttl;
    *stream = Some(open);
    Ok(ttl)
}
