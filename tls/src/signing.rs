//! The certificate and private key with which a member or client proves its identity in a TLS handshake. The caller
//! loads an [`Identity`] from PEM and puts its [`Identity::resolver`] into the rustls configuration. The rest of this
//! file implements rustls' signing traits with this crate's own key type, which supports the same keys as Go.

use std::path::Path;
use std::sync::Arc;

use rustls::SignatureScheme;
use rustls::pki_types::CertificateDer;
use rustls::sign::{CertifiedKey, Signer, SigningKey, SingleCertAndKey};

use crate::certificate::Certificate;
use crate::files::{FileError, certificates, certificates_of, private_key, private_key_of};
use crate::key::{KeyKind, PrivateKey, PublicKey, SignatureAlgorithm};
use crate::verifier::SCHEMES;

/// A certificate with its private key, and its intermediate certificates.
#[derive(Clone, Debug)]
pub struct Identity(Arc<CertifiedKey>);

impl Identity {
    /// Reads an identity from two PEM files. The file `certificate` has the leaf certificate first, followed by any
    /// intermediate certificates.
    ///
    /// # Errors
    /// One of the files cannot be used, or the key does not match the certificate.
    pub fn read(certificate: &Path, key: &Path) -> Result<Self, FileError> {
        Self::matching(certificates(certificate)?, private_key(key)?).ok_or_else(|| {
            FileError::new(key, format!("the key does not match the first certificate in {}", certificate.display()))
        })
    }

    /// Like [`Identity::read`], for PEM text in memory.
    ///
    /// # Errors
    /// One of the texts cannot be used, or the key does not match the certificate.
    pub fn from_pem(certificate: &[u8], key: &[u8]) -> Result<Self, String> {
        let chain = certificates_of(certificate).map_err(|cause| format!("the text of the certificate: {cause}"))?;
        let private = private_key_of(key).map_err(|cause| format!("the text of the key: {cause}"))?;
        Self::matching(chain, private).ok_or_else(|| "the key does not match the first certificate".to_owned())
    }

    /// `None` unless the key belongs to the first certificate.
    fn matching(chain: Vec<CertificateDer<'static>>, private: PrivateKey) -> Option<Self> {
        let public = PublicKey::read(Certificate::read(chain.first()?).ok()?.key)?;
        private.matches(&public).then(|| Self(Arc::new(CertifiedKey::new(chain, Arc::new(Signing(Arc::new(private)))))))
    }

    /// The certificate, followed by its intermediate certificates.
    pub fn chain(&self) -> Vec<Certificate<'_>> {
        // All of them were checked when they were read.
        self.0.cert.iter().filter_map(|certificate| Certificate::read(certificate).ok()).collect()
    }

    /// Returns a certificate resolver for a rustls client or server configuration that always presents this identity.
    pub fn resolver(&self) -> Arc<SingleCertAndKey> {
        Arc::new(self.0.clone().into())
    }
}

/// A private key that signs handshakes.
#[derive(Debug)]
struct Signing(Arc<PrivateKey>);

impl SigningKey for Signing {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        use SignatureScheme::{ECDSA_NISTP384_SHA384, ECDSA_NISTP521_SHA512};
        let kind = self.0.public().kind();
        // TLS 1.3 requires the scheme of the key's curve. TLS 1.2 accepts it, too.
        let own = match kind {
            KeyKind::Ecdsa(384) => Some(ECDSA_NISTP384_SHA384),
            KeyKind::Ecdsa(521) => Some(ECDSA_NISTP521_SHA512),
            _ => None,
        };
        let own = SCHEMES.iter().filter(|(scheme, _)| Some(*scheme) == own);
        let fits = |algorithm| match algorithm {
            SignatureAlgorithm::Ecdsa(_) => matches!(kind, KeyKind::Ecdsa(_)),
            SignatureAlgorithm::Ed25519 => kind == KeyKind::Ed25519,
            _ => matches!(kind, KeyKind::Rsa(_)),
        };
        let (scheme, algorithm) =
            own.chain(&SCHEMES).find(|(scheme, algorithm)| fits(*algorithm) && offered.contains(scheme))?;
        Some(Box::new(Signature { key: self.0.clone(), scheme: *scheme, algorithm: *algorithm }))
    }

    fn algorithm(&self) -> rustls::SignatureAlgorithm {
        match self.0.public().kind() {
            KeyKind::Rsa(_) => rustls::SignatureAlgorithm::RSA,
            KeyKind::Ecdsa(_) => rustls::SignatureAlgorithm::ECDSA,
            KeyKind::Ed25519 => rustls::SignatureAlgorithm::ED25519,
        }
    }
}

/// Signs with the scheme that was chosen for a handshake.
#[derive(Debug)]
struct Signature {
    key: Arc<PrivateKey>,
    scheme: SignatureScheme,
    algorithm: SignatureAlgorithm,
}

impl Signer for Signature {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rustls::Error> {
        self.key.sign(self.algorithm, message).ok_or_else(|| rustls::Error::General("signing failed".into()))
    }

    fn scheme(&self) -> SignatureScheme {
        self.scheme
    }
}
