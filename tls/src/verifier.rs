//! Plugs this crate's certificate verification into rustls. A [`Verifier`] goes into the rustls configuration of a
//! client or a server, and rustls calls it during each handshake. It checks the certificate chain of the other end, the
//! host name if that end is a server, and the handshake signature that proves possession of the private key.

use std::fmt;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, PeerMisbehaved, SignatureScheme};

use crate::certificate::Certificate;
use crate::chain::{Authorities, Role};
use crate::key::{Hash, PublicKey, SignatureAlgorithm};
use crate::{Error, Time};

/// The supported signature schemes for handshakes, each with the algorithm that implements it, in the order of
/// preference. In TLS 1.2, an ECDSA scheme is not tied to a curve.
pub(crate) static SCHEMES: [(SignatureScheme, SignatureAlgorithm); 10] = [
    (SignatureScheme::ECDSA_NISTP256_SHA256, SignatureAlgorithm::Ecdsa(Hash::Sha256)),
    (SignatureScheme::ED25519, SignatureAlgorithm::Ed25519),
    (SignatureScheme::RSA_PSS_SHA256, SignatureAlgorithm::RsaPss(Hash::Sha256)),
    (SignatureScheme::RSA_PSS_SHA384, SignatureAlgorithm::RsaPss(Hash::Sha384)),
    (SignatureScheme::RSA_PSS_SHA512, SignatureAlgorithm::RsaPss(Hash::Sha512)),
    (SignatureScheme::RSA_PKCS1_SHA256, SignatureAlgorithm::RsaPkcs1(Hash::Sha256)),
    (SignatureScheme::RSA_PKCS1_SHA384, SignatureAlgorithm::RsaPkcs1(Hash::Sha384)),
    (SignatureScheme::RSA_PKCS1_SHA512, SignatureAlgorithm::RsaPkcs1(Hash::Sha512)),
    (SignatureScheme::ECDSA_NISTP384_SHA384, SignatureAlgorithm::Ecdsa(Hash::Sha384)),
    (SignatureScheme::ECDSA_NISTP521_SHA512, SignatureAlgorithm::Ecdsa(Hash::Sha512)),
];

/// A further check of a certificate and its intermediate certificates.
type Demand = dyn Fn(&Certificate<'_>, &[Certificate<'_>]) -> Result<(), rustls::Error> + Send + Sync;

/// Verifies the certificates of clients or servers.
pub struct Verifier {
    /// `None` accepts every certificate: the connection is encrypted, but the other end may be anybody.
    authorities: Option<Authorities>,
    subjects: Vec<DistinguishedName>,
    demand: Box<Demand>,
}

impl Verifier {
    /// Creates a verifier that accepts certificates which one of these certificate authorities has issued, directly or
    /// through intermediates. A server's certificate must also be valid for the name that the client connects to.
    pub fn new(authorities: Authorities) -> Self {
        let subjects = authorities.subjects();
        Self { authorities: Some(authorities), subjects, demand: Box::new(|_, _| Ok(())) }
    }

    /// Creates a verifier that accepts every certificate. The connection is then encrypted, but the other end may be
    /// anybody.
    pub fn accepting_any() -> Self {
        Self { authorities: None, subjects: Vec::new(), demand: Box::new(|_, _| Ok(())) }
    }

    /// Sets an additional check, such as for revocation, and replaces any earlier one. `demand` is called with the leaf
    /// certificate and the intermediates after the other checks have passed, and refuses them by returning an error. A
    /// verifier from [`Verifier::accepting_any`] never calls it.
    #[must_use]
    pub fn demanding<D>(self, demand: D) -> Self
    where
        D: Fn(&Certificate<'_>, &[Certificate<'_>]) -> Result<(), rustls::Error> + Send + Sync + 'static,
    {
        Self { demand: Box::new(demand), ..self }
    }

    fn verify(
        &self,
        last: &CertificateDer<'_>,
        shown: &[CertificateDer<'_>],
        role: Role,
        host: Option<&ServerName<'_>>,
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        let Some(authorities) = &self.authorities else { return Ok(()) };
        let refused = |error: Error| error.at(now);
        let last = Certificate::read(last).map_err(refused)?;
        // Malformed intermediate certificates are ignored.
        let shown: Vec<_> = shown.iter().filter_map(|shown| Certificate::read(shown).ok()).collect();
        let time = Time(now.as_secs().cast_signed());
        authorities.verify(&last, &shown, role, time).map_err(refused)?;
        if let Some(host) = host
            && !last.is_for(&host.to_str())
        {
            let names = last.names();
            let hosts = names.hosts.iter().map(ToString::to_string);
            let presented = hosts.chain(names.addresses().map(|address| address.to_string())).collect();
            let expected = host.to_owned();
            return Err(CertificateError::NotValidForNameContext { expected, presented }.into());
        }
        (self.demand)(&last, &shown)
    }
}

impl fmt::Debug for Verifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Verifier").field("authorities", &self.authorities).finish_non_exhaustive()
    }
}

/// Whether the other end has the key of the certificate that it shows.
fn check_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, rustls::Error> {
    let known = SCHEMES.iter().find(|(scheme, _)| *scheme == signed.scheme);
    let (_, algorithm) = known.ok_or(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme)?;
    let key = Certificate::read(certificate).ok().and_then(|certificate| PublicKey::read(certificate.key));
    match key {
        Some(key) if key.verifies(*algorithm, message, signed.signature()) => Ok(HandshakeSignatureValid::assertion()),
        _ => Err(CertificateError::BadSignature.into()),
    }
}

/// As [`check_signature`], for TLS 1.3, which does not allow RSA's older padding.
fn check_signature_of_tls13(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, rustls::Error> {
    use SignatureScheme::{RSA_PKCS1_SHA256, RSA_PKCS1_SHA384, RSA_PKCS1_SHA512};
    if matches!(signed.scheme, RSA_PKCS1_SHA256 | RSA_PKCS1_SHA384 | RSA_PKCS1_SHA512) {
        return Err(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme.into());
    }
    check_signature(message, certificate, signed)
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    fn verify_client_cert(
        &self,
        last: &CertificateDer<'_>,
        shown: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        self.verify(last, shown, Role::Client, None, now).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        check_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        check_signature_of_tls13(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        SCHEMES.map(|(scheme, _)| scheme).to_vec()
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        last: &CertificateDer<'_>,
        shown: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.verify(last, shown, Role::Server, Some(host), now).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        check_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        check_signature_of_tls13(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        SCHEMES.map(|(scheme, _)| scheme).to_vec()
    }
}
