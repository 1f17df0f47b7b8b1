//! The settings of a client: endpoints, timeouts, retries, credentials and TLS. Fill in a [`Config`] and pass it to
//! `Client::new`, which checks it.

use std::{fmt, path::PathBuf, sync::Arc, time::Duration};

/// The default of [`Config::request_timeout`].
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The addresses of a cluster, and the settings of a client.
///
/// ```
/// # use std::time::Duration;
/// # use daymark_client::Config;
/// let config = Config::new(["10.0.0.1:2379", "10.0.0.2:2379", "10.0.0.3:2379"]).with_user("scheduler", "secret");
/// let config = Config { request_timeout: Some(Duration::from_secs(3)), ..config };
/// ```
#[derive(Clone, Debug)]
pub struct Config {
    /// Client addresses of members: `host:port`, `http://host:port`, `https://host:port`, `unix:path` or `unixs:path`.
    /// Calls are spread over all of them.
    pub endpoints: Vec<String>,
    /// TCP connections to each endpoint, at least 1. One is enough, unless the flow control of a single connection
    /// limits the throughput.
    pub connections_per_endpoint: usize,
    /// How long a call waits for a TCP connection and its TLS handshake. A slower attempt continues in the background,
    /// so that a retry can use it.
    pub connect_timeout: Duration,
    /// How long one attempt of a unary call may take; 10 seconds by default. With `None` attempts have no limit, except
    /// that logins keep the default. The outcome of a write that times out is unknown.
    pub request_timeout: Option<Duration>,
    /// How often the clients of etcd's services retry a read that no member could serve. Within `request_timeout`, they
    /// retry any call that could not be sent just as often. A write that a member may have executed is never retried.
    /// The calls of a `Namespace` are retried until `request_timeout` has passed.
    pub read_retries: u32,
    /// Pause before the first repeated attempt and before a watch reconnects; doubles up to `backoff_max`.
    pub backoff_min: Duration,
    /// Maximum pause between attempts. It is also the pause before the client checks whether an unreachable member
    /// answers again.
    pub backoff_max: Duration,
    /// Idle time after which a connection sends an HTTP/2 ping, to detect a silent failure of the network. etcd refuses
    /// pings more often than every 5 s.
    pub keepalive_interval: Duration,
    /// How long a ping may stay unanswered until the connection counts as broken.
    pub keepalive_timeout: Duration,
    /// Time without a response after which a watch sends a progress request. The answers move the revision forward at
    /// which an idle watch resumes after a broken connection, so that a compaction does not end the watch. It resumes
    /// from the second-to-last answer, because etcd before 3.5.8 may send an answer ahead of older events.
    pub watch_progress_interval: Duration,
    /// Whether calls and watch streams fail when their member has no leader, so that they move on to another member.
    /// The calls of a `Namespace` always require a leader.
    pub require_leader: bool,
    /// The user that the client logs in as, before its first call. `None` for calls without a login.
    pub credentials: Option<Credentials>,
    /// Settings for TLS. If they are present, addresses without a scheme use TLS, too.
    pub tls: Option<Tls>,
}

/// PEM files for TLS. They are read for each connection, so replaced files take effect.
/// [`ClientBuilder`](crate::ClientBuilder) takes certificates from memory.
///
/// ```
/// # use daymark_client::config::Tls;
/// let tls = Tls {
///     cacert: Some("ca.pem".into()),
///     cert: Some("client.pem".into()),
///     key: Some("client.key".into()),
///     ..Tls::default()
/// };
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tls {
    /// CA certificates that verify the servers; needed unless `insecure_skip_verify` is set.
    pub cacert: Option<PathBuf>,
    /// The client certificate; needs `key`.
    pub cert: Option<PathBuf>,
    /// The private key of `cert`.
    pub key: Option<PathBuf>,
    /// Accept every server certificate. Only for tests.
    pub insecure_skip_verify: bool,
}

impl Tls {
    /// Settings that trust the CA certificates of the system: the file that `SSL_CERT_FILE` names, or else the bundle
    /// of the distribution. Returns `None` if there is no such file.
    ///
    /// ```no_run
    /// # use daymark_client::{Config, config::Tls};
    /// let tls = Tls::system_roots().expect("the system has CA certificates");
    /// let config = Config::new(["store.example.com:2379"]).with_tls(tls);
    /// ```
    pub fn system_roots() -> Option<Self> {
        // Go looks at the same files.
        const BUNDLES: [&str; 6] = [
            "/etc/ssl/certs/ca-certificates.crt",
            "/etc/pki/tls/certs/ca-bundle.crt",
            "/etc/ssl/ca-bundle.pem",
            "/etc/pki/tls/cacert.pem",
            "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
            "/etc/ssl/cert.pem",
        ];
        let named = std::env::var_os("SSL_CERT_FILE").map(PathBuf::from);
        let bundle = named.into_iter().chain(BUNDLES.map(PathBuf::from)).find(|bundle| bundle.exists())?;
        Some(Self { cacert: Some(bundle), ..Self::default() })
    }
}

/// Certificates and keys in memory, which override the files of [`Tls`]. They are not fields of `Tls`, because a new
/// field would break programs that construct it with all fields named.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Pem {
    /// The CA certificates that verify the servers.
    pub(crate) cacert: Option<PemText>,
    /// The client certificate and its private key.
    pub(crate) identity: Option<(PemText, PemText)>,
}

type PemText = Arc<[u8]>;

impl fmt::Debug for Pem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pem").finish_non_exhaustive()
    }
}

/// A user and their password.
///
/// ```
/// # use daymark_client::config::Credentials;
/// let credentials = Credentials { user: "scheduler".into(), password: "secret".into() };
/// assert!(!format!("{credentials:?}").contains("secret"));
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    /// The name of the user.
    pub user: String,
    /// The password. It is sent with each login, and left out of debug output.
    pub password: String,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").field("user", &self.user).finish_non_exhaustive()
    }
}

impl Config {
    /// Default settings for these endpoints.
    pub fn new<I, S>(endpoints: I) -> Self
    where
        I: IntoIterator<Item = S>,
        S: Into<String>,
    {
        Self { endpoints: endpoints.into_iter().map(Into::into).collect(), ..Self::default() }
    }

    /// The same settings with this user.
    #[must_use]
    pub fn with_user(self, user: impl Into<String>, password: impl Into<String>) -> Self {
        Self { credentials: Some(Credentials { user: user.into(), password: password.into() }), ..self }
    }
}

impl Config {
    /// The same settings with TLS.
    ///
    /// ```
    /// # use daymark_client::{Config, config::Tls};
    /// let tls = Tls { cacert: Some("ca.pem".into()), ..Tls::default() };
    /// let config = Config::new(["store.example.com:2379"]).with_tls(tls);
    /// ```
    #[must_use]
    pub fn with_tls(self, tls: Tls) -> Self {
        Self { tls: Some(tls), ..self }
    }
}

impl Default for Config {
    fn default() -> Self {
        Self {
            endpoints: Vec::new(),
            connections_per_endpoint: 1,
            connect_timeout: Duration::from_secs(2),
            request_timeout: Some(REQUEST_TIMEOUT),
            read_retries: 4,
            backoff_min: Duration::from_millis(25),
            backoff_max: Duration::from_secs(1),
            keepalive_interval: Duration::from_secs(10),
            keepalive_timeout: Duration::from_secs(5),
            watch_progress_interval: Duration::from_secs(60),
            require_leader: false,
            credentials: None,
            tls: None,
        }
    }
}
