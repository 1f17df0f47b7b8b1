//! Verifies certificate chains by the rules of Go's `crypto/x509`. During a handshake, the `Verifier` calls
//! [`Authorities::verify`] with the certificates that the other end has sent. A trusted certificate authority (CA) must
//! have issued the leaf certificate, directly or through intermediates. Checking the host name and revocation is left
//! to the caller.

use std::fmt;
use std::path::Path;

use rustls::DistinguishedName;
use rustls::pki_types::CertificateDer;

use crate::certificate::Certificate;
use crate::files::{FileError, certificates, certificates_of};
use crate::key::{KeyKind, PublicKey, RSA_BITS_MAX};
use crate::time::Time;
use crate::{Error, constraints, policy};

/// How many authorities are tried for one certificate, as in Go. Each costs a signature check, and a peer could send
/// many authorities that have signed each other.
const STEPS_MAX: usize = 100;

/// The side of a connection that presents a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Opens the connection.
    Client,
    /// Accepts the connection.
    Server,
}

/// A set of trusted root certificates, such as those of `--trusted-ca-file`.
#[derive(Clone, Debug)]
pub struct Authorities {
    /// Each with its subject.
    certificates: Vec<(DistinguishedName, CertificateDer<'static>)>,
}

impl Authorities {
    /// Trusts `certificates`.
    ///
    /// # Errors
    /// If one of them cannot be decoded.
    pub fn new(certificates: Vec<CertificateDer<'static>>) -> Result<Self, Error> {
        let with_subject = |der: CertificateDer<'static>| -> Result<_, Error> {
            let subject = Certificate::read(&der)?.subject.to_vec();
            Ok((DistinguishedName::from(subject), der))
        };
        Ok(Self { certificates: certificates.into_iter().map(with_subject).collect::<Result<_, _>>()? })
    }

    /// Trusts all certificates in a PEM file.
    ///
    /// # Errors
    /// If the file cannot be read, or one of its certificates cannot be decoded.
    pub fn read(path: &Path) -> Result<Self, FileError> {
        Self::new(certificates(path)?).map_err(|error| FileError::new(path, error))
    }

    /// Trusts all certificates in a PEM text.
    ///
    /// # Errors
    /// If it has none, or one of them cannot be decoded.
    pub fn from_pem(pem: &[u8]) -> Result<Self, String> {
        Self::new(certificates_of(pem)?).map_err(|error| error.to_string())
    }

    /// Returns the latest expiry time among the certificates, or `None` if the set is empty.
    pub fn expire(&self) -> Option<Time> {
        self.certificates.iter().filter_map(|(_, der)| Some(Certificate::read(der).ok()?.not_after)).max()
    }

    /// Returns the subjects of the certificates. A server sends them to its clients, which choose their certificate by
    /// them.
    pub fn subjects(&self) -> Vec<DistinguishedName> {
        self.certificates.iter().map(|(subject, _)| subject.clone()).collect()
    }

    /// Verifies that `leaf`, the certificate of the other end, is valid at the time `now`, may be used in this `role`,
    /// and was issued by a trusted authority, directly or through some of `intermediates`. A certificate that is itself
    /// in the trusted set needs no issuer.
    ///
    /// Unlike in Go, an expired root stays trusted, so that a cluster can still elect a leader. The certificates that
    /// the root has issued still expire at their own times.
    ///
    /// # Errors
    /// Returns the reason why the certificate is refused.
    pub fn verify(
        &self,
        leaf: &Certificate<'_>,
        intermediates: &[Certificate<'_>],
        role: Role,
        now: Time,
    ) -> Result<(), Error> {
        is_current(leaf, now)?;
        if leaf.extensions.has_unknown_critical {
            return Err(Error::UnknownExtension);
        }
        if self.certificates.iter().any(|(_, trusted)| **trusted == *leaf.der) {
            return is_for(&[leaf], role);
        }
        let is_issuer = |name: &DistinguishedName| {
            let mut below = std::iter::once(leaf).chain(intermediates);
            below.any(|below| below.issuer == name.as_ref())
        };
        let trusted = self.certificates.iter().filter(|(subject, _)| is_issuer(subject));
        let trusted: Vec<_> = trusted.filter_map(|(_, der)| Certificate::read(der).ok()).collect();
        let mut search =
            Search { trusted: &trusted, intermediates, role, now, steps: 0, refusal: None, obstacle: None };
        if search.extend(&mut vec![leaf]) {
            return Ok(());
        }
        Err(search.refusal.unwrap_or(Error::UnknownAuthority(search.obstacle.map(Box::new))))
    }
}

/// The depth-first search for a chain.
struct Search<'a> {
    trusted: &'a [Certificate<'a>],
    intermediates: &'a [Certificate<'a>],
    role: Role,
    now: Time,
    steps: usize,
    /// Why the first complete chain was refused.
    refusal: Option<Error>,
    /// Why the first authority with the right name was refused, or that too many were tried.
    obstacle: Option<Error>,
}

impl<'a> Search<'a> {
    /// Extends `chain` up to a trusted certificate. Returns false if there is no valid way.
    fn extend(&mut self, chain: &mut Vec<&'a Certificate<'a>>) -> bool {
        let Some(&last) = chain.last() else { return false };
        for (all, is_trusted) in [(self.trusted, true), (self.intermediates, false)] {
            for authority in issuers(last, all) {
                self.steps += 1;
                if self.steps > STEPS_MAX {
                    self.obstacle = Some(Error::TooMuchToCheck);
                    return false;
                }
                if chain.iter().any(|below| is_same(authority, below)) {
                    continue;
                }
                if let Err(error) = check_issuer(authority, is_trusted, chain, self.now) {
                    self.obstacle.get_or_insert(error);
                    continue;
                }
                chain.push(authority);
                let is_good = if is_trusted { self.is_good(chain) } else { self.extend(chain) };
                if is_good {
                    return true;
                }
                chain.pop();
            }
        }
        false
    }

    /// Whether a complete chain satisfies the policies, extended key usages and name constraints of its certificates.
    fn is_good(&mut self, chain: &[&Certificate<'_>]) -> bool {
        let checked = match policy::satisfies_policies(chain) {
            true => is_for(chain, self.role).and_then(|()| constraints::check(chain)),
            false => Err(Error::Policies),
        };
        match checked {
            Ok(()) => true,
            Err(error) => {
                self.refusal.get_or_insert(error);
                false
            }
        }
    }
}

/// The certificates whose subject is the issuer of `certificate`, those with the right key identifier first.
fn issuers<'a>(certificate: &Certificate<'_>, all: &'a [Certificate<'a>]) -> Vec<&'a Certificate<'a>> {
    let mut found: Vec<_> = all.iter().filter(|other| other.subject == certificate.issuer).collect();
    let wanted = certificate.extensions.issuer_key;
    found.sort_by_key(|other| match other.extensions.subject_key {
        key if key == wanted => 0,
        key if key.is_empty() || wanted.is_empty() => 1,
        _ => 2,
    });
    found
}

/// Whether two certificates have the same key and the same names. Such a pair in one chain would be a loop of
/// authorities that have signed each other.
fn is_same(one: &Certificate<'_>, other: &Certificate<'_>) -> bool {
    let is_named_alike = one.extensions.names_der == other.extensions.names_der;
    one.subject == other.subject && one.key == other.key && is_named_alike
}

/// Checks that an authority has signed the last certificate of a chain, and was allowed to.
fn check_issuer(
    authority: &Certificate<'_>,
    is_trusted: bool,
    chain: &[&Certificate<'_>],
    now: Time,
) -> Result<(), Error> {
    let Some(below) = chain.last() else { return Ok(()) };
    let (is_authority, below_max) = match authority.extensions.authority {
        Some((is_authority, below_max)) => (is_authority, below_max),
        // Before version 3 certificates cannot say whether they are authorities. Only trusted ones are believed to be.
        None => (is_trusted && authority.version < 3, None),
    };
    if !is_authority || authority.extensions.signs_certificates == Some(false) {
        return Err(Error::NoAuthority);
    }
    let key = PublicKey::read(authority.key).ok_or(Error::UnsupportedKey)?;
    if !is_trusted && matches!(key.kind(), KeyKind::Rsa(bits) if bits > RSA_BITS_MAX) {
        return Err(Error::UnsupportedKey);
    }
    let algorithm = below.algorithm.ok_or(Error::UnsupportedSignature)?;
    if !key.verifies(algorithm, below.signed, below.signature) {
        return Err(Error::BadSignature);
    }
    if authority.extensions.has_unknown_critical {
        return Err(Error::UnknownExtension);
    }
    if !is_trusted {
        is_current(authority, now)?;
    }
    match below_max {
        Some(max) if chain.len() as u64 - 1 > max => Err(Error::ChainTooLong),
        _ => Ok(()),
    }
}

fn is_current(certificate: &Certificate<'_>, now: Time) -> Result<(), Error> {
    if now < certificate.not_before {
        return Err(Error::NotYetValid(certificate.not_before));
    }
    if now > certificate.not_after { Err(Error::Expired(certificate.not_after)) } else { Ok(()) }
}

impl Certificate<'_> {
    /// Checks that the extended key usage allows this role. Without that extension every role is allowed.
    ///
    /// # Errors
    /// If the extension allows only other uses.
    pub fn check_role(&self, role: Role) -> Result<(), Error> {
        is_for(&[self], role)
    }
}

/// As [`Certificate::check_role`], for all certificates of a chain.
fn is_for(chain: &[&Certificate<'_>], role: Role) -> Result<(), Error> {
    const ANY: &[u8] = &[0x55, 0x1d, 37, 0];
    let wanted: &[u8] = match role {
        Role::Client => &[0x2b, 6, 1, 5, 5, 7, 3, 2],
        Role::Server => &[0x2b, 6, 1, 5, 5, 7, 3, 1],
    };
    let is_for = |certificate: &&Certificate<'_>| {
        let usages = &certificate.extensions.usages;
        usages.is_empty() || usages.contains(&wanted) || usages.contains(&ANY)
    };
    if chain.iter().all(is_for) { Ok(()) } else { Err(Error::WrongRole(role)) }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Client => "clients",
            Self::Server => "servers",
        })
    }
}
