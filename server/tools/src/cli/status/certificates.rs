//! The part of `daymark status` that looks for certificates that have expired or will expire within 30 days. It checks
//! the certificates that the members present to clients and to peers, and the files that the operator passes as
//! `--cert` and `--cacert`.

use daymark_core::machine::unix_secs;
use daymark_tls::{Authorities, Certificate, Time};
use futures_util::future::join_all;

use super::finding::Severity::{Problem, Warning};
use super::finding::{Finding, span};
use super::probe::{Report, peer_certificate_expiry};
use super::survey::Survey;
use crate::cli::connection::Connection;

/// How long before its expiry a certificate causes a warning. A member's log warns equally early.
const NOTICE_SECS: i64 = 30 * 24 * 3600;
/// The metric in which a Daymark member reports when its certificates expire.
const EXPIRY: &str = "daymark_certificate_expiry_timestamp_seconds";

/// Returns the findings about certificates: a problem for each that has expired, and a warning for each that expires
/// soon. `survey` holds the members and their answers to the queries of `daymark status`. The metrics of some members,
/// such as those of etcd, lack the expiry time of the peer certificate. This function then connects to the member's
/// peer URL to read the certificate.
pub async fn findings(connection: &Connection, survey: &Survey) -> Vec<Finding> {
    let of_members = survey.members.iter().map(async |member| {
        let mut ends = member.report.as_ref().map(ends_of).unwrap_or_default();
        // A member that has this metric also reports the expiry of its peer certificate, if it has one.
        let tells = member.answer().is_some_and(|report| report.metrics.value("daymark_disk_writes_refused").is_some());
        if let Some(url) = member.listed.peer_ur_ls.first().filter(|_| !tells) {
            ends.extend(peer_certificate_expiry(connection, url).await.map(|end| ("peer", end)));
        }
        (member.name(), ends)
    });
    let of_strays = survey.strays.iter().map(|report| (report.endpoint.clone(), ends_of(report)));
    let mut findings = Vec::new();
    for (name, ends) in join_all(of_members).await.into_iter().chain(of_strays) {
        for (usage, end) in ends {
            let (title, flag, who) = match usage {
                "server" => ("certificate for clients", "--cert-file", "Clients"),
                "peer" => ("peer certificate", "--peer-cert-file", "The other members"),
                _ => ("peer certificate", "--peer-client-cert-file", "The other members"),
            };
            let effect = format!("{who} do not trust {name} after that time. Open connections stay.");
            let remedy =
                format!("Put a new certificate and its key into the files of {flag} on {name}. It needs no restart.");
            findings.extend(judge(&format!("The {title} of {name}"), end, &effect, &remedy));
        }
    }
    let Some(tls) = connection.tls() else { return findings };
    let end_of = |path| Some(Certificate::read(daymark_tls::certificates(path).ok()?.first()?).ok()?.not_after());
    if let Some((path, end)) = tls.cert.as_deref().and_then(|path| Some((path, end_of(path)?))) {
        let title = format!("Your own certificate (--cert {})", path.display());
        findings.extend(judge(&title, end, "Members refuse it after that time.", "Get a new certificate and key."));
    }
    if let Some((path, end)) =
        tls.cacert.as_ref().and_then(|path| Some((path, Authorities::read(path).ok()?.expire()?)))
    {
        let (effect, remedy) = ("Most clients trust no member after that time.", "Renew it, for members and clients.");
        findings.extend(judge(
            &format!("The certificate of the CA (--cacert {})", path.display()),
            end,
            effect,
            remedy,
        ));
    }
    findings
}

/// The expiry times of a member's certificates, each with its `use` label, such as `server` or `peer`.
fn ends_of(report: &Report) -> Vec<(&str, Time)> {
    let told = report.metrics.series(EXPIRY).map(|series| (series.label("use"), Time(series.value as i64)));
    let unseen = told.filter(|(usage, _)| *usage != "server" || report.certificate_expiry.is_none());
    report.certificate_expiry.map(|end| ("server", end)).into_iter().chain(unseen).collect()
}

/// Returns a finding if the certificate called `title`, which is valid until `end`, has expired or expires soon.
fn judge(title: &str, end: Time, effect: &str, remedy: &str) -> Option<Finding> {
    let left = end.0 - unix_secs() as i64;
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
