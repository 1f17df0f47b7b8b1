//! `daymark lease`: grants, renews, inspects and revokes leases.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::{Args, Subcommand};
use daymark_api::etcdserverpb as pb;
use daymark_client::ClientError;

use super::arguments::lease_id;
use super::formats::{Done, lease_text};
use super::printer::Format;
use super::session::{Dialect, Session};

/// The pause after a renewal has failed.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

#[derive(Args)]
pub struct LeaseArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Create a lease. Its keys are deleted when it has not been renewed for TTL seconds.
    Grant { ttl: i64 },
    /// End a lease, and delete its keys.
    Revoke {
        #[arg(value_parser = lease_id)]
        id: i64,
    },
    /// Show how long a lease still lasts.
    Timetolive {
        #[arg(value_parser = lease_id)]
        id: i64,
        /// Also show its keys.
        #[arg(long)]
        keys: bool,
    },
    /// Show the ids of all leases.
    List,
    /// Renew a lease until it is revoked, or until Ctrl-C.
    KeepAlive {
        #[arg(value_parser = lease_id)]
        id: i64,
        /// Renew it once.
        #[arg(long)]
        once: bool,
    },
}

impl LeaseArgs {
    pub async fn run(&self, session: Session) -> anyhow::Result<()> {
        let printer = session.printer;
        match self.command {
            Command::Grant { ttl } => {
                let lease: pb::LeaseGrantResponse =
                    session.write("Lease/LeaseGrant", pb::LeaseGrantRequest { ttl, id: 0 }).await?;
                printer.print(&lease, |page| {
                    page.line(&format!("lease {} granted with TTL({}s)", lease_text(lease.id), lease.ttl))
                })
            }
            Command::Revoke { id } => {
                let done: Done = session.write("Lease/LeaseRevoke", pb::LeaseRevokeRequest { id }).await?;
                printer.print(&done, |page| page.line(&format!("lease {} revoked", lease_text(id))))
            }
            Command::Timetolive { id, keys } => time_to_live(&session, id, keys).await,
            Command::List => {
                let list: pb::LeaseLeasesResponse =
                    session.read("Lease/LeaseLeases", pb::LeaseLeasesRequest {}).await?;
                printer.print(&list, |page| {
                    page.line(&format!("found {} leases", list.leases.len()));
                    list.leases.iter().for_each(|lease| page.line(&lease_text(lease.id)));
                })
            }
            Command::KeepAlive { id, once: true } => {
                let renewal = renew(&session, id).await?;
                ensure!(renewal.ttl > 0 || session.dialect == Dialect::Daymark, ClientError::LeaseNotFound(id));
                ensure!(renewal.ttl > 0, "etcdserver: requested lease not found; it has expired, or never existed");
                print_renewal(&session, &renewal)
            }
            Command::KeepAlive { id, once: false } => keep_alive(&session, id).await,
        }
    }
}

async fn time_to_live(session: &Session, id: i64, keys: bool) -> anyhow::Result<()> {
    let lease: pb::LeaseTimeToLiveResponse =
        session.read("Lease/LeaseTimeToLive", pb::LeaseTimeToLiveRequest { id, keys }).await?;
    session.printer.print(&lease, |page| {
        page.text(&format!("lease {} ", lease_text(lease.id)));
        if (lease.granted_ttl, lease.ttl) == (0, -1) {
            return page.line("already expired");
        }
        page.text(&format!("granted with TTL({}s), remaining({}s)", lease.granted_ttl, lease.ttl));
        if keys {
            page.text(", attached keys([");
            for (place, key) in lease.keys.iter().enumerate() {
                page.text(if place == 0 { "" } else { " " }).name(key);
            }
            page.text("])");
        }
        page.line("");
    })
}

/// Renews a lease whenever a third of its TTL has passed. A failed renewal is repeated until the TTL is over.
async fn keep_alive(session: &Session, id: i64) -> anyhow::Result<()> {
    let (mut sent, mut renewal) = (Instant::now(), renew(session, id).await?);
    while renewal.ttl > 0 {
        // Without a reader, the lease would end although this command reports success.
        print_renewal(session, &renewal).map_err(|error| anyhow::anyhow!("cannot print the renewal: {error}"))?;
        let (renewed, ttl) = (sent, Duration::from_secs(renewal.ttl.unsigned_abs()));
        tokio::time::sleep((ttl / 3).saturating_sub(renewed.elapsed())).await;
        renewal = loop {
            sent = Instant::now();
            // A member may be silent, so time must be left to ask the others.
            let attempt = tokio::time::timeout(ttl / 6, renew(session, id)).await;
            match attempt.unwrap_or(Err(ClientError::TimedOut(ttl / 6))) {
                Ok(renewal) => break renewal,
                Err(_) if renewed.elapsed() < ttl => tokio::time::sleep(RETRY_PAUSE).await,
                Err(error) => {
                    return Err(anyhow::anyhow!("{error}")).context("the lease could not be renewed within its TTL");
                }
            }
        };
    }
    if session.printer.format == Format::Simple {
        session.printer.print_text(|page| page.line(&format!("lease {} expired or revoked.", lease_text(id))))?;
    }
    Ok(())
}

/// The method is a stream, but a stream of one message in each direction is a unary call on the wire.
async fn renew(session: &Session, id: i64) -> Result<pb::LeaseKeepAliveResponse, ClientError> {
    session.read("Lease/LeaseKeepAlive", pb::LeaseKeepAliveRequest { id }).await
}

fn print_renewal(session: &Session, renewal: &pb::LeaseKeepAliveResponse) -> anyhow::Result<()> {
    let line = format!("lease {} keepalived with TTL({})", lease_text(renewal.id), renewal.ttl);
    session.printer.print(renewal, |page| page.line(&line))
}
