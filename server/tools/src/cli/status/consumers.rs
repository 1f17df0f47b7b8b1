//! Fetches the bookmarks of a cluster for `daymark status`, so that the health rules can find consumers that lag.

use daymark_client::bookmark::{Bookmark, Lag};
use daymark_core::text;
use daymark_member::health::consumers;
use daymark_member::health::survey::Survey;

use crate::cli::connection::Connection;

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
        // A label may have its hidden characters escaped.
        if bookmarks.iter().all(|known| text::lines(&known.name) != text::lines(name)) {
            let (bytes, seconds) = (figure("daymark_bookmark_lag_bytes"), figure("daymark_bookmark_lag_seconds"));
            let lag = Some(Lag { revisions: series.value as i64, bytes, seconds });
            bookmarks.push(Bookmark { name: name.to_owned(), lag, ..Bookmark::default() });
        }
    }
    consumers::sort(&mut bookmarks);
    bookmarks
}
