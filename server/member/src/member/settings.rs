//! Logs the settings of a member at its start. The log lines show the values in effect, under the names that etcd uses,
//! and contain no passwords.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use daymark_core::values::duration_text;
use daymark_state::auth::token::TokenSpec;

use super::storage::wal_dir;
use super::{cores, memory_budget, net_threads, texts};
use crate::config::discovery::Discovery;
use crate::config::tls::{CertificateSource, TlsOptions, Versions};
use crate::config::{AutoCompaction, Config, LogOutput, LogRotation};

/// Logs all settings, and warns of directories that other users may access. `is_initialized` says whether the member
/// has data from an earlier run. The member calls this after it has checked all flags. So a start with a wrong flag
/// logs only the error, not the settings.
pub(super) fn log(config: &Config, is_initialized: bool) {
    log_member(config, is_initialized);
    log_service(config);
    if config.client_tls.is_some() || config.peer_tls.is_some() {
        log_tls(config);
    }
    if let Some(discovery) = &config.discovery {
        log_discovery(discovery);
    }
    config.written_directories().iter().for_each(|dir| warn_of_wide_mode(dir));
}

fn log_member(config: &Config, is_initialized: bool) {
    let (mode, retention) = match config.auto_compaction {
        AutoCompaction::Off => ("periodic", duration_text(Duration::ZERO)),
        AutoCompaction::Periodic(time) => ("periodic", duration_text(time)),
        AutoCompaction::Revision(count) => ("revision", count.to_string()),
    };
    let gates: Vec<_> = config.gates.all().map(|(gate, is_open)| format!("{}={is_open}", gate.name)).collect();
    let founders = config.initial_cluster.iter();
    let founders: Vec<_> =
        founders.flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}"))).collect();
    tracing::info!(
        "etcd-version" = daymark_core::version::ETCD_VERSION,
        "daymark-version" = daymark_core::version::VERSION,
        "git-sha" = daymark_core::version::git_sha(),
        "member-initialized" = is_initialized,
        name = config.name,
        "data-dir" = %config.data_dir.display(),
        "wal-dir" = %wal_dir(config).display(),
        "force-new-cluster" = config.force_new_cluster,
        "heartbeat-interval" = duration_text(config.heartbeat),
        "election-timeout" = duration_text(config.election),
        "initial-advertise-peer-urls" = ?texts(&config.advertise_peer),
        "listen-peer-urls" = ?texts(&config.listen_peer),
        "advertise-client-urls" = ?texts(&config.advertise_client),
        "listen-client-urls" = ?texts(&config.listen_client),
        "listen-client-http-urls" = ?texts(&config.listen_client_http),
        "listen-metrics-urls" = ?texts(&config.listen_metrics),
        "listen-console-urls" = ?texts(&config.listen_console),
        "initial-cluster" = founders.join(","),
        "initial-cluster-state" = if config.cluster_is_new { "new" } else { "existing" },
        "initial-cluster-token" = config.cluster_token,
        "quota-backend-bytes" = config.quota_backend_bytes.map_or(-1, |bytes| bytes as i64),
        "max-request-bytes" = config.max_request_bytes,
        "max-txn-ops" = config.max_txn_ops,
        "max-concurrent-streams" = config.transport.max_concurrent_streams,
        "feature-gates" = gates.join(","),
        "auto-compaction-mode" = mode,
        "auto-compaction-retention" = retention,
        "unsafe-no-fsync" = config.unsafe_no_fsync,
        "starting an etcd server"
    );
}

fn log_service(config: &Config) {
    let all_if_empty = |list: &[String]| if list.is_empty() { "*".to_owned() } else { list.join(",") };
    let outputs = config.log.outputs.iter().map(|output| match output {
        LogOutput::Stderr => "stderr".to_owned(),
        LogOutput::Stdout => "stdout".to_owned(),
        LogOutput::File(path) => path.display().to_string(),
    });
    let corrupt_check = config.corrupt_check_interval.unwrap_or_default();
    let auth_token = match &config.auth_token {
        TokenSpec::Simple => "simple".to_owned(),
        TokenSpec::Jwt(jwt) => format!("jwt,{}", jwt.options()),
        TokenSpec::Off => String::new(),
    };
    tracing::info!(
        "grpc-keepalive-min-time" = duration_text(config.transport.keepalive_min_time),
        "grpc-keepalive-interval" = duration_text(config.transport.keepalive_interval),
        "grpc-keepalive-timeout" = duration_text(config.transport.keepalive_timeout),
        "watch-progress-notify-interval" = duration_text(config.watch_progress_interval),
        "warning-unary-request-duration" = duration_text(config.warning_unary_request),
        "warning-apply-duration" = duration_text(config.warning_apply),
        "corrupt-check-time" = duration_text(corrupt_check),
        "compact-hash-check-time" = duration_text(config.compact_hash_check_interval),
        "max-learners" = config.learners_max,
        "strict-reconfig-check" = config.strict_changes,
        "auth-token" = auth_token,
        "auth-token-ttl" = duration_text(config.auth_token_ttl),
        "bcrypt-cost" = config.bcrypt_cost,
        cors = all_if_empty(&config.cors),
        "host-whitelist" = all_if_empty(&config.host_whitelist),
        "enable-grpc-gateway" = config.gateway,
        "console-allow-writes" = config.console_allows_writes,
        "socket-reuse-address" = true,
        "socket-reuse-port" = config.socket.reuse_port,
        metrics = if config.metrics_extensive { "extensive" } else { "basic" },
        "enable-distributed-tracing" = config.tracing.is_enabled,
        "distributed-tracing-address" = config.tracing.options.address,
        "distributed-tracing-service-name" = config.tracing.options.service_name,
        "distributed-tracing-instance-id" = config.tracing.options.instance_id,
        "distributed-tracing-sampling-rate" = config.tracing.options.per_million,
        "log-level" = format!("{:?}", config.log.level).to_lowercase(),
        "log-format" = if config.log.json { "json" } else { "console" },
        "log-outputs" = ?outputs.collect::<Vec<_>>(),
        "enable-log-rotation" = config.log.rotation.is_some(),
        "log-rotation-config-json" = config.log.rotation.as_ref().map(rotation_json).unwrap_or_default(),
        "daymark-memory-budget-bytes" = memory_budget(config),
        "daymark-cores" = cores(config),
        "daymark-net-threads" = net_threads(config),
        "daymark-key-index" = config.has_key_index,
        "daymark-take-over" = config.takes_over,
        "daymark-discard-v2-keys" = config.discards_v2_keys,
        "daymark-scrub-interval" = duration_text(config.scrub_interval),
        "daymark-share-core" = config.shares_core,
        "daymark-tenant-domain" = ?config.tenants.domains,
        "daymark-kamaji" = config.tenants.kamaji,
        "daymark-proxy-names" = ?config.tenants.proxy_names,
        "further settings"
    );
}

/// In the units of `--log-rotation-config-json`, where 0 means no limit.
fn rotation_json(rotation: &LogRotation) -> String {
    let (size, days) = (rotation.file_bytes_max >> 20, rotation.age_max.unwrap_or_default().as_secs() / (24 * 3600));
    format!(r#"{{"maxsize": {size}, "maxage": {days}, "maxbackups": {}}}"#, rotation.files_max.unwrap_or(0))
}

fn log_discovery(discovery: &Discovery) {
    match discovery {
        Discovery::Dns(records) => tracing::info!(
            "discovery-srv" = records.domain,
            "discovery-srv-name" = records.service_suffix.strip_prefix('-').unwrap_or_default(),
            "discovery settings"
        ),
        Discovery::Service(service) => {
            let client = &service.client;
            let tls = client.tls.as_ref();
            tracing::info!(
                "discovery-endpoints" = client.endpoints.join(","),
                "discovery-token" = service.token,
                "discovery-dial-timeout" = duration_text(client.connect_timeout),
                "discovery-request-timeout" = duration_text(client.request_timeout.unwrap_or_default()),
                "discovery-keepalive-time" = duration_text(client.keepalive_interval),
                "discovery-keepalive-timeout" = duration_text(client.keepalive_timeout),
                "discovery-insecure-transport" = tls.is_none(),
                "discovery-insecure-skip-tls-verify" = tls.is_some_and(|tls| tls.insecure_skip_verify),
                "discovery-cert" = path_text(tls.and_then(|tls| tls.cert.as_ref())),
                "discovery-key" = path_text(tls.and_then(|tls| tls.key.as_ref())),
                "discovery-cacert" = path_text(tls.and_then(|tls| tls.cacert.as_ref())),
                "discovery-user" = client.credentials.as_ref().map_or("", |credentials| credentials.user.as_str()),
                "discovery settings"
            );
        }
    }
}

fn path_text(path: Option<&PathBuf>) -> String {
    path.map(|path| path.display().to_string()).unwrap_or_default()
}

fn key_file(tls: &TlsOptions) -> Option<&PathBuf> {
    match &tls.certificate {
        CertificateSource::Files { key, .. } => Some(key),
        CertificateSource::SelfMade { .. } => None,
    }
}

/// The validity of a certificate that the member makes itself.
fn self_made_years(side: Option<&TlsOptions>) -> Option<u32> {
    match side?.certificate {
        CertificateSource::Files { .. } => None,
        CertificateSource::SelfMade { validity_years, .. } => Some(validity_years),
    }
}

fn log_tls(config: &Config) {
    let (client, peer) = (config.client_tls.as_ref(), config.peer_tls.as_ref().map(|peer| &peer.server));
    let file = |side: Option<&TlsOptions>, of: fn(&TlsOptions) -> Option<&PathBuf>| path_text(side.and_then(of));
    let outgoing = config.peer_tls.as_ref().and_then(|tls| tls.client_certificate.as_ref());
    // Both sides have the same versions and suites.
    let either = client.or(peer);
    let allows = |version: fn(Versions) -> bool| either.is_some_and(|tls| version(tls.versions));
    let of_certificate = |tls: &TlsOptions| match &tls.certificate {
        CertificateSource::Files { certificate, .. } => certificate.display().to_string(),
        CertificateSource::SelfMade { .. } => "made by this member".to_owned(),
    };
    tracing::info!(
        "cert-file" = client.map(of_certificate).unwrap_or_default(),
        "key-file" = file(client, key_file),
        "auto-tls" = self_made_years(client).is_some(),
        "trusted-ca-file" = file(client, |tls| tls.trusted_ca.as_ref()),
        "client-crl-file" = file(client, |tls| tls.revocations.as_ref()),
        "client-cert-auth" = client.is_some_and(|tls| tls.client_cert_auth),
        "client-cert-allowed-hostname" = client.map(|tls| tls.allowed_hostnames.join(",")).unwrap_or_default(),
        "client-cert-allowed-cn" = client.map(|tls| tls.allowed_common_names.join(",")).unwrap_or_default(),
        "peer-cert-file" = peer.map(of_certificate).unwrap_or_default(),
        "peer-key-file" = file(peer, key_file),
        "peer-auto-tls" = self_made_years(peer).is_some(),
        "peer-client-cert-file" = path_text(outgoing.map(|(certificate, _)| certificate)),
        "peer-client-key-file" = path_text(outgoing.map(|(_, key)| key)),
        "peer-client-cert-auth" = peer.is_some_and(|tls| tls.trusted_ca.is_some()),
        "peer-trusted-ca-file" = file(peer, |tls| tls.trusted_ca.as_ref()),
        "peer-crl-file" = file(peer, |tls| tls.revocations.as_ref()),
        "peer-cert-allowed-hostname" = peer.map(|tls| tls.allowed_hostnames.join(",")).unwrap_or_default(),
        "peer-cert-allowed-cn" = peer.map(|tls| tls.allowed_common_names.join(",")).unwrap_or_default(),
        "peer-skip-client-san-verification" = config.peer_tls.as_ref().is_some_and(|tls| tls.skip_origin_check),
        "self-signed-cert-validity" = self_made_years(client).or(self_made_years(peer)),
        "cipher-suites" = either.map(|tls| tls.cipher_suites.join(",")).unwrap_or_default(),
        "tls-min-version" = if allows(|versions| versions.tls12) { "TLS1.2" } else { "TLS1.3" },
        "tls-max-version" = if allows(|versions| versions.tls13) { "TLS1.3" } else { "TLS1.2" },
        "TLS settings"
    );
}

/// Warns if other users may read a directory. As in etcd, an existing directory keeps its mode.
fn warn_of_wide_mode(dir: &Path) {
    // A missing directory is made later, with the right mode.
    let Ok(found) = std::fs::metadata(dir) else { return };
    if found.mode() & 0o077 != 0 {
        let (path, mode) = (dir.display(), format!("{:o}", found.mode() & 0o777));
        tracing::warn!(%path, mode, "check file permission: other users may get at the data; mode 700 keeps them out");
    }
}
