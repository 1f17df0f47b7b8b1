//! The TLS configuration for connections between members, built from the `--peer-*` flags. A member both accepts and
//! opens such connections, so [`PeerTls`] has a server configuration and a client configuration. The member's `accept`
//! and `connect` fetch the current configuration for each handshake. This file also checks that the certificate of a
//! connecting member names the address that the connection comes from.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use daymark_tls::{Certificate, Role, Verifier};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, ServerConfig};

use crate::dns_client;
use crate::listen::tls::client_certs::Restrictions;
use crate::listen::tls::files::{self, TlsError};
use crate::listen::tls::own_certs::OwnCertificate;
use crate::listen::tls::reload::Reloaded;
use crate::listen::tls::{self, Files};
use crate::options::PeerTlsOptions;

/// Timeout of the reverse DNS lookup of a member's address. It is shorter than that of the handshake, so that the error
/// names the certificate.
const ADDRESS_NAMES_TIMEOUT: Duration = Duration::from_secs(8);
/// How long it is remembered that the name servers have confirmed the origin of a certificate. If they are slow, the
/// connection is given up before their answer, which then serves the next one.
const ORIGIN_MEMORY: Duration = Duration::from_secs(60);
/// The most remembered origins. Each member has one or two.
const ORIGINS_MAX: usize = 256;

/// The rustls configurations that were built from the current certificate files.
pub struct Current {
    /// For connections that this member accepts.
    pub server: Arc<ServerConfig>,
    /// For connections that this member opens.
    pub client: Arc<ClientConfig>,
    own: Vec<OwnCertificate>,
}

/// The TLS configuration for connections between members. It is reloaded when a certificate file or another TLS file
/// changes.
pub struct PeerTls {
    current: Reloaded<Current>,
    skip_origin_check: bool,
    /// When each certificate was confirmed for an address.
    origins: Mutex<BTreeMap<(Vec<u8>, IpAddr), Instant>>,
}

impl PeerTls {
    /// Reads the certificate, key, CA and revocation files, and starts the thread that reloads them. With
    /// `--peer-auto-tls`, first creates a self-signed certificate if there is none.
    pub fn open(options: &PeerTlsOptions) -> Result<Arc<Self>, TlsError> {
        let files = Files::of(&options.server).map_err(TlsError::of_peers)?;
        let mut paths = files.paths(&options.server);
        if let Some((certificate, key)) = &options.client_certificate {
            paths.extend([certificate.clone(), key.clone()]);
        }
        let (skip_origin_check, options) = (options.skip_origin_check, options.clone());
        let read = move || load(&files, &options).map_err(TlsError::of_peers);
        let current = Reloaded::start("TLS certificates of members", paths, read)?;
        Ok(Arc::new(Self { current, skip_origin_check, origins: Mutex::default() }))
    }

    /// Returns the configurations for a new handshake, after reloading the files if they have changed.
    pub async fn fresh(&self) -> Arc<Current> {
        self.current.fresh().await
    }

    /// Describes the certificates that this member presents to other members: one, or two with
    /// `--peer-client-cert-file`.
    pub fn own_certificates(&self) -> Vec<OwnCertificate> {
        self.current.current().own.clone()
    }

    /// Checks that the certificate of a connecting member names `remote`, the address that the member connects from.
    /// etcd makes the same check. A host name in the certificate matches if it resolves to `remote`. A wildcard matches
    /// if it covers a name from the reverse lookup of `remote`. A certificate without any host names or addresses
    /// passes. If `--peer-skip-client-san-verification` is set, every certificate passes.
    pub async fn check_origin(&self, certificate: &CertificateDer<'_>, remote: IpAddr) -> std::io::Result<()> {
        if self.skip_origin_check {
            return Ok(());
        }
        let origin = (certificate.to_vec(), remote);
        if self.origins.lock().get(&origin).is_some_and(|confirmed| confirmed.elapsed() < ORIGIN_MEMORY) {
            return Ok(());
        }
        let certificate = Certificate::read(certificate).map_err(std::io::Error::other)?;
        let names = certificate.names();
        let (addresses, hosts): (Vec<_>, _) = (names.addresses().collect(), &names.hosts);
        if addresses.is_empty() && hosts.is_empty() || addresses.contains(&remote.to_canonical()) {
            return Ok(());
        }
        let lookups = hosts.iter().filter(|host| !is_wildcard(host)).map(|host| resolves_to(host.to_string(), remote));
        let resolves_here = lookups.collect::<FuturesUnordered<_>>().any(std::future::ready);
        let has_such_name = async {
            // Only a wildcard needs a reverse lookup.
            if !hosts.iter().any(|host| is_wildcard(host)) {
                return false;
            }
            let asked = tokio::time::timeout(ADDRESS_NAMES_TIMEOUT, dns_client::names_of(remote)).await;
            matches!(asked, Ok(Ok(names)) if names_fit(hosts, &names))
        };
        // Side by side: one lookup may time out while the other succeeds.
        let fits = tokio::select! {
            true = resolves_here => true,
            true = has_such_name => true,
            else => false,
        };
        if fits {
            let mut origins = self.origins.lock();
            origins.retain(|_, confirmed| confirmed.elapsed() < ORIGIN_MEMORY);
            if origins.len() < ORIGINS_MAX {
                origins.insert(origin, Instant::now());
            }
            return Ok(());
        }
        Err(std::io::Error::other(format!(
            "the member's certificate names {addresses:?} and {hosts:?} but it comes from {remote}; correct the \
             certificate, or what name servers say of that address, or give --peer-skip-client-san-verification"
        )))
    }
}

async fn resolves_to(host: String, remote: IpAddr) -> bool {
    let found = tokio::net::lookup_host((host, 0)).await;
    found.is_ok_and(|mut found| found.any(|found| found.ip().to_canonical() == remote.to_canonical()))
}

fn is_wildcard(host: &str) -> bool {
    host.starts_with("*.")
}

/// Whether one of the names is one of the hosts of a certificate. As in etcd, a wildcard stands for any number of
/// labels.
fn names_fit(hosts: &[&str], names: &[String]) -> bool {
    let fits = |host: &str, name: &String| if is_wildcard(host) { name.ends_with(&host[1..]) } else { name == host };
    hosts.iter().any(|host| names.iter().any(|name| fits(host, name)))
}

fn load(files: &Files, options: &PeerTlsOptions) -> Result<Current, TlsError> {
    let identity = files.identity()?;
    let server = tls::server_config(&identity, &options.server, tls::provider(&options.server))?;
    let of_client = options.client_certificate.as_ref();
    let of_client = of_client.map(|(certificate, key)| {
        let identity = files::identity(("peer-client-cert-file", certificate), ("peer-client-key-file", key));
        identity.map(|identity| (certificate.as_path(), identity))
    });
    let of_client = of_client.transpose()?;

    let refused = |error: rustls::Error| TlsError::new(error.to_string(), "choose other versions");
    let builder = ClientConfig::builder_with_provider(Arc::new(tls::provider(&options.server)));
    let builder = builder.with_protocol_versions(&tls::versions(options.server.versions)).map_err(refused)?;
    let authorities = options.server.trusted_ca.as_deref().map(files::authorities).transpose()?;
    let restrictions = Arc::new(Restrictions::read(&options.server)?);
    let verifier = match &authorities {
        // As in etcd, both sides check the name. Otherwise any certificate of the same CA would do for a member.
        Some(authorities) => {
            let restrictions = restrictions.clone();
            Verifier::new(authorities.clone())
                .demanding(move |last, shown| restrictions.check(last, shown, Role::Server))
        }
        // With `--peer-auto-tls`, members have self-signed certificates.
        None => Verifier::accepting_any(),
    };
    let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
    let shown = of_client.as_ref().map_or(&identity, |(_, identity)| identity);
    let mut client = builder.with_client_cert_resolver(shown.resolver());
    client.resumption = rustls::client::Resumption::disabled();

    let check = |names, path: &Path, identity, roles: &[Role]| {
        // Without authorities nobody checks the certificate.
        let roles = if authorities.is_some() { roles } else { &[] };
        OwnCertificate::check(names, path, identity, roles, authorities.as_ref().zip(Some(&*restrictions)))
    };
    let own_path = &files.certificate;
    let own = match &of_client {
        None => vec![check(("peer", "peer-cert-file"), own_path, &identity, &[Role::Server, Role::Client])],
        Some((path, of_client)) => vec![
            check(("peer", "peer-cert-file"), own_path, &identity, &[Role::Server]),
            check(("peer-client", "peer-client-cert-file"), path, of_client, &[Role::Client]),
        ],
    };
    Ok(Current { server: Arc::new(server), client: Arc::new(client), own })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_stands_for_the_beginning_of_a_name() {
        let list = |names: &str| names.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        for (hosts, names, expected) in [
            ("*.etcd.default.svc", "10-0-0-7.other.default.svc m-0.etcd.default.svc", true),
            ("*.default.svc", "m-0.etcd.default.svc", true),
            ("*.etcd.default.svc", "etcd.default.svc", false),
            ("*.etcd.default.svc", "m-0.myetcd.default.svc", false),
            ("*.other m-0.etcd", "m-0.etcd", true),
            ("*.other m-0.etcd", "m-1.etcd", false),
            ("*.etcd", "", false),
            ("", "m-0.etcd", false),
        ] {
            let hosts: Vec<_> = hosts.split_whitespace().collect();
            assert_eq!(names_fit(&hosts, &list(names)), expected, "{hosts:?} {names:?}");
        }
    }
}
