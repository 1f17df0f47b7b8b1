//! Reads certificates and keys in PEM format, from files or from memory. Members and clients load their TLS
//! certificates with these functions, and the server also loads the keys that sign JSON web tokens. The errors are
//! written for the user: they name the file and say what is wrong with it.

use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};

use encoding_rs::Encoding;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, SubjectPublicKeyInfoDer};

use crate::certificate::Certificate;
use crate::key::{PrivateKey, PublicKey};

/// A certificate, key or revocation file cannot be read, or its contents cannot be used.
#[derive(Debug)]
pub struct FileError {
    pub path: PathBuf,
    /// What is wrong with the file, with a remedy if that is not obvious.
    pub cause: String,
}

impl FileError {
    pub fn new(path: &Path, cause: impl fmt::Display) -> Self {
        Self { path: path.to_owned(), cause: cause.to_string() }
    }
}

impl fmt::Display for FileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.path.display(), self.cause)
    }
}

impl std::error::Error for FileError {}

/// Reads all certificates of a PEM file, and returns them in DER.
///
/// # Errors
/// The file cannot be read, has no certificate, or has a malformed one.
pub fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, FileError> {
    let bytes = fs::read(path).map_err(|error| FileError::new(path, error))?;
    certificates_of(&bytes).map_err(|cause| FileError::new(path, cause))
}

/// Like [`certificates`], for PEM text in memory. The error is a text for the user.
pub(crate) fn certificates_of(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let all = CertificateDer::pem_slice_iter(unmarked(pem))
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| error.to_string())?;
    if all.is_empty() {
        return Err("there is no certificate in PEM in it".to_owned());
    }
    for (number, certificate) in all.iter().enumerate() {
        let refused = |error| format!("certificate {} in it is malformed: {error}", number + 1);
        Certificate::read(certificate).map_err(refused)?;
    }
    Ok(all)
}

/// Reads the first private key of a PEM file.
///
/// # Errors
/// The file cannot be read, or the key cannot be used.
pub fn private_key(path: &Path) -> Result<PrivateKey, FileError> {
    let bytes = fs::read(path).map_err(|error| FileError::new(path, error))?;
    private_key_of(&bytes).map_err(|cause| FileError::new(path, cause))
}

/// Like [`private_key`], for PEM text in memory.
///
/// # Errors
/// The text contains no key that can be used.
pub fn private_key_of(pem: &[u8]) -> Result<PrivateKey, String> {
    let key = PrivateKeyDer::from_pem_slice(unmarked(pem)).map_err(|error| {
        if contains(pem, b"ENCRYPTED") {
            "the key is encrypted with a passphrase; write it without one: openssl pkey -in FILE -out NEW".to_owned()
        } else if contains(pem, b"PRIVATE KEY") {
            format!("the key is damaged: {error}")
        } else {
            "there is no private key in PEM in it".to_owned()
        }
    })?;
    let unfit =
        "the key is damaged or of a kind that is not supported; use RSA, ECDSA on P-256, P-384 or P-521, or Ed25519";
    PrivateKey::read(key.secret_der()).ok_or_else(|| unfit.to_owned())
}

/// Reads a public key from PEM text that holds either a certificate or a bare public key. Returns `None` if there is no
/// valid key of a supported kind.
pub fn public_key_of(pem: &[u8]) -> Option<PublicKey> {
    let pem = unmarked(pem);
    if let Ok(certificate) = CertificateDer::from_pem_slice(pem) {
        return PublicKey::read(Certificate::read(&certificate).ok()?.key);
    }
    // The older form (PKCS #1) has its own label, which the library does not look for.
    let text = String::from_utf8_lossy(pem).replace("RSA PUBLIC KEY", "PUBLIC KEY");
    let key = SubjectPublicKeyInfoDer::from_pem_slice(text.as_bytes()).ok()?;
    PublicKey::read(&key).or_else(|| PublicKey::read_pkcs1(&key))
}

/// Drops the byte order mark that some editors write. It would hide the first block of the file.
fn unmarked(pem: &[u8]) -> &[u8] {
    Encoding::for_bom(pem).map_or(pem, |(_, mark_len)| &pem[mark_len..])
}

fn contains(text: &[u8], word: &[u8]) -> bool {
    text.windows(word.len()).any(|place| place == word)
}
