//! Checks the certificates that this member presents to clients and other members. Whenever a certificate is loaded,
//! `OwnCertificate::check` logs the problems for which the other end would refuse that certificate. So the operator
//! learns of these problems early. The resulting [`OwnCertificate`] lets the member export the time of expiry as a
//! metric and log warnings as that time approaches.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use daymark_core::values::Url;
use daymark_tls::{Authorities, Certificate, Identity, Role, Time};
use rustls::CertificateError;

use super::client_certs::Restrictions;

/// The one refusal that the others may not share: each member may list only the names of its peers.
pub const UNLISTED: &str = "it has no name that --peer-cert-allowed-cn or --peer-cert-allowed-hostname allows";
pub const DAY: Duration = Duration::from_secs(24 * 3600);
/// A warning is logged this long before a certificate expires.
const NOTICE: Duration = Duration::from_secs(30 * 24 * 3600);

/// The usage, file and expiry of one certificate of this member.
#[derive(Clone, Debug)]
pub struct OwnCertificate {
    /// What the certificate is used for: `server` (connections from clients), `peer` (connections with other members)
    /// or `peer-client` (a separate certificate for connections to other members). The metrics use this text as a
    /// label.
    pub usage: &'static str,
    /// The last second in which the certificate is valid, as Unix time.
    pub expires: i64,
    /// The flag that names the file, without dashes.
    pub flag: &'static str,
    path: PathBuf,
    /// Why the other end refuses it at any time and address.
    fault: Option<String>,
    /// The certificate itself, if other members verify it.
    verified: Option<Identity>,
    is_for_server: bool,
}

impl OwnCertificate {
    /// Logs the problems of the certificate in `identity`, and returns a description of the certificate with the given
    /// [`usage`](Self::usage). `path` is the certificate's file, and `flag` is the flag that named this file. `roles`
    /// says whether the member presents the certificate as a TLS server, as a TLS client, or as both. `peers` has the
    /// rules of the other end, if that is a member. All members are taken to have the same ones.
    pub(crate) fn check(
        (usage, flag): (&'static str, &'static str),
        path: &Path,
        identity: &Identity,
        roles: &[Role],
        peers: Option<(&Authorities, &Restrictions)>,
    ) -> Self {
        let chain = identity.chain();
        let (last, shown) = chain.split_first().expect("an identity has a certificate");
        let expires = last.not_after().0;
        // The dates are judged separately, because that result changes without a reload.
        let time = Time(now().max(last.not_before().0).min(expires));
        let fault = roles
            .iter()
            .filter_map(|role| judge(last, shown, *role, time, peers).err())
            .min_by_key(|it| it == UNLISTED);
        if let Some(error) = &fault {
            let file = format!("--{flag} {}", path.display());
            let remedy = "issue it anew, for servers and clients alike, with the names and by an authority that the others accept";
            tracing::warn!(file, error, remedy, "others will refuse a certificate of this member");
        }
        let verified = peers.map(|_| identity.clone());
        let is_for_server = roles.contains(&Role::Server);
        let this = Self { usage, expires, flag, path: path.to_owned(), fault, verified, is_for_server };
        this.report_expiry();
        this
    }

    /// Whether it has the fault [`UNLISTED`].
    pub fn is_unlisted(&self) -> bool {
        self.fault.as_deref() == Some(UNLISTED)
    }

    /// Why the other members would refuse this peer certificate now, unless the only reason is its expiry. `peer_urls`
    /// are the addresses at which they reach this member. The text reveals none of them.
    pub fn refusal(&self, peer_urls: &[Url]) -> Option<String> {
        let secure = || peer_urls.iter().filter(|url| url.scheme.is_secure());
        let chain = secure().next().and(self.verified.as_ref())?.chain();
        let certificate = chain.first()?;
        let is_named = |url: &Url| certificate.is_for(url.host_and_port().map_or("localhost", |(host, _)| host));
        if self.fault.is_some() && !self.is_unlisted() {
            self.fault.clone()
        } else if certificate.not_before().0 > now() {
            Some(format!("it is not valid before {}", certificate.not_before()))
        } else if self.is_for_server && !secure().any(is_named) {
            Some("it does not name the host of the member's peer URL".into())
        } else {
            self.fault.clone()
        }
    }

    /// Logs an error if the certificate has expired, and a warning if it expires within 30 days.
    pub fn report_expiry(&self) {
        let left = self.left();
        let (file, end) = (format!("--{} {}", self.flag, self.path.display()), Time(self.expires).to_string());
        if left < 0 {
            let remedy =
                "renew the file: it is read again by itself. If the certificate has not expired, set the clock";
            tracing::error!(file, end, remedy, "a certificate of this member has expired: others refuse it");
        } else if left < NOTICE.as_secs().cast_signed() {
            let days = left / DAY.as_secs().cast_signed();
            let remedy = "renew the file: it is read again by itself";
            tracing::warn!(file, end, days, remedy, "a certificate of this member expires soon");
        }
    }

    /// The number of seconds until the certificate expires; negative if it has expired.
    pub fn left(&self) -> i64 {
        self.expires - now()
    }

    /// A text that names the certificate's file and when it expired. `None` if the certificate has not expired.
    pub(crate) fn expired(&self) -> Option<String> {
        let (flag, path) = (self.flag, self.path.display());
        (self.expires < now()).then(|| format!("--{flag} {path} expired on {}", Time(self.expires)))
    }
}

/// Fails with the reason for which the other end refuses the certificate `last` in `role`.
fn judge(
    last: &Certificate<'_>,
    shown: &[Certificate<'_>],
    role: Role,
    time: Time,
    peers: Option<(&Authorities, &Restrictions)>,
) -> Result<(), String> {
    let names = last.names();
    if role == Role::Server && names.hosts.is_empty() && names.addresses().next().is_none() {
        return Err("it names no host and no address as subjectAltName; the common name does not count".into());
    }
    let Some((authorities, restrictions)) = peers else {
        return last.check_role(role).map_err(|error| error.to_string());
    };
    authorities.verify(last, shown, role, time).map_err(|error| error.to_string())?;
    restrictions.check(last, shown, role).map_err(|error| match error {
        rustls::Error::InvalidCertificate(CertificateError::Revoked) => "it is revoked by --peer-crl-file".into(),
        _ => UNLISTED.into(),
    })
}

/// Logs a warning if all CA certificates in the file at `path` have expired. Members still trust an expired CA, so that
/// the cluster can elect a leader, but clients written in Go refuse such a CA.
pub(super) fn warn_of_expired_authorities(path: &Path, authorities: &Authorities) {
    if let Some(end) = authorities.expire().filter(|end| end.0 < now()) {
        let (file, end) = (path.display().to_string(), end.to_string());
        let remedy = "make a new authority, add it to the file on all members, and issue their certificates anew";
        tracing::warn!(
            file,
            end,
            remedy,
            "the authorities that others are checked with have expired: clients may refuse this member"
        );
    }
}

fn now() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| since.as_secs().cast_signed())
}
