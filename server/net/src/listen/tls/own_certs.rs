//! Checks the certificates that this member presents to clients and other members. Whenever a certificate is loaded,
//! `OwnCertificate::check` logs the problems for which the other end would refuse that certificate. So the operator
//! learns of these problems early. The resulting [`OwnCertificate`] lets the member export the time of expiry as a
//! metric and log warnings as that time approaches.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use daymark_tls::{Authorities, Identity, Role, Time};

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
    flag: &'static str,
    path: PathBuf,
}

impl OwnCertificate {
    /// Logs the problems of the certificate in `identity`, and returns a description of the certificate with the given
    /// [`usage`](Self::usage). `path` is the certificate's file, and `flag` is the flag that named this file. `roles`
    /// says whether the member presents the certificate as a TLS server, as a TLS client, or as both. `authorities` are
    /// the CAs that the other end trusts, if they are known.
    pub(crate) fn check(
        (usage, flag): (&'static str, &'static str),
        path: &Path,
        identity: &Identity,
        roles: &[Role],
        authorities: Option<&Authorities>,
    ) -> Self {
        let chain = identity.chain();
        let (last, shown) = chain.split_first().expect("an identity has a certificate");
        let this = Self { usage, expires: last.not_after().0, flag, path: path.to_owned() };
        let warn = |error: &dyn std::fmt::Display, remedy| {
            let file = this.path.display();
            tracing::warn!(file = format!("--{flag} {file}"), error = %error, remedy, "others will refuse a certificate of this member");
        };
        this.report_expiry();
        let names = last.names();
        if roles.contains(&Role::Server) && names.hosts.is_empty() && names.addresses().next().is_none() {
            let remedy = "issue it with the hosts and addresses of this member as subjectAltName; the common name does not count";
            warn(&"it names no host and no address", remedy);
        }
        // Expiry was reported above.
        let time = Time(now().max(last.not_before().0).min(this.expires));
        for role in roles {
            let judged = match authorities {
                Some(authorities) => authorities.verify(last, shown, *role, time),
                None => last.check_role(*role),
            };
            if let Err(error) = judged {
                warn(&error, "issue it anew, for servers and clients alike, by an authority that the others trust");
                break;
            }
        }
        this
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
