//! The client's side of TLS. `Dialer` calls [`check`] when it is created, and [`handshake`] on each socket that it has
//! opened. Both build a rustls configuration from the files in [`Tls`] and the in-memory certificates in [`Pem`].

use std::{fmt, io, sync::Arc};

use daymark_tls::{Authorities, Identity, Secure, Verifier, why_refused};
use rustls::{AlertDescription, CertificateError, ClientConfig, InvalidMessage, pki_types::ServerName};
use tokio_rustls::TlsConnector;

use super::{Socket, Stream};
use crate::low_level::{
    config::{Pem, Tls},
    error::{ClientError, Result},
};

/// Checks, without connecting, that the certificates can be loaded and that `host` is a valid server name. `endpoint`
/// is only for the error text.
pub(super) fn check(tls: &Tls, pem: &Pem, endpoint: &str, host: &str) -> Result<()> {
    client_config(tls, pem)?;
    ServerName::try_from(host).map_err(|error| ClientError::Config(format!("endpoint {endpoint:?}: {error}")))?;
    Ok(())
}

/// Performs the TLS handshake on `stream`, and returns the encrypted stream. The server's certificate must be valid for
/// `host`, unless verification is off. Certificate files are read again on each call.
pub(super) async fn handshake(tls: Tls, pem: Pem, host: &str, stream: impl Socket + 'static) -> io::Result<Stream> {
    let read = tokio::task::spawn_blocking(move || client_config(&tls, &pem)).await;
    let config = read.map_err(io::Error::other)?.map_err(io::Error::other)?;
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    let stream = TlsConnector::from(config).connect(name, stream).await.map_err(explain)?;
    Ok(Box::new(Secure::new(stream, explain)))
}

fn client_config(tls: &Tls, pem: &Pem) -> Result<Arc<ClientConfig>> {
    let refused = |error: &dyn fmt::Display| ClientError::Config(error.to_string());
    let verifier = match (&pem.cacert, &tls.cacert) {
        _ if tls.insecure_skip_verify => Verifier::accepting_any(),
        (Some(text), _) => {
            let authorities = Authorities::from_pem(text);
            Verifier::new(authorities.map_err(|cause| refused(&format!("the text of the CA certificate: {cause}")))?)
        }
        (None, Some(path)) => Verifier::new(Authorities::read(path).map_err(|error| refused(&error))?),
        (None, None) => return Err(refused(&"TLS needs a CA certificate, or to skip verification")),
    };
    let builder = ClientConfig::builder_with_provider(Arc::new(daymark_tls::provider()));
    let builder = builder.with_safe_default_protocol_versions().map_err(|error| refused(&error))?;
    let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = match (&pem.identity, &tls.cert, &tls.key) {
        (Some((cert, key)), ..) => {
            let identity = Identity::from_pem(cert, key).map_err(|cause| refused(&cause))?;
            builder.with_client_cert_resolver(identity.resolver())
        }
        (None, None, None) => builder.with_no_client_auth(),
        (None, Some(cert), Some(key)) => {
            let identity = Identity::read(cert, key).map_err(|error| refused(&error))?;
            builder.with_client_cert_resolver(identity.resolver())
        }
        _ => return Err(refused(&"a client certificate and its key are needed together")),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config))
}

/// Replaces the text of a TLS error by one that says what to do.
fn explain(error: io::Error) -> io::Error {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    let text = match inner {
        Some(rustls::Error::InvalidCertificate(why)) => {
            let remedy = match why {
                CertificateError::UnknownIssuer => "; give the authority that issued it as the CA certificate",
                _ => "",
            };
            format!("the server's certificate is refused: {}{remedy}", why_refused(why))
        }
        Some(rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType)) => {
            "the server speaks no TLS there; use http://".to_owned()
        }
        Some(rustls::Error::AlertReceived(AlertDescription::CertificateRequired)) => {
            "the server demands a certificate of clients; give one with its key".to_owned()
        }
        Some(rustls::Error::AlertReceived(alert)) => {
            format!("the server refuses the connection ({alert:?}); its log says why")
        }
        _ => return error,
    };
    io::Error::new(error.kind(), text)
}
