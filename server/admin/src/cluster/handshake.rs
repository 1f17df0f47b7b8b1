//! Opens the connections over which `daymark status` reads metrics and inspects certificates.
//!
//! This module does the TLS handshake itself instead of using the client library, for two reasons. First,
//! `daymark status` needs the expiry time of the server's certificate. Second, a member that is starting and still
//! waits for its cluster answers no client except `daymark status`. The command identifies itself to such a member by
//! offering the text [`STATUS_MARK`] as an ALPN protocol. A member that is taking over etcd's data has no HTTP/2 server
//! yet. It selects that protocol, which then means HTTP/1.

use std::io;
use std::sync::Arc;

use daymark_client::config::Tls;
use daymark_client::dial::{Dialer, Stream};
use daymark_core::metrics::admission::STATUS_MARK;
use daymark_tls::{Authorities, Certificate, Identity, Time, Verifier, why_refused};
use rustls::pki_types::ServerName;
use rustls::{AlertDescription, CertificateError, ClientConfig, InvalidMessage};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::TlsConnector;

/// The error of [`open`] if this command does not accept the server's certificate.
#[derive(Debug, thiserror::Error)]
#[error("its certificate is refused: {why}")]
pub struct Refused {
    why: String,
    pub is_expired: bool,
    is_issuer_unknown: bool,
}

/// Why a client with TLS cannot use a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TlsMismatch {
    /// The member does not speak TLS.
    Plaintext,
    /// The client does not trust the authority of the member's certificate.
    UnknownIssuer,
    /// The client has no certificate, and the member ends the connection.
    CertificateRequired,
}

/// Connects to `endpoint` to find out whether `tls` is the reason why calls fail.
pub async fn tls_mismatch(endpoint: &str, tls: &Tls) -> Option<TlsMismatch> {
    let dialer = Dialer::new(endpoint, Some(tls)).ok().filter(|dialer| dialer.scheme() == "https")?;
    let wants_certificate = tls.cert.is_none().then_some(TlsMismatch::CertificateRequired);
    let error = match open(&dialer, Some(tls)).await {
        Ok(Opened { stream, .. }) => {
            return if greet(stream).await.is_ok_and(|bytes| bytes > 0) { None } else { wants_certificate };
        }
        Err(error) => error.into_inner()?,
    };
    match error.downcast_ref() {
        Some(rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType)) => Some(TlsMismatch::Plaintext),
        Some(rustls::Error::AlertReceived(AlertDescription::CertificateRequired)) => wants_certificate,
        _ => error.downcast_ref::<Refused>()?.is_issuer_unknown.then_some(TlsMismatch::UnknownIssuer),
    }
}

/// Sends the preface of HTTP/2, and returns how many bytes the first read gets.
async fn greet(mut stream: Stream) -> io::Result<usize> {
    // The server may have closed the connection already, after its alert.
    let _ = stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.and(stream.flush().await);
    stream.read(&mut [0; 16]).await
}

/// Begins HTTP/2 as the client library does, and returns the error if TLS is the reason why that fails. The library's
/// own errors are only texts. A server that wants a certificate says so only after the handshake.
pub async fn tls_error(dialer: &Dialer) -> Option<io::Error> {
    let begin = async { greet(dialer.connect().await?).await };
    begin.await.err().filter(|error| error.kind() == io::ErrorKind::InvalidData)
}

/// A connection that is ready for an HTTP request.
pub struct Opened {
    pub stream: Stream,
    pub is_http2: bool,
    /// When the server's certificate expires. `None` without TLS.
    pub certificate_expiry: Option<Time>,
}

/// Connects to the endpoint of `dialer`.
pub async fn open(dialer: &Dialer, tls: Option<&Tls>) -> io::Result<Opened> {
    let Some(tls) = tls.filter(|_| dialer.scheme() == "https") else {
        return Ok(Opened { stream: dialer.connect().await?, is_http2: false, certificate_expiry: None });
    };
    let plain = Dialer::new(&dialer.to_string(), None).map_err(io::Error::other)?;
    let host = dialer.authority().rsplit_once(':').map_or(dialer.authority(), |(host, _)| host);
    let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(io::Error::other)?;
    let stream = TlsConnector::from(config(tls)?).connect(name, plain.connect().await?).await.map_err(explain)?;
    let shown = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let certificate_expiry = shown.and_then(|der| Some(Certificate::read(der).ok()?.not_after()));
    let is_http2 = stream.get_ref().1.alpn_protocol() != Some(STATUS_MARK.as_bytes());
    Ok(Opened { stream: Box::new(stream), is_http2, certificate_expiry })
}

/// Returns a copy of `tls` that accepts any server certificate, so that even an expired one can be inspected. If `tls`
/// is `None`, the default settings are copied. Never send a password over a connection that uses the returned settings.
pub fn unverified(tls: Option<&Tls>) -> Tls {
    Tls { insecure_skip_verify: true, ..tls.cloned().unwrap_or_default() }
}

fn config(tls: &Tls) -> io::Result<Arc<ClientConfig>> {
    let refused = |error: &dyn std::fmt::Display| io::Error::other(error.to_string());
    let verifier = match &tls.cacert {
        _ if tls.insecure_skip_verify => Verifier::accepting_any(),
        Some(path) => Verifier::new(Authorities::read(path).map_err(|error| refused(&error))?),
        None => return Err(refused(&"TLS needs a CA certificate")),
    };
    let builder = ClientConfig::builder_with_provider(Arc::new(daymark_tls::provider()));
    let builder = builder.with_safe_default_protocol_versions().map_err(|error| refused(&error))?;
    let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = match tls.cert.as_ref().zip(tls.key.as_ref()) {
        Some((cert, key)) => {
            builder.with_client_cert_resolver(Identity::read(cert, key).map_err(|error| refused(&error))?.resolver())
        }
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"h2".to_vec(), STATUS_MARK.into()];
    Ok(Arc::new(config))
}

fn explain(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(why)) => {
            let is_expired = matches!(why, CertificateError::Expired | CertificateError::ExpiredContext { .. });
            let is_issuer_unknown = matches!(why, CertificateError::UnknownIssuer);
            io::Error::other(Refused { why: why_refused(why), is_expired, is_issuer_unknown })
        }
        _ => error,
    }
}
