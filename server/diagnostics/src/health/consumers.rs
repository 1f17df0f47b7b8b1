//! The part of the health rules that looks for consumers that lag. A consumer is a client that reads watch events,
//! either through a bookmark or through an ordinary watcher.
//!
//! A bookmark is a named position in the events of a key range. The consumer advances its bookmark as it handles the
//! events. A bookmark that lags is reported by name. A bookmark that exceeds its maximum lag is lost: the consumer
//! cannot resume from that position. Ordinary watchers have no names, so only the number of slow watchers on each
//! member is reported.

use std::cmp::Reverse;
use std::time::Duration;

use daymark_api::daymark::v1::Bookmark;
use daymark_api::daymark::v1::bookmark::State;
use daymark_core::text;

use super::finding::Severity::{Problem, Warning};
use super::finding::{Finding, argument, count, size, span};
use super::remedies;
use super::report::Report;
use super::survey::Survey;

/// A consumer lags if an event has waited for this long, unless `daymark status --max-lag-time` says otherwise.
pub const LAG_TIME: Duration = Duration::from_secs(30);
/// [`LAG_TIME`] as the value of a flag.
pub const LAG_TIME_TEXT: &str = "30s";
/// A consumer also lags if its bookmark has used this much of its maximum lag.
pub const LAG_PERCENT_MAX: i64 = 50;
/// The maximum number of bookmarks that get a finding of their own. One further finding counts the rest.
const NAMED_MAX: usize = 10;

/// Adds the bookmarks that the facts of `report` name and `bookmarks` lacks. The facts name no lost bookmark.
pub fn add_from_facts(bookmarks: &mut Vec<Bookmark>, report: &Report) {
    for named in report.facts.bookmarks.iter().flat_map(|totals| &totals.lagging) {
        // A name that comes from the metrics has its hidden characters escaped.
        if bookmarks.iter().all(|known| text::lines(&known.name) != text::lines(&named.name)) {
            bookmarks.push(named.clone());
        }
    }
}

/// Puts lost bookmarks first, and then those whose events have waited longest.
pub fn sort(bookmarks: &mut [Bookmark]) {
    bookmarks.sort_by_key(|bookmark| Reverse((bookmark.state() == State::Lost, bookmark.lag.map(|lag| lag.seconds))));
}

/// The largest share of one of its bounds that a bookmark has used, in percent.
pub fn lag_percent(bookmark: &Bookmark) -> i64 {
    let (lag, max) = (bookmark.lag.unwrap_or_default(), bookmark.max_lag.unwrap_or_default());
    let pairs = [(lag.revisions, max.revisions), (lag.bytes, max.bytes), (lag.seconds, max.seconds)];
    pairs.iter().filter(|(_, max)| *max > 0).map(|(lag, max)| lag * 100 / max).max().unwrap_or(0)
}

/// Whether the consumer of a bookmark lags. [`findings`] explains `lag_max`.
pub fn lags(bookmark: &Bookmark, lag_max: Duration) -> bool {
    let lag = bookmark.lag.unwrap_or_default();
    lag.revisions > 0 && (lag.seconds as u64 >= lag_max.as_secs() || lag_percent(bookmark) >= LAG_PERCENT_MAX)
}

/// Returns findings for lagging or lost bookmarks and for slow watchers. A bookmark is reported as lagging if one of
/// its events has waited for at least `lag_max`, or if it has reached half of its maximum lag. `lag_max` is only the
/// operator's threshold for this report (`--max-lag-time`), and is unrelated to the bookmark's maximum lag.
///
/// `earlier` is a survey taken a moment before `survey`. Slow watchers are reported only if `earlier` is given and both
/// surveys show slow watchers on the same member, because every new watcher is slow while it catches up.
pub fn findings(survey: &Survey, earlier: Option<&Survey>, bookmarks: &[Bookmark], lag_max: Duration) -> Vec<Finding> {
    let mut findings: Vec<_> = bookmarks.iter().filter_map(|bookmark| of_bookmark(bookmark, None, lag_max)).collect();
    let lost = survey.answers().filter_map(|(_, report)| Some(report.facts.bookmarks.as_ref()?.lost as usize)).min();
    let named_lost = bookmarks.iter().filter(|bookmark| bookmark.state() == State::Lost).count();
    let more = findings.len().saturating_sub(NAMED_MAX) + lost.unwrap_or(0).saturating_sub(named_lost);
    findings.truncate(NAMED_MAX);
    if more > 0 {
        let summary = format!("Consumers that are not named here lag or are lost: {}.", count(more as u64, "bookmark"));
        let cause = "They do not acknowledge their events.";
        findings.push(Problem.of("consumer-lags", summary, cause, "`daymark bookmark list` shows them."));
    }
    for (member, report) in survey.answers() {
        let before = earlier.and_then(|earlier| earlier.answers().find(|(same, _)| same.listed.id == member.listed.id));
        let slow = report.facts.slow_watchers.min(before.map_or(0, |(_, report)| report.facts.slow_watchers));
        if slow > 0 {
            findings.push(Warning.of(
                "slow-watchers",
                format!("Consumers lag: {} has {}.", member.label(), count(slow, "slow watcher")),
                "A client reads its events more slowly than they are written, or catches up after a pause. It fails \
                 when a compaction removes events that it has not read.",
                remedies::SLOW_WATCHERS,
            ).about(member.listed.id));
        }
    }
    findings
}

/// The same findings for the bookmarks of some tenants. `lost` is the number of the lost ones in all tenants.
pub fn findings_of_tenants(tenants: &[(String, Vec<Bookmark>)], lost: u64, lag_max: Duration) -> Vec<Finding> {
    let all = tenants.iter().flat_map(|(tenant, bookmarks)| bookmarks.iter().map(move |bookmark| (tenant, bookmark)));
    let findings = all.filter_map(|(tenant, bookmark)| of_bookmark(bookmark, Some(tenant), lag_max));
    let mut findings: Vec<_> = findings.take(NAMED_MAX).collect();
    let more = lost.saturating_sub(findings.iter().filter(|finding| finding.kind == "bookmark-lost").count() as u64);
    if more > 0 {
        let summary = format!("Consumers in tenants have lost their events: {}.", count(more, "bookmark"));
        findings.push(Problem.of(
            "tenant-bookmark-lost",
            summary,
            "They have lagged too far.",
            remedies::TENANT_BOOKMARK_LOST,
        ));
    }
    findings
}

fn of_bookmark(bookmark: &Bookmark, tenant: Option<&str>, lag_max: Duration) -> Option<Finding> {
    let (mut name, mut argument) = (format!("\"{}\"", text::name(&bookmark.name)), argument(&bookmark.name));
    if let Some(tenant) = tenant {
        (name, argument) = (format!("{name} in the tenant {tenant}"), format!("--tenant {tenant} {argument}"));
    }
    if bookmark.state() == State::Lost {
        return Some(Problem.of(
            "bookmark-lost",
            format!("The consumer of the bookmark {name} has lagged too far, and has lost its events."),
            format!("The bookmark has exceeded its maximum lag: {}.", bookmark.lost_reason),
            remedies::bookmark_lost(&argument),
        ));
    }
    let (lag, percent) = (bookmark.lag.filter(|_| lags(bookmark, lag_max))?, lag_percent(bookmark));
    let danger = if percent >= LAG_PERCENT_MAX {
        format!(" It is at {percent} % of its maximum lag; at 100 % it loses its events.")
    } else {
        String::new()
    };
    Some(Problem.of(
        "consumer-lags",
        format!("The consumer of the bookmark {name} lags by {}.", count(lag.revisions as u64, "revision")),
        format!(
            "It has stopped, or is too slow: its oldest event has waited for {}. The cluster holds {} of events \
             for it.{danger}",
            span(lag.seconds as u64),
            size(lag.bytes as u64)
        ),
        remedies::consumer_lags(&argument),
    ))
}
