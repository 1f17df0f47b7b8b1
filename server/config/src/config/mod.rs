//! The configuration of a member.
//!
//! When a member starts, it reads its configuration in two steps. [`gather`] collects the settings as strings
//! ([`RawSettings`]), from flags and environment variables or from a configuration file. [`Config::from_given`] parses
//! these strings and makes every check that needs neither disk nor network. This module reads no files except the
//! configuration file, the root password and the keys for JSON web tokens (JWT).
//!
//! The module `table` defines all settings. The modules `flags`, `env` and `file` read the given values.

pub mod discovery;
pub mod env;
pub mod file;
pub mod flags;
pub mod gates;
pub mod log;
pub mod requests;
pub mod root_password;
mod sources;
pub mod table;
pub mod tls;
pub mod traces;

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use daymark_core::limits;
pub use daymark_core::values;
pub use daymark_net::options::{SocketOptions, TransportOptions};
use daymark_state::auth::password;
use daymark_state::auth::token::TokenSpec;

use discovery::Discovery;
use flags::{RawSettings, Source};
use gates::FeatureGates;
pub use log::{LogLevel, LogOptions, LogOutput, LogRotation};
use root_password::RootPassword;
pub use sources::{Sources, gather};
use table::Handling;
use tls::{PeerTlsOptions, TlsOptions};
use values::{Founders, Url, parse_bool, parse_duration, parse_signed, parse_unsigned, parse_urls};

/// The largest effective value of `--max-request-bytes`. A request and the rest of its command batch must fit into one
/// log entry.
pub const REQUEST_BYTES_MAX: usize = 30 << 20;
/// The default quota for the size of the data.
pub const QUOTA_BYTES: u64 = 2 << 30;
/// The most streams of one connection, even if `--max-concurrent-streams` is higher. A proxy for 5,000 Kubernetes nodes
/// with two dozen watches each needs this many.
pub const STREAMS_PER_CONNECTION_MAX: u32 = 131_072;

/// Above this size of a request the member warns at the start, as etcd does.
const REQUEST_BYTES_RECOMMENDED: usize = 10 << 20;
/// A request that takes longer is logged, if nothing else is configured.
const WARNING_UNARY_REQUEST: Duration = Duration::from_millis(300);
/// The default time without traffic after which the server pings a client. It is the same as in grpc-go.
pub const KEEPALIVE_INTERVAL_DEFAULT: Duration = Duration::from_secs(2 * 3600);
const KEEPALIVE_TIMEOUT_DEFAULT: Duration = Duration::from_secs(20);
/// Time between progress notifications: the default and the minimum.
const WATCH_PROGRESS_INTERVAL: Duration = Duration::from_secs(600);
const WATCH_PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// The parsed and checked configuration of one member. Most fields hold the value of the etcd flag with a similar name;
/// `docs/reference/settings.md` describes the flags.
#[derive(Clone, Debug)]
pub struct Config {
    pub name: String,
    pub data_dir: PathBuf,
    /// The directory of the write-ahead log. `None`: the log is inside `data_dir`.
    pub wal_dir: Option<PathBuf>,

    pub listen_client: Vec<Url>,
    pub listen_peer: Vec<Url>,
    /// Client URLs that serve only HTTP. If there are any, `listen_client` serves only gRPC.
    pub listen_client_http: Vec<Url>,
    /// Additional URLs that serve metrics and health.
    pub listen_metrics: Vec<Url>,
    /// The URLs of the console, Daymark's web interface. If there are none, the console is off.
    pub listen_console: Vec<Url>,
    /// Whether users of the console may change keys and delete bookmarks (named positions from which watches resume).
    pub console_allows_writes: bool,
    /// The URLs that this member advertises to clients.
    pub advertise_client: Vec<Url>,
    /// The URLs that this member advertises to the other members.
    pub advertise_peer: Vec<Url>,
    pub socket: SocketOptions,
    /// TLS for client connections. `None`: there is no certificate, and no listener uses TLS.
    pub client_tls: Option<TlsOptions>,
    /// TLS between members. `None`: this member has no peer certificate.
    pub peer_tls: Option<PeerTlsOptions>,

    /// The members in `--initial-cluster`. They matter only at the first start.
    pub initial_cluster: Founders,
    /// How this member finds the other initial members if `--initial-cluster` does not name them. If this is set,
    /// `initial_cluster` has only this member.
    pub discovery: Option<Discovery>,
    /// Whether `--initial-cluster-state` is `new`, as opposed to `existing`.
    pub cluster_is_new: bool,
    /// The token from which the cluster id and the ids of the initial members are derived. It is
    /// `--initial-cluster-token`, or `--discovery-token` if a discovery service is used.
    pub cluster_token: String,

    /// The interval between the leader's heartbeats.
    pub heartbeat: Duration,
    /// The election timeout.
    pub election: Duration,
    /// The quota for the stored data. Above it, the member refuses writes that add data. `None`: no quota.
    pub quota_backend_bytes: Option<u64>,
    pub max_txn_ops: usize,
    pub max_request_bytes: usize,
    pub transport: TransportOptions,
    pub unsafe_no_fsync: bool,
    pub auto_compaction: AutoCompaction,
    /// The interval between progress notifications to watchers that have asked for them.
    pub watch_progress_interval: Duration,
    /// A unary request that takes longer than this is logged.
    pub warning_unary_request: Duration,
    /// The member logs a warning if it takes longer than this to apply committed writes or to serve a read. Zero: it
    /// always warns.
    pub warning_apply: Duration,
    /// The interval of the corruption check that compares all records among the members. `None`: no such check.
    pub corrupt_check_interval: Option<Duration>,
    /// The interval at which members compare the hashes of their data if the feature gate `CompactHashCheck` is
    /// enabled.
    pub compact_hash_check_interval: Duration,
    /// The maximum number of learners in the cluster.
    pub learners_max: usize,
    /// Whether membership changes that endanger the quorum are refused (`--strict-reconfig-check`).
    pub strict_changes: bool,
    /// Whether this member removes all other members from the cluster when it starts. It keeps its data.
    pub force_new_cluster: bool,
    /// Whether etcd's data in the data directory is converted, instead of refused.
    pub takes_over: bool,
    /// Whether a take-over may leave the keys of etcd's v2 API behind.
    pub discards_v2_keys: bool,
    /// The state of etcd's feature gates (`--feature-gates`).
    pub gates: FeatureGates,

    /// Which kind of authentication token the member issues, simple or JWT, and the options for that kind.
    pub auth_token: TokenSpec,
    /// How long a simple token stays valid after its last use.
    pub auth_token_ttl: Duration,
    /// The bcrypt cost factor for hashing passwords.
    pub bcrypt_cost: u32,
    /// The password with which a new cluster enables authentication.
    pub root_password: Option<RootPassword>,

    /// The origins whose web pages may call the HTTP endpoints. Empty: all origins.
    pub cors: Vec<String>,
    /// The names that the `Host` header of a request without TLS may have. Empty: all names.
    pub host_whitelist: Vec<String>,
    /// Whether the gRPC gateway is on. The gateway serves the API as JSON over HTTP.
    pub gateway: bool,

    pub log: LogOptions,
    /// Whether the metrics include the duration of calls by gRPC method (`--metrics=extensive`).
    pub metrics_extensive: bool,
    pub tracing: traces::Tracing,

    /// How much memory the member should use, mostly for caches. 0: derive the amount from the machine's memory.
    pub memory_budget_bytes: u64,
    /// The number of cores to size threads for, instead of the detected one.
    pub cores: Option<NonZeroUsize>,
    /// The number of threads that serve client connections. 0: one less than there are cores, at most four.
    pub net_threads: usize,
    /// The pause between two passes of the scrub; zero: there is no scrub.
    pub scrub_interval: Duration,
    /// Whether the first net thread also runs Raft, and whether busy net threads change their scheduling policy.
    pub shares_core: bool,
    /// Whether stores get an index of their keys in memory.
    pub has_key_index: bool,
    pub tenants: TenantFlags,
}

/// How clients reach tenants.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TenantFlags {
    /// The domains of `--daymark-tenant-domain`: in lower case, and without dots at the ends.
    pub domains: Vec<String>,
    /// `--daymark-kamaji`.
    pub kamaji: bool,
    /// `--daymark-proxy-names`.
    pub proxy_names: Vec<String>,
}

/// How much history automatic compaction keeps (`--auto-compaction-mode` and `--auto-compaction-retention`).
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum AutoCompaction {
    /// Do not compact automatically.
    Off,
    /// Keep the history of this much time.
    Periodic(Duration),
    /// Keep this many revisions.
    Revision(i64),
}

impl Config {
    /// Parses and checks the settings. Returns the configuration, and warnings that the caller logs once logging is set
    /// up. An error says what is wrong and how to fix it.
    pub fn from_given(given: &RawSettings) -> Result<(Self, Vec<String>), String> {
        let (config, warnings) = Self::parse(given)?;
        let without_effect = given.changed().filter_map(|flag| match flag.handling {
            Handling::Accepted(why) => Some(format!("flag --{} has no effect: {why}", flag.name)),
            _ => None,
        });
        Ok((config, without_effect.chain(warnings).collect()))
    }

    /// Like [`Config::from_given`], for a caller that itself lists the flags without effect.
    pub fn parse(given: &RawSettings) -> Result<(Self, Vec<String>), String> {
        let mut warnings = refuse_and_warn(given)?;
        // The order of the checks is that of etcd, so that both report the same one of two mistakes.
        let log = LogOptions::from_given(given, &mut warnings)?;
        let name = given.text("name").to_owned();
        let gates = feature_gates(given)?;
        gates.check()?;
        warnings.extend(gates.warnings());
        let advertise_peer = advertised(given, "initial-advertise-peer-urls")?;
        let discovery = Discovery::from_given(given)?;
        let initial_cluster = match &discovery {
            Some(_) => vec![(name.clone(), advertise_peer.clone())],
            None => initial_cluster(given, &name, &advertise_peer)?,
        };
        let (heartbeat, election) = raft_times(given)?;
        let max_request_bytes = max_request_bytes(given, &mut warnings)?;
        let data_dir = match given.text("data-dir") {
            "" => PathBuf::from(format!("{name}.etcd")),
            directory => PathBuf::from(directory),
        };
        let listen_client = listen_urls(given, "listen-client-urls")?;
        let listen_client_http = listen_urls(given, "listen-client-http-urls")?;
        let listen_metrics = listen_urls(given, "listen-metrics-urls")?;
        check_listeners(&listen_client, &listen_client_http)?;
        let for_clients: Vec<_> = listen_client.iter().chain(&listen_client_http).collect();
        let client_tls = tls::client_tls(given, &for_clients, &data_dir, &mut warnings)?;
        if client_tls.is_none() && listen_metrics.iter().any(|url| url.scheme.is_secure()) {
            return Err("client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url".into());
        }
        let listen_console = listen_urls(given, "listen-console-urls")?;
        if client_tls.is_none() && listen_console.iter().any(|url| url.scheme.is_secure()) {
            return Err("--listen-console-urls with https needs a certificate; add --cert-file and --key-file".into());
        }
        let needs_certificates = client_tls.as_ref().is_some_and(|tls| tls.trusted_ca.is_some());
        warn_of_open_console(&listen_console, needs_certificates, &mut warnings);
        let console_allows_writes = truth(given, "console-allow-writes");
        if console_allows_writes && listen_console.is_empty() {
            warnings.push("--console-allow-writes has no effect without --listen-console-urls".into());
        }
        let listen_peer = listen_urls(given, "listen-peer-urls")?;
        for (flag, urls) in [
            ("listen-client-urls", &listen_client),
            ("listen-client-http-urls", &listen_client_http),
            ("listen-metrics-urls", &listen_metrics),
            ("listen-console-urls", &listen_console),
            ("listen-peer-urls", &listen_peer),
        ] {
            warn_of_missing_hosts(flag, urls, &mut warnings);
        }
        let for_peers: Vec<_> = listen_peer.iter().collect();
        let peer_tls = tls::peer_tls(given, &for_peers, &data_dir, &mut warnings)?;
        let proxy_names = tls::proxy_names(given, client_tls.as_ref(), &mut warnings)?;
        let config = Self {
            root_password: RootPassword::from_given(given, &data_dir, &mut warnings)?,
            data_dir,
            wal_dir: Some(given.text("wal-dir")).filter(|dir| !dir.is_empty()).map(PathBuf::from),
            listen_client,
            listen_client_http,
            listen_peer,
            peer_tls,
            listen_metrics,
            listen_console,
            console_allows_writes,
            client_tls,
            advertise_client: advertise_client(given, &mut warnings)?,
            advertise_peer,
            socket: SocketOptions { reuse_port: truth(given, "socket-reuse-port") },
            initial_cluster,
            cluster_is_new: given.text("initial-cluster-state") == "new",
            cluster_token: match &discovery {
                Some(Discovery::Service(service)) => service.token.clone(),
                Some(Discovery::Dns(_)) | None => given.text("initial-cluster-token").to_owned(),
            },
            discovery,
            heartbeat,
            election,
            quota_backend_bytes: quota(given)?,
            max_txn_ops: number(given, "max-txn-ops")? as usize,
            max_request_bytes,
            transport: transport(given, max_request_bytes)?,
            unsafe_no_fsync: truth(given, "unsafe-no-fsync"),
            auto_compaction: auto_compaction(given)?,
            watch_progress_interval: match duration(given, "watch-progress-notify-interval") {
                Duration::ZERO => WATCH_PROGRESS_INTERVAL,
                interval => interval.max(WATCH_PROGRESS_INTERVAL_MIN),
            },
            warning_unary_request: match duration(given, "warning-unary-request-duration") {
                // As in etcd, zero means the default.
                Duration::ZERO => WARNING_UNARY_REQUEST,
                duration => duration,
            },
            warning_apply: duration(given, "warning-apply-duration"),
            corrupt_check_interval: Some(duration(given, "corrupt-check-time")).filter(|interval| !interval.is_zero()),
            compact_hash_check_interval: compact_hash_check_interval(given)?,
            learners_max: usize::try_from(signed(given, "max-learners")?).unwrap_or(0),
            strict_changes: truth(given, "strict-reconfig-check"),
            takes_over: truth(given, "daymark-take-over"),
            discards_v2_keys: truth(given, "daymark-discard-v2-keys"),
            force_new_cluster: truth(given, "force-new-cluster"),
            gates,
            auth_token: auth_token(given)?,
            auth_token_ttl: Duration::from_secs(number(given, "auth-token-ttl")?),
            bcrypt_cost: bcrypt_cost(given, &mut warnings)?,
            cors: values::parse_origins(given.text("cors"))?,
            host_whitelist: list_or_all(given.text("host-whitelist")),
            gateway: truth(given, "enable-grpc-gateway"),
            log,
            metrics_extensive: given.text("metrics") == "extensive",
            tracing: traces::Tracing::from_given(given)?,
            memory_budget_bytes: number(given, "daymark-memory-budget-bytes")?,
            cores: NonZeroUsize::new(number(given, "daymark-cores")? as usize),
            net_threads: number(given, "daymark-net-threads")?.min(limits::NET_THREADS_MAX as u64) as usize,
            scrub_interval: duration(given, "daymark-scrub-interval"),
            has_key_index: truth(given, "daymark-key-index"),
            shares_core: truth(given, "daymark-share-core"),
            tenants: TenantFlags { domains: domains(given)?, kamaji: truth(given, "daymark-kamaji"), proxy_names },
            name,
        };
        Ok((config, warnings))
    }
}

impl Config {
    /// Whether a listener for clients, metrics or the console needs TLS.
    pub fn needs_tls(&self) -> bool {
        let all = [&self.listen_client, &self.listen_client_http, &self.listen_metrics, &self.listen_console];
        all.into_iter().flatten().any(|url| url.scheme.is_secure())
    }

    /// The directories that the member writes to. They may be on different volumes.
    pub fn written_directories(&self) -> Vec<PathBuf> {
        std::iter::once(&self.data_dir).chain(&self.wal_dir).cloned().collect()
    }
}

/// Fails if an unsupported setting is given. Returns warnings about settings that look mistyped.
fn refuse_and_warn(given: &RawSettings) -> Result<Vec<String>, String> {
    let mut warnings = Vec::new();
    for flag in given.changed() {
        match flag.handling {
            Handling::Used | Handling::Gate(_) | Handling::Silent | Handling::Accepted(_) => {}
            Handling::Refused(remedy) => return Err(format!("--{} is not served: {remedy}", flag.name)),
        }
    }
    let metrics = given.text("metrics");
    if !["basic", "extensive", ""].contains(&metrics) {
        warnings.push(format!("--metrics {metrics:?} counts as basic: choose basic or extensive"));
    }
    // The warning does not contain the value, which may be a password.
    warnings.extend(given.strays().map(|(name, stray)| format!("--{name}: {stray}")));
    Ok(warnings)
}

/// Parses `--auth-token`. For JWT, this reads the key files.
fn auth_token(given: &RawSettings) -> Result<TokenSpec, String> {
    let text = given.text("auth-token");
    text.parse().map_err(|error| format!("invalid value {text:?} for flag -auth-token: {error}"))
}

/// As in etcd, a cost out of bounds is replaced.
fn bcrypt_cost(given: &RawSettings, warnings: &mut Vec<String>) -> Result<u32, String> {
    let cost = number(given, "bcrypt-cost")?;
    let effective = password::effective_cost(u32::try_from(cost).unwrap_or(u32::MAX));
    if u64::from(effective) != cost {
        warnings.push(format!("--bcrypt-cost {cost} is out of bounds: {effective} is used"));
    }
    Ok(effective)
}

/// The value of a boolean setting.
fn truth(given: &RawSettings, flag: &str) -> bool {
    parse_bool(given.text(flag)).unwrap_or_default()
}

fn number(given: &RawSettings, flag: &str) -> Result<u64, String> {
    parse_unsigned(given.text(flag)).map_err(|error| format!("--{flag}: {error:?}"))
}

fn domains(given: &RawSettings) -> Result<Vec<String>, String> {
    let domain = |text: &str| match text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)) {
        true => Ok(text.trim_matches('.').to_ascii_lowercase()),
        false => Err(format!("--daymark-tenant-domain: {text:?} is no domain: write one as in tenants.example.com")),
    };
    given.text("daymark-tenant-domain").split(',').map(str::trim).filter(|text| !text.is_empty()).map(domain).collect()
}

fn signed(given: &RawSettings, flag: &str) -> Result<i64, String> {
    parse_signed(given.text(flag)).map_err(|error| format!("--{flag}: {error:?}"))
}

fn duration(given: &RawSettings, flag: &str) -> Duration {
    parse_duration(given.text(flag)).unwrap_or_default()
}

/// Combines `--feature-gates` with the `experimental-` flags that switched the same features until etcd 3.6.
fn feature_gates(given: &RawSettings) -> Result<FeatureGates, String> {
    let mut gates = String::new();
    for flag in table::all().filter(|flag| given.has(flag.name)) {
        if let Handling::Gate(gate) = flag.handling {
            gates += &format!("{gate}={},", truth(given, flag.name));
        }
    }
    // The last value of a gate counts.
    FeatureGates::parse(&(gates + given.text("feature-gates")))
}

/// Splits a comma-separated list. Returns an empty list, which allows everything, if an item is `*`.
fn list_or_all(text: &str) -> Vec<String> {
    let items: Vec<String> =
        text.split(',').map(str::trim).filter(|item| !item.is_empty()).map(str::to_owned).collect();
    if items.iter().any(|item| item == "*") { Vec::new() } else { items }
}

fn urls(given: &RawSettings, flag: &str) -> Result<Vec<Url>, String> {
    if given.text(flag).is_empty() {
        return Ok(Vec::new());
    }
    parse_urls(given.text(flag)).map_err(|error| format!("invalid --{flag}: {error}"))
}

/// One address cannot be both a listener for gRPC and one for HTTP.
fn check_listeners(client: &[Url], http: &[Url]) -> Result<(), String> {
    match http.iter().find(|url| client.iter().any(|other| other.address == url.address)) {
        Some(url) => {
            Err(format!("cannot bind both --listen-client-urls and --listen-client-http-urls on the same url {url}"))
        }
        None => Ok(()),
    }
}

/// URLs to listen on. An empty text means none.
fn listen_urls(given: &RawSettings, flag: &str) -> Result<Vec<Url>, String> {
    if given.text(flag).is_empty() {
        return Ok(Vec::new());
    }
    let urls = urls(given, flag)?;
    for url in &urls {
        let bindable = |host: &str| host == "localhost" || host.is_empty() || host.parse::<std::net::IpAddr>().is_ok();
        if url.host_and_port().is_some_and(|(host, _)| !bindable(host)) {
            return Err(format!("--{flag}: expected IP in URL for binding ({url})"));
        }
    }
    Ok(urls)
}

/// Warns of a console without TLS that may expose keys to more people than the client ports do.
fn warn_of_open_console(urls: &[Url], needs_certificates: bool, warnings: &mut Vec<String>) {
    let is_local = |host: &str| host == "localhost" || host.parse().is_ok_and(|ip: std::net::IpAddr| ip.is_loopback());
    for url in urls.iter().filter(|url| !url.scheme.is_secure()) {
        if needs_certificates || url.host_and_port().is_some_and(|(host, _)| !is_local(host)) {
            warnings.push(format!(
                "--listen-console-urls: {url} has no TLS and asks for no certificate: unless users are enabled, \
                 whoever reaches it can read all keys"
            ));
        }
    }
}

/// A URL without a host may come from an empty shell variable. It means all addresses; etcd refuses it.
fn warn_of_missing_hosts(flag: &str, urls: &[Url], warnings: &mut Vec<String>) {
    for url in urls.iter().filter(|url| url.host_and_port().is_some_and(|(host, _)| host.is_empty())) {
        warnings.push(format!(
            "--{flag}: {url} has no host, so the member listens on all addresses: write 0.0.0.0 if that is meant"
        ));
    }
}

/// URLs to advertise. Each needs a host.
fn advertised(given: &RawSettings, flag: &str) -> Result<Vec<Url>, String> {
    let urls = urls(given, flag)?;
    match urls.iter().find(|url| url.host_and_port().is_some_and(|(host, _)| host.is_empty())) {
        Some(url) => {
            Err(format!("--{flag} {:?} must be \"host:port\" (unexpected empty host ({url}))", given.text(flag)))
        }
        None => Ok(urls),
    }
}

fn compact_hash_check_interval(given: &RawSettings) -> Result<Duration, String> {
    match duration(given, "compact-hash-check-time") {
        Duration::ZERO => {
            let text = given.text("compact-hash-check-time");
            Err(format!("--compact-hash-check-time must be >0 (set to {text})"))
        }
        interval => Ok(interval),
    }
}

fn advertise_client(given: &RawSettings, warnings: &mut Vec<String>) -> Result<Vec<Url>, String> {
    // As in etcd, a file may leave it out.
    let named = given.source() == Source::File || given.has("advertise-client-urls");
    if given.has("listen-client-urls") && !named {
        return Err("--advertise-client-urls is required when --listen-client-urls is set explicitly".into());
    }
    let urls = advertised(given, "advertise-client-urls")?;
    for url in urls.iter().filter(|url| url.host_and_port().is_some_and(|(host, _)| host == "0.0.0.0")) {
        warnings.push(format!("--advertise-client-urls: {url} is no address that clients on other machines can use"));
    }
    let is_everywhere = |url: &Url| matches!(url.host_and_port(), Some(("" | "0.0.0.0" | "::", _)));
    if !given.has("advertise-client-urls") && listen_urls(given, "listen-client-urls")?.iter().any(is_everywhere) {
        let default = given.text("advertise-client-urls");
        warnings.push(format!(
            "advertise-client-urls is not set: clients are told {default}, where each finds only its own machine; set it"
        ));
    }
    Ok(urls)
}

/// Parses `--initial-cluster`. Without the flag, this member is the only one. As in etcd, the list is empty if
/// `--discovery-srv-name` is given without `--discovery-srv`, so that the start fails instead of creating a cluster of
/// one member.
fn initial_cluster(given: &RawSettings, name: &str, advertised: &[Url]) -> Result<Founders, String> {
    if !given.has("initial-cluster") {
        if given.source() == Source::CommandLine && !given.text("discovery-srv-name").is_empty() {
            return Ok(Vec::new());
        }
        return Ok(vec![(name.to_owned(), advertised.to_vec())]);
    }
    let text = given.text("initial-cluster");
    values::parse_founders(text).map_err(|error| {
        let stray = values::stray(text.trim()).map_or_else(String::new, |stray| format!("; {stray}"));
        format!("invalid --initial-cluster: {error}{stray}")
    })
}

/// Returns the heartbeat interval and the election timeout.
fn raft_times(given: &RawSettings) -> Result<(Duration, Duration), String> {
    let heartbeat = number(given, "heartbeat-interval")?;
    let election = number(given, "election-timeout")?;
    if heartbeat == 0 || election == 0 {
        return Err("--heartbeat-interval and --election-timeout must be greater than 0 (ms)".into());
    }
    if heartbeat.saturating_mul(5) > election {
        return Err(format!(
            "--election-timeout[{election}ms] should be at least as 5 times as --heartbeat-interval[{heartbeat}ms]"
        ));
    }
    if election > 50_000 {
        return Err(format!("--election-timeout[{election}ms] is too long, and should be set less than 50000ms"));
    }
    Ok((Duration::from_millis(heartbeat), Duration::from_millis(election)))
}

fn quota(given: &RawSettings) -> Result<Option<u64>, String> {
    Ok(match signed(given, "quota-backend-bytes")? {
        0 => Some(QUOTA_BYTES),
        bytes => u64::try_from(bytes).ok(),
    })
}

/// Returns `--max-request-bytes`, capped at what fits into a log entry. Warns above the recommended size, because such
/// requests slow down a cluster.
fn max_request_bytes(given: &RawSettings, warnings: &mut Vec<String>) -> Result<usize, String> {
    let wanted = number(given, "max-request-bytes")?;
    let bytes = wanted.min(REQUEST_BYTES_MAX as u64);
    if bytes < wanted {
        warnings.push(format!("--max-request-bytes {wanted} is more than a log entry takes: {bytes} (30 MiB) is used"));
    }
    let recommended = REQUEST_BYTES_RECOMMENDED;
    if bytes > recommended as u64 {
        warnings.push(format!(
            "exceeded recommended request limit: --max-request-bytes={bytes}, recommended at most {recommended} (10 MiB)"
        ));
    }
    Ok(bytes as usize)
}

fn transport(given: &RawSettings, max_request_bytes: usize) -> Result<TransportOptions, String> {
    let streams = match number(given, "max-concurrent-streams")? {
        // In gRPC, 0 means no limit.
        0 => u64::MAX,
        streams => streams,
    };
    let (interval, timeout) = (duration(given, "grpc-keepalive-interval"), duration(given, "grpc-keepalive-timeout"));
    // As in etcd, both take their defaults if one of them is zero.
    let (keepalive_interval, keepalive_timeout) = match interval.is_zero() || timeout.is_zero() {
        true => (KEEPALIVE_INTERVAL_DEFAULT, KEEPALIVE_TIMEOUT_DEFAULT),
        false => (interval, timeout),
    };
    Ok(TransportOptions {
        max_concurrent_streams: streams.min(u64::from(STREAMS_PER_CONNECTION_MAX)) as u32,
        message_bytes_max: max_request_bytes.saturating_add(limits::MESSAGE_OVERHEAD_BYTES),
        keepalive_interval,
        keepalive_timeout,
        keepalive_min_time: duration(given, "grpc-keepalive-min-time"),
    })
}

/// A plain number means hours or revisions, depending on the mode. Anything else is a duration; as in etcd,
/// the mode `revision` takes its nanoseconds.
fn auto_compaction(given: &RawSettings) -> Result<AutoCompaction, String> {
    let revisions = match given.text("auto-compaction-mode") {
        "revision" => true,
        "periodic" => false,
        "" => return Err("undefined auto-compaction-mode; set --auto-compaction-mode to periodic or revision".into()),
        other => return Err(format!("unknown auto-compaction-mode {other:?}; set it to periodic or revision")),
    };
    let text = given.text("auto-compaction-retention");
    let time = match text.parse::<u32>() {
        Ok(count) if revisions => return Ok(revisions_or_off(i64::from(count))),
        Ok(hours) => Some(Duration::from_secs(u64::from(hours) * 3600)),
        // As in etcd, an empty value means 0.
        Err(_) if text.is_empty() => Some(Duration::ZERO),
        Err(_) => parse_duration(text),
    };
    match time {
        Some(Duration::ZERO) => Ok(AutoCompaction::Off),
        Some(time) if revisions => Ok(revisions_or_off(i64::try_from(time.as_nanos()).unwrap_or(i64::MAX))),
        Some(time) => Ok(AutoCompaction::Periodic(time)),
        None => Err(format!("--auto-compaction-retention: neither a number nor a duration: {text:?}")),
    }
}

fn revisions_or_off(count: i64) -> AutoCompaction {
    if count == 0 { AutoCompaction::Off } else { AutoCompaction::Revision(count) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(line: &str) -> Result<(Config, Vec<String>), String> {
        match flags::parse(line.split_whitespace().map(str::to_owned)) {
            Ok(flags::Parsed::Start(given)) => Config::from_given(&given),
            Err(flags::ParseError::Flag(error)) => Err(error),
            other => panic!("{line}: {other:?}"),
        }
    }

    #[test]
    fn defaults_are_etcds() {
        let (config, warnings) = config("").expect("defaults");
        assert!(warnings.is_empty(), "{warnings:?}");
        assert_eq!(config.data_dir, PathBuf::from("default.etcd"));
        assert_eq!(config.listen_client[0].to_string(), "http://localhost:2379");
        assert_eq!(config.transport.message_bytes_max, 2_097_152);
        assert_eq!(config.quota_backend_bytes, Some(2 << 30));
        assert_eq!(config.watch_progress_interval, Duration::from_secs(600));
        assert_eq!(config.election, Duration::from_secs(1));
        assert_eq!(config.auto_compaction, AutoCompaction::Off);
        assert!(config.cluster_is_new);
        assert_eq!(config.initial_cluster[0].0, "default");
    }

    #[test]
    fn the_cluster_follows_the_name_unless_it_is_given() {
        let (config, _) = config("--name a --initial-advertise-peer-urls http://h:1").expect("named");
        assert_eq!(config.initial_cluster[0].0, "a");
        assert_eq!(config.initial_cluster[0].1[0].to_string(), "http://h:1");
    }

    #[test]
    fn with_discovery_a_member_knows_only_itself() {
        let line = "--name a --discovery-token t --discovery-endpoints h:1 --initial-cluster-token ignored";
        let (config, warnings) = config(line).expect("discovery");
        assert!(warnings.is_empty(), "{warnings:?}");
        assert!(config.discovery.is_some());
        assert_eq!((config.initial_cluster.len(), &*config.initial_cluster[0].0), (1, "a"));
        assert_eq!(config.cluster_token, "t", "as in etcd");
        let (config, _) = self::config("--discovery-srv example.org --initial-cluster-token t").expect("discovery");
        assert_eq!((config.initial_cluster.len(), &*config.cluster_token), (1, "t"));
        let (config, _) = self::config("--discovery-srv-name blue").expect("without a domain");
        assert!(config.discovery.is_none() && config.initial_cluster.is_empty());
    }

    #[test]
    fn a_comma_too_many_adds_no_member() {
        for cluster in ["a=http://h:1,b=http://h:2,", ",a=http://h:1,,b=http://h:2"] {
            let (config, _) = config(&format!("--initial-cluster {cluster}")).expect(cluster);
            let names: Vec<_> = config.initial_cluster.iter().map(|(name, _)| name.as_str()).collect();
            assert_eq!(names, ["a", "b"], "{cluster}");
        }
    }

    #[test]
    fn a_console_that_others_reach_causes_a_warning() {
        for (url, count) in [("http://127.0.0.1:1", 0), ("http://[::1]:1", 0), ("http://0.0.0.0:1", 1)] {
            let (_, warnings) = config(&format!("--listen-console-urls {url}")).expect("accepted");
            assert_eq!(warnings.iter().filter(|line| line.contains("can read all keys")).count(), count, "{url}");
        }
    }

    #[test]
    fn contradictions_are_refused_in_etcds_words() {
        for (line, words) in [
            ("--listen-client-urls http://0.0.0.0:2379", "--advertise-client-urls is required"),
            ("--listen-peer-urls http://host.example:1", "expected IP in URL for binding"),
            ("--listen-peer-urls http://localhost:1/x", "must not contain a path"),
            ("--listen-metrics-urls https://localhost:1", "must be provided for metrics secure url"),
            ("--listen-console-urls https://localhost:1", "add --cert-file and --key-file"),
            ("--listen-peer-urls https://localhost:1", "must be provided for peer url"),
            ("--election-timeout 400", "at least as 5 times"),
            ("--election-timeout 60000", "is too long"),
            ("--heartbeat-interval 0", "must be greater than 0"),
            ("--initial-cluster http://localhost:9", "not of the form name=url"),
            ("--initial-cluster \"a=http://localhost:9\"", "the quotes are part of the value"),
            ("--discovery-token t", "both --discovery-token and --discovery-endpoints must be set"),
            ("--feature-gates Nonsense=true", "unrecognized feature gate: Nonsense"),
            ("--feature-gates AllBeta", "missing bool value"),
            ("--feature-gates LeaseCheckpointPersist=true", "requires enabling feature gate LeaseCheckpoint"),
            ("--auth-token jwt,pub-key=x", "for flag -auth-token"),
            ("--auth-token sandwich", "is no kind of token"),
            ("--advertise-client-urls http://:1", "unexpected empty host"),
            ("--compact-hash-check-time 0s", "--compact-hash-check-time must be >0 (set to 0s)"),
            ("--auto-compaction-mode never", "unknown auto-compaction-mode \"never\""),
            ("--logger x", "unknown logger option"),
            ("--log-level loud", "unrecognized level"),
            ("--auto-compaction-retention soon", "neither a number nor a duration"),
            ("--auto-compaction-mode revision --auto-compaction-retention -5", "neither a number nor a duration"),
            ("--peer-cert-file x", "must both be present or both absent"),
            ("--peer-cert-file x --peer-key-file y", "add --peer-trusted-ca-file"),
        ] {
            let error = config(line).expect_err(line);
            assert!(error.contains(words), "{line}: {error}");
        }
    }

    #[test]
    fn retention_is_hours_a_duration_or_revisions() {
        let retention = |line: &str| config(line).expect(line).0.auto_compaction;
        assert_eq!(retention("--auto-compaction-retention 2"), AutoCompaction::Periodic(Duration::from_secs(7200)));
        assert_eq!(retention("--auto-compaction-retention 5m"), AutoCompaction::Periodic(Duration::from_secs(300)));
        for mode in ["periodic", "revision"] {
            let line = format!("--auto-compaction-mode {mode} --auto-compaction-retention=");
            assert_eq!(retention(&line), AutoCompaction::Off, "{mode}");
        }
        let revisions =
            |text: &str| retention(&format!("--auto-compaction-mode revision --auto-compaction-retention {text}"));
        assert_eq!(revisions("1000"), AutoCompaction::Revision(1000));
        assert_eq!(revisions("0"), AutoCompaction::Off);
        assert_eq!(revisions("5us"), AutoCompaction::Revision(5000), "nanoseconds, as etcd takes them");
    }

    #[test]
    fn a_changed_setting_without_effect_causes_a_warning() {
        let (_, warnings) = config("--snapshot-count 10000 --max-wals 7 --v=3").expect("accepted");
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        assert!(warnings[0].contains("--max-wals has no effect"));
    }

    #[test]
    fn the_downgrade_check_time_is_checked_but_not_kept() {
        let (changed, warnings) = config("--downgrade-check-time 7s").expect("accepted");
        assert!(warnings.len() == 1 && warnings[0].contains("--downgrade-check-time has no effect"), "{warnings:?}");
        assert_eq!(format!("{changed:?}"), format!("{:?}", config("").expect("defaults").0));
        assert!(config("--downgrade-check-time soon").is_err());
    }

    /// An empty list would enable all suites of TLS 1.2.
    #[test]
    fn a_list_of_only_tls_1_3_suites_is_kept() {
        let line = "--cert-file a.pem --key-file a.key --cipher-suites TLS_AES_128_GCM_SHA256";
        let tls = config(line).expect("accepted").0.client_tls.expect("a certificate");
        assert_eq!(tls.cipher_suites, ["TLS_AES_128_GCM_SHA256"]);
        assert!(config(&format!("{line} --tls-max-version TLS1.2")).is_err());
    }

    #[test]
    fn a_misleading_value_causes_a_warning() {
        for (line, words) in [
            ("--metrics Extensive", "--metrics \"Extensive\" counts as basic"),
            ("--data-dir \"/srv/etcd\"", "--data-dir: the quotes are part of the value"),
            ("--discovery-password 's3cret'", "--discovery-password: the quotes"),
        ] {
            let Ok(flags::Parsed::Start(given)) = flags::parse(line.split(' ').map(str::to_owned)) else {
                panic!("{line}")
            };
            let warnings = refuse_and_warn(&given).expect("etcd takes it");
            assert!(warnings.len() == 1 && warnings[0].starts_with(words), "{warnings:?}");
        }
    }

    #[test]
    fn an_unusable_advertised_address_causes_a_warning() {
        let line = "--listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://0.0.0.0:2379";
        let (config, warnings) = config(line).expect("etcd starts with it");
        assert_eq!(config.advertise_client[0].to_string(), "http://0.0.0.0:2379");
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        assert!(warnings[0].starts_with("--advertise-client-urls: http://0.0.0.0:2379 "), "{warnings:?}");
        for listen in ["http://0.0.0.0:2379", "http://[::]:2379"] {
            let (given, _) = file::parse(&format!("listen-client-urls: \"{listen}\"\n")).expect("well formed");
            let (config, warnings) = Config::from_given(&given).expect("etcd starts with it");
            assert_eq!(config.advertise_client[0].to_string(), "http://localhost:2379");
            assert_eq!(warnings.len(), 1, "{warnings:?}");
            assert!(warnings[0].starts_with("advertise-client-urls is not set: "), "{warnings:?}");
        }
    }

    #[test]
    fn a_listener_without_a_host_causes_a_warning() {
        let (config, warnings) = config("--listen-metrics-urls http://:1").expect("accepted");
        assert_eq!(config.listen_metrics[0].host_and_port(), Some(("", 1)));
        assert!(warnings.len() == 1 && warnings[0].contains("http://:1 has no host"), "{warnings:?}");
    }

    /// The last command of a full command batch may be a request of the largest size.
    #[test]
    fn the_largest_request_fits_into_a_log_entry() {
        let fullest = limits::COMMAND_BATCH_BYTES_MAX + REQUEST_BYTES_MAX + 64 * 1024;
        assert!(fullest <= daymark_raft::limits::BATCH_BYTES_MAX);
        let (config, warnings) = config("--max-request-bytes 31457280").expect("allowed");
        assert_eq!(config.max_request_bytes, 30 << 20);
        assert!(warnings[0].starts_with("exceeded recommended request limit"), "{warnings:?}");
        assert!(self::config("--max-request-bytes 10485760").expect("allowed").1.is_empty());
        let (config, warnings) = self::config("--max-request-bytes 33554432").expect("etcd starts with it");
        assert_eq!(config.max_request_bytes, 30 << 20);
        assert!(warnings[0].ends_with("31457280 (30 MiB) is used"), "{warnings:?}");
    }

    #[test]
    fn the_member_writes_to_a_separate_log_directory() {
        let written = |line: &str| config(line).expect("directories").0.written_directories();
        assert_eq!(written("--data-dir d"), [PathBuf::from("d")]);
        assert_eq!(written("--data-dir d --wal-dir w"), ["d", "w"].map(PathBuf::from));
    }

    #[test]
    fn values_are_bounded() {
        let (config, _) = config("--watch-progress-notify-interval 1ms --quota-backend-bytes -1").expect("bounded");
        assert_eq!(config.watch_progress_interval, Duration::from_millis(100));
        assert_eq!(config.quota_backend_bytes, None);
        assert_eq!(config.transport.max_concurrent_streams, STREAMS_PER_CONNECTION_MAX);
    }

    #[test]
    fn zero_streams_or_times_of_pings_are_etcds_defaults() {
        let transport = |line: &str| config(line).expect(line).0.transport;
        assert_eq!(transport("--max-concurrent-streams 7").max_concurrent_streams, 7);
        assert_eq!(transport("--max-concurrent-streams 0").max_concurrent_streams, STREAMS_PER_CONNECTION_MAX);
        for (interval, timeout, expected) in
            [("9s", "5s", (9, 5)), ("0s", "5s", (7200, 20)), ("9s", "0s", (7200, 20)), ("9s", "-1s", (7200, 20))]
        {
            let line = format!("--grpc-keepalive-interval={interval} --grpc-keepalive-timeout={timeout}");
            let options = transport(&line);
            assert_eq!((options.keepalive_interval.as_secs(), options.keepalive_timeout.as_secs()), expected, "{line}");
        }
    }

    #[test]
    fn an_old_name_counts_where_the_new_one_is_not_given() {
        let line = "--experimental-warning-unary-request-duration 7ms --experimental-corrupt-check-time 3h \
                    --experimental-compact-hash-check-time 5s";
        let (config, warnings) = config(line).expect("old names");
        assert_eq!(config.warning_unary_request, Duration::from_millis(7));
        assert_eq!(config.corrupt_check_interval, Some(Duration::from_secs(3 * 3600)));
        assert_eq!(config.compact_hash_check_interval, Duration::from_secs(5));
        assert!(warnings.is_empty(), "{warnings:?}");
    }

    #[test]
    fn old_names_count_in_a_file_as_well() {
        let text =
            "experimental-initial-corrupt-check: true\nexperimental-watch-progress-notify-interval: 5000000000\n";
        let (given, ignored) = file::parse(text).expect("well formed");
        let (config, warnings) = Config::from_given(&given).expect("old names");
        assert!(config.gates.is_enabled(gates::Gate::InitialCorruptCheck));
        assert_eq!(config.watch_progress_interval, Duration::from_secs(5));
        assert!(ignored.is_empty() && warnings.is_empty(), "{ignored:?} {warnings:?}");
    }

    #[test]
    fn an_old_flag_opens_its_gate_unless_the_gate_is_named() {
        use gates::Gate;
        for (flag, gate, name) in [
            ("compact-hash-check-enabled", Gate::CompactHashCheck, "CompactHashCheck"),
            ("enable-lease-checkpoint", Gate::LeaseCheckpoint, "LeaseCheckpoint"),
            ("initial-corrupt-check", Gate::InitialCorruptCheck, "InitialCorruptCheck"),
        ] {
            let is_open = |more: &str| {
                let (config, warnings) = config(&format!("--experimental-{flag}{more}")).expect(flag);
                assert!(!warnings.iter().any(|warning| warning.contains(flag)), "{flag}{more}: {warnings:?}");
                config.gates.is_enabled(gate)
            };
            assert!(is_open("") && !is_open("=false"), "{flag}");
            assert!(!is_open(&format!(" --feature-gates {name}=false")), "{flag}");
        }
    }
}
