//! Reads the certificate, key and CA files for the TLS configurations of a member, both for clients and for other
//! members. The crate `daymark_tls` does the parsing. This file wraps its errors in a [`TlsError`], which tells the
//! operator the flag that named the file.

use std::fmt;
use std::path::Path;

use daymark_tls::{Authorities, FileError, Identity};

use crate::bootstrap::start_error::StartError;

/// A TLS file or option cannot be used. At the start this error stops the member; during a reload it is only logged.
#[derive(Debug)]
pub struct TlsError {
    /// What is wrong. For an error in a file, the text begins with the flag that named the file.
    pub cause: String,
    /// Advice for the operator on how to fix the error.
    pub remedy: &'static str,
}

impl TlsError {
    pub(super) fn new(cause: impl Into<String>, remedy: &'static str) -> Self {
        Self { cause: cause.into(), remedy }
    }

    /// Adapts the error to TLS between members: replaces the flag at the start of `cause` with its peer variant, such
    /// as `--cert-file` with `--peer-cert-file`.
    pub(crate) fn of_peers(self) -> Self {
        let cause = match self.cause.strip_prefix("--") {
            Some(rest) if !rest.starts_with("peer-") => {
                format!("--peer-{}", rest.strip_prefix("client-").unwrap_or(rest))
            }
            _ => self.cause,
        };
        Self { cause, ..self }
    }

    /// Creates the error for a file that was named by `flag`, which is given without its leading dashes.
    pub(super) fn of(flag: &str, error: &FileError) -> Self {
        Self::new(format!("--{flag} {error}"), "correct the file or the flag; files are PEM and readable for this user")
    }
}

impl fmt::Display for TlsError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.cause, self.remedy)
    }
}

impl std::error::Error for TlsError {}

impl From<TlsError> for StartError {
    fn from(error: TlsError) -> Self {
        Self::new(error.cause, error.remedy)
    }
}

/// Reads a certificate and its private key. Each argument is the name of a flag, for error messages, and the path that
/// the flag gave.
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
