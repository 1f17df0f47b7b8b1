//! The part of the health rules that looks for clients that cannot get in: at the connection limit, in the TLS handshake
//! or at the login. The members' facts say whether there are any, and the answer of `Top` names them.

use std::collections::BTreeSet;

use daymark_api::daymark::v1::{TopResponse, Trouble};
use daymark_core::metrics::admission::{BUSIEST_HOST, CONNECTIONS_PERCENT_MAX, Stage};
use daymark_core::text;

use super::calls::{caller, tenant_of};
use super::finding::Severity::{Problem, Warning};
use super::finding::{Finding, count, listing};
use super::remedies;
use super::report::Report;
use super::survey::{Member, Survey};

/// A finding names this many clients.
const NAMED_MAX: usize = 3;

/// Whether a row of `Top` is about admission, and not about calls.
pub(super) fn is_its_row(row: &Trouble) -> bool {
    row.method == BUSIEST_HOST || Stage::ALL.iter().any(|stage| row.method == stage.method())
}

/// Returns the findings about rejected clients. `tenant` is the tenant that the caller looks into.
pub fn findings(survey: &Survey, top: Option<&TopResponse>, tenant: Option<&str>) -> Vec<Finding> {
    let rows = top.filter(|top| !top.restricted).map_or(&[][..], |top| &top.troubles);
    let mut findings: Vec<_> = survey.answers().filter_map(|(member, report)| of_limit(member, report, rows)).collect();
    let handshakes = of_stage(survey, Stage::Handshake, rows);
    let is_of_tenant = |row: &Trouble| row.method == Stage::Login.method() && tenant_of(row) == tenant;
    let logins = of_stage(survey, Stage::Login, rows).filter(|_| tenant.is_none() || rows.iter().any(is_of_tenant));
    for finding in handshakes.into_iter().chain(logins) {
        // The clients that are locked out may be those of another tenant.
        findings.push(if tenant.is_some() { Finding { severity: Warning, ..finding } } else { finding });
    }
    findings
}

fn of_limit(member: &Member, report: &Report, rows: &[Trouble]) -> Option<Finding> {
    let admission = report.facts.admission.filter(|it| it.connections_limit > 0)?;
    let limit = admission.connections_limit;
    let open = limit.saturating_sub(admission.connections_available);
    let rejected = Stage::Connection.rejections(&admission).attempts;
    if open * 100 < limit * CONNECTIONS_PERCENT_MAX {
        return None;
    }
    let name = member.label();
    let mut cause = format!("{open} of at most {limit} connections are open.");
    for row in rows.iter().filter(|row| row.method == BUSIEST_HOST) {
        if let Some(origin) = row.origin.as_ref().filter(|origin| origin.member_id == member.listed.id) {
            cause += &format!(" {} {}.", text::name(&origin.client), text::line(&row.reason));
        }
    }
    if rejected > 0 {
        cause += &format!(" It has rejected {}.", count(rejected, "connection"));
    }
    let (severity, kind, summary) = match rejected > 0 || open == limit {
        true => {
            (Problem, "connection-limit", format!("{name} has reached its connection limit, and rejects new clients."))
        }
        false => (Warning, "connection-limit-near", format!("{name} is close to its connection limit.")),
    };
    Some(severity.of(kind, summary, cause, remedies::CONNECTION_LIMIT).about(member.listed.id))
}

/// One finding for the whole cluster, because a client usually tries every member.
fn of_stage(survey: &Survey, stage: Stage, rows: &[Trouble]) -> Option<Finding> {
    let members = survey.answers().filter_map(|(member, it)| Some((member, stage.rejections(&it.facts.admission?))));
    let members: Vec<_> = members.filter(|(_, it)| it.attempts > 0).collect();
    let attempts = members.iter().map(|(_, it)| it.attempts).reduce(u64::saturating_add)?;
    let severity = if members.iter().any(|(_, it)| it.locked_out_attempts > 0) { Problem } else { Warning };
    let (kind, what, remedy) = match stage {
        Stage::Handshake => ("handshakes-rejected", "the TLS handshake", remedies::HANDSHAKES_REJECTED),
        _ => ("logins-rejected", "authentication", remedies::LOGINS_REJECTED),
    };
    let names = listing(members.iter().map(|(member, _)| member.label()));
    let summary = format!("Clients keep failing {what} with {names}: {} so far.", count(attempts, "attempt"));
    // Clients with a name come first.
    let describe = |row: &Trouble| {
        let origin = row.origin.as_ref().filter(|origin| !origin.client.is_empty())?;
        Some((
            origin.user.is_empty(),
            format!("{}: {}.", caller(&origin.client, &origin.user), text::line(&row.reason)),
        ))
    };
    let clients: BTreeSet<_> = rows.iter().filter(|row| row.method == stage.method()).filter_map(describe).collect();
    let mut sentences: Vec<_> = clients.iter().take(NAMED_MAX).map(|(_, sentence)| sentence.as_str()).collect();
    if clients.is_empty() {
        sentences.push("`daymark status` as root names the clients and the reasons.");
    } else if clients.len() > NAMED_MAX {
        sentences.push("`daymark top` lists more.");
    }
    Some(severity.of(kind, summary, sentences.join(" "), remedy))
}
