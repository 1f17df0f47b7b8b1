//! `daymark backup list`: shows which times and revisions can be restored, of the cluster and of each tenant. It needs
//! no private key.

use anyhow::ensure;
use clap::{Args, ValueEnum};
use serde_json::{Value, json};

use super::catalog::{Catalog, Span, Time};
use super::changes::Changes;
use super::place::Place;
use super::roster::{Roster, TenantKey, in_parallel};
use super::s3;
use super::tenant_restore::name_in;
use crate::blocking::Background;
use crate::etcd_snapshot::status::size;

/// The flags of `daymark backup list`.
#[derive(Args, Clone, Debug)]
pub struct ListArgs {
    /// A directory, or s3://BUCKET/PREFIX.
    #[arg(long, value_name = "PLACE")]
    from: String,
    /// Of the tenants, show only those with this name.
    #[arg(long, value_name = "NAME")]
    tenant: Option<String>,
    /// Output format.
    #[arg(short, long, value_enum, default_value = "table")]
    write_out: Form,
    #[command(flatten)]
    store: s3::Flags,
}

#[derive(ValueEnum, Copy, Clone, Debug, PartialEq, Eq)]
enum Form {
    #[value(alias = "simple")]
    Table,
    Json,
}

/// The backups of one tenant.
struct TenantBackups {
    key: TenantKey,
    /// Its last name, or `?` if no file has it.
    name: String,
    is_deleted: bool,
    spans: Vec<Span>,
}

/// Runs `daymark backup list`.
pub fn list(args: &ListArgs, runtime: &Background) -> anyhow::Result<()> {
    let place = Place::open(&args.from, &args.store, runtime)?;
    let catalog = Catalog::read(&place)?;
    let (spans, mut tenants) = (catalog.spans(), tenants(&place, &catalog)?);
    if let Some(name) = &args.tenant {
        tenants.retain(|tenant| tenant.name == *name);
        ensure!(!tenants.is_empty(), "{} has no tenant {name:?}", args.from);
    }
    if args.write_out == Form::Json {
        let mut listed = json!({ "spans": to_json(&spans) });
        let tenant = |tenant: &TenantBackups| {
            let TenantBackups { key, name, is_deleted, spans } = tenant;
            json!({ "name": name, "id": key.id, "deleted": is_deleted, "spans": to_json(spans) })
        };
        if !tenants.is_empty() {
            listed["tenants"] = tenants.iter().map(tenant).collect();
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
    Ok(())
}

/// The tenants that have files or are in the last roster, by name.
fn tenants(cluster: &Place, catalog: &Catalog) -> anyhow::Result<Vec<TenantBackups>> {
    let mut keys = TenantKey::all_in(cluster)?;
    let last = catalog.series_in_order().pop().and_then(|series| catalog.last_changes(series));
    // An encrypted file does not show it.
    let roster = last.and_then(|last| Changes::read(cluster, last).and_then(|changes| changes.roster()).ok()).flatten();
    let current = || roster.iter().flat_map(|roster| roster.at(None));
    keys.extend(current().map(|record| record.key()));
    keys.sort_unstable();
    keys.dedup();
    let read = |key: &TenantKey| {
        let place = key.place(cluster);
        let (catalog, record) = (Catalog::read(&place)?, current().find(|record| record.key() == *key));
        let mut spans = catalog.spans();
        // An idle tenant writes no files.
        if let (Some(span), Some(record), Some(Roster { last_millis, .. })) = (spans.last_mut(), record, &roster)
            && (Some(span.series), span.to_revision) == (record.series, record.revision)
        {
            span.to_time = span.to_time.max(Time(*last_millis));
        }
        let name = record.map(|record| record.tenant.name.clone()).or_else(|| name_in(&place, &catalog).ok()?);
        let is_deleted = if roster.is_some() { record.is_none() } else { !catalog.deletions().is_empty() };
        Ok(TenantBackups { key: *key, name: name.unwrap_or_else(|| "?".into()), is_deleted, spans })
    };
    let mut tenants = in_parallel(&keys, read)?;
    tenants.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(tenants)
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
