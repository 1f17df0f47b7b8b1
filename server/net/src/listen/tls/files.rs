//! Reads the certificate, key and CA files for the TLS configurations of a member, both for clients and for other
//! members. The crate `daymark_tls` does the parsing. This module wraps each error of that crate in a [`TlsError`],
//! which tells the operator which flag named the unusable file.

use std::fmt;
use std::path::Path;

use daymark_tls::{Authorities, FileError, Identity};

/// A TLS file or option cannot be used. This error stops a member that is starting. If a running member reloads changed
/// files, the error is only logged.
#[derive(Debug)]
pub struct TlsError {
    /// What is wrong. For an error in a file, the text begins with the flag that named the file.
    pub cause: String,
    /// Advice for the operator on how to fix the error.
    pub remedy: &'static str,
    /// For an error in a file: the `cause` with the peer variant of its flag.
    peer_cause: Option<String>,
}

impl TlsError {
    pub(crate) fn new(cause: impl Into<String>, remedy: &'static str) -> Self {
        Self { cause: cause.into(), remedy, peer_cause: None }
    }

    /// Adapts the error to TLS between members: replaces the flag at the start of `cause` with its peer variant. For
    /// example, `--cert-file` becomes `--peer-cert-file`.
    pub(crate) fn of_peers(self) -> Self {
        Self::new(self.peer_cause.unwrap_or(self.cause), self.remedy)
    }

    /// Creates the error for an unusable file. `flag` is the flag that named the file, without the leading dashes.
    pub(super) fn of(flag: &str, error: &FileError) -> Self {
        let shared_name = flag.strip_prefix("peer-").or(flag.strip_prefix("client-")).unwrap_or(flag);
        Self {
            cause: format!("--{flag} {error}"),
            remedy: "correct the file or the flag; files are PEM and readable for this user",
            peer_cause: Some(format!("--peer-{shared_name} {error}")),
        }
    }
}

impl fmt::Display for TlsError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.cause, self.remedy)
    }
}

impl std::error::Error for TlsError {}

/// Reads a certificate and its private key. Each argument is a pair: the name of a flag, and the path that the flag
/// gave. The name appears in error messages.
pub(crate) fn identity(certificate: (&str, &Path), key: (&str, &Path)) -> Result<Identity, TlsError> {
    Identity::read(certificate.1, key.1).map_err(|error| {
        let (flag, _) = if error.path == certificate.1 { certificate } else { key };
        TlsError::of(flag, &error)
    })
}

/// Reads the trusted CA certificates from the file of `--trusted-ca-file`.
pub(crate) fn authorities(path: &Path) -> Result<Authorities, TlsError> {
    Authorities::read(path).map_err(|error| TlsError::of("trusted-ca-file", &error))
}
