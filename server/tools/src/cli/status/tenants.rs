//! Fetches the tenants of a cluster for `daymark status`, and shows those that stand out.

use std::collections::BTreeMap;

use daymark_api::daymark::v1::member_status::TenantTotals;
use daymark_api::daymark::v1::{ListTenantsRequest, ListedTenant};
use daymark_diagnostics::health::finding::{Finding, Severity};
use daymark_diagnostics::health::finding::{count, size};
use daymark_diagnostics::health::report::Report;
use daymark_diagnostics::health::survey::Survey;
use daymark_diagnostics::health::tenants::{Rank, Row};
use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::cli::connection::Connection;
use crate::cli::output;

/// The table has this many of the largest, fullest, busiest and most lagging tenants each.
const RANKED_IN_TEXT: usize = 5;
const RANKED_IN_JSON: usize = 20;

/// Lists all tenants, with the requests, connections and watchers of all members that answer. Returns `None` if there
/// are no tenants, or if the caller may not list them.
pub async fn list(connection: &Connection, survey: &Survey) -> Option<Vec<ListedTenant>> {
    // A member whose facts could not be read may have some.
    let has_tenants = |it: &&Report| it.facts.tenants.map_or(it.facts.member_id == 0, |totals| totals.count > 0);
    let reports = survey.answers().map(|(_, report)| report).filter(|report| report.status.is_some());
    let mut reports: Vec<_> = reports.filter(has_tenants).collect();
    // The replicated figures are those of the first answer.
    reports.sort_by_key(|report| !report.is_leader());
    let answers = join_all(reports.into_iter().map(|report| ask(connection, report))).await;
    let mut lists = answers.into_iter().flatten();
    let mut tenants = lists.next()?;
    for list in lists {
        let others: BTreeMap<_, _> = list.into_iter().filter_map(|it| Some((it.tenant?.id, it.usage?))).collect();
        for ListedTenant { tenant, usage, .. } in &mut tenants {
            if let (Some(sum), Some(other)) = (usage, tenant.as_ref().and_then(|tenant| others.get(&tenant.id))) {
                sum.requests_per_second += other.requests_per_second;
                sum.refused += other.refused;
                sum.connections += other.connections;
                sum.watchers += other.watchers;
                sum.watchers_behind += other.watchers_behind;
            }
        }
    }
    Some(tenants)
}

async fn ask(connection: &Connection, report: &Report) -> Option<Vec<ListedTenant>> {
    let request = ListTenantsRequest { serializable: true, ..Default::default() };
    let call = async { connection.client(&report.endpoint)?.tenants().list_with(request).await };
    Some(connection.in_time(call).await.ok()?.tenants)
}

/// A problem if the caller's tenant does not serve, and whether that is because it is suspended.
pub async fn of_selected(connection: &Connection, survey: &Survey) -> Option<(Finding, bool)> {
    let (_, report) = survey.leader().or_else(|| survey.answers().next())?;
    let is_suspended = match connection.tenant() {
        Some(name) => {
            let get = async { connection.outside(&report.endpoint)?.tenants().get(name).await };
            let listed = connection.in_time(get).await.ok().flatten();
            listed.and_then(|it| it.tenant?.settings).is_some_and(|it| it.suspended)
        }
        None => report.is_tenant_suspended,
    };
    let (name, cause) = match is_suspended {
        true => (connection.tenant().unwrap_or("of the certificate"), "the tenant is suspended".to_owned()),
        false => {
            let (name, check) = (connection.tenant()?, crate::cli::health::check(connection, &report.endpoint));
            let checked = connection.in_time(async { Ok(check.await) }).await;
            (name, format!("{:#}", checked.unwrap_or_else(|error| Err(error.into())).err()?))
        }
    };
    let summary = format!("The tenant {} does not serve this caller.", daymark_core::text::name(name));
    let remedy =
        "Check --tenant and --user. Root of the cluster sees the state of all tenants with `daymark tenant list`.";
    Some((Severity::Problem.of("tenant-not-served", summary, format!("{cause}."), remedy), is_suspended))
}

/// The name of the tenant that the caller looks into. A certificate leads into one whose name the caller is not told.
pub fn selected<'a>(connection: &'a Connection, survey: &Survey) -> Option<&'a str> {
    connection.tenant().or(survey.answers().any(|(_, report)| report.in_tenant.is_some()).then_some("NAME"))
}

/// The totals and a table, or nothing without tenants.
pub fn text(totals: Option<TenantTotals>, tenants: Option<&[ListedTenant]>) -> String {
    let Some(totals) = totals.filter(|totals| totals.count > 0) else { return String::new() };
    let suspended = if totals.suspended > 0 { format!(", {} suspended", totals.suspended) } else { String::new() };
    let (all, bytes, quotas) = (count(totals.count, "tenant"), size(totals.bytes), size(totals.quota_bytes));
    let line = format!("\n{all}{suspended}: {bytes} of data, {quotas} of quotas.");
    let ranked = Rank::top_of_any(tenants.unwrap_or_default(), RANKED_IN_TEXT);
    if ranked.is_empty() {
        return line + "\n";
    }
    let header = ["TENANT", "STATE", "SIZE", "REQUESTS/S", "REFUSED", "WATCHERS", "BEHIND", "BOOKMARKS HOLD"];
    let cells = |row: Row<'_>| {
        let quota = row.quota_bytes().map(|quota| format!(" of {}", size(quota as u64))).unwrap_or_default();
        [
            row.name().to_owned(),
            row.state().to_owned(),
            size(row.used(|it| it.bytes as u64)) + &quota,
            format!("{:.1}", row.used(|it| it.requests_per_second)),
            row.used(|it| it.refused).to_string(),
            row.used(|it| it.watchers).to_string(),
            row.used(|it| it.watchers_behind).to_string(),
            size(row.used(|it| it.held_bytes as u64)),
        ]
    };
    let rows: Vec<_> = [header.map(String::from)].into_iter().chain(ranked.into_iter().map(cells)).collect();
    format!("{line} The largest, fullest, busiest and most lagging:\n\n{}", output::table(&rows))
}

/// The field `tenants` of `daymark status -w json`. It is null if the cluster knows no tenants, as etcd.
pub fn json(totals: Option<TenantTotals>, tenants: Option<&[ListedTenant]>) -> Value {
    let Some(totals) = totals else { return Value::Null };
    let mut json = json!({ "count": totals.count });
    if totals.count == 0 {
        return json;
    }
    json["suspended"] = totals.suspended.into();
    json["bytes"] = totals.bytes.into();
    json["quota_bytes"] = totals.quota_bytes.into();
    let ranks = [
        ("largest", Rank::Largest),
        ("fullest", Rank::Fullest),
        ("busiest", Rank::Busiest),
        ("lagging", Rank::Lagging),
    ];
    for (field, rank) in ranks {
        json[field] = tenants.map_or(Value::Null, |all| rank.top(all, RANKED_IN_JSON).into_iter().map(one).collect());
    }
    json
}

fn one(row: Row<'_>) -> Value {
    json!({
        "name": row.name(),
        "state": row.state(),
        "bytes": row.used(|it| it.bytes),
        "quota_bytes": row.quota_bytes(),
        "requests_per_second": row.used(|it| it.requests_per_second),
        "refused": row.used(|it| it.refused),
        "connections": row.used(|it| it.connections),
        "watchers": row.used(|it| it.watchers),
        "watchers_behind": row.used(|it| it.watchers_behind),
        "held_bytes": row.used(|it| it.held_bytes),
    })
}
