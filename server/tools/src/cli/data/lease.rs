//! `daymark lease`: grants, renews, inspects and revokes leases.

use anyhow::{bail, ensure};
use clap::{Args, Subcommand};
use daymark_api::etcdserverpb as pb;
use daymark_client::ClientError;

use super::arguments::lease_id;
use super::formats::{Done, lease_text};
use super::printer::Format;
use super::session::{Dialect, Session};

#[derive(Args)]
pub struct LeaseArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Create a lease. Its keys are deleted when it has not been renewed for TTL seconds.
    Grant { ttl: i64 },
    /// Revoke a lease and delete its keys.
    Revoke {
        #[arg(value_parser = lease_id)]
        id: i64,
    },
    /// Show the remaining time to live of a lease.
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

/// Renews a lease, and prints each renewal, until the lease ends.
async fn keep_alive(session: &Session, id: i64) -> anyhow::Result<()> {
    match session.in_time(session.client.lease().keep_alive(id)).await {
        Ok(mut keeper) => loop {
            let renewal = match keeper.renewed().await {
                Ok(renewal) => renewal,
                Err(ClientError::LeaseNotFound(_)) => break,
                Err(error) => bail!("the lease could not be renewed within its TTL: {error}"),
            };
            // Without a reader, the lease would end although this command reports success.
            print_renewal(session, &renewal).map_err(|error| anyhow::anyhow!("cannot print the renewal: {error}"))?;
        },
        Err(ClientError::LeaseNotFound(_)) => {}
        Err(error) => return Err(error.into()),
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
