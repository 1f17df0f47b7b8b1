//! Fetches the bookmarks of a cluster for `daymark status`, so that the health rules can find consumers that lag.

use daymark_api::daymark::v1::ListedTenant;
use daymark_client::bookmark::Bookmark;
use daymark_diagnostics::health::consumers;
use daymark_diagnostics::health::survey::Survey;
use daymark_diagnostics::health::tenants::Row;

use crate::cli::connection::Connection;

/// The bookmarks of at most so many tenants are fetched.
const TENANTS_MAX: usize = 10;

/// Fetches the bookmarks of the caller's store. `survey` holds the members and their answers to the queries of
/// `daymark status`. Lost bookmarks come first, then those whose events have waited longest. If the call that lists
/// bookmarks is not possible (no login, no quorum), the names and lags come from a member's facts. These do not
/// name lost bookmarks.
pub async fn bookmarks(connection: &Connection, survey: &Survey) -> Vec<Bookmark> {
    let Some((_, report)) = survey.leader().or(survey.answers().next()) else { return Vec::new() };
    let list = async { connection.client(&report.endpoint)?.bookmarks().list().await };
    // The facts are about the store outside the tenants.
    if connection.tenant().is_some() || report.in_tenant.is_some() {
        let can_list = report.has_leader() && report.in_tenant.is_some() && !survey.is_stopped();
        let mut bookmarks = if can_list { connection.in_time(list).await.unwrap_or_default() } else { Vec::new() };
        consumers::sort(&mut bookmarks);
        return bookmarks;
    }
    let has_any = report.facts.bookmarks.as_ref().is_some_and(|totals| totals.count > 0);
    // Skip the call if the facts could be read and show that there are no bookmarks.
    let can_list = !survey.is_stopped()
        && report.has_leader()
        && report.status.is_some()
        && (has_any || report.facts.member_id == 0);
    let mut bookmarks = if can_list { connection.in_time(list).await.unwrap_or_default() } else { Vec::new() };
    consumers::add_from_facts(&mut bookmarks, report);
    consumers::sort(&mut bookmarks);
    bookmarks
}

/// Fetches the bookmarks of the first few `tenants` that have lost one, or hold most events for theirs.
pub async fn of_tenants(
    connection: &Connection,
    survey: &Survey,
    tenants: &[ListedTenant],
) -> Vec<(String, Vec<Bookmark>)> {
    let Some((_, report)) = survey.leader().filter(|_| !survey.is_stopped()) else { return Vec::new() };
    let trouble = |row: &Row<'_>| row.used(|usage| (usage.lost_bookmarks, usage.held_bytes));
    let mut rows: Vec<_> =
        tenants.iter().map(Row).filter(|row| trouble(row) > (0, 0) && row.moved_to().is_none()).collect();
    rows.sort_by_key(|row| std::cmp::Reverse(trouble(row)));
    let fetch = async |row: &Row<'_>| {
        let list =
            async { connection.client(&report.endpoint)?.in_tenant(row.name())?.as_host().bookmarks().list().await };
        let mut bookmarks = connection.in_time(list).await.unwrap_or_default();
        consumers::sort(&mut bookmarks);
        (row.name().to_owned(), bookmarks)
    };
    futures_util::future::join_all(rows.iter().take(TENANTS_MAX).map(fetch)).await
}
