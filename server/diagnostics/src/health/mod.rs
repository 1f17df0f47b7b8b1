//! The health rules: what is wrong with a cluster, why, and what to do about it. `daymark status` and the console
//! collect a [`Survey`] of the members, each in its own way, and both pass it to [`findings`]. The alert rules in
//! `monitoring/alerts.yml` state the same rules for Prometheus; `server/member/tests/health.rs` checks their
//! thresholds and [`remedies`].
//!
//! Nothing here makes a call or reads a clock. Names in a finding are escaped, and quoted within a command.

pub mod certificates;
pub mod consumers;
pub mod finding;
pub mod metrics;
pub mod peers;
pub mod remedies;
pub mod repairs;
pub mod report;
pub mod space;
pub mod stopped;
pub mod survey;
pub mod tenants;

use std::time::Duration;

use daymark_api::daymark::v1::{Bookmark, ListedTenant};

use finding::{Finding, Severity};
use survey::Survey;

/// The default of `daymark status --max-backup-age`.
pub const BACKUP_AGE_TEXT: &str = "1h";

/// What is known of a cluster.
pub struct Evidence<'a> {
    pub survey: &'a Survey,
    /// A survey from a moment before. Without it, slow watchers are not reported.
    pub earlier: Option<&'a Survey>,
    /// The bookmarks that the caller may see, in the order of [`consumers::sort`].
    pub bookmarks: &'a [Bookmark],
    /// All tenants, if the caller may list them.
    pub tenants: Option<&'a [ListedTenant]>,
    /// The names and bookmarks of some tenants whose consumers may lag.
    pub bookmarks_of_tenants: &'a [(String, Vec<Bookmark>)],
    /// A consumer lags if an event has waited for this long. The default is [`consumers::LAG_TIME`].
    pub lag_time: Duration,
    /// The present time, in seconds since 1970.
    pub now_secs: i64,
}

/// Returns all findings, problems first. `of_files` are the findings about the caller's own certificates.
pub fn findings(evidence: &Evidence, of_files: Vec<Finding>) -> Vec<Finding> {
    let Evidence { survey, earlier, bookmarks, tenants, bookmarks_of_tenants, lag_time, now_secs } = *evidence;
    // Causes come before their effects.
    let mut findings = certificates::findings(survey, now_secs);
    findings.extend(of_files);
    let has_expired = findings.iter().any(|finding| finding.severity == Severity::Problem);
    findings.extend(space::findings(survey));
    findings.extend(repairs::findings(survey, now_secs));
    findings.extend(peers::findings(survey, has_expired));
    findings.extend(consumers::findings(survey, earlier, bookmarks, lag_time));
    let lost_in_tenants = tenants::Totals::known(survey, tenants, now_secs).map_or(0, |totals| totals.lost_bookmarks);
    findings.extend(consumers::findings_of_tenants(bookmarks_of_tenants, lost_in_tenants, lag_time));
    findings.extend(tenants::findings(survey, tenants, now_secs));
    findings.sort_by_key(|finding| finding.severity);
    findings
}
