//! The cryptography of JSON web tokens. [`Keys`] reads the key files that are named in the options of
//! `--auth-token=jwt`. It then signs and verifies bytes with any [`Method`] that etcd supports: RSA, RSA-PSS, ECDSA,
//! Ed25519 or HMAC. [`super::jwt`] builds and parses the tokens themselves.

use std::fs;

use aws_lc_rs::hmac;
use daymark_core::error::Error;
use daymark_tls::{
    Hash, KeyKind, PrivateKey, PublicKey, SignatureAlgorithm, ecdsa_der_to_raw, ecdsa_raw_to_der, private_key_of,
    public_key_of,
};

use crate::auth::token::TokenSpecError;

/// Largest key file. Ordinary ones have a few kilobytes.
const KEY_FILE_BYTES_MAX: u64 = 1 << 20;

/// A signing method for tokens, such as `RS256`.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Method {
    name: &'static str,
    scheme: Scheme,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Scheme {
    /// HMAC: the verifier has the same secret.
    Secret(Hash),
    Key(SignatureAlgorithm),
}

const fn method(name: &'static str, algorithm: SignatureAlgorithm) -> Method {
    Method { name, scheme: Scheme::Key(algorithm) }
}

const METHODS: [Method; 13] = [
    method("RS256", SignatureAlgorithm::RsaPkcs1(Hash::Sha256)),
    method("RS384", SignatureAlgorithm::RsaPkcs1(Hash::Sha384)),
    method("RS512", SignatureAlgorithm::RsaPkcs1(Hash::Sha512)),
    method("PS256", SignatureAlgorithm::RsaPss(Hash::Sha256)),
    method("PS384", SignatureAlgorithm::RsaPss(Hash::Sha384)),
    method("PS512", SignatureAlgorithm::RsaPss(Hash::Sha512)),
    method("ES256", SignatureAlgorithm::Ecdsa(Hash::Sha256)),
    method("ES384", SignatureAlgorithm::Ecdsa(Hash::Sha384)),
    method("ES512", SignatureAlgorithm::Ecdsa(Hash::Sha512)),
    method("EdDSA", SignatureAlgorithm::Ed25519),
    Method { name: "HS256", scheme: Scheme::Secret(Hash::Sha256) },
    Method { name: "HS384", scheme: Scheme::Secret(Hash::Sha384) },
    Method { name: "HS512", scheme: Scheme::Secret(Hash::Sha512) },
];

impl Method {
    /// Finds the method for `name`, the value of the option `sign-method`. If the name is unknown, the error lists the
    /// known names.
    pub fn by_name(name: &str) -> Result<Self, TokenSpecError> {
        METHODS.iter().find(|method| method.name == name).copied().ok_or_else(|| {
            let known: Vec<_> = METHODS.iter().map(|method| method.name).collect();
            TokenSpecError(format!("jwt option sign-method={name} is unknown; give one of {}", known.join(", ")))
        })
    }

    /// The name of the method, as it appears in the `alg` field of a token's header.
    pub fn name(self) -> &'static str {
        self.name
    }
}

/// The key with which a member signs or verifies tokens.
pub enum Keys {
    /// A shared HMAC secret, which signs and verifies.
    Secret(hmac::Key),
    /// A private key, which signs and verifies.
    Private(PrivateKey),
    /// A public key, which only verifies.
    Public(PublicKey),
}

impl Keys {
    /// Reads the files at the paths `public` and `private` (the options `pub-key` and `priv-key`), and checks that the
    /// keys suit `method`. If both keys are given, they must form a pair. For an HMAC method, the file at `private`
    /// holds the secret. With only a public key, the member can verify tokens but not issue them.
    pub fn read(method: Method, public: Option<&str>, private: Option<&str>) -> Result<Self, TokenSpecError> {
        let Scheme::Key(algorithm) = method.scheme else {
            let path = private.ok_or_else(|| {
                TokenSpecError(format!("{} needs a secret; name its file with priv-key=<file>", method.name))
            })?;
            let secret = read(path)?;
            if secret.is_empty() {
                return Err(wrong(path, "is empty; write a random secret into it, 32 bytes or more"));
            }
            return Ok(Self::from_secret(method, &secret));
        };
        let fits = |path: &str, kind| match (algorithm, kind) {
            (SignatureAlgorithm::Ecdsa(_), KeyKind::Ecdsa(bits)) if bits == curve(algorithm) => Ok(()),
            (SignatureAlgorithm::Ed25519, KeyKind::Ed25519) => Ok(()),
            (SignatureAlgorithm::RsaPkcs1(_) | SignatureAlgorithm::RsaPss(_), KeyKind::Rsa(_)) => Ok(()),
            _ => Err(wrong(path, &format!("holds {kind}, which is not for {}: {}", method.name, wanted(algorithm)))),
        };
        let public = public.map(|path| {
            let none = || wrong(path, "holds no public key; give the PEM file of one, or of a certificate");
            let key = public_key_of(&read(path)?).ok_or_else(none)?;
            fits(path, key.kind()).map(|()| (path, key))
        });
        let public = public.transpose()?;
        let Some(path) = private else {
            return public.map(|(_, key)| Self::Public(key)).ok_or_else(|| {
                TokenSpecError(format!(
                    "{} needs a key; name a file with priv-key=<file>, or with pub-key=<file> to only check tokens",
                    method.name
                ))
            });
        };
        let unfit =
            |why: String| wrong(path, &format!("cannot be used: {why}; for {} {}", method.name, wanted(algorithm)));
        let private = private_key_of(&read(path)?).map_err(unfit)?;
        fits(path, private.public().kind())?;
        match public {
            Some((path, public)) if !private.matches(&public) => {
                Err(wrong(path, "is not the public key of priv-key; give the one that belongs to it"))
            }
            _ => Ok(Self::Private(private)),
        }
    }

    /// Makes an HMAC key from a shared secret, with the hash function of `method`.
    pub fn from_secret(method: Method, secret: &[u8]) -> Self {
        let algorithm = match method.scheme {
            Scheme::Secret(Hash::Sha384) => hmac::HMAC_SHA384,
            Scheme::Secret(Hash::Sha512) => hmac::HMAC_SHA512,
            _ => hmac::HMAC_SHA256,
        };
        Self::Secret(hmac::Key::new(algorithm, secret))
    }

    /// Signs `message`, and returns the signature in the form that JSON web tokens use. Fails with
    /// [`Error::TokenVerifyOnly`] if there is only a public key.
    pub fn sign(&self, method: Method, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signature = match (self, method.scheme) {
            (Self::Secret(key), _) => return Ok(hmac::sign(key, message).as_ref().to_vec()),
            (Self::Private(key), Scheme::Key(algorithm)) => {
                let signature = key.sign(algorithm, message);
                match algorithm {
                    SignatureAlgorithm::Ecdsa(_) => signature.and_then(|der| ecdsa_der_to_raw(&der, curve(algorithm))),
                    _ => signature,
                }
            }
            _ => return Err(Error::TokenVerifyOnly),
        };
        signature.ok_or_else(|| Error::internal("a token could not be signed"))
    }

    /// Whether `signature` is a valid signature of `message` with this key.
    pub fn verify(&self, method: Method, message: &[u8], signature: &[u8]) -> bool {
        let key = match self {
            Self::Secret(key) => return hmac::verify(key, message, signature).is_ok(),
            Self::Private(key) => key.public(),
            Self::Public(key) => key,
        };
        match method.scheme {
            Scheme::Key(algorithm @ SignatureAlgorithm::Ecdsa(_)) => ecdsa_raw_to_der(signature, curve(algorithm))
                .is_some_and(|signature| key.verifies(algorithm, message, &signature)),
            Scheme::Key(algorithm) => key.verifies(algorithm, message, signature),
            Scheme::Secret(_) => false,
        }
    }
}

/// The size of the curve in bits. The hash of the signing method determines it.
fn curve(algorithm: SignatureAlgorithm) -> u32 {
    match algorithm {
        SignatureAlgorithm::Ecdsa(Hash::Sha384) => 384,
        SignatureAlgorithm::Ecdsa(Hash::Sha512) => 521,
        _ => 256,
    }
}

fn wanted(algorithm: SignatureAlgorithm) -> String {
    match algorithm {
        SignatureAlgorithm::Ecdsa(_) => format!("give a key on the curve P-{} in PEM", curve(algorithm)),
        SignatureAlgorithm::Ed25519 => "give an Ed25519 key in PEM".into(),
        SignatureAlgorithm::RsaPkcs1(_) | SignatureAlgorithm::RsaPss(_) => "give an RSA key in PEM".into(),
    }
}

fn read(path: &str) -> Result<zeroize::Zeroizing<Vec<u8>>, TokenSpecError> {
    let length = fs::metadata(path).map(|metadata| metadata.len());
    if length.as_ref().is_ok_and(|length| *length > KEY_FILE_BYTES_MAX) {
        return Err(wrong(path, "is too large for a key"));
    }
    let bytes =
        fs::read(path).map_err(|error| wrong(path, &format!("cannot be read ({error}); name a readable file")))?;
    Ok(zeroize::Zeroizing::new(bytes))
}

fn wrong(path: &str, what: &str) -> TokenSpecError {
    TokenSpecError(format!("the jwt key file {path} {what}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(name: &str) -> String {
        format!("../tests/keys/{name}")
    }

    fn keys(method: &str, public: Option<&str>, private: Option<&str>) -> Result<Keys, TokenSpecError> {
        let (public, private) = (public.map(file), private.map(file));
        Keys::read(Method::by_name(method)?, public.as_deref(), private.as_deref())
    }

    /// Each method with every form in which its keys come.
    const FILES: &[(&str, &[&str], &[&str])] = &[
        ("RS256", &["rsa.pem", "rsa-pkcs1.pem"], &["rsa.pub.pem", "rsa-pkcs1.pub.pem", "rsa.crt.pem"]),
        ("RS384", &["rsa.pem"], &["rsa.pub.pem"]),
        ("RS512", &["rsa.pem"], &["rsa.pub.pem"]),
        ("PS256", &["rsa.pem", "rsa-pkcs1.pem"], &["rsa.pub.pem"]),
        ("PS384", &["rsa.pem"], &["rsa.pub.pem"]),
        ("PS512", &["rsa.pem"], &["rsa.pub.pem"]),
        ("ES256", &["p256.pem", "p256-sec1.pem"], &["p256.pub.pem"]),
        ("ES384", &["p384.pem", "p384-sec1.pem"], &["p384.pub.pem", "p384.crt.pem"]),
        ("ES512", &["p521.pem", "p521-sec1.pem"], &["p521.pub.pem"]),
        ("EdDSA", &["ed25519.pem"], &["ed25519.pub.pem"]),
    ];

    #[test]
    fn every_method_works_with_every_form_of_key() {
        for (name, privates, publics) in FILES {
            let method = Method::by_name(name).expect("known");
            for private in *privates {
                let signing = keys(name, None, Some(private)).unwrap_or_else(|e| panic!("{name} {private}: {e}"));
                let signature = signing.sign(method, b"message").expect("signs");
                for public in *publics {
                    let both = keys(name, Some(public), Some(private));
                    assert!(both.is_ok(), "{name} {private} {public} belong together");
                    let checking = keys(name, Some(public), None).unwrap_or_else(|e| panic!("{name} {public}: {e}"));
                    assert!(checking.verify(method, b"message", &signature), "{name} {private} {public}");
                    assert!(!checking.verify(method, b"massage", &signature), "{name}: another message");
                    for bit in [0, signature.len() * 4, signature.len() * 8 - 1] {
                        let mut forged = signature.clone();
                        forged[bit / 8] ^= 1 << (bit % 8);
                        assert!(!checking.verify(method, b"message", &forged), "{name}: bit {bit} of the signature");
                    }
                    assert!(!checking.verify(method, b"message", &[]), "{name}: no signature");
                    assert_eq!(checking.sign(method, b"message"), Err(Error::TokenVerifyOnly), "{name}");
                }
            }
        }
        for name in ["HS256", "HS384", "HS512"] {
            let method = Method::by_name(name).expect("known");
            let keys = keys(name, None, Some("ed25519.pem")).expect("any file is a secret");
            let signature = keys.sign(method, b"message").expect("signs");
            assert!(keys.verify(method, b"message", &signature) && !keys.verify(method, b"massage", &signature));
            assert!(!Keys::from_secret(method, b"guessed").verify(method, b"message", &signature));
        }
    }

    #[test]
    fn unsuitable_keys_are_refused() {
        let wrong: &[(&str, Option<&str>, Option<&str>, &str)] = &[
            ("RS256", None, Some("p256.pem"), "RSA key"),
            ("RS256", Some("p256.pub.pem"), None, "RSA key"),
            ("RS256", None, Some("rsa.pub.pem"), "RSA key"),
            ("ES256", None, Some("p384.pem"), "P-256"),
            ("ES384", Some("p256.pub.pem"), None, "P-384"),
            ("ES384", None, Some("p521-sec1.pem"), "P-384"),
            ("ES512", None, Some("p384.pem"), "P-521"),
            ("ES512", Some("p384.pub.pem"), None, "P-521"),
            ("ES256", None, Some("ed25519.pem"), "P-256"),
            ("EdDSA", None, Some("rsa.pem"), "Ed25519"),
            ("EdDSA", Some("rsa.pub.pem"), None, "Ed25519"),
            ("EdDSA", Some("ed25519.pub.pem"), Some("ed25519-other.pem"), "not the public key of priv-key"),
            ("RS256", Some("rsa.pem"), None, "no public key"),
            ("HS256", Some("ed25519.pub.pem"), None, "priv-key"),
            ("RS256", None, None, "priv-key"),
        ];
        for (method, public, private, words) in wrong {
            let Err(error) = keys(method, *public, *private) else {
                panic!("{method} {public:?} {private:?} accepted")
            };
            assert!(error.0.contains(words), "{method} {public:?} {private:?}: {error}");
        }
    }
}
