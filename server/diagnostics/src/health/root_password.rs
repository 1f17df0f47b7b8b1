//! The health rule for a store that is open to all clients although a member has a root password. A login as root seems
//! to work there, because clients go on without one while authentication is disabled.

use super::finding::Severity::Warning;
use super::finding::{Finding, listing};
use super::remedies;
use super::survey::Survey;

/// Returns one finding for all such members.
pub fn finding(survey: &Survey) -> Option<Finding> {
    let members = survey.answers().filter(|(_, report)| report.facts.is_root_password_ignored);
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
