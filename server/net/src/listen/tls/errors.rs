//! Rewrites the TLS errors of rustls into messages for the operator: which side refused which certificate, why, and
//! what to do about it. The code that accepts and opens connections passes handshake errors through `explain_client`
//! or [`explain_peer`] before it logs the errors. The same cause always yields the same text, so that repeated errors
//! can be recognized and logged only once.

use std::sync::Arc;
use std::{fmt, io};

use daymark_tls::why_refused;
use rustls::{AlertDescription, CertificateError, InvalidMessage, OtherError};

/// A certificate is valid, but has none of the allowed names. The text is etcd's.
#[derive(Debug)]
pub(super) struct NameNotAllowed;

impl fmt::Display for NameNotAllowed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("client certificate authentication failed")
    }
}

impl std::error::Error for NameNotAllowed {}

impl From<NameNotAllowed> for rustls::Error {
    fn from(error: NameNotAllowed) -> Self {
        Self::Other(OtherError(Arc::new(error)))
    }
}

/// Explains why the handshake with a client has failed. Errors without a known explanation are returned unchanged. If
/// this member's own certificate has expired, `expired` is a text that names the certificate's file and the time of
/// expiry.
pub(crate) fn explain_client(error: io::Error, expired: Option<String>) -> io::Error {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    let text = match inner {
        Some(rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType)) => {
            "the client speaks no TLS; let its endpoint begin with https://".into()
        }
        Some(rustls::Error::InvalidCertificate(why)) => {
            let remedy = match why {
                CertificateError::UnknownIssuer => {
                    "; issue it by one in --trusted-ca-file, or add its authority to that file"
                }
                CertificateError::ExpiredContext { .. } => "; renew it, or set the clock of this machine",
                _ => "",
            };
            format!("invalid certificate of the client: {}{remedy}", why_refused(why))
        }
        Some(rustls::Error::NoCertificatesPresented) => {
            "the client showed no certificate, which --trusted-ca-file demands; give it one (of etcdctl: --cert and --key)".into()
        }
        Some(rustls::Error::AlertReceived(alert)) if is_about_certificates(*alert) => {
            let why = expired.unwrap_or_else(|| {
                "it may not trust the authority that issued it, or the certificate not have the name that it connects to".into()
            });
            format!("the client refuses this member's certificate ({alert:?}): {why}")
        }
        Some(rustls::Error::PeerIncompatible(why)) => format!("the client and this server have nothing in common: {why:?}"),
        _ => return error,
    };
    io::Error::new(error.kind(), text)
}

fn is_about_certificates(alert: AlertDescription) -> bool {
    use AlertDescription as Alert;
    let plain = matches!(alert, Alert::BadCertificate | Alert::CertificateExpired | Alert::CertificateUnknown);
    plain || matches!(alert, Alert::UnknownCA | Alert::UnsupportedCertificate | Alert::DecryptError)
}

/// Explains why TLS with another member has failed. Errors without a known explanation are returned unchanged.
pub fn explain_peer(error: io::Error) -> io::Error {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    let text = match inner {
        Some(rustls::Error::InvalidCertificate(why)) => refused_here(why),
        Some(rustls::Error::NoCertificatesPresented) => {
            "the other member showed no certificate; give it --peer-cert-file and --peer-key-file".into()
        }
        Some(rustls::Error::Other(OtherError(what))) if what.is::<NameNotAllowed>() => format!(
            "{what}: the other member's certificate has none of the names that are allowed here; issue one with such a \
             name, or allow its name by --peer-cert-allowed-cn or --peer-cert-allowed-hostname"
        ),
        Some(rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType)) => {
            "the other end speaks no TLS; let the peer URL begin with http:// or https://, as the member listens".into()
        }
        Some(rustls::Error::AlertReceived(alert)) => match refused_there(*alert) {
            Some(text) => text,
            None => return error,
        },
        _ => return error,
    };
    io::Error::new(error.kind(), text)
}

/// Why this member refuses the certificate of the other.
fn refused_here(why: &CertificateError) -> String {
    let remedy = match why {
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            "renew the file of its --peer-cert-file, which it reads again by itself; if it has not expired, set the clock \
             of this machine"
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "set the clocks of both machines, or issue it anew"
        }
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "issue it by one in --peer-trusted-ca-file of this member, or add its authority to that file on all members"
        }
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            "it does not name the host of the peer URL that was dialed: issue it for that host, or correct the URL by \
             `daymark member update`"
        }
        CertificateError::Revoked => "it is in --peer-crl-file: issue another one",
        _ => "issue it for servers and clients alike, by an authority in --peer-trusted-ca-file",
    };
    format!("invalid peer certificate of the other member: {}; {remedy}", why_refused(why))
}

/// Why the other member refuses the certificate of this one; `None` if the alert has another cause.
fn refused_there(alert: AlertDescription) -> Option<String> {
    let cause = match alert {
        AlertDescription::CertificateExpired => {
            "it has expired; renew the file of this member's --peer-cert-file, which is read again by itself; if it has not \
             expired, set the clock of the other machine"
        }
        AlertDescription::UnknownCA | AlertDescription::DecryptError => {
            "no authority in --peer-trusted-ca-file over there has issued it; issue it by one of them, or add its \
             authority to that file on all members"
        }
        AlertDescription::CertificateRevoked => "it is in --peer-crl-file over there; issue another one",
        AlertDescription::CertificateRequired => "none was shown; give --peer-cert-file and --peer-key-file",
        AlertDescription::BadCertificate
        | AlertDescription::UnsupportedCertificate
        | AlertDescription::CertificateUnknown
        | AlertDescription::AccessDenied
        | AlertDescription::HandshakeFailure => {
            "the log over there says why; it has to be issued for servers and clients alike, with the hosts of this \
             member's peer URLs and a name that --peer-cert-allowed-cn or --peer-cert-allowed-hostname there allow"
        }
        _ => return None,
    };
    Some(format!("the other member refuses this member's certificate ({alert:?}): {cause}"))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rustls::pki_types::UnixTime;

    use super::*;

    fn text(error: rustls::Error) -> String {
        explain_peer(io::Error::new(io::ErrorKind::InvalidData, error)).to_string()
    }

    #[test]
    fn errors_name_the_cause_and_the_remedy() {
        let at = |secs| UnixTime::since_unix_epoch(Duration::from_secs(secs));
        let expired = |now| CertificateError::ExpiredContext { time: at(now), not_after: at(1_600_000_000) };
        for (error, cause, remedy) in [
            (expired(1_700_000_000).into(), "expired on 2020-09-13 12:26:40 UTC", "--peer-cert-file"),
            (CertificateError::UnknownIssuer.into(), "invalid peer certificate", "--peer-trusted-ca-file"),
            (CertificateError::Revoked.into(), "invalid peer certificate", "--peer-crl-file"),
            (rustls::Error::NoCertificatesPresented, "no certificate", "--peer-cert-file"),
            (NameNotAllowed.into(), "client certificate authentication failed", "--peer-cert-allowed-cn"),
            (
                rustls::Error::AlertReceived(AlertDescription::CertificateExpired),
                "refuses this member's certificate (CertificateExpired): it has expired",
                "--peer-cert-file",
            ),
            (
                rustls::Error::AlertReceived(AlertDescription::UnknownCA),
                "refuses this member's certificate",
                "--peer-trusted-ca-file",
            ),
        ] {
            let told = text(error);
            assert!(told.contains(cause) && told.contains(remedy), "{told}");
        }
        assert_eq!(text(expired(1_700_000_000).into()), text(expired(1_700_000_009).into()), "one cause, one text");
    }

    #[test]
    fn other_errors_are_not_changed() {
        let reset = explain_peer(io::ErrorKind::ConnectionReset.into());
        assert_eq!(reset.kind(), io::ErrorKind::ConnectionReset);
        let alert = rustls::Error::AlertReceived(AlertDescription::InternalError);
        assert_eq!(text(alert.clone()), alert.to_string());
    }
}
