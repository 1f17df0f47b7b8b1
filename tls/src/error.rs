//! The reasons why this crate refuses a certificate. Parsing and chain verification return an [`Error`]. During a
//! handshake it is converted to an error of rustls, and [`why_refused`] turns that back into a text for the user. The
//! texts are clauses such as "it expired on ...", meant to follow words like "invalid certificate: ".

use std::fmt;
use std::sync::Arc;

use rustls::pki_types::UnixTime;
use rustls::{CertificateError, OtherError};

use crate::chain::Role;
use crate::time::Time;

/// Why a certificate is refused. An "authority" is a certificate authority (CA) in its chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    /// The named part of the certificate or revocation list cannot be parsed.
    Malformed(&'static str),
    /// The certificate is valid only from this time on.
    NotYetValid(Time),
    /// The certificate was valid until this time.
    Expired(Time),
    /// A critical extension is not supported.
    UnknownExtension,
    /// The extended key usage does not allow this role.
    WrongRole(Role),
    /// The name constraints of an authority do not allow this name.
    NameNotPermitted(String),
    /// The certificate lacks the policies that an authority requires.
    Policies,
    /// There are too many names or authorities to check.
    TooMuchToCheck,
    /// No trusted authority has issued the certificate. If an authority with the issuer's name was found, the inner
    /// error says why it was rejected. The variants below occur as such inner errors.
    UnknownAuthority(Option<Box<Self>>),
    /// The authority may not sign certificates.
    NoAuthority,
    /// The chain has more intermediates than the authority's path length constraint allows.
    ChainTooLong,
    /// The signature was not made with the authority's key.
    BadSignature,
    /// The signature's algorithm is not supported.
    UnsupportedSignature,
    /// The type or size of the authority's key is not supported.
    UnsupportedKey,
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Malformed(what) => write!(f, "{what} cannot be read"),
            Self::NotYetValid(begin) => write!(f, "it is not valid before {begin}"),
            Self::Expired(end) => write!(f, "it expired on {end}"),
            Self::UnknownExtension => f.write_str("it has a critical extension that is not known"),
            Self::WrongRole(role) => write!(f, "its extended key usage, or that of an authority, is not for {role}"),
            Self::NameNotPermitted(name) => write!(f, "an authority above it may not vouch for the name {name}"),
            Self::Policies => f.write_str("it lacks the certificate policies that an authority above it demands"),
            Self::TooMuchToCheck => f.write_str("there are too many names or authorities to be checked"),
            Self::UnknownAuthority(None) => f.write_str("no trusted authority has issued it"),
            Self::UnknownAuthority(Some(why)) => {
                write!(f, "no trusted authority has issued it; one has the issuer's name, but {why}")
            }
            Self::NoAuthority => f.write_str("it is not marked as an authority"),
            Self::ChainTooLong => f.write_str("it allows fewer authorities below it"),
            Self::BadSignature => f.write_str("it has another key"),
            Self::UnsupportedSignature => {
                f.write_str("the signature is of a kind that is not safe, as SHA-1, or not known")
            }
            Self::UnsupportedKey => f.write_str("its key is of a kind that is not safe, or not known"),
        }
    }
}

impl std::error::Error for Error {}

impl Error {
    /// Converts the error to one of rustls, which sends the other end a matching TLS alert. `now` is the time of the
    /// verification, which rustls includes in errors about the validity period.
    pub(crate) fn at(self, now: UnixTime) -> rustls::Error {
        let time =
            |time: Time| UnixTime::since_unix_epoch(std::time::Duration::from_secs(time.0.max(0).unsigned_abs()));
        let error = match self {
            Self::Expired(end) => CertificateError::ExpiredContext { time: now, not_after: time(end) },
            Self::NotYetValid(begin) => CertificateError::NotValidYetContext { time: now, not_before: time(begin) },
            // A wrong signature only means that another authority has the same name.
            Self::UnknownAuthority(None) => CertificateError::UnknownIssuer,
            Self::UnknownAuthority(Some(why)) if *why == Self::BadSignature => CertificateError::UnknownIssuer,
            other => CertificateError::Other(OtherError(Arc::new(other))),
        };
        error.into()
    }
}

/// Describes why a [`Verifier`](crate::Verifier) has refused a certificate, in a clause such as "it is revoked". Unlike
/// some texts of rustls, the clause does not contain the current time, so it is the same for each attempt.
pub fn why_refused(error: &CertificateError) -> String {
    let time = |time: &UnixTime| Time(time.as_secs().cast_signed());
    match error {
        CertificateError::ExpiredContext { not_after, .. } => Error::Expired(time(not_after)).to_string(),
        CertificateError::NotValidYetContext { not_before, .. } => Error::NotYetValid(time(not_before)).to_string(),
        CertificateError::UnknownIssuer => Error::UnknownAuthority(None).to_string(),
        CertificateError::Revoked => "it is revoked".to_owned(),
        CertificateError::BadSignature => "whoever shows it does not have its key".to_owned(),
        CertificateError::Other(OtherError(error)) => error.to_string(),
        other => other.to_string(),
    }
}
