//! The health rules for a cluster whose members are changing from etcd to Daymark. The two programs cannot talk to each
//! other, so the other rules would blame the network or the `--initial-cluster` flag. One more rule finds members
//! whose data differs.

use super::finding::Severity::Problem;
use super::finding::{Finding, argument, listing};
use super::report::Report;
use super::survey::{Member, Pending, Survey};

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
    survey.answers().any(|(_, report)| report.facts.take_over.as_ref().is_some_and(|it| it.is_under_way))
}

/// Reports members that have different revisions after the same log entry.
pub(super) fn diverged(survey: &Survey) -> Option<Finding> {
    diverged_among(survey, true).or_else(|| diverged_among(survey, false))
}

/// Compares the members of one program. During a take-over, the two have different logs.
fn diverged_among(survey: &Survey, is_etcd: bool) -> Option<Finding> {
    let is_of_cluster = |report: &Report| survey.cluster_id.is_none_or(|id| report.cluster_id() == Some(id));
    let alike = survey.answers().filter(|(_, report)| report.is_etcd() == is_etcd);
    let alike = alike.filter(|(_, report)| is_of_cluster(report));
    let resting: Vec<_> = alike.filter_map(|(member, report)| Some((member, resting_position(report)?))).collect();
    let differs = |&(index, revision): &(u64, u64)| resting.iter().any(|(_, it)| it.0 == index && it.1 != revision);
    let (index, _) = resting.iter().map(|(_, position)| *position).find(differs)?;
    let level = resting.iter().filter(|(_, position)| position.0 == index);
    let revisions = listing(level.map(|(member, (_, revision))| format!("{} has revision {revision}", member.label())));
    let (title, cause, remedy) = if is_etcd {
        (
            "The members of etcd have different data.",
            "A member may have been restored from another snapshot.",
            "Run `daymark check --from-etcd` beside each member, and replace those whose data differs from the majority's.",
        )
    } else {
        (
            "The members have different data.",
            "A member may run on a data directory that is left from an earlier take-over.",
            "Stop the writers, and save a snapshot of each member. Then replace the members whose data is wrong.",
        )
    };
    Some(Problem.of("diverged", title.into(), format!("After log entry {index}, {revisions}. {cause}"), remedy))
}

/// The applied index and the revision of a member. It does not read the two at once, so they count only if they have not
/// changed between its facts and its status.
fn resting_position(report: &Report) -> Option<(u64, u64)> {
    report.status.as_ref()?;
    let position = (report.applied_index()?, report.revision()?);
    let before = (report.facts.applied_index?, report.facts.revision?);
    (before == position && report.committed_index() == Some(position.0)).then_some(position)
}
