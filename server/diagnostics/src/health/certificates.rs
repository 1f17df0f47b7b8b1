//! The part of the health rules that looks for certificates that have expired or will expire within 30 days. It checks
//! the certificates that the members present to clients and to peers. It also reports those that peers refuse.

use daymark_tls::Time;

use super::finding::Severity::{Problem, Warning};
use super::finding::{Finding, span};
use super::remedies;
use super::report::Report;
use super::survey::Survey;

/// How long before its expiry a certificate causes a warning. A member's log warns equally early.
pub const NOTICE_SECS: i64 = 30 * 24 * 3600;

/// Returns the findings about certificates: a problem for each that has expired, and a warning for each that expires
/// soon.
pub fn findings(survey: &Survey, now_secs: i64) -> Vec<Finding> {
    let of_members = survey.members.iter().map(|member| {
        let mut ends = member.report.as_ref().map(ends_of).unwrap_or_default();
        ends.extend(member.peer_certificate_expiry.map(|end| ("peer", end)));
        (Some(member.listed.id), member.label(), ends)
    });
    let of_strays = survey.strays.iter().map(|report| (None, report.endpoint.clone(), ends_of(report)));
    let mut findings = Vec::new();
    for (member_id, name, ends) in of_members.chain(of_strays) {
        for (usage, end) in ends {
            let (title, flag, who) = match usage {
                "server" => ("certificate for clients", "--cert-file", "Clients"),
                "peer" => ("peer certificate", "--peer-cert-file", "The other members"),
                _ => ("peer certificate", "--peer-client-cert-file", "The other members"),
            };
            let effect = format!("{who} do not trust {name} after that time. Open connections stay.");
            let title = format!("The {title} of {name}");
            let finding = judge(&title, end, now_secs, &effect, &remedies::certificate(flag, &name));
            findings.extend(finding.map(|finding| Finding { member_id, ..finding }));
        }
    }
    findings
}

/// Returns a problem for each peer certificate that the other members refuse for another reason than its expiry.
pub fn refusals(survey: &Survey) -> Vec<Finding> {
    let mut findings = Vec::new();
    for member in &survey.members {
        let certificates = member.report.iter().flat_map(|report| &report.facts.certificates);
        for certificate in certificates.filter(|it| !it.refusal.is_empty()) {
            let flag = if certificate.usage == "peer" { "--peer-cert-file" } else { "--peer-client-cert-file" };
            let summary = format!("The other members will refuse the peer certificate of {}.", member.label());
            let reason = &certificate.refusal;
            let cause = format!("Its {flag} is invalid: {reason}. Open connections stay, but new ones fail.");
            let finding = Problem.of("certificate-refused", summary, cause, remedies::CERTIFICATE_REFUSED);
            findings.push(Finding { member_id: Some(member.listed.id), ..finding });
        }
    }
    findings
}

/// The expiry times of a member's certificates, each with its usage, such as `server` or `peer`.
fn ends_of(report: &Report) -> Vec<(&str, Time)> {
    let told = report.facts.certificates.iter().map(|it| (it.usage.as_str(), Time(it.expires_unix_seconds)));
    let unseen = told.filter(|(usage, _)| *usage != "server" || report.certificate_expiry.is_none());
    report.certificate_expiry.map(|end| ("server", end)).into_iter().chain(unseen).collect()
}

/// Returns a finding if the certificate called `title`, which is valid until `end`, has expired or expires soon.
pub fn judge(title: &str, end: Time, now_secs: i64, effect: &str, remedy: &str) -> Option<Finding> {
    let left = end.0 - now_secs;
    let time = span(left.unsigned_abs());
    match left {
        ..0 => {
            let cause = format!("It was valid until {end}, which was {time} ago. {effect}");
            Some(Problem.of("certificate-expired", format!("{title} has expired."), cause, remedy))
        }
        0..NOTICE_SECS => {
            let cause = format!("It is valid until {end}. {effect}");
            Some(Warning.of("certificate-expires", format!("{title} expires in {time}."), cause, remedy))
        }
        _ => None,
    }
}
