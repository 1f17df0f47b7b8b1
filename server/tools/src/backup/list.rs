//! `daymark backup list`: shows which times and revisions can be restored, of the cluster and of each tenant. It needs
//! no private key.

use anyhow::ensure;
use clap::{Args, ValueEnum};
use daymark_backup::units::size;
use daymark_backup::{Listing, Span, TenantBackups, Time};
use serde_json::{Value, json};

use super::flags::StoreFlags;
use crate::blocking::Background;

/// The flags of `daymark backup list`.
#[derive(Args, Clone, Debug)]
pub struct ListArgs {
    /// A directory, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX.
    #[arg(long, value_name = "PLACE")]
    from: String,
    /// Of the tenants, show only those with this name.
    #[arg(long, value_name = "NAME")]
    tenant: Option<String>,
    /// Output format.
    #[arg(short, long, value_enum, default_value = "table")]
    write_out: Form,
    #[command(flatten)]
    store: StoreFlags,
}

#[derive(ValueEnum, Copy, Clone, Debug, PartialEq, Eq)]
enum Form {
    #[value(alias = "simple")]
    Table,
    Json,
}

/// Runs `daymark backup list`.
pub fn list(args: &ListArgs, runtime: &Background) -> anyhow::Result<()> {
    let Listing { spans, mut tenants, problem, .. } = daymark_backup::list(&args.store.location(&args.from, runtime))?;
    if let Some(name) = &args.tenant {
        tenants.retain(|tenant| tenant.name == *name);
        ensure!(!tenants.is_empty(), "{} has no tenant {name:?}", args.from);
    }
    if args.write_out == Form::Json {
        let mut listed = json!({ "spans": to_json(&spans) });
        let tenant = |tenant: &TenantBackups| {
            let TenantBackups { id, name, is_deleted, spans, .. } = tenant;
            json!({ "name": name, "id": id, "deleted": is_deleted, "spans": to_json(spans) })
        };
        if !tenants.is_empty() {
            listed["tenants"] = tenants.iter().map(tenant).collect();
        }
        if let Some(problem) = problem {
            listed["problem"] = problem.to_string().into();
        }
        outln!("{listed}");
        return Ok(());
    }
    ensure!(!spans.is_empty() || !tenants.is_empty(), "{} has no backups", args.from);
    let column = if tenants.is_empty() { "" } else { "    TENANT" };
    outln!("{:<22}{:<22}{:<28}{:<14}{:<10}SERIES{column}", "FROM", "TO", "REVISIONS", "FULL BACKUPS", "SIZE");
    spans.iter().for_each(|span| outln!("{}", row(span)));
    for TenantBackups { name, is_deleted, spans, .. } in &tenants {
        let name = if *is_deleted { format!("{name} (deleted)") } else { name.clone() };
        spans.iter().for_each(|span| outln!("{}  {name}", row(span)));
        if spans.is_empty() {
            outln!("{:<106}{name}", "no backup of its own");
        }
    }
    if let Some(problem) = problem {
        errln!("warning: the newest state cannot be restored: {problem}");
    }
    Ok(())
}

fn row(span: &Span) -> String {
    let (from, to) = (span.from_time.to_string(), span.to_time.to_string());
    let revisions = format!("{} to {}", span.from_revision, span.to_revision);
    format!("{from:<22}{to:<22}{revisions:<28}{:<14}{:<9} {:08x}", span.full_backups, size(span.bytes), span.series)
}

fn to_json(spans: &[Span]) -> Value {
    let end = |time: Time, revision: i64| json!({ "time": time.to_string(), "revision": revision });
    let span = |span: &Span| {
        let (from, to) = (end(span.from_time, span.from_revision), end(span.to_time, span.to_revision));
        let series = format!("{:08x}", span.series);
        json!({ "series": series, "from": from, "to": to, "full_backups": span.full_backups, "bytes": span.bytes })
    };
    spans.iter().map(span).collect()
}
