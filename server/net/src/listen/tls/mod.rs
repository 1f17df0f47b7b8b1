//! Builds the rustls configuration of the client listeners from the TLS flags. The member calls [`Tls::open`] when it
//! starts. Each handshake then gets the current configuration from the returned `Tls`. Changed certificate files are
//! reloaded without a restart. The TLS configuration for connections between members is built with the same functions.

mod auto;
pub(crate) mod client_certs;
pub mod errors;
pub mod files;
pub mod own_certs;
pub(crate) mod reload;

use std::path::PathBuf;
use std::sync::Arc;

use daymark_tls::{Identity, Role};
use rustls::crypto::CryptoProvider;
use rustls::server::NoServerSessionStorage;
use rustls::{NamedGroup, ServerConfig, SupportedCipherSuite};

use crate::options::{CertificateSource, TlsOptions, Versions};
pub use files::TlsError;
use files::identity;
use own_certs::OwnCertificate;
use reload::Reloaded;

/// The key exchanges for which clients send a key share. rustls would prefer P-384 to the curves among these, which
/// takes another round trip and several times the CPU time.
const FAST_GROUPS: [NamedGroup; 3] = [NamedGroup::X25519MLKEM768, NamedGroup::X25519, NamedGroup::secp256r1];

/// The TLS configuration of the client listeners. It is rebuilt when a certificate, key, CA or revocation file changes.
#[derive(Debug)]
pub struct Tls {
    current: Reloaded<Current>,
    /// Whether the common name in a client's certificate identifies a user.
    client_cert_auth: bool,
}

/// The configuration of new handshakes.
#[derive(Debug)]
struct Current {
    config: Arc<ServerConfig>,
    /// The same with only the [`FAST_GROUPS`].
    fast: Arc<ServerConfig>,
    own: OwnCertificate,
}

impl Tls {
    /// Reads the certificate, key, CA and revocation files, and starts the thread that reloads them. With `--auto-tls`,
    /// first creates a self-signed certificate if there is none.
    pub fn open(options: &TlsOptions) -> Result<Arc<Self>, TlsError> {
        let files = Files::of(options)?;
        let (paths, client_cert_auth, options) = (files.paths(options), options.client_cert_auth, options.clone());
        let read = move || {
            let identity = files.identity()?;
            let build = |provider| {
                let mut config = server_config(&identity, &options, provider)?;
                config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
                Ok::<_, TlsError>(Arc::new(config))
            };
            let mut fast = provider(&options);
            fast.kx_groups.retain(|group| FAST_GROUPS.contains(&group.name()));
            let (config, fast) = (build(provider(&options))?, build(fast)?);
            let names = ("server", "cert-file");
            // This member does not know which authorities its clients trust.
            let own = OwnCertificate::check(names, &files.certificate, &identity, &[Role::Server], None);
            Ok(Current { config, fast, own })
        };
        let current = Reloaded::start("TLS certificates", paths, read)?;
        Ok(Arc::new(Self { current, client_cert_auth }))
    }

    /// Returns the configuration for a new handshake, after reloading the TLS files if they have changed.
    pub async fn fresh(&self) -> Arc<ServerConfig> {
        self.current.fresh().await.config.clone()
    }

    /// Like [`Self::fresh`], for a client that offers these key exchanges.
    pub(crate) async fn fresh_for(&self, offered: &[NamedGroup]) -> Arc<ServerConfig> {
        // TLS 1.2 has no ML-KEM, so only a curve is sure to be usable.
        let is_fast = offered.iter().any(|group| FAST_GROUPS[1..].contains(group));
        let current = self.current.fresh().await;
        if is_fast { current.fast.clone() } else { current.config.clone() }
    }

    /// Describes the certificate that the member currently presents to clients.
    pub fn own_certificate(&self) -> OwnCertificate {
        self.current.current().own.clone()
    }

    /// Whether the common name in a client's certificate identifies a user (`--client-cert-auth`).
    pub(crate) fn client_cert_auth(&self) -> bool {
        self.client_cert_auth
    }
}

/// Follows the files of the certificate that a proxy presents to its cells, in order to report its expiry.
#[derive(Debug)]
pub struct ProxyCertificate(Reloaded<OwnCertificate>);

impl ProxyCertificate {
    pub fn open(certificate: PathBuf, key: PathBuf) -> Result<Arc<Self>, TlsError> {
        let paths = vec![certificate.clone(), key.clone()];
        let read = move || {
            let identity = identity(("cert", &certificate), ("key", &key))?;
            Ok(OwnCertificate::check(("proxy-client", "cert"), &certificate, &identity, &[Role::Client], None))
        };
        Ok(Arc::new(Self(Reloaded::start("TLS client certificates", paths, read)?)))
    }

    /// Reads the files again if they have changed.
    pub async fn reload(&self) {
        self.0.fresh().await;
    }

    pub fn own_certificate(&self) -> OwnCertificate {
        OwnCertificate::clone(&self.0.current())
    }
}

/// The paths of a member's own certificate and of its private key.
#[derive(Clone, Debug)]
pub(crate) struct Files {
    pub certificate: PathBuf,
    key: PathBuf,
}

impl Files {
    /// Takes the paths from `options`. For a self-signed certificate, creates the files if necessary.
    pub fn of(options: &TlsOptions) -> Result<Self, TlsError> {
        let (certificate, key) = match &options.certificate {
            CertificateSource::Files { certificate, key } => (certificate.clone(), key.clone()),
            CertificateSource::SelfMade { directory, hosts, validity_years } => {
                auto::certificate(directory, hosts, *validity_years)?
            }
        };
        Ok(Self { certificate, key })
    }

    /// Returns all files whose change requires a reload: the certificate, its key, the trusted CAs and the revocation
    /// list.
    pub fn paths(&self, options: &TlsOptions) -> Vec<PathBuf> {
        let others = options.trusted_ca.iter().chain(&options.revocations);
        [&self.certificate, &self.key].into_iter().chain(others).cloned().collect()
    }

    /// Reads the certificate and its key.
    pub fn identity(&self) -> Result<Identity, TlsError> {
        identity(("cert-file", &self.certificate), ("key-file", &self.key))
    }
}

/// Builds the configuration for incoming connections. `identity` holds the certificate that the member presents, and
/// the private key. If `options` has a CA file, the other end must present a certificate too.
pub(crate) fn server_config(
    identity: &Identity,
    options: &TlsOptions,
    provider: CryptoProvider,
) -> Result<ServerConfig, TlsError> {
    let refused = |error: rustls::Error| TlsError::new(error.to_string(), "choose other versions or cipher suites");
    let builder = ServerConfig::builder_with_provider(Arc::new(provider));
    let builder = builder.with_protocol_versions(&versions(options.versions)).map_err(refused)?;
    let builder = match client_certs::verifier(options)? {
        None => builder.with_no_client_auth(),
        Some(verifier) => builder.with_client_cert_verifier(Arc::new(client_certs::NamingVerifier(verifier))),
    };
    let mut config = builder.with_cert_resolver(identity.resolver());
    // Sessions are not resumed, so that expired and revoked certificates are refused on each connection. Official
    // clients resume none anyway.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

/// Converts the enabled TLS versions to the list that rustls expects.
pub(crate) fn versions(versions: Versions) -> Vec<&'static rustls::SupportedProtocolVersion> {
    let tls12 = versions.tls12.then_some(&rustls::version::TLS12);
    versions.tls13.then_some(&rustls::version::TLS13).into_iter().chain(tls12).collect()
}

/// Returns the cryptographic algorithms for rustls. If `options` lists cipher suites, TLS 1.2 uses only those. The
/// cipher suites of TLS 1.3 are always enabled.
pub(crate) fn provider(options: &TlsOptions) -> CryptoProvider {
    let mut provider = daymark_tls::provider();
    let wanted = |suite: &SupportedCipherSuite| match suite {
        SupportedCipherSuite::Tls13(_) => true,
        SupportedCipherSuite::Tls12(suite) => {
            let name = format!("{:?}", suite.common.suite);
            options.cipher_suites.is_empty() || options.cipher_suites.contains(&name.as_str())
        }
    };
    // If only suites of TLS 1.3 are configured, none of TLS 1.2 is left, as in Go.
    provider.cipher_suites.retain(wanted);
    provider
}
