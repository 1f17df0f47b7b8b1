//! The TLS support that Daymark's members, client library and tools share. Certificates are verified as in Go's
//! `crypto/x509` and `crypto/tls`, because every certificate that works with etcd has to work here.
//!
//! rustls implements the protocol. To configure it, use the algorithms of [`provider`], an [`Identity`] for this end's
//! certificate, and a [`Verifier`] for that of the other end. rustls' own verifier is made for the web, and by design
//! refuses what private certificate authorities often issue: X.509 version 1, leaf certificates that are marked as
//! authorities, and critical policy extensions.
//!
//! | module | has |
//! |---|---|
//! | `der`, `time` | the encoding of certificates |
//! | `certificate` | one certificate |
//! | `key`, `key_exchange` | keys, signatures and key exchanges of AWS-LC that rustls lacks |
//! | `chain` | whether a certificate leads to a trusted authority; uses `constraints` (names) and `policy` |
//! | `revocation`, `files` | lists of revoked certificates, PEM files |
//! | `verifier`, `signing` | the interfaces that rustls requires |
//! | `stream` | the stream of a connection |

mod certificate;
mod chain;
mod constraints;
mod der;
mod error;
mod files;
mod key;
mod key_exchange;
mod policy;
mod revocation;
mod signing;
mod stream;
mod time;
mod verifier;

pub use certificate::{Certificate, Names};
pub use chain::{Authorities, Role};
pub use error::{Error, why_refused};
pub use files::{FileError, certificates, private_key, private_key_of, public_key_of};
pub use key::{Hash, KeyKind, PrivateKey, PublicKey, SignatureAlgorithm, ecdsa_der_to_raw, ecdsa_raw_to_der};
pub use revocation::revoked_serials;
pub use signing::Identity;
pub use stream::Secure;
pub use time::Time;
pub use verifier::Verifier;

/// Returns the cryptographic algorithms for a rustls configuration: rustls' defaults from AWS-LC, plus key exchange on
/// the curve P-521.
pub fn provider() -> rustls::crypto::CryptoProvider {
    use rustls::crypto::aws_lc_rs::{default_provider, kx_group};
    // In Go's order. A client computes key shares for the first two, and rustls' own order has the slow P-384 there.
    let kx_groups =
        vec![kx_group::X25519MLKEM768, kx_group::X25519, kx_group::SECP256R1, kx_group::SECP384R1, &key_exchange::P521];
    rustls::crypto::CryptoProvider { kx_groups, ..default_provider() }
}
