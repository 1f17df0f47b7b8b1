//! The part of the health rules that looks at tenants: those that are stopped, at or near their quota, fills that do
//! not end, and quotas that add up to more than the disk. The metrics count and rank tenants by the same rules.
//!
//! Only damage is a problem: the cluster and the other tenants serve meanwhile. Only root may list tenants.
//! For other callers, the findings come from the totals in a member's status, and name no tenant.

use std::cmp::Reverse;

use daymark_api::daymark::v1::fence::State;
use daymark_api::daymark::v1::member_status::TenantTotals;
use daymark_api::daymark::v1::{Fence, ListedTenant, TenantUsage};
use daymark_api::etcdserverpb::AlarmType;

use super::finding::Severity::{Problem, Warning};
use super::finding::{Finding, count, listing, size, span};
use super::remedies;
use super::report::Report;
use super::space::QUOTA_PERCENT_MAX;
use super::stopped::Stop;
use super::survey::Survey;

/// A tenant that has been filling for this long is reported. A fill of a gigabyte takes about a minute.
pub const FILL_SECS_MAX: i64 = 3600;
/// A finding names at most this many tenants, and counts the rest.
const NAMED_MAX: usize = 5;

/// One tenant of a list, with the questions that the rules ask about it.
#[derive(Clone, Copy)]
pub struct Row<'a>(pub &'a ListedTenant);

impl<'a> Row<'a> {
    /// The tenant's name.
    pub fn name(self) -> &'a str {
        self.0.tenant.as_ref().map_or("", |tenant| &tenant.name)
    }

    /// One figure of its usage. It is 0 while the tenant is being filled or opened.
    pub fn used<T: Default>(self, figure: impl Fn(&TenantUsage) -> T) -> T {
        self.0.usage.as_ref().map(figure).unwrap_or_default()
    }

    /// Its quota, or `None` if it has none.
    pub fn quota_bytes(self) -> Option<i64> {
        Some(self.0.tenant.as_ref()?.settings.as_ref()?.quota_bytes).filter(|bytes| *bytes > 0)
    }

    /// How much of its quota it uses, in percent.
    pub fn percent(self) -> u64 {
        self.quota_bytes().map_or(0, |quota| (self.used(|it| it.bytes).saturating_mul(100) / quota) as u64)
    }

    /// `arriving`, `filling`, `moved`, `frozen`, `suspended`, `quota reached`, `alarm` or `ok`.
    pub fn state(self) -> &'static str {
        match () {
            () if self.fence(State::Arriving).is_some() => "arriving",
            () if self.filling_since().is_some() => "filling",
            () if self.moved_to().is_some() => "moved",
            () if self.fence(State::Frozen).is_some() => "frozen",
            () if self.is_suspended() => "suspended",
            () if self.is_at_quota() => "quota reached",
            () if self.used(|it| !it.alarms.is_empty()) => "alarm",
            () => "ok",
        }
    }

    /// Where it has moved, if it has.
    pub fn moved_to(self) -> Option<&'a str> {
        self.fence(State::Moved).map(|fence| &*fence.destination)
    }

    fn fence(self, state: State) -> Option<&'a Fence> {
        self.0.tenant.as_ref()?.fence.as_ref().filter(|fence| fence.state() == state)
    }

    fn filling_since(self) -> Option<i64> {
        self.0
            .tenant
            .as_ref()
            .filter(|tenant| tenant.filling || self.fence(State::Arriving).is_some())
            .map(|tenant| tenant.created_unix_seconds)
    }

    fn is_suspended(self) -> bool {
        self.0.tenant.as_ref().and_then(|tenant| tenant.settings.as_ref()).is_some_and(|settings| settings.suspended)
    }

    fn is_at_quota(self) -> bool {
        self.used(|it| it.alarms.iter().any(|alarm| alarm.alarm() == AlarmType::Nospace))
    }

    fn is_near_quota(self) -> bool {
        self.percent() >= QUOTA_PERCENT_MAX && !self.is_at_quota()
    }
}

/// A way to rank tenants.
#[derive(Clone, Copy)]
pub enum Rank {
    Largest,
    /// By the share of the quota that is used.
    Fullest,
    /// By recent requests a second.
    Busiest,
    /// By watchers that are behind, then by the bytes that bookmarks hold.
    Lagging,
}

impl Rank {
    /// The first `limit` of `tenants` in this order. A tenant for which the figure is 0 has no rank.
    pub fn top(self, tenants: &[ListedTenant], limit: usize) -> Vec<Row<'_>> {
        let figure = |row: Row<'_>| match self {
            Self::Largest => (row.used(|it| it.bytes), 0),
            Self::Fullest => (row.percent() as i64, 0),
            Self::Busiest => (row.used(|it| (it.requests_per_second * 1000.0) as i64), 0),
            Self::Lagging => row.used(|it| (it.watchers_behind, it.held_bytes)),
        };
        let mut rows: Vec<_> = tenants.iter().map(Row).filter(|row| figure(*row) > (0, 0)).collect();
        let order = |row: &Row<'_>| Reverse(figure(*row));
        if rows.len() > limit {
            // The name keeps the choice among equals the same from one scrape to the next.
            rows.select_nth_unstable_by_key(limit, |row| (order(row), row.name()));
            rows.truncate(limit);
        }
        rows.sort_by_key(|row| (order(row), row.name()));
        rows
    }

    /// The tenants that are among the first `limit` in any order, each once, the largest first.
    pub fn top_of_any(tenants: &[ListedTenant], limit: usize) -> Vec<Row<'_>> {
        let ranks = [Self::Largest, Self::Fullest, Self::Busiest, Self::Lagging];
        let mut rows: Vec<_> = ranks.into_iter().flat_map(|rank| rank.top(tenants, limit)).collect();
        rows.sort_by_key(|row| (Reverse(row.used(|it| it.bytes)), row.name()));
        rows.dedup_by_key(|row| row.name());
        rows
    }
}

/// Adds up a complete list.
pub fn totals(tenants: &[ListedTenant], now_secs: i64) -> TenantTotals {
    let mut totals = TenantTotals { count: tenants.len() as u64, ..Default::default() };
    for row in tenants.iter().map(Row) {
        let bytes = row.used(|it| it.bytes);
        totals.suspended += u64::from(row.is_suspended());
        totals.at_quota += u64::from(row.is_at_quota());
        totals.corrupt += u64::from(matches!(Stop::of_tenant(row), Some(Stop::Corrupt(_))));
        totals.lost_bookmarks += row.used(|it| it.lost_bookmarks as u64);
        totals.near_quota += u64::from(row.is_near_quota());
        totals.bytes += bytes as u64;
        totals.quota_bytes = totals.quota_bytes.saturating_add(row.quota_bytes().unwrap_or(bytes) as u64);
        let age = row.filling_since().map_or(0, |since| (now_secs - since).max(0));
        totals.fill_seconds = totals.fill_seconds.max(age as u64);
    }
    totals
}

/// The totals of `tenants`, or else those that a member reports. `None` if the cluster knows no tenants.
pub fn known_totals(survey: &Survey, tenants: Option<&[ListedTenant]>, now_secs: i64) -> Option<TenantTotals> {
    let reported = survey.leader().into_iter().chain(survey.answers()).find_map(|(_, report)| report.facts.tenants);
    tenants.map(|tenants| totals(tenants, now_secs)).or(reported)
}

/// Returns the findings about tenants. `tenants` is the complete list, if the caller may see it.
pub fn findings(survey: &Survey, tenants: Option<&[ListedTenant]>, now_secs: i64) -> Vec<Finding> {
    let Some(totals) = known_totals(survey, tenants, now_secs) else { return Vec::new() };
    let those = |is_meant: &dyn Fn(Row<'_>) -> bool| {
        let mut rows: Vec<_> = tenants.unwrap_or_default().iter().map(Row).filter(|row| is_meant(*row)).collect();
        rows.sort_by_key(|row| Reverse(row.percent()));
        rows
    };
    // A name that is valid for a tenant needs no quotes in a command.
    let argument = |rows: &[Row<'_>]| if let [row] = rows { row.name().to_owned() } else { "NAME".to_owned() };
    let stops = tenants.unwrap_or_default().iter().map(Row).filter_map(|row| Some((Stop::of_tenant(row)?, row.name())));
    let mut stops: Vec<_> = stops.collect();
    stops.sort();
    if tenants.is_none() && totals.corrupt > 0 {
        stops.push((Stop::Corrupt(Default::default()), "NAME"));
    }
    let mut findings: Vec<_> =
        stops.iter().take(NAMED_MAX).map(|(stop, name)| stop.finding(survey, Some(name))).collect();
    if totals.at_quota > 0 {
        let rows = those(&|row| row.is_at_quota());
        findings.push(Warning.of(
            "tenant-quota-reached",
            format!("The quota refuses the writes of {}{}.", count(totals.at_quota, "tenant"), names(&rows)),
            "Such a tenant has its own alarm NOSPACE. The other tenants serve.",
            remedies::tenant_quota_reached(&argument(&rows)),
        ));
    }
    if totals.near_quota > 0 {
        let (rows, near) = (those(&|row| row.is_near_quota()), count(totals.near_quota, "tenant"));
        findings.push(Warning.of(
            "tenant-quota-near",
            format!("The data of {near} fills {QUOTA_PERCENT_MAX} % or more of the quota{}.", names(&rows)),
            "At its quota, a tenant refuses writes. History counts until the tenant is compacted.",
            remedies::tenant_quota_near(&argument(&rows)),
        ));
    }
    if totals.fill_seconds >= FILL_SECS_MAX as u64 {
        let rows = those(&|row| row.filling_since().is_some_and(|since| now_secs - since >= FILL_SECS_MAX));
        findings.push(Warning.of(
            "tenant-fill-stuck",
            format!("The fill of a tenant has not ended after {}{}.", span(totals.fill_seconds), names(&rows)),
            "A restore, a move or a branch has stopped. The unfinished tenant serves nobody, and takes disk space.",
            remedies::TENANT_FILL_STUCK,
        ));
    }
    findings.extend(overcommitted(survey, &totals));
    findings
}

/// Returns the findings about the tenant `name` for a caller who looks into it. They come from its own `Status`.
pub fn from_within(survey: &Survey, name: &str) -> Vec<Finding> {
    let Some(status) = survey.leader().into_iter().chain(survey.answers()).find_map(|(_, it)| it.in_tenant.clone())
    else {
        return Vec::new();
    };
    let report = Report { status: Some(status), ..Report::default() };
    let stop = Stop::of_report(&report).map(|stop| Finding { severity: Problem, ..stop.finding(survey, Some(name)) });
    let (bytes, quota) = (report.size_bytes().unwrap_or(0), report.quota_bytes());
    let percent = quota.map_or(0, |quota| bytes.saturating_mul(100) / quota);
    let figures = format!("It has {} of data, and its quota is {}.", size(bytes), quota.map_or("none".into(), size));
    let of_quota = if report.has_no_space_alarm() {
        let summary = format!("The tenant {name} has reached its quota, and refuses writes.");
        Some(Problem.of("tenant-quota-reached", summary, figures, remedies::tenant_quota_reached(name)))
    } else {
        let summary = format!("The data of the tenant {name} fills {percent} % of its quota.");
        (percent >= QUOTA_PERCENT_MAX)
            .then(|| Warning.of("tenant-quota-near", summary, figures, remedies::tenant_quota_near(name)))
    };
    stop.into_iter().chain(of_quota).collect()
}

/// A colon and the first names, or nothing if there are none.
fn names(rows: &[Row<'_>]) -> String {
    let more = rows.len().checked_sub(NAMED_MAX).filter(|more| *more > 0).map(|more| format!("{more} more"));
    let names = rows.iter().take(NAMED_MAX).map(|row| row.name().to_owned()).chain(more);
    if rows.is_empty() { String::new() } else { format!(": {}", listing(names)) }
}

fn overcommitted(survey: &Survey, totals: &TenantTotals) -> Option<Finding> {
    let usable = |report: &Report| Some(report.facts.disk_free_bytes?.saturating_sub(report.facts.disk_reserve_bytes));
    let disks = survey.answers().filter_map(|(member, report)| Some((usable(report)?, member)));
    let (usable, member) = disks.min_by_key(|disk| disk.0)?;
    let (growth, name) = (totals.quota_bytes.saturating_sub(totals.bytes), member.label());
    (growth > usable).then(|| {
        Warning.of(
            "tenants-overcommitted",
            format!("The quotas of the tenants add up to more than the disk of {name} can take."),
            format!(
                "The tenants may grow by {}, and {} are free above the reserve. A full disk stops the writes of all.",
                size(growth),
                size(usable)
            ),
            "Lower the quotas, or enlarge the volumes. If you overcommit on purpose, watch the free space.",
        )
    })
}
