//! Parses and checks the TLS flags of a member: certificate files, accepted names, versions and cipher suites.
//!
//! `Config::from_given` calls [`client_tls`] for client connections and [`peer_tls`] for connections between members.
//! These functions read no files: they only record the paths. The listeners and the code that connects to other members
//! read the files later.

use std::path::PathBuf;

use daymark_net::listen::forwarding::ANY_PROXY;
pub use daymark_net::options::{CertificateSource, PeerTlsOptions, SERVED_SUITES, TlsOptions, Versions};

use super::flags::RawSettings;
use super::values::Url;
use super::{number, truth};

/// Old names of served suites, as in etcd.
const OLD_NAMES: [(&str, &str); 2] = [
    ("TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305", "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256"),
    ("TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305", "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256"),
];

/// Suites of TLS 1.3. They are always on.
const ALWAYS_ON: [&str; 3] = ["TLS_AES_128_GCM_SHA256", "TLS_AES_256_GCM_SHA384", "TLS_CHACHA20_POLY1305_SHA256"];

/// Suites of Go that are not served: they lack forward secrecy, or have known attacks.
const NOT_SERVED: [&str; 16] = [
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_RSA_WITH_RC4_128_SHA",
];

/// Reads `--daymark-proxy-names`. A name counts only in a certificate that `clients` verifies.
pub fn proxy_names(
    given: &RawSettings,
    clients: Option<&TlsOptions>,
    warnings: &mut Vec<String>,
) -> Result<Vec<String>, String> {
    let names = given.text("daymark-proxy-names").split(',').map(str::trim).filter(|name| !name.is_empty());
    let names: Vec<_> = names.map(str::to_owned).collect();
    if names.iter().any(|name| name == ANY_PROXY) {
        warnings.push("with --daymark-proxy-names=*, every client may pose as any other in any tenant".into());
    } else if !names.is_empty() && !clients.is_some_and(|tls| tls.client_cert_auth) {
        return Err("--daymark-proxy-names needs --client-cert-auth; without TLS, its value * trusts everybody".into());
    }
    Ok(names)
}

/// Reads the TLS options for client connections. Returns `None` if no certificate is configured. `listen` are the URLs
/// of `--listen-client-urls` and `--listen-client-http-urls`. A self-signed certificate is kept below `data_dir`.
pub fn client_tls(
    given: &RawSettings,
    listen: &[&Url],
    data_dir: &std::path::Path,
    warnings: &mut Vec<String>,
) -> Result<Option<TlsOptions>, String> {
    let versions = versions(given)?;
    let cipher_suites = cipher_suites(given, versions, warnings)?;
    both_or_none(given, "client-cert-file", "client-key-file")?;
    let Some(certificate) = certificate_of(given, &OF_CLIENTS, listen, data_dir, warnings)? else {
        return match listen.iter().find(|url| url.scheme.is_secure()) {
            Some(url) => Err(format!(
                "TLS key/cert (--cert-file, --key-file) must be provided for client url {url} with HTTPS scheme"
            )),
            None => {
                let of_clients = ["trusted-ca-file", "client-crl-file", "client-cert-allowed-hostname"];
                let set = of_clients.into_iter().filter(|flag| !given.text(flag).is_empty());
                let set = set.chain(Some("client-cert-auth").filter(|flag| truth(given, flag)));
                warnings.extend(set.map(|flag| format!("--{flag} has no effect on connections without TLS")));
                Ok(None)
            }
        };
    };
    let path = |flag| Some(given.text(flag)).filter(|path| !path.is_empty()).map(PathBuf::from);
    let options = TlsOptions {
        certificate,
        trusted_ca: path("trusted-ca-file"),
        client_cert_auth: truth(given, "client-cert-auth"),
        revocations: path("client-crl-file"),
        allowed_hostnames: list(given.text("client-cert-allowed-hostname")),
        allowed_common_names: list(given.text("client-cert-allowed-cn")),
        cipher_suites,
        versions,
    };
    if options.client_cert_auth && options.trusted_ca.is_none() {
        return Err("--client-cert-auth needs the CAs that clients' certificates are checked with; add \
                    --trusted-ca-file"
            .into());
    }
    if !options.allowed_hostnames.is_empty() && !options.allowed_common_names.is_empty() {
        return Err("allowed-cn and allowed-hostname are mutually exclusive; give one of them".into());
    }
    for (flag, given) in [
        ("client-crl-file", options.revocations.is_some()),
        ("client-cert-allowed-hostname", !options.allowed_hostnames.is_empty()),
        ("client-cert-allowed-cn", !options.allowed_common_names.is_empty()),
    ] {
        if given && options.trusted_ca.is_none() {
            warnings.push(format!("--{flag} has no effect without --trusted-ca-file: clients show no certificates"));
        }
    }
    for url in listen.iter().filter(|url| !url.scheme.is_secure()) {
        warnings.push(format!("{url} is served without TLS although there is a certificate; use https or unixs"));
    }
    Ok(Some(options))
}

/// Reads the TLS options for connections between members. Returns `None` if no certificate is configured. `listen` are
/// the URLs of `--listen-peer-urls`. A self-signed certificate is kept below `data_dir`.
pub fn peer_tls(
    given: &RawSettings,
    listen: &[&Url],
    data_dir: &std::path::Path,
    warnings: &mut Vec<String>,
) -> Result<Option<PeerTlsOptions>, String> {
    let versions = versions(given)?;
    // `client_tls` has already warned.
    let cipher_suites = cipher_suites(given, versions, &mut Vec::new())?;
    let (client_certificate, client_key) = both_or_none(given, "peer-client-cert-file", "peer-client-key-file")?;
    let Some(certificate) = certificate_of(given, &OF_PEERS, listen, data_dir, warnings)? else {
        return match listen.iter().find(|url| url.scheme.is_secure()) {
            Some(url) => Err(format!(
                "TLS key/cert (--peer-cert-file, --peer-key-file) must be provided for peer url {url} with HTTPS scheme"
            )),
            None => Ok(None),
        };
    };
    let path = |flag| Some(given.text(flag)).filter(|path| !path.is_empty()).map(PathBuf::from);
    let server = TlsOptions {
        certificate,
        trusted_ca: path("peer-trusted-ca-file"),
        client_cert_auth: false,
        revocations: path("peer-crl-file"),
        allowed_hostnames: list(given.text("peer-cert-allowed-hostname")),
        allowed_common_names: list(given.text("peer-cert-allowed-cn")),
        cipher_suites,
        versions,
    };
    if server.trusted_ca.is_none() && matches!(server.certificate, CertificateSource::Files { .. }) {
        return Err("members check each other's certificates; add --peer-trusted-ca-file, or use --peer-auto-tls \
                    for connections that are encrypted only"
            .into());
    }
    if server.trusted_ca.is_none() && truth(given, "peer-client-cert-auth") {
        return Err("--peer-client-cert-auth needs the CAs that certificates are checked with; add \
                    --peer-trusted-ca-file"
            .into());
    }
    if !server.allowed_hostnames.is_empty() && !server.allowed_common_names.is_empty() {
        return Err("peer allowed-cn and allowed-hostname are mutually exclusive; give one of them".into());
    }
    for url in listen.iter().filter(|url| !url.scheme.is_secure()) {
        warnings.push(format!("{url} is served without TLS although members have a certificate; use https"));
    }
    Ok(Some(PeerTlsOptions {
        server,
        client_certificate: (!client_certificate.is_empty()).then(|| (client_certificate.into(), client_key.into())),
        skip_origin_check: truth(given, "peer-skip-client-san-verification"),
    }))
}

/// The flags for a certificate, and the directory of a self-made one.
struct CertificateFlags {
    certificate: &'static str,
    key: &'static str,
    auto: &'static str,
    directory: &'static str,
}

const OF_CLIENTS: CertificateFlags =
    CertificateFlags { certificate: "cert-file", key: "key-file", auto: "auto-tls", directory: "client" };
const OF_PEERS: CertificateFlags =
    CertificateFlags { certificate: "peer-cert-file", key: "peer-key-file", auto: "peer-auto-tls", directory: "peer" };

fn certificate_of(
    given: &RawSettings,
    flags: &CertificateFlags,
    listen: &[&Url],
    data_dir: &std::path::Path,
    warnings: &mut Vec<String>,
) -> Result<Option<CertificateSource>, String> {
    let CertificateFlags { auto, directory, .. } = flags;
    let (certificate, key) = both_or_none(given, flags.certificate, flags.key)?;
    if !certificate.is_empty() {
        if truth(given, auto) {
            let (certificate, key) = (flags.certificate, flags.key);
            warnings.push(format!("--{auto} is ignored, since --{certificate} and --{key} are given"));
        }
        return Ok(Some(CertificateSource::Files { certificate: certificate.into(), key: key.into() }));
    }
    if !truth(given, auto) {
        return Ok(None);
    }
    let validity_years = number(given, "self-signed-cert-validity")?;
    if validity_years == 0 || validity_years > 100 {
        return Err("--self-signed-cert-validity must be 1 to 100 years".into());
    }
    let hosts = listen.iter().filter_map(|url| url.host_and_port()).map(|(host, _)| host.to_owned());
    let hosts: std::collections::BTreeSet<_> = hosts.filter(|host| !host.is_empty()).collect();
    Ok(Some(CertificateSource::SelfMade {
        directory: data_dir.join("fixtures").join(directory),
        hosts: hosts.into_iter().collect(),
        validity_years: validity_years as u32,
    }))
}

/// The values of the flags named `certificate` and `key`. Fails if only one of them is given.
pub(super) fn both_or_none<'a>(
    given: &'a RawSettings,
    certificate: &str,
    key: &str,
) -> Result<(&'a str, &'a str), String> {
    match (given.text(certificate), given.text(key)) {
        (cert_file, key_file) if cert_file.is_empty() == key_file.is_empty() => Ok((cert_file, key_file)),
        (cert_file, key_file) => Err(format!(
            "--{certificate} and --{key} must both be present or both absent: {cert_file:?} and {key_file:?} are given"
        )),
    }
}

fn versions(given: &RawSettings) -> Result<Versions, String> {
    let version = |flag| match given.text(flag) {
        "" => Ok(None),
        "TLS1.2" => Ok(Some(2)),
        "TLS1.3" => Ok(Some(3)),
        other => Err(format!("unexpected TLS version {other:?} (must be one of: TLS1.2, TLS1.3)")),
    };
    let (min, max) = (version("tls-min-version")?.unwrap_or(2), version("tls-max-version")?.unwrap_or(3));
    if min > max {
        let (min, max) = (given.text("tls-min-version"), given.text("tls-max-version"));
        return Err(format!("min version ({min}) is greater than max version ({max})"));
    }
    Ok(Versions { tls12: min == 2, tls13: max == 3 })
}

fn cipher_suites(
    given: &RawSettings,
    versions: Versions,
    warnings: &mut Vec<String>,
) -> Result<Vec<&'static str>, String> {
    let names = list(given.text("cipher-suites"));
    if !names.is_empty() && !versions.tls12 {
        return Err("cipher suites cannot be configured when only TLS1.3 is enabled".into());
    }
    let mut suites = Vec::new();
    for name in &names {
        let old = OLD_NAMES.iter().find(|(old, _)| old == name).map(|(_, present)| *present);
        if let Some(suite) = old.or(SERVED_SUITES.iter().find(|suite| *suite == name).copied()) {
            suites.push(suite);
        } else if NOT_SERVED.contains(&name.as_str()) {
            warnings.push(format!("--cipher-suites: {name} is not served, since it is not safe any more"));
        } else if let Some(suite) = ALWAYS_ON.iter().find(|suite| *suite == name) {
            suites.extend(versions.tls13.then_some(*suite));
        } else {
            return Err(format!("unexpected TLS cipher suite {name:?}"));
        }
    }
    if !names.is_empty() && suites.is_empty() {
        return Err(format!("--cipher-suites: none of these is served; choose from {}", SERVED_SUITES.join(", ")));
    }
    Ok(suites)
}

fn list(text: &str) -> Vec<String> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty()).map(str::to_owned).collect()
}
