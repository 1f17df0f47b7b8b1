//! The health rule for a store that is open to all clients although a member has a root password. A login as root seems
//! to work there, because clients go on without one while authentication is disabled.

use super::finding::Severity::Warning;
use super::finding::{Finding, listing};
use super::remedies;
use super::survey::Survey;

/// The metric that is 1 while a member has a root password, and authentication is disabled.
pub const IGNORED: &str = "daymark_root_password_ignored";

/// Returns one finding for all such members. Members before 0.7.0 lack the metric.
pub fn finding(survey: &Survey) -> Option<Finding> {
    let members = survey.answers().filter(|(_, report)| report.metrics.value(IGNORED) == Some(1.0));
    let names = listing(members.map(|(member, _)| member.label()));
    (!names.is_empty()).then(|| {
        Warning.of(
            "root-password-ignored",
            format!("ETCD_ROOT_PASSWORD has no effect on {names}: the store is open to all clients."),
            "Authentication is disabled. The password enables it only in a store that never had keys, users or tenants.",
            remedies::ROOT_PASSWORD_IGNORED,
        )
    })
}
