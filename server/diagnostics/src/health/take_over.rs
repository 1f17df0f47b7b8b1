//! The health rules for a cluster whose members are changing from etcd to Daymark. The two programs cannot talk to each
//! other, so the other rules would blame the network or the `--initial-cluster` flag.

use super::finding::Severity::Problem;
use super::finding::{Finding, argument};
use super::survey::{Member, Pending, Survey, TAKING_OVER};

/// The finding for a member that has not finished its take-over.
pub(super) fn finding(pending: Pending<'_>, member: &Member) -> Option<Finding> {
    let name = member.label();
    let replace = format!("On {name}, start Daymark in place of etcd, with etcd's flags and --daymark-take-over.");
    let finding = match pending {
        Pending::UnderWay(activity) => Problem.of(
            "taking-over",
            format!("{name} is taking over etcd's data, and does not serve clients yet."),
            format!("It is {activity}."),
            "Start Daymark in place of etcd on all members, without waiting for each to become ready. If that is \
             done, let them finish. A waiting member logs which others it cannot reach.",
        ),
        Pending::RunsEtcd => Problem.of(
            "not-taken-over",
            format!("{name} still runs etcd."),
            "Other members run Daymark, and etcd has no quorum. It serves no writes, and its watches receive nothing.",
            replace,
        ),
        Pending::Absent => Problem.of(
            "not-taken-over",
            format!("{name} has not joined since Daymark took over this cluster from etcd."),
            "It still runs etcd, is stopped, or has not finished its take-over. A remaining etcd serves no writes, \
             and its watches receive nothing.",
            format!(
                "{replace} If that is done, see its log. If it is lost for good, run `daymark member remove {}`.",
                argument(&member.name())
            ),
        ),
        Pending::Unknown => return None,
    };
    Some(finding.about(member.listed.id))
}

/// Whether a member is taking over. That explains a missing leader.
pub(super) fn is_under_way(survey: &Survey) -> bool {
    survey.answers().any(|(_, report)| report.metrics.value(TAKING_OVER) == Some(1.0))
}
