//! Decides which certificates this member accepts from the clients and members that connect to it. The TLS
//! configuration of a listener gets its [`verifier`] from here. A certificate must be issued by a trusted CA, must not
//! be revoked, and must have an allowed name if the operator has configured a list of allowed names.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use daymark_tls::{Certificate, FileError, Role, Verifier, revoked_serials};
use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, SignatureScheme};

use super::files::{TlsError, authorities};
use super::own_certs;
use crate::options::TlsOptions;

/// Reads the trusted CAs and the revocation list, and builds the verifier of client certificates. Returns `None` if no
/// CA file is configured; clients then need no certificate.
pub(super) fn verifier(options: &TlsOptions) -> Result<Option<Verifier>, TlsError> {
    let Some(path) = &options.trusted_ca else { return Ok(None) };
    let authorities = authorities(path)?;
    own_certs::warn_of_expired_authorities(path, &authorities);
    let restrictions = Restrictions::read(options)?;
    Ok(Some(Verifier::new(authorities).demanding(move |last, shown| restrictions.check(last, shown, Role::Client))))
}

/// What the operator demands of a certificate, in addition to a trusted issuer.
pub(crate) struct Restrictions {
    revocations: Option<Revocations>,
    allowed: AllowedNames,
}

impl Restrictions {
    /// Takes the allowed names from `options`, and reads the revocation list.
    pub fn read(options: &TlsOptions) -> Result<Self, TlsError> {
        let revocations = options.revocations.as_deref().map(Revocations::read).transpose()?;
        Ok(Self { revocations, allowed: AllowedNames::of(options) })
    }

    /// Checks the certificate `last` of a client or a server. As in etcd, revocations apply only to clients.
    pub fn check(&self, last: &Certificate<'_>, shown: &[Certificate<'_>], role: Role) -> Result<(), rustls::Error> {
        if role == Role::Client && self.revocations.as_ref().is_some_and(|revoked| revoked.contain(last, shown)) {
            return Err(CertificateError::Revoked.into());
        }
        self.allowed.check(last)
    }
}

tokio::task_local! {
    /// Receives the common name of the certificate that the current handshake refuses. The name is unverified.
    pub(crate) static REFUSED_NAME: Arc<OnceLock<Arc<str>>>;
}

/// A verifier that sets [`REFUSED_NAME`], because the errors of rustls do not say whose certificate was refused.
#[derive(Debug)]
pub(super) struct NamingVerifier(pub Verifier);

impl ClientCertVerifier for NamingVerifier {
    fn verify_client_cert(
        &self,
        last: &CertificateDer<'_>,
        shown: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        self.0.verify_client_cert(last, shown, now).inspect_err(|_| {
            // Handshakes between members do not ask for the name.
            let _ =
                REFUSED_NAME.try_with(|name| name.set(common_name(last).unwrap_or_else(|| "no common name".into())));
        })
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

/// The names that flags such as `--peer-cert-allowed-cn` and `--client-cert-allowed-hostname` allow. A certificate must
/// have at least one of these names. If no names are configured, every certificate is allowed.
#[derive(Debug)]
struct AllowedNames {
    /// Host names and IP addresses, which are compared with the subject alternative names.
    hosts: Vec<String>,
    common_names: Vec<String>,
}

impl AllowedNames {
    /// Takes the allowed names from `options`.
    fn of(options: &TlsOptions) -> Self {
        Self { hosts: options.allowed_hostnames.clone(), common_names: options.allowed_common_names.clone() }
    }

    /// Succeeds if the certificate has an allowed name or if no names are configured. Fails otherwise.
    fn check(&self, shown: &Certificate<'_>) -> Result<(), rustls::Error> {
        let is_allowed = self.hosts.is_empty() && self.common_names.is_empty()
            || self.hosts.iter().any(|host| shown.is_for(host))
            || self.common_names.iter().any(|name| shown.common_name() == Some(name));
        match is_allowed {
            true => Ok(()),
            // etcd's text, which is the same for certificates of members.
            false => Err(super::errors::NameNotAllowed.into()),
        }
    }
}

/// The serial numbers of revoked certificates. As in etcd, the issuer does not matter, and neither the signature nor
/// the age of the list is checked.
#[derive(Debug)]
struct Revocations(BTreeSet<Vec<u8>>);

impl Revocations {
    /// Reads one list as DER, like etcd, or any number as PEM.
    fn read(path: &Path) -> Result<Self, TlsError> {
        let refused = |error: &dyn std::fmt::Display| TlsError::of("client-crl-file", &FileError::new(path, error));
        let bytes = std::fs::read(path).map_err(|error| refused(&error))?;
        let lists = CertificateRevocationListDer::pem_slice_iter(&bytes).collect::<Result<Vec<_>, _>>();
        let mut lists = lists.map_err(|error| refused(&error))?;
        if lists.is_empty() {
            lists.push(bytes.into());
        }
        let mut serials = BTreeSet::new();
        for list in &lists {
            serials.extend(revoked_serials(list).map_err(|error| refused(&error))?);
        }
        Ok(Self(serials))
    }

    fn contain(&self, last: &Certificate<'_>, shown: &[Certificate<'_>]) -> bool {
        std::iter::once(last).chain(shown).any(|certificate| self.0.contains(certificate.serial()))
    }
}

/// Returns the common name of the certificate's subject; `None` if the subject has no common name or the certificate is
/// malformed.
pub(crate) fn common_name(certificate: &CertificateDer<'_>) -> Option<Arc<str>> {
    Certificate::read(certificate).ok()?.common_name().map(Arc::from)
}
