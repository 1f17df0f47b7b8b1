//! Public and private keys, which check and create the signatures of certificates, TLS handshakes and JSON web tokens.
//!
//! The supported keys are those that Go accepts in certificates: RSA with at least 1024 bits, ECDSA on P-224 to P-521
//! with any of the three hashes, and Ed25519. The safe wrapper `aws-lc-rs` lacks some of them, so this file, and no
//! other, calls the C functions of the cryptographic library AWS-LC directly.

use std::ffi::{c_int, c_long};
use std::fmt;
use std::ptr::{self, NonNull};

use aws_lc_sys as lc;

use crate::certificate::number;
use crate::der::{self, Reader};

/// Smaller keys can be broken. Go refuses them, too.
const RSA_BITS_MIN: u32 = 1024;
/// The largest RSA key of an intermediate certificate, as in Go. The other end of a connection chooses these
/// certificates, and signatures of larger keys are expensive to check.
pub(crate) const RSA_BITS_MAX: u32 = 8192;

/// How a message is hashed before it is signed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hash {
    /// SHA-256.
    Sha256,
    /// SHA-384.
    Sha384,
    /// SHA-512.
    Sha512,
}

/// How a message is signed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SignatureAlgorithm {
    /// RSA with PKCS #1 v1.5 padding.
    RsaPkcs1(Hash),
    /// RSA-PSS, with a salt as long as the hash.
    RsaPss(Hash),
    /// ECDSA on any curve. The signature is in DER.
    Ecdsa(Hash),
    /// Ed25519, which has its own hash.
    Ed25519,
}

impl SignatureAlgorithm {
    /// Parses the contents of an X.509 `AlgorithmIdentifier`. Returns `None` if the algorithm is unknown or insecure,
    /// such as those with MD5 or SHA-1.
    pub(crate) fn read(identifier: &[u8]) -> Option<Self> {
        let mut fields = Reader::new(identifier);
        let id = fields.value(der::OBJECT_IDENTIFIER, "").ok()?;
        Some(match id {
            [0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 10] => Self::RsaPss(pss_hash(fields)?),
            [0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 11] => Self::RsaPkcs1(Hash::Sha256),
            [0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 12] => Self::RsaPkcs1(Hash::Sha384),
            [0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 13] => Self::RsaPkcs1(Hash::Sha512),
            [0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 3, 2] => Self::Ecdsa(Hash::Sha256),
            [0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 3, 3] => Self::Ecdsa(Hash::Sha384),
            [0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 3, 4] => Self::Ecdsa(Hash::Sha512),
            [0x2b, 0x65, 0x70] if fields.is_empty() => Self::Ed25519,
            _ => return None,
        })
    }
}

/// The hash of an RSA-PSS signature. Accepts only the usual parameters: one hash for message and mask, and a salt of
/// its length.
fn pss_hash(mut identifier: Reader<'_>) -> Option<Hash> {
    const MGF1: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 8];
    let hash = |fields: &mut Reader<'_>| {
        let mut hash = fields.sequence("").ok()?;
        let id = hash.value(der::OBJECT_IDENTIFIER, "").ok()?;
        let is_plain = hash.is_empty() || hash.element(der::NULL, "").ok()?.value.is_empty();
        match id {
            [0x60, 0x86, 0x48, 1, 0x65, 3, 4, 2, 1] if is_plain => Some((Hash::Sha256, 32)),
            [0x60, 0x86, 0x48, 1, 0x65, 3, 4, 2, 2] if is_plain => Some((Hash::Sha384, 48)),
            [0x60, 0x86, 0x48, 1, 0x65, 3, 4, 2, 3] if is_plain => Some((Hash::Sha512, 64)),
            _ => None,
        }
    };
    let mut fields = identifier.sequence("").ok()?;
    let mut field = |number| fields.optional(der::explicit(number), "").ok().flatten().map(|f| Reader::new(f.value));
    let (message, mut mask, mut salt, trailer) = (hash(&mut field(0)?)?, field(1)?, field(2)?, field(3));
    let mut mask = mask.sequence("").ok()?;
    let is_usual = mask.value(der::OBJECT_IDENTIFIER, "").ok()? == MGF1
        && hash(&mut mask)? == message
        && der::unsigned(salt.value(der::INTEGER, "").ok()?) == Some(message.1)
        && trailer.is_none_or(|mut trailer| trailer.value(der::INTEGER, "").is_ok_and(|number| number == [1]));
    is_usual.then_some(message.0)
}

/// The algorithm and size of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyKind {
    /// RSA, with the number of bits.
    Rsa(u32),
    /// ECDSA on a NIST curve, with its number of bits.
    Ecdsa(u32),
    /// Ed25519.
    Ed25519,
}

impl KeyKind {
    /// Reads the algorithm of a `SubjectPublicKeyInfo`. The size of an RSA key is left at 0.
    fn read(key: &[u8]) -> Option<Self> {
        let mut algorithm = Reader::new(key).sequence("").ok()?.sequence("").ok()?;
        let id = algorithm.value(der::OBJECT_IDENTIFIER, "").ok()?;
        Some(match id {
            [0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 1] => Self::Rsa(0),
            [0x2a, 0x86, 0x48, 0xce, 0x3d, 2, 1] => {
                Self::Ecdsa(match algorithm.value(der::OBJECT_IDENTIFIER, "").ok()? {
                    [0x2b, 0x81, 4, 0, 33] => 224,
                    [0x2a, 0x86, 0x48, 0xce, 0x3d, 3, 1, 7] => 256,
                    [0x2b, 0x81, 4, 0, 34] => 384,
                    [0x2b, 0x81, 4, 0, 35] => 521,
                    _ => return None,
                })
            }
            [0x2b, 0x65, 0x70] => Self::Ed25519,
            _ => return None,
        })
    }
}

impl fmt::Display for KeyKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Rsa(bits) => write!(f, "RSA with {bits} bits"),
            Self::Ecdsa(bits) => write!(f, "ECDSA on P-{bits}"),
            Self::Ed25519 => f.write_str("Ed25519"),
        }
    }
}

/// AWS-LC's key, freed when dropped.
struct Key(NonNull<lc::EVP_PKEY>);

// SAFETY: several threads may use a key as long as none changes it, and nothing here does.
unsafe impl Send for Key {}
// SAFETY: likewise.
unsafe impl Sync for Key {}

impl Drop for Key {
    fn drop(&mut self) {
        // SAFETY: this value owns the key.
        unsafe { lc::EVP_PKEY_free(self.0.as_ptr()) }
    }
}

/// AWS-LC's context for one signature or one check, freed when dropped.
struct Context(NonNull<lc::EVP_MD_CTX>);

impl Context {
    fn new() -> Option<Self> {
        // SAFETY: the function has no arguments, and returns null if there is no memory.
        NonNull::new(unsafe { lc::EVP_MD_CTX_new() }).map(Self)
    }
}

impl Drop for Context {
    fn drop(&mut self) {
        // SAFETY: this value owns the context.
        unsafe { lc::EVP_MD_CTX_free(self.0.as_ptr()) }
    }
}

/// `EVP_DigestVerifyInit` or `EVP_DigestSignInit`.
type Begin = unsafe extern "C" fn(
    *mut lc::EVP_MD_CTX,
    *mut *mut lc::EVP_PKEY_CTX,
    *const lc::EVP_MD,
    *mut lc::ENGINE,
    *mut lc::EVP_PKEY,
) -> c_int;

/// A public key, which checks signatures.
pub struct PublicKey {
    key: Key,
    kind: KeyKind,
}

impl PublicKey {
    /// Reads an RSA key in the form of PKCS #1, which does not name the algorithm. `None` if it is invalid or unsafe.
    pub(crate) fn read_pkcs1(der: &[u8]) -> Option<Self> {
        let rsa = [0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 1];
        let id = der::write(der::OBJECT_IDENTIFIER, &[&rsa]);
        let algorithm = der::write(der::SEQUENCE, &[&id, &[der::NULL, 0]]);
        let key = der::write(der::BIT_STRING, &[&[0], der]);
        Self::read(&der::write(der::SEQUENCE, &[&algorithm, &key]))
    }

    /// Reads a `SubjectPublicKeyInfo`. `None` if the key is invalid, unsupported or unsafe.
    pub fn read(der: &[u8]) -> Option<Self> {
        let kind = KeyKind::read(der)?;
        let mut input = lc::CBS { data: der.as_ptr(), len: der.len() };
        // SAFETY: `input` points to `der`, which outlives the call, and the function keeps no pointer to it.
        let key = Key(NonNull::new(unsafe { lc::EVP_parse_public_key(&raw mut input) })?);
        Self::new(key, kind).filter(|_| input.len == 0)
    }

    fn new(key: Key, kind: KeyKind) -> Option<Self> {
        // SAFETY: the key is valid.
        let bits = u32::try_from(unsafe { lc::EVP_PKEY_bits(key.0.as_ptr()) }).ok()?;
        let kind = if let KeyKind::Rsa(_) = kind { KeyKind::Rsa(bits) } else { kind };
        (!matches!(kind, KeyKind::Rsa(..RSA_BITS_MIN))).then_some(Self { key, kind })
    }

    /// Returns the algorithm and size of the key.
    pub fn kind(&self) -> KeyKind {
        self.kind
    }

    /// Whether `signature` is a valid signature of `message` by this key.
    pub fn verifies(&self, algorithm: SignatureAlgorithm, message: &[u8], signature: &[u8]) -> bool {
        let Some(context) = self.begin(algorithm, lc::EVP_DigestVerifyInit) else { return false };
        let (length, bytes) = (signature.len(), message.len());
        // SAFETY: the context is initialized for a check, and both slices outlive the call.
        unsafe { lc::EVP_DigestVerify(context.0.as_ptr(), signature.as_ptr(), length, message.as_ptr(), bytes) == 1 }
    }

    /// Initializes a context for signing or checking. `None` if the algorithm does not fit the key.
    fn begin(&self, algorithm: SignatureAlgorithm, begin: Begin) -> Option<Context> {
        let (hash, is_pss) = match (algorithm, self.kind) {
            (SignatureAlgorithm::RsaPkcs1(hash), KeyKind::Rsa(_))
            | (SignatureAlgorithm::Ecdsa(hash), KeyKind::Ecdsa(_)) => (Some(hash), false),
            (SignatureAlgorithm::RsaPss(hash), KeyKind::Rsa(_)) => (Some(hash), true),
            (SignatureAlgorithm::Ed25519, KeyKind::Ed25519) => (None, false),
            _ => return None,
        };
        // SAFETY: these functions return constants.
        let hash = unsafe {
            match hash {
                Some(Hash::Sha256) => lc::EVP_sha256(),
                Some(Hash::Sha384) => lc::EVP_sha384(),
                Some(Hash::Sha512) => lc::EVP_sha512(),
                None => ptr::null(),
            }
        };
        let context = Context::new()?;
        let mut details = ptr::null_mut();
        // SAFETY: context and key are valid. `details` belongs to the context, and is used only after the function has
        // set it.
        let is_ready = unsafe {
            begin(context.0.as_ptr(), &raw mut details, hash, ptr::null_mut(), self.key.0.as_ptr()) == 1
                && (!is_pss
                    || lc::EVP_PKEY_CTX_set_rsa_padding(details, lc::RSA_PKCS1_PSS_PADDING) == 1
                        && lc::EVP_PKEY_CTX_set_rsa_pss_saltlen(details, lc::RSA_PSS_SALTLEN_DIGEST) == 1)
        };
        is_ready.then_some(context)
    }
}

impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.kind.fmt(f)
    }
}

/// A private key, which signs.
pub struct PrivateKey(PublicKey);

impl PrivateKey {
    /// Reads a key in DER, in the form of PKCS #8, PKCS #1 or SEC 1. `None` if it is invalid, unsupported or unsafe.
    pub fn read(der: &[u8]) -> Option<Self> {
        let mut place = der.as_ptr();
        let length = c_long::try_from(der.len()).ok()?;
        // SAFETY: the function reads no more than `length` bytes from `place` on, and keeps none of them.
        let key = unsafe { lc::d2i_AutoPrivateKey(ptr::null_mut(), &raw mut place, length) };
        let key = Key(NonNull::new(key)?);
        let kind = KeyKind::read(&public_der(&key)?)?;
        PublicKey::new(key, kind).map(Self)
    }

    /// Returns the public key of this key pair.
    pub fn public(&self) -> &PublicKey {
        &self.0
    }

    /// Encodes the public key as a `SubjectPublicKeyInfo` in DER. Returns `None` if AWS-LC fails to encode it.
    pub fn public_der(&self) -> Option<Vec<u8>> {
        public_der(&self.0.key)
    }

    /// Whether `other` is the public key that belongs to this private key.
    pub fn matches(&self, other: &PublicKey) -> bool {
        // SAFETY: both keys are valid, and the function does not change them.
        unsafe { lc::EVP_PKEY_cmp(self.0.key.0.as_ptr(), other.key.0.as_ptr()) == 1 }
    }

    /// Hashes and signs `message`, and returns the signature. Returns `None` if the algorithm is for another kind of
    /// key, or needs a larger key.
    pub fn sign(&self, algorithm: SignatureAlgorithm, message: &[u8]) -> Option<Vec<u8>> {
        let context = self.0.begin(algorithm, lc::EVP_DigestSignInit)?;
        // SAFETY: the key is valid.
        let mut length = usize::try_from(unsafe { lc::EVP_PKEY_size(self.0.key.0.as_ptr()) }).ok()?;
        let mut signature = vec![0; length];
        let (out, context) = (signature.as_mut_ptr(), context.0.as_ptr());
        // SAFETY: the context is initialized for signing, and `signature` has `length` bytes, enough for any signature
        // of the key.
        let is_signed =
            unsafe { lc::EVP_DigestSign(context, out, &raw mut length, message.as_ptr(), message.len()) == 1 };
        signature.truncate(length);
        is_signed.then_some(signature)
    }
}

/// Shows the algorithm and size, but nothing secret.
impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.kind.fmt(f)
    }
}

/// The public key of `key` as a `SubjectPublicKeyInfo` in DER.
fn public_der(key: &Key) -> Option<Vec<u8>> {
    // SAFETY: with null the function only returns the length of its result.
    let length = usize::try_from(unsafe { lc::i2d_PUBKEY(key.0.as_ptr(), ptr::null_mut()) }).ok()?;
    let mut bytes = vec![0; length];
    let mut place = bytes.as_mut_ptr();
    // SAFETY: `bytes` has room for the result. The function moves `place` behind it.
    let written = unsafe { lc::i2d_PUBKEY(key.0.as_ptr(), &raw mut place) };
    (usize::try_from(written) == Ok(length)).then_some(bytes)
}

/// Converts an ECDSA signature from DER to the form that JSON web tokens use: `r` followed by `s`, each padded to the
/// size of the curve. `bits` is that size, such as 256. Returns `None` if the signature is malformed.
pub fn ecdsa_der_to_raw(signature: &[u8], bits: u32) -> Option<Vec<u8>> {
    let length = bits.div_ceil(8) as usize;
    let (mut fields, mut fixed) = (Reader::new(signature).sequence("").ok()?, Vec::with_capacity(2 * length));
    for _ in 0..2 {
        let digits = number(fields.value(der::INTEGER, "").ok()?);
        fixed.resize(fixed.len() + length.checked_sub(digits.len())?, 0);
        fixed.extend_from_slice(digits);
    }
    Some(fixed)
}

/// The inverse of [`ecdsa_der_to_raw`]. Returns `None` if the length of `fixed` does not fit a curve of this size.
pub fn ecdsa_raw_to_der(fixed: &[u8], bits: u32) -> Option<Vec<u8>> {
    let length = bits.div_ceil(8) as usize;
    let (one, other) = fixed.split_at_checked(length).filter(|(_, other)| other.len() == length)?;
    let integer = |bytes| match number(bytes) {
        // DER needs a zero byte for the number 0, and before a first byte that would make the number negative.
        digits @ ([] | [0x80..=0xff, ..]) => der::write(der::INTEGER, &[&[0], digits]),
        digits => der::write(der::INTEGER, &[digits]),
    };
    Some(der::write(der::SEQUENCE, &[&integer(one), &integer(other)]))
}
