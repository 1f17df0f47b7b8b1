//! The health rules: what is wrong with a cluster, why, and what to do about it. `daymark status` and the console
//! collect a [`Survey`] of the members, each in its own way, and both pass it to [`findings`]. The alert rules in
//! `monitoring/alerts.yml` state the same rules for Prometheus; `server/member/tests/health.rs` checks their
//! thresholds and [`remedies`].
//!
//! The rules read each member's `MemberStatus` by field. [`from_metrics`] makes one for a server that sends none.
//! Nothing here makes a call or reads a clock. Names in a finding are escaped, and quoted within a command.

pub mod admission;
pub mod calls;
pub mod certificates;
pub mod clocks;
pub mod consumers;
pub mod exposition;
pub mod finding;
pub mod from_metrics;
pub mod lateness;
pub mod memory;
pub mod metrics;
pub mod peers;
pub mod remedies;
pub mod repairs;
pub mod report;
pub mod root_password;
pub mod space;
pub mod status_errors;
pub mod stopped;
pub mod survey;
mod take_over;
pub mod tenants;

use std::time::Duration;

use daymark_api::daymark::v1::{Bookmark, ListedTenant, TopResponse};

use finding::{Finding, Severity, listing};
use survey::Survey;

/// The default of `daymark status --max-backup-age`.
pub const BACKUP_AGE_TEXT: &str = "1h";

/// What is known of a cluster.
pub struct Evidence<'a> {
    pub survey: &'a Survey,
    /// A survey from a moment before. Without it, slow watchers are not reported.
    pub earlier: Option<&'a Survey>,
    /// The load of the whole cluster, ordered by time. It is needed only if [`needs_top`].
    pub top: Option<&'a TopResponse>,
    /// The tenant that the caller looks into. Other stores then have no findings, and `bookmarks` are this one's.
    pub tenant: Option<&'a str>,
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

/// Whether the answer of `Top` would add to the findings, by naming clients.
pub fn needs_top(survey: &Survey) -> bool {
    calls::any_go_wrong(survey) || !admission::findings(survey, None, None).is_empty()
}

/// Returns all findings: first what stops the store, then the other problems, then warnings. `of_files` are the findings
/// about the caller's own certificates.
pub fn findings(evidence: &Evidence, of_files: Vec<Finding>) -> Vec<Finding> {
    let Evidence { survey, earlier, top, tenant, bookmarks, tenants, bookmarks_of_tenants, lag_time, now_secs } =
        *evidence;
    // Causes come before their effects.
    let mut findings = certificates::findings(survey, now_secs);
    findings.extend(of_files);
    let has_expired = findings.iter().any(|finding| finding.severity == Severity::Problem);
    findings.extend(certificates::refusals(survey));
    findings.extend(space::findings(survey));
    findings.extend(memory::findings(survey));
    findings.extend(repairs::findings(survey, now_secs));
    findings.extend(root_password::finding(survey));
    findings.extend(peers::findings(survey, has_expired, now_secs));
    findings.extend(lateness::findings(survey, &findings));
    // On a bad link, an attempt to connect may lose against the other direction without any firewall.
    if findings.iter().any(|finding| finding.kind == "slow-link") {
        findings.retain(|finding| finding.kind != "one-way");
    }
    findings.extend(clocks::findings(survey));
    findings.extend(tenant.map_or_else(|| space::of_store(survey), |name| tenants::from_within(survey, name)));
    findings.extend(calls::findings(survey, top, tenant, &findings));
    findings.extend(admission::findings(survey, top, tenant));
    if let Some(name) = tenant {
        findings.extend(consumers::findings_of_tenants(&[(name.to_owned(), bookmarks.to_vec())], 0, lag_time));
    } else {
        findings.extend(consumers::findings(survey, earlier, bookmarks, lag_time));
        let lost = tenants::known_totals(survey, tenants, now_secs).map_or(0, |totals| totals.lost_bookmarks);
        findings.extend(consumers::findings_of_tenants(bookmarks_of_tenants, lost, lag_time));
        findings.extend(tenants::findings(survey, tenants, now_secs));
    }
    keep_the_quorum(survey, &mut findings);
    // If enough voters run and elect nobody, an invalid certificate is the likely cause.
    let has_no_leader = findings.iter().any(|finding| finding.kind == "no-leader");
    findings.sort_by_key(|finding| {
        let rank = match finding.kind {
            "certificate-expired" | "certificate-refused" if has_no_leader => 0,
            "tenant-corrupt" if tenant.is_none() => usize::MAX,
            "quorum-endangered" | "overload" => 1 + calls::STOPS.len(),
            kind => calls::STOPS.iter().position(|stop| *stop == kind).map_or(usize::MAX, |place| 1 + place),
        };
        (finding.severity, rank)
    });
    findings
}

/// The remedy for damage stops a member. That would end the quorum while other voters are missing.
fn keep_the_quorum(survey: &Survey, findings: &mut [Finding]) {
    let is_missing = |member: &&survey::Member| {
        !survey.stores_log(member) || member.answer().is_some_and(|report| survey.has_leader() && !report.has_leader())
    };
    let missing: Vec<_> = survey.voters().filter(is_missing).map(survey::Member::label).collect();
    if missing.is_empty() || survey.voters().count() - missing.len() > survey.quorum() {
        return;
    }
    let first = format!("Unless the damaged member is among them, first bring back {}. ", listing(missing));
    for finding in findings.iter_mut().filter(|finding| ["corrupt", "tenant-corrupt"].contains(&finding.kind)) {
        finding.remedy.insert_str(0, &first);
    }
}
