//! Writes the Prometheus metrics of tenants: totals, and the figures of those tenants that stand out. So the number of
//! series has a bound, however many tenants there are.

use daymark_api::daymark::v1::{ListTenantsRequest, ListedTenant};
use daymark_core::machine::unix_secs;
use daymark_core::metrics::exposition::Exposition;
use daymark_diagnostics::health::tenants::{self, Rank, Row};

use crate::tenants::Tenants;

/// This many of the largest, fullest, busiest and most lagging tenants each have series of their own.
const RANKED_MAX: usize = 20;

/// Name, help and value of a metric that each of these tenants has.
type TenantMetric = (&'static str, &'static str, fn(Row<'_>) -> Option<f64>);

const GAUGES: [TenantMetric; 7] = [
    ("daymark_tenant_bytes", "size that counts against the quota", |row| Some(row.used(|it| it.bytes as f64))),
    ("daymark_tenant_quota_bytes", "size limit of the tenant", |row| row.quota_bytes().map(|bytes| bytes as f64)),
    ("daymark_tenant_keys", "keys", |row| Some(row.used(|it| it.keys as f64)).filter(|keys| *keys >= 0.0)),
    ("daymark_tenant_held_bytes", "size of the events that bookmarks hold", |row| {
        Some(row.used(|it| it.held_bytes as f64))
    }),
    ("daymark_tenant_connections", "open connections", |row| Some(row.used(|it| it.connections as f64))),
    ("daymark_tenant_watchers", "watchers", |row| Some(row.used(|it| it.watchers as f64))),
    ("daymark_tenant_slow_watchers", "watchers that are behind", |row| Some(row.used(|it| it.watchers_behind as f64))),
];
const COUNTERS: [TenantMetric; 3] = [
    ("daymark_tenant_requests_total", "requests", |row| Some(row.used(|it| it.requests as f64))),
    ("daymark_tenant_refused_total", "requests that a limit has refused", |row| Some(row.used(|it| it.refused as f64))),
    ("daymark_tenant_waited_seconds_total", "time that requests have waited because of the rate", |row| {
        Some(row.used(|it| it.waited_seconds))
    }),
];

/// All tenants, with what they use on this member.
pub(super) fn list(tenants: &Tenants) -> Vec<ListedTenant> {
    tenants.list(&ListTenantsRequest::default()).tenants
}

/// The watchers of all `tenants`, and those that are behind.
pub(super) fn watchers(tenants: &[ListedTenant]) -> [u64; 2] {
    let usages = tenants.iter().filter_map(|tenant| tenant.usage.as_ref());
    usages.fold([0; 2], |[all, behind], usage| [all + usage.watchers as u64, behind + usage.watchers_behind as u64])
}

/// Writes the totals, and the series of single tenants if the reader may know their names.
pub(super) fn expose(tenants: &[ListedTenant], has_users: bool, out: &mut Exposition) {
    totals(tenants, out);
    // Each tenant can read the metrics on the port for clients, and must not learn the names of the others.
    if has_users && !out.is_private() {
        return;
    }
    let rows = Rank::top_of_any(tenants, RANKED_MAX);
    for (is_counter, metrics) in [(false, &GAUGES[..]), (true, &COUNTERS[..])] {
        for (name, help, value) in metrics {
            let mut family = if is_counter { out.counters(name, help) } else { out.gauges(name, help) };
            for (row, value) in rows.iter().filter_map(|row| Some((row, value(*row)?))) {
                family.row(&[("tenant", &row.name())], value);
            }
        }
    }
}

/// Writes the totals, which name nobody. Without tenants, that is only their number.
fn totals(tenants: &[ListedTenant], out: &mut Exposition) {
    let totals = tenants::totals(tenants, unix_secs() as i64);
    out.gauge("daymark_tenants", "tenants", totals.count);
    if totals.count == 0 {
        return;
    }
    out.gauge("daymark_tenants_suspended", "suspended tenants", totals.suspended);
    out.gauge("daymark_tenants_at_quota", "tenants that refuse writes because of their quota", totals.at_quota);
    out.gauge("daymark_tenants_corrupt", "tenants that refuse writes because of the alarm CORRUPT", totals.corrupt);
    out.gauge("daymark_tenants_lost_bookmarks", "bookmarks in tenants that are lost", totals.lost_bookmarks);
    out.gauge("daymark_tenants_near_quota", "other tenants that are near their quota", totals.near_quota);
    out.gauge("daymark_tenants_bytes", "size of all tenants", totals.bytes);
    out.gauge("daymark_tenants_quota_bytes", "sum of the quotas of all tenants", totals.quota_bytes);
    out.gauge(
        "daymark_tenants_oldest_fill_seconds",
        "age of the oldest tenant that is being filled",
        totals.fill_seconds,
    );
}
