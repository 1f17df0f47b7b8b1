//! `daymark bench lease-grant` and `lease-keepalive`. The first measures grants of leases. The second measures
//! renewals, which each client sends over one keep-alive stream that stays open.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use anyhow::Result;
use clap::Args;
use daymark_api::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest};
use daymark_core::error::Error as ServerError;
use serde::Serialize;

use crate::{
    cli::CommonArgs,
    driver::{self, Load, OpResult},
    grpc::{CallError, Client, Duplex},
    keys::{choose, lease_id},
    report::Report,
    store::{Growth, Leases},
};

/// The leases that clients grant for themselves are numbered from here.
const OWN_LEASES: u64 = 1 << 40;
/// The most that a lease adds to a store.
pub const LEASE_BYTES: u64 = 128;

/// Flags of `bench lease-grant`.
#[derive(Args, Clone, Debug, Serialize)]
pub struct GrantArgs {
    #[command(flatten)]
    #[serde(skip)]
    pub common: CommonArgs,
    /// Time to live of the leases, in seconds.
    #[arg(long, default_value_t = 3600, value_parser = clap::value_parser!(i64).range(1..=9_000_000_000))]
    ttl: i64,
}

impl GrantArgs {
    pub fn growth(&self) -> Growth {
        Growth::new(&self.common, 0, LEASE_BYTES)
    }
}

/// Flags of `bench lease-keepalive`.
#[derive(Args, Clone, Debug, Serialize)]
pub struct KeepaliveArgs {
    #[command(flatten)]
    #[serde(skip)]
    pub common: CommonArgs,
    /// Renew random leases out of those that an earlier `lease-grant` granted with this --total and the same --seed. 0:
    /// each client grants its own lease and renews it.
    #[arg(long, default_value_t = 0)]
    leases: u64,
    /// Time to live of the leases that clients make, in seconds.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(i64).range(1..=9_000_000_000))]
    ttl: i64,
}

impl KeepaliveArgs {
    pub fn growth(&self) -> Growth {
        Growth::new(&self.common, u64::from(self.common.clients) * LEASE_BYTES, 0)
    }
}

struct Grants {
    ttl: i64,
    seed: u64,
    /// Its leases, if the store is in use.
    granted: Option<Leases>,
    /// Whether it has taken the last lease that such a store allows.
    is_at_limit: AtomicBool,
}

impl Load for Grants {
    type ClientData = ();

    async fn perform(&self, (): &mut (), client: &mut Client, op: u64) -> Result<OpResult, CallError> {
        let id = lease_id(self.seed, op);
        let answer = client.call(&LeaseGrantRequest { ttl: self.ttl, id }).await.inspect_err(|error| {
            if self.granted.is_some() && error.is(&ServerError::TooManyLeases) {
                self.is_at_limit.store(true, Ordering::Relaxed);
            }
        })?;
        if answer.id != id {
            return Err(CallError::Protocol("another lease was granted than asked for"));
        }
        self.granted.iter().for_each(|granted| granted.add(id));
        Ok(OpResult::default())
    }

    fn is_over(&self) -> bool {
        self.is_at_limit.load(Ordering::Relaxed)
    }
}

/// The workload of `lease-keepalive`: each operation renews one lease. `bench updates` uses it, too.
pub struct Keepalives {
    /// The number of existing leases from which each operation picks one at random. With 0, each client grants a lease
    /// of its own and renews that.
    pub leases: u64,
    /// The TTL, in seconds, of the leases that clients grant for themselves.
    pub ttl: i64,
    /// The seed from which lease ids and random choices are derived.
    pub seed: u64,
    /// Receives the leases that clients grant.
    pub granted: Leases,
}

/// The state of one client: its keep-alive stream, and the id of its own lease.
#[derive(Default)]
pub struct Renewing {
    stream: Option<Duplex<LeaseKeepAliveRequest>>,
    own: i64,
}

impl Load for Keepalives {
    type ClientData = Renewing;

    async fn open(&self, number: u32, client: &mut Client) -> Result<Renewing, CallError> {
        let own = match self.leases {
            0 => lease_id(self.seed, OWN_LEASES + u64::from(number)),
            leases => lease_id(self.seed, u64::from(number) % leases),
        };
        if self.leases == 0 {
            match client.call(&LeaseGrantRequest { ttl: self.ttl, id: own }).await {
                // The lease is from an earlier run, or from this one before the connection broke.
                Err(error) if error.is(&ServerError::LeaseExists) => {}
                outcome => self.granted.add(outcome?.id),
            }
        }
        let mut stream = client.stream(&LeaseKeepAliveRequest { id: own }).await?;
        check_renewal(&mut stream, own).await?;
        Ok(Renewing { stream: Some(stream), own })
    }

    async fn perform(&self, client: &mut Renewing, _: &mut Client, op: u64) -> Result<OpResult, CallError> {
        let id = match self.leases {
            0 => client.own,
            leases => lease_id(self.seed, choose(self.seed, op, 1, leases)[0]),
        };
        let stream = client.stream.as_mut().ok_or(CallError::Protocol("no stream"))?;
        stream.send(&LeaseKeepAliveRequest { id })?;
        check_renewal(stream, id).await
    }
}

async fn check_renewal(stream: &mut Duplex<LeaseKeepAliveRequest>, id: i64) -> Result<OpResult, CallError> {
    let answer = stream.next().await?;
    if answer.id != id {
        return Err(CallError::Protocol("another lease was renewed than asked for"));
    }
    if answer.ttl <= 0 {
        return Err(CallError::Protocol("the lease does not exist (any more)"));
    }
    Ok(OpResult::default())
}

/// Runs `bench lease-grant`, and returns its report.
pub fn grant(args: &GrantArgs) -> Result<Report> {
    let GrantArgs { common, ttl } = args;
    let granted = (!common.scope.prefix.is_empty()).then(|| common.scope.leases.clone());
    let load = Arc::new(Grants { ttl: *ttl, seed: common.seed, granted, is_at_limit: AtomicBool::new(false) });
    let mut outcome = driver::run(common, load.clone())?;
    if load.is_over() {
        outcome
            .stopped
            .get_or_insert("the tenant has reached its limit of leases, so those of the load are revoked".into());
    } else {
        // They stay for `lease-keepalive --leases`.
        common.scope.leases.take();
    }
    Ok(Report::new("lease-grant", common, args, outcome))
}

/// Runs `bench lease-keepalive`, and returns its report.
pub fn keepalive(args: &KeepaliveArgs) -> Result<Report> {
    let KeepaliveArgs { common, leases, ttl } = args;
    let load = Keepalives { leases: *leases, ttl: *ttl, seed: common.seed, granted: common.scope.leases.clone() };
    let outcome = driver::run(common, Arc::new(load))?;
    Ok(Report::new("lease-keepalive", common, args, outcome))
}
