//! The table of all settings of a member. Each row is a [`Flag`] and describes one setting: its name, value type,
//! default, help text and key in a configuration file. The row also says what Daymark does with the setting. The
//! parsers for flags, environment variables and files all work from this table, and so do `--help` and the manual page.
//!
//! The table has all of etcd's settings and a few of Daymark's own. The table also includes settings of older etcd
//! releases, because scripts still use them.

use super::flags::Kind::{
    self, Bool, Choice, Duration, Gates, Ignored, Level, List, Members, Retention, Signed, Text, Unsigned, Unsigned32,
    Urls, UrlsOrAny,
};

/// What a member does with a setting.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Handling {
    /// The setting has its documented effect.
    Used,
    /// The setting is an old flag that switches a feature gate on or off; the text is the name of the gate. An entry
    /// for that gate in `--feature-gates` overrides the flag.
    Gate(&'static str),
    /// The setting has no effect; the text says why. A value other than the default causes a warning.
    Accepted(&'static str),
    /// The setting has no effect and causes no warning, as in etcd.
    Silent,
    /// The setting is not supported: with a value other than the default, the member does not start. The text tells the
    /// operator what to do instead.
    Refused(&'static str),
}

/// One setting.
#[derive(Debug)]
pub struct Flag {
    /// The name of the flag, without the leading dashes.
    pub name: &'static str,
    /// The type of the value.
    pub kind: Kind,
    /// The default value, written as on the command line.
    pub default: &'static str,
    /// The description in `--help`.
    pub meaning: &'static str,
    pub handling: Handling,
    /// The key in a configuration file. A nested key is written with its parent keys first, as in
    /// `socket-options: reuse-port`. Empty if a file cannot have this setting.
    pub key: &'static str,
}

impl Flag {
    /// Whether etcd 3.7 ignores the variable and the key of this setting. An invalid value there only causes a warning.
    pub fn is_retired(&self) -> bool {
        RETIRED.iter().any(|flag| flag.name == self.name)
    }

    /// Whether the flag and the variable count even with a configuration file, and override its key.
    pub fn counts_beside_file(&self) -> bool {
        matches!(self.name, "root-password" | "root-password-file" | "daymark-take-over" | "daymark-discard-v2-keys")
    }

    /// Sets the key in a configuration file, for a setting whose key in etcd is not the name of its flag.
    const fn at(self, key: &'static str) -> Self {
        Self { key, ..self }
    }

    /// Marks a setting that a configuration file cannot have.
    const fn flag_only(self) -> Self {
        self.at("")
    }
}

/// A heading of `--help` with its flags.
pub struct Group {
    pub title: &'static str,
    pub flags: &'static [Flag],
}

const fn used(name: &'static str, kind: Kind, default: &'static str, meaning: &'static str) -> Flag {
    Flag { name, kind, default, meaning, handling: Handling::Used, key: name }
}

const fn ignored(
    name: &'static str,
    kind: Kind,
    default: &'static str,
    meaning: &'static str,
    why: &'static str,
) -> Flag {
    Flag { handling: Handling::Accepted(why), ..used(name, kind, default, meaning) }
}

const fn refused(
    name: &'static str,
    kind: Kind,
    default: &'static str,
    meaning: &'static str,
    remedy: &'static str,
) -> Flag {
    Flag { handling: Handling::Refused(remedy), ..used(name, kind, default, meaning) }
}

const fn silent(name: &'static str) -> Flag {
    Flag { handling: Handling::Silent, ..used(name, Ignored, "", "ignored, as in etcd") }.flag_only()
}

/// An `experimental-` name of etcd up to 3.6. It counts if the present name is not given.
const fn old(name: &'static str, kind: Kind, default: &'static str) -> Flag {
    used(name, kind, default, "old name of the flag without experimental-")
}

/// An old name without effect. In a configuration file it counts as an unknown key, which causes only a warning.
const fn old_ignored(name: &'static str, kind: Kind, default: &'static str, why: &'static str) -> Flag {
    ignored(name, kind, default, "old name", why).flag_only()
}

/// A flag of etcd up to 3.6 that has become a feature gate.
const fn old_gate(name: &'static str, gate: &'static str) -> Flag {
    let meaning = "opens the feature gate that it has become, unless --feature-gates names that";
    Flag { handling: Handling::Gate(gate), ..used(name, Bool, "false", meaning) }
}

const NO_BBOLT: &str = "there is no bbolt here";
const BATCHES: &str = "each batch is committed when it is applied";
const BY_BYTES: &str = "the log is kept by bytes and by what members still need";
const COMPACTION: &str = "compaction drops whole files and does not pause";
const NO_DOWNGRADE: &str = "no earlier version could read the data";
const OWN_CALL: &str = "the gateway does not connect to its own server";
const V2_DISCOVERY: &str = "etcd has removed it, too; use --discovery-endpoints and --discovery-token";
const V2_API: &str = "the v2 API is not served, so its clients fail; switch them to the v3 API";
const V2_PROXY: &str = "there is no v2 proxy";
const NO_V2_DISCOVERY: &str = "there is no v2 discovery";
const OLD_GATE: &str = "it is a feature gate now, see --feature-gates";

#[rustfmt::skip] // A table reads by its columns.
const MEMBER: &[Flag] = &[
    used   ("name", Text, "default", "name of this member, as it appears in --initial-cluster"),
    used   ("data-dir", Text, "", "path to the data directory; empty: <name>.etcd"),
    used   ("wal-dir", Text, "", "path to the write-ahead log (WAL) directory; empty: inside the data directory"),
    ignored("snapshot-count", Unsigned, "10000", "applied entries between raft snapshots", BY_BYTES),
    used   ("heartbeat-interval", Unsigned, "100", "interval between the leader's heartbeats, in milliseconds"),
    used   ("election-timeout", Unsigned, "1000", "election timeout in milliseconds; at least 5 heartbeats, at most 50000"),
    ignored("initial-election-tick-advance", Bool, "true", "shorten the first wait for an election", "one initial member starts the first election at once"),
    used   ("listen-peer-urls", Urls, "http://localhost:2380", "where to listen for other members"),
    used   ("listen-client-urls", Urls, "http://localhost:2379", "where to listen for clients (gRPC and HTTP)"),
    used   ("listen-client-http-urls", Urls, "", "separate listeners for HTTP; --listen-client-urls then serve only gRPC"),
    ignored("max-snapshots", Unsigned, "5", "snapshot files kept; gone in etcd 3.8", BY_BYTES),
    ignored("max-wals", Unsigned, "5", "log files kept", BY_BYTES),
    ignored("memory-mlock", Bool, "false", "lock pages in memory", "caches are bounded by --daymark-memory-budget-bytes instead"),
    used   ("quota-backend-bytes", Signed, "0", "size limit of the data; 0: 2 GiB, negative: none"),
    ignored("backend-bbolt-freelist-type", Text, "", "array or map", NO_BBOLT),
    ignored("backend-batch-interval", Duration, "0s", "time between commits of the backend", BATCHES),
    ignored("backend-batch-limit", Signed, "0", "operations between commits of the backend", BATCHES),
    used   ("max-txn-ops", Unsigned, "128", "maximum number of operations in a transaction"),
    used   ("max-request-bytes", Unsigned, "1572864", "maximum request size, up to 30 MiB"),
    used   ("max-concurrent-streams", Unsigned32, "4294967295", "maximum number of streams per client connection; 0 and values above 131072 mean 131072"),
    used   ("grpc-keepalive-min-time", Duration, "5s", "minimum interval between a client's pings; three early pings close the connection"),
    used   ("grpc-keepalive-interval", Duration, "2h", "idle time after which the server pings; if this or --grpc-keepalive-timeout is 0, both use their defaults"),
    used   ("grpc-keepalive-timeout", Duration, "20s", "how long the server waits for the response to a ping"),
    used   ("socket-reuse-port", Bool, "false", "set SO_REUSEPORT on listeners").at("socket-options: reuse-port"),
    used   ("socket-reuse-address", Bool, "false", "set SO_REUSEADDR on listeners; always set here, as Go does").at("socket-options: reuse-address"),
    used   ("enable-grpc-gateway", Bool, "true", "serve /v3 as JSON"),
    ignored("raft-read-timeout", Duration, "5s", "read limit of a connection between members", "it follows the election timeout").flag_only(),
    ignored("raft-write-timeout", Duration, "5s", "write limit of a connection between members", "it follows the election timeout").flag_only(),
    used   ("feature-gates", Gates, "", "features to switch on or off: Name=true,Other=false; the names are listed at the end"),
    used   ("config-file", Text, "", "read all settings from this YAML file; other flags and the environment are ignored then").flag_only(),
    used   ("version", Bool, "false", "print versions and exit").flag_only(),
];

#[rustfmt::skip] // A table reads by its columns.
const CLUSTER: &[Flag] = &[
    used   ("initial-advertise-peer-urls", Urls, "http://localhost:2380", "peer URLs that other members use"),
    used   ("initial-cluster", Members, "default=http://localhost:2380", "initial members: name=url,name=url"),
    used   ("initial-cluster-state", Choice(&["new", "existing"]), "new", "new: form a cluster; existing: join one that has added this member"),
    used   ("initial-cluster-token", Text, "etcd-cluster", "makes the cluster ID and member IDs unique to this cluster"),
    used   ("advertise-client-urls", Urls, "http://localhost:2379", "client URLs that clients use; must be given with --listen-client-urls"),
    used   ("strict-reconfig-check", Bool, "true", "refuse membership changes that endanger the quorum"),
    ignored("pre-vote", Bool, "true", "ask the others before an election", "it is always on"),
    used   ("max-learners", Signed, "1", "maximum number of learners (non-voting members)"),
    refused("discovery", Text, "", "v2 discovery, etcd up to 3.6", V2_DISCOVERY),
    used   ("discovery-endpoints", List, "", "client URLs of the discovery cluster, where the initial members find each other, comma-separated").at("discovery-config: client: endpoints"),
    used   ("discovery-token", Text, "", "identifies the new cluster during discovery; its size is in /_etcd/registry/<token>/_config/size").at("discovery-config: token"),
    used   ("discovery-dial-timeout", Duration, "2s", "timeout for connecting to the discovery cluster").at("discovery-config: client: dial-timeout"),
    used   ("discovery-request-timeout", Duration, "5s", "timeout for requests to the discovery cluster").at("discovery-config: client: request-timeout"),
    used   ("discovery-keepalive-time", Duration, "2s", "idle time after which the member pings the discovery cluster; at least 10s, as in etcd").at("discovery-config: client: keepalive-time"),
    used   ("discovery-keepalive-timeout", Duration, "6s", "how long the member waits for the response to a ping").at("discovery-config: client: keepalive-timeout"),
    used   ("discovery-insecure-transport", Bool, "true", "connect without TLS, unless an endpoint or another flag needs it").at("discovery-config: client: secure: insecure-transport"),
    used   ("discovery-insecure-skip-tls-verify", Bool, "false", "accept any certificate from the discovery cluster; for tests only").at("discovery-config: client: secure: insecure-skip-tls-verify"),
    used   ("discovery-cert", Text, "", "client certificate for the discovery cluster").at("discovery-config: client: secure: cert"),
    used   ("discovery-key", Text, "", "private key for --discovery-cert").at("discovery-config: client: secure: key"),
    used   ("discovery-cacert", Text, "", "CA bundle that verifies the discovery cluster").at("discovery-config: client: secure: cacert"),
    used   ("discovery-user", Text, "", "user in the discovery cluster, as name or name:password").at("discovery-config: client: auth: username"),
    used   ("discovery-password", Text, "", "password for --discovery-user").at("discovery-config: client: auth: password"),
    used   ("discovery-srv", Text, "", "domain whose SRV records name the first members: _etcd-server-ssl._tcp.DOMAIN, _etcd-server._tcp.DOMAIN"),
    used   ("discovery-srv-name", Text, "", "NAME in _etcd-server-NAME._tcp.DOMAIN, where a domain has several clusters"),
];

#[rustfmt::skip] // A table reads by its columns.
const SECURITY: &[Flag] = &[
    used   ("cert-file", Text, "", "certificate that this member presents to clients").at("client-transport-security: cert-file"),
    used   ("key-file", Text, "", "private key for --cert-file").at("client-transport-security: key-file"),
    used   ("client-cert-auth", Bool, "false", "require client certificates; their common names are users").at("client-transport-security: client-cert-auth"),
    ignored("client-cert-file", Text, "", "certificate for connections of the gateway", OWN_CALL).at("client-transport-security: client-cert-file"),
    ignored("client-key-file", Text, "", "key for connections of the gateway", OWN_CALL).at("client-transport-security: client-key-file"),
    used   ("client-crl-file", Text, "", "revocation list for client certificates"),
    used   ("client-cert-allowed-hostname", List, "", "allowed names in client certificates, comma-separated").at("client-transport-security: allowed-hostname"),
    used   ("trusted-ca-file", Text, "", "CA bundle that verifies client certificates; if set, each client must present one").at("client-transport-security: trusted-ca-file"),
    used   ("auto-tls", Bool, "false", "generate a self-signed certificate for client connections, in <data-dir>/fixtures/client").at("client-transport-security: auto-tls"),
    used   ("peer-cert-file", Text, "", "certificate that this member presents to other members").at("peer-transport-security: cert-file"),
    used   ("peer-key-file", Text, "", "private key for --peer-cert-file").at("peer-transport-security: key-file"),
    used   ("peer-client-cert-auth", Bool, "false", "require client certificates from peers").at("peer-transport-security: client-cert-auth"),
    used   ("peer-client-cert-file", Text, "", "certificate for connections to members").at("peer-transport-security: client-cert-file"),
    used   ("peer-client-key-file", Text, "", "key for connections to members").at("peer-transport-security: client-key-file"),
    used   ("peer-trusted-ca-file", Text, "", "CA bundle that verifies peer certificates").at("peer-transport-security: trusted-ca-file"),
    used   ("peer-cert-allowed-cn", List, "", "allowed common names of members, comma-separated").at("peer-transport-security: allowed-cn"),
    used   ("peer-cert-allowed-hostname", List, "", "allowed names of members, comma-separated").at("peer-transport-security: allowed-hostname"),
    used   ("peer-auto-tls", Bool, "false", "generate a self-signed certificate for peer connections").at("peer-transport-security: auto-tls"),
    used   ("peer-crl-file", Text, "", "revocation list for peer certificates"),
    used   ("peer-skip-client-san-verification", Bool, "false", "do not check the names in members' certificates").at("peer-transport-security: skip-client-san-verification"),
    used   ("self-signed-cert-validity", Unsigned, "1", "validity of self-signed certificates, in years"),
    used   ("cipher-suites", List, "", "IANA names of the allowed TLS 1.2 cipher suites, comma-separated"),
    used   ("tls-min-version", Text, "TLS1.2", "minimum TLS version: TLS1.2 or TLS1.3"),
    used   ("tls-max-version", Text, "", "maximum TLS version: TLS1.2 or TLS1.3; empty: TLS1.3"),
    used   ("cors", UrlsOrAny, "*", "origins whose web pages may call the server, comma-separated"),
    used   ("host-whitelist", Text, "*", "allowed Host headers in HTTP requests without TLS, comma-separated"),
];

#[rustfmt::skip] // A table reads by its columns.
const AUTH: &[Flag] = &[
    used   ("auth-token", Text, "simple", "token type: simple, or jwt with sign-method=, pub-key=, priv-key=, ttl=; empty: no logins with a password"),
    used   ("bcrypt-cost", Unsigned, "10", "cost of hashing a password, 4 to 31"),
    used   ("auth-token-ttl", Unsigned, "300", "lifetime of a simple token in seconds, from its last use"),
    used   ("root-password", Text, "", "a store that never had keys or users gets the user root with this password, and enables authentication; prefer the variable to the flag"),
    used   ("root-password-file", Text, "", "file that contains the password for --root-password"),
];

#[rustfmt::skip] // A table reads by its columns.
const OBSERVATION: &[Flag] = &[
    used   ("logger", Text, "zap", "zap; capnslog is treated as zap"),
    used   ("log-outputs", List, "default", "default, stdout, stderr or file paths, comma-separated"),
    used   ("log-level", Level, "info", "debug, info, warn, error, panic or fatal"),
    used   ("log-format", Text, "json", "json or console"),
    used   ("enable-log-rotation", Bool, "false", "rotate the log file when it is large; needs one file in --log-outputs"),
    used   ("log-rotation-config-json", Text, LOG_ROTATION, "maximum size in MB, age in days, and number of old log files"),
    used   ("warning-unary-request-duration", Duration, "300ms", "log a warning if a request takes longer than this"),
    used   ("warning-apply-duration", Duration, "100ms", "log a warning if applying writes or serving a read takes longer than this"),
    used   ("metrics", Text, "basic", "basic, or extensive to add gRPC latency histograms"),
    used   ("listen-metrics-urls", Urls, "", "additional listeners for metrics and health"),
    ignored("enable-pprof", Bool, "false", "serve /debug/pprof", "pprof is Go's; use perf"),
    used   ("enable-distributed-tracing", Bool, "false", "send traces of calls to an OpenTelemetry collector"),
    used   ("distributed-tracing-address", Text, "localhost:4317", "where the collector receives OTLP over gRPC"),
    used   ("distributed-tracing-service-name", Text, "etcd", "service.name in traces; the same for all members"),
    used   ("distributed-tracing-instance-id", Text, "", "service.instance.id in traces; different for each member"),
    used   ("distributed-tracing-sampling-rate", Signed, "0", "how many of a million calls without a parent span are traced"),
];

/// The default of `--log-rotation-config-json`.
pub const LOG_ROTATION: &str =
    r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}"#;

#[rustfmt::skip] // A table reads by its columns.
const BACKGROUND: &[Flag] = &[
    used   ("auto-compaction-mode", Text, "periodic", "what --auto-compaction-retention counts: periodic (time) or revision"),
    used   ("auto-compaction-retention", Retention, "0", "history to keep: hours or a duration, or with the mode revision a number of revisions; 0: all of it"),
    ignored("compaction-batch-limit", Signed, "0", "revisions per step of a compaction", COMPACTION),
    ignored("compaction-sleep-interval", Duration, "0s", "pause between steps of a compaction", COMPACTION),
    used   ("corrupt-check-time", Duration, "0s", "time between comparisons of all records among members; 0: off"),
    used   ("compact-hash-check-time", Duration, "1m0s", "time between comparisons of hashes among members, with --feature-gates=CompactHashCheck=true"),
    used   ("watch-progress-notify-interval", Duration, "0s", "time between progress notifications to watchers; 0: 10 minutes, at least 100ms"),
    ignored("bootstrap-defrag-threshold-megabytes", Unsigned, "0", "defragment at start if that much is saved", "there is nothing to defragment"),
    ignored("downgrade-check-time", Duration, "5s", "time between downgrade checks", NO_DOWNGRADE),
    ignored("snapshot-catchup-entries", Unsigned, "5000", "entries kept for slow followers", BY_BYTES),
];

#[rustfmt::skip] // A table reads by its columns.
const UNSAFE: &[Flag] = &[
    used   ("force-new-cluster", Bool, "false", "restart as a cluster of one member that keeps its data; the others are removed"),
    used   ("unsafe-no-fsync", Bool, "false", "do not sync the log: a power cut loses acknowledged writes"),
];

#[rustfmt::skip] // A table reads by its columns.
const OURS: &[Flag] = &[
    used   ("listen-console-urls", Urls, "", "listeners for the console, a web page; https uses the certificates for clients"),
    used   ("console-allow-writes", Bool, "false", "let users of the console change keys and delete bookmarks"),
    used   ("daymark-memory-budget-bytes", Unsigned, "0", "target for the memory under ordinary load, most of it caches; 0: an eighth of the machine, or a quarter up to 400 MiB"),
    used   ("daymark-cores", Unsigned, "0", "number of cores to size all threads for; 0: those that the process may use"),
    used   ("daymark-net-threads", Unsigned, "0", "threads that serve connections; 0: one for two cores up to 16, or the number of cores minus one up to 4"),
    used   ("daymark-key-index", Bool, "true", "keep an index of the keys in memory, if it fits into the memory budget"),
    used   ("daymark-scrub-interval", Duration, "24h0m0s", "interval between background scans of the database for corruption; 0: off"),
    used   ("daymark-take-over", Bool, "false", "convert etcd's data directory in place; the default if the program runs under the name etcd"),
    used   ("daymark-discard-v2-keys", Bool, "false", "take over etcd's data even if it has keys of the v2 API, which are lost"),
    used   ("daymark-share-core", Bool, "true", "run Raft on the first network thread below 8 cores, and adjust the scheduling policy and priority of threads"),
    used   ("daymark-tenant-domain", Text, "", "the host name NAME.DOMAIN selects the tenant NAME; comma-separated"),
    used   ("daymark-kamaji", Bool, "false", "give each control plane of an unchanged Kamaji a tenant"),
    used   ("daymark-proxy-names", Text, "", "common names of a fleet's proxies, which may act on behalf of clients; comma-separated"),
];

#[rustfmt::skip] // A table reads by its columns.
const OLDER: &[Flag] = &[
    old_ignored("experimental-bootstrap-defrag-threshold-megabytes", Unsigned, "0", "there is nothing to defragment"),
    old_gate("experimental-compact-hash-check-enabled", "CompactHashCheck"),
    old    ("experimental-compact-hash-check-time", Duration, "1m0s"),
    old_ignored("experimental-compaction-batch-limit", Signed, "0", COMPACTION),
    old_ignored("experimental-compaction-sleep-interval", Duration, "0s", COMPACTION),
    old    ("experimental-corrupt-check-time", Duration, "0s"),
    old    ("experimental-distributed-tracing-address", Text, "localhost:4317"),
    old    ("experimental-distributed-tracing-instance-id", Text, ""),
    old    ("experimental-distributed-tracing-sampling-rate", Signed, "0"),
    old    ("experimental-distributed-tracing-service-name", Text, "etcd"),
    old_ignored("experimental-downgrade-check-time", Duration, "5s", NO_DOWNGRADE),
    old    ("experimental-enable-distributed-tracing", Bool, "false"),
    old_gate("experimental-enable-lease-checkpoint", "LeaseCheckpoint"),
    old_ignored("experimental-enable-lease-checkpoint-persist", Bool, "false", OLD_GATE),
    old_gate("experimental-initial-corrupt-check", "InitialCorruptCheck"),
    old_ignored("experimental-memory-mlock", Bool, "false", "caches are bounded by --daymark-memory-budget-bytes instead"),
    used   ("experimental-peer-skip-client-san-verification", Bool, "false", "old name of --peer-skip-client-san-verification").at("peer-transport-security: skip-client-san-verification"),
    old_ignored("experimental-snapshot-catch-up-entries", Unsigned, "5000", BY_BYTES),
    old_ignored("experimental-snapshot-catchup-entries", Unsigned, "5000", BY_BYTES),
    old_ignored("experimental-stop-grpc-service-on-defrag", Bool, "false", OLD_GATE),
    old_ignored("experimental-txn-mode-write-with-shared-buffer", Bool, "true", OLD_GATE),
    old    ("experimental-warning-apply-duration", Duration, "100ms"),
    old    ("experimental-warning-unary-request-duration", Duration, "300ms"),
    old    ("experimental-watch-progress-notify-interval", Duration, "0s"),
    ignored("v2-deprecation", Choice(&["", "not-yet", "write-only", "write-only-skip-check", "write-only-drop-data", "gone"]), "", "gone in etcd 3.8", "there is no v2 store; etcd, too, ignores it"),
];

#[rustfmt::skip] // A table reads by its columns.
const RETIRED: &[Flag] = &[
    ignored("enable-v2", Bool, "false", "serve the v2 API", V2_API),
    ignored("experimental-enable-v2v3", Text, "", "v3 prefix for an emulated v2 API", V2_API),
    refused("proxy", Choice(&["off", "readonly", "on"]), "off", "run as a v2 proxy", "there is no v2 proxy; connect clients to the members"),
    ignored("proxy-failure-wait", Unsigned, "5000", "milliseconds for which a failed endpoint is avoided", V2_PROXY),
    ignored("proxy-refresh-interval", Unsigned, "30000", "milliseconds between updates of the endpoints", V2_PROXY),
    ignored("proxy-dial-timeout", Unsigned, "1000", "dial timeout in milliseconds", V2_PROXY),
    ignored("proxy-write-timeout", Unsigned, "5000", "write timeout in milliseconds", V2_PROXY),
    ignored("proxy-read-timeout", Unsigned, "0", "read timeout in milliseconds", V2_PROXY),
    ignored("discovery-fallback", Choice(&["exit", "proxy"]), "exit", "what to do if v2 discovery fails", NO_V2_DISCOVERY),
    ignored("discovery-proxy", Text, "", "HTTP proxy for v2 discovery", NO_V2_DISCOVERY),
    ignored("debug", Bool, "false", "log debug messages", "use --log-level=debug"),
    ignored("log-output", List, "default", "where to log", "use --log-outputs"),
    ignored("log-package-levels", Text, "", "log level of each Go package", "use --log-level"),
    ignored("next-cluster-version-compatible", Bool, "false", "let etcd 3.4 join a cluster of 3.5", "members of etcd and Daymark do not mix"),
    ignored("experimental-backend-bbolt-freelist-type", Text, "", "array or map", NO_BBOLT),
    old    ("experimental-max-learners", Signed, "1"),
];

const IGNORED: &[Flag] = &[
    silent("cluster-active-size"),
    silent("cluster-remove-delay"),
    silent("cluster-sync-interval"),
    silent("config"),
    silent("force"),
    silent("max-result-buffer"),
    silent("max-retry-attempts"),
    silent("peer-heartbeat-interval"),
    silent("peer-election-timeout"),
    silent("retry-interval"),
    silent("snapshot"),
    silent("v"),
    silent("vv"),
    silent("test.coverprofile"),
    silent("test.outputdir"),
];

/// All flags, grouped and ordered as in `--help`.
pub const GROUPS: &[Group] = &[
    Group { title: "Member", flags: MEMBER },
    Group { title: "Clustering", flags: CLUSTER },
    Group { title: "Security", flags: SECURITY },
    Group { title: "Auth", flags: AUTH },
    Group { title: "Logging, monitoring and tracing", flags: OBSERVATION },
    Group { title: "Background work", flags: BACKGROUND },
    Group { title: "Unsafe", flags: UNSAFE },
    Group { title: "Daymark's own", flags: OURS },
    Group { title: "Of older releases of etcd", flags: OLDER },
    Group { title: "Removed from etcd", flags: RETIRED },
    Group { title: "Ignored", flags: IGNORED },
];

/// Settings that only a configuration file can have, as in etcd. Each is named like the flag that it would be.
const FILE_ONLY: &[Flag] =
    &[used("client-cert-allowed-cn", List, "", "allowed common names of clients, comma-separated")
        .at("client-transport-security: allowed-cn")];

/// Every setting that has a command-line flag.
pub fn all() -> impl Iterator<Item = &'static Flag> {
    GROUPS.iter().flat_map(|group| group.flags)
}

/// Looks up a command-line flag by its name, without the leading dashes.
pub fn find(name: &str) -> Option<&'static Flag> {
    all().find(|flag| flag.name == name)
}

/// Every setting: the flags, and the settings that only a configuration file can have.
pub fn settings() -> impl Iterator<Item = &'static Flag> {
    all().chain(FILE_ONLY)
}

/// Like [`find`], but also finds the settings that only a configuration file can have.
pub fn find_setting(name: &str) -> Option<&'static Flag> {
    settings().find(|flag| flag.name == name)
}
