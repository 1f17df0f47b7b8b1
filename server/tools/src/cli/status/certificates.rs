//! The certificates that only `daymark status` can see: those at the peer URLs of etcd, and the files that the operator
//! passes as `--cert` and `--cacert`.

use daymark_diagnostics::health::certificates::judge;
use daymark_diagnostics::health::finding::Finding;
use daymark_diagnostics::health::survey::Survey;
use daymark_tls::{Authorities, Certificate};
use futures_util::future::join_all;

use super::probe::peer_certificate_expiry;
use crate::cli::connection::Connection;

/// Some members, such as those of etcd, do not report the expiry time of their peer certificate. This function
/// connects to the peer URL of each such member to read the certificate.
pub async fn look_at_peers(connection: &Connection, survey: &mut Survey) {
    let looks = survey.members.iter_mut().map(async |member| {
        let tells = member.answer().is_some_and(|report| !report.facts.certificates.is_empty());
        if let Some(url) = member.listed.peer_ur_ls.first().filter(|_| !tells) {
            member.peer_certificate_expiry = peer_certificate_expiry(connection, url).await;
        }
    });
    join_all(looks).await;
}

/// Returns the findings about `--cert` and `--cacert`.
pub fn of_files(connection: &Connection, now_secs: i64) -> Vec<Finding> {
    let mut findings = Vec::new();
    let Some(tls) = connection.tls() else { return findings };
    let end_of = |path| Some(Certificate::read(daymark_tls::certificates(path).ok()?.first()?).ok()?.not_after());
    if let Some((path, end)) = tls.cert.as_deref().and_then(|path| Some((path, end_of(path)?))) {
        let title = format!("Your own certificate (--cert {})", path.display());
        findings.extend(judge(
            &title,
            end,
            now_secs,
            "Members refuse it after that time.",
            "Get a new certificate and key.",
        ));
    }
    if let Some((path, end)) =
        tls.cacert.as_ref().and_then(|path| Some((path, Authorities::read(path).ok()?.expire()?)))
    {
        let (effect, remedy) = ("Most clients trust no member after that time.", "Renew it, for members and clients.");
        findings.extend(judge(
            &format!("The certificate of the CA (--cacert {})", path.display()),
            end,
            now_secs,
            effect,
            remedy,
        ));
    }
    findings
}
