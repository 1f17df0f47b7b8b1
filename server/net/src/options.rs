//! The options of listeners and connections: sockets, HTTP/2 and TLS. The member fills them from its flags.

use std::path::PathBuf;
use std::time::Duration;

/// Options of listening sockets.
#[derive(Copy, Clone, Debug, Default)]
pub struct SocketOptions {
    /// Whether to set `SO_REUSEPORT`.
    pub reuse_port: bool,
}

/// Options of client connections.
#[derive(Copy, Clone, Debug)]
pub struct TransportOptions {
    /// The maximum number of concurrent HTTP/2 streams of one connection.
    pub max_concurrent_streams: u32,
    /// The size of the largest gRPC message that a client may send.
    pub message_bytes_max: usize,
    /// The server pings after this time without traffic, and waits `keepalive_timeout` for the answer.
    pub keepalive_interval: Duration,
    pub keepalive_timeout: Duration,
    /// The shortest time that a client with an open call must leave between its pings. Zero: grpc-go's default.
    pub keepalive_min_time: Duration,
}

/// The TLS options of a listener. A peer listener accepts connections from other members; there, "client" means the
/// member that connects.
#[derive(Clone, Debug)]
pub struct TlsOptions {
    /// The certificate that this member presents.
    pub certificate: CertificateSource,
    /// The file with the CAs that verify client certificates. If this file is given, each client must present a
    /// certificate.
    pub trusted_ca: Option<PathBuf>,
    /// Whether the common name of a client certificate is taken as the user name (`--client-cert-auth`).
    pub client_cert_auth: bool,
    /// The file with the certificate revocation list for client certificates.
    pub revocations: Option<PathBuf>,
    /// A client certificate must be valid for one of these host names. Empty: any name.
    pub allowed_hostnames: Vec<String>,
    /// A client certificate must have one of these common names. Empty: any name. This list and `allowed_hostnames`
    /// cannot both have entries.
    pub allowed_common_names: Vec<String>,
    /// The configured cipher suites. Empty: all of [`SERVED_SUITES`]. As in Go, the suites of TLS 1.3 are always
    /// enabled, whatever this list says. A list that names only suites of TLS 1.3 disables TLS 1.2.
    pub cipher_suites: Vec<&'static str>,
    pub versions: Versions,
}

/// TLS for connections between members, in both directions.
#[derive(Clone, Debug)]
pub struct PeerTlsOptions {
    /// The options of the peer listener. Outgoing connections use them too, except for `revocations`. If there are no
    /// CAs, as with `--peer-auto-tls`, members do not verify each other's certificates.
    pub server: TlsOptions,
    /// The certificate file and the key file for outgoing connections. `None`: use the certificate of `server`.
    pub client_certificate: Option<(PathBuf, PathBuf)>,
    /// Whether to accept a connecting member even if its certificate does not name the address that it connects from
    /// (`--peer-skip-client-san-verification`).
    pub skip_origin_check: bool,
}

/// Where this member's own certificate comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CertificateSource {
    Files {
        /// The PEM file with the certificate chain.
        certificate: PathBuf,
        /// The PEM file with the private key.
        key: PathBuf,
    },
    /// A self-signed certificate (`--auto-tls`, `--peer-auto-tls`), created at the first start and kept in `directory`.
    SelfMade {
        directory: PathBuf,
        /// The host names and IP addresses that the certificate names. They are taken from the listen URLs.
        hosts: Vec<String>,
        validity_years: u32,
    },
}

/// The enabled versions of TLS, at least one.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Versions {
    pub tls12: bool,
    pub tls13: bool,
}

/// The cipher suites of TLS 1.2 that Daymark supports.
pub const SERVED_SUITES: [&str; 6] = [
    "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
];
