//! The part of `daymark status` that looks for consumers that lag. A consumer is a client that reads watch events,
//! either through a bookmark or through an ordinary watcher.
//!
//! A bookmark is a named position in the events of a key range. The consumer advances its bookmark as it handles the
//! events. A bookmark that lags is reported by name. A bookmark that exceeds its maximum lag is lost: the consumer
//! cannot resume from that position. Ordinary watchers have no names, so only the number of slow watchers on each
//! member is reported.

use std::cmp::Reverse;
use std::time::Duration;

use daymark_client::bookmark::{Bookmark, Lag, State};
use indicatif::BinaryBytes;

use super::finding::Severity::{Problem, Warning};
use super::finding::{Finding, count, span};
use super::survey::Survey;
use crate::cli::connection::Connection;

/// The maximum number of bookmarks that get a finding of their own. One further finding counts the rest.
const NAMED_MAX: usize = 10;

/// Fetches the bookmarks of the cluster. `survey` holds the members and their answers to the queries of
/// `daymark status`. Lost bookmarks come first, then those whose events have waited longest. If the call that lists
/// bookmarks is not possible (no login, no quorum), the names and lags come from a member's metrics. The metrics do not
/// name lost bookmarks.
pub async fn bookmarks(connection: &Connection, survey: &Survey) -> Vec<Bookmark> {
    let Some((_, report)) = survey.leader().or(survey.answers().next()) else { return Vec::new() };
    let list = async { connection.client(&report.endpoint)?.bookmarks().list().await };
    let has_any = report.metrics.series("daymark_bookmarks").any(|series| series.value > 0.0);
    // Skip the call if the metrics could be read and show that there are no bookmarks.
    let can_list =
        report.has_leader() && report.status.is_some() && (has_any || report.metrics.value("etcd_server_id").is_none());
    let mut bookmarks = if can_list { connection.in_time(list).await.unwrap_or_default() } else { Vec::new() };
    for series in report.metrics.series("daymark_bookmark_lag_revisions") {
        let name = series.label("name");
        let figure = |metric| {
            report
                .metrics
                .series(metric)
                .find(|other| other.label("name") == name)
                .map_or(0, |other| other.value as i64)
        };
        if bookmarks.iter().all(|known| known.name != name) {
            let (bytes, seconds) = (figure("daymark_bookmark_lag_bytes"), figure("daymark_bookmark_lag_seconds"));
            let lag = Some(Lag { revisions: series.value as i64, bytes, seconds });
            bookmarks.push(Bookmark { name: name.to_owned(), lag, ..Bookmark::default() });
        }
    }
    bookmarks.sort_by_key(|bookmark| Reverse((bookmark.state() == State::Lost, bookmark.lag.map(|lag| lag.seconds))));
    bookmarks
}

/// Returns findings for lagging or lost bookmarks and for slow watchers. A bookmark is reported as lagging if one of
/// its events has waited for at least `lag_max`, or if it has reached half of its maximum lag. `lag_max` is only the
/// operator's threshold for this report (`--max-lag-time`), and is unrelated to the bookmark's maximum lag.
///
/// `earlier` is a survey taken a moment before `survey`. Slow watchers are reported only if `earlier` is given and both
/// surveys show slow watchers on the same member, because every new watcher is slow while it catches up.
pub fn findings(survey: &Survey, earlier: Option<&Survey>, bookmarks: &[Bookmark], lag_max: Duration) -> Vec<Finding> {
    let mut findings: Vec<_> = bookmarks.iter().filter_map(|bookmark| of_bookmark(bookmark, lag_max)).collect();
    let states = survey.answers().flat_map(|(_, report)| report.metrics.series("daymark_bookmarks"));
    let lost = states.filter(|series| series.label("state") == "lost").map(|series| series.value as usize).min();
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
        let slow = report.slow_watchers().min(before.map_or(0, |(_, report)| report.slow_watchers()));
        if slow > 0 {
            findings.push(Warning.of(
                "slow-watchers",
                format!("Consumers lag: {} has {}.", member.name(), count(slow, "slow watcher")),
                "A client reads its events more slowly than they are written, or catches up after a pause. It fails \
                 when a compaction removes events that it has not read.",
                "Look for a client of that member that hangs or is overloaded. Restart it, or let it watch fewer keys.",
            ));
        }
    }
    findings
}

fn of_bookmark(bookmark: &Bookmark, lag_max: Duration) -> Option<Finding> {
    let name = &bookmark.name;
    let give_up = format!("If it is gone for good, run `daymark bookmark delete {name}`.");
    if bookmark.state() == State::Lost {
        return Some(Problem.of(
            "bookmark-lost",
            format!("The consumer of the bookmark \"{name}\" has lagged too far, and has lost its events."),
            format!("The bookmark has exceeded its maximum lag: {}.", bookmark.lost_reason),
            format!("Start the consumer. It has to delete the bookmark, create it again and list its keys. {give_up}"),
        ));
    }
    let (lag, max) = (bookmark.lag?, bookmark.max_lag.unwrap_or_default());
    let pairs = [(lag.revisions, max.revisions), (lag.bytes, max.bytes), (lag.seconds, max.seconds)];
    let percent = pairs.iter().filter(|(_, max)| *max > 0).map(|(lag, max)| lag * 100 / max).max().unwrap_or(0);
    if lag.revisions == 0 || (lag.seconds as u64) < lag_max.as_secs() && percent < 50 {
        return None;
    }
    let danger = if percent >= 50 {
        format!(" It is at {percent} % of its maximum lag; at 100 % it loses its events.")
    } else {
        String::new()
    };
    Some(Problem.of(
        "consumer-lags",
        format!("The consumer of the bookmark \"{name}\" lags by {}.", count(lag.revisions as u64, "revision")),
        format!(
            "It has stopped, or is too slow: its oldest event has waited for {}. The cluster holds {} of events \
             for it.{danger}",
            span(lag.seconds as u64),
            BinaryBytes(lag.bytes as u64)
        ),
        format!("Start that consumer, or make it faster. It resumes where it stopped. {give_up}"),
    ))
}
