//! Parses the `--discovery-*` flags. Discovery lets the members of a new cluster find each other without
//! `--initial-cluster`, either through another running cluster or through DNS SRV records.
//!
//! This file only checks the flags and turns them into options. The module `bootstrap::discovery` uses the options at
//! the first start of a member.

use std::path::PathBuf;
use std::time::Duration;

use daymark_client::config::{Config, Credentials, Tls};

use super::flags::RawSettings;
use super::tls::both_or_none;
use super::{duration, truth};

/// How a new member finds the others.
#[derive(Clone, Debug)]
pub enum Discovery {
    /// All members register in a running cluster of etcd or Daymark.
    Service(Box<DiscoveryOptions>),
    /// SRV records name the members.
    Dns(DnsOptions),
}

/// The options of discovery by DNS SRV records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DnsOptions {
    /// The domain whose records name the members (`--discovery-srv`).
    pub domain: String,
    /// A dash and the value of `--discovery-srv-name`, or empty if that flag is not set. This suffix is appended to the
    /// service name, as in `_etcd-server-NAME._tcp`, so that one domain can have several clusters.
    pub service_suffix: String,
}

/// The options of discovery through a running cluster, which is called the discovery service.
#[derive(Clone, Debug)]
pub struct DiscoveryOptions {
    /// Identifies the new cluster in the discovery service. As in etcd, the ids of the cluster and its members are
    /// derived from this token instead of `--initial-cluster-token`.
    pub token: String,
    /// The settings of the client that talks to the discovery service. These settings name at least one endpoint.
    pub client: Config,
}

impl Discovery {
    /// Reads the discovery flags. Returns `None` if the flags do not ask for discovery. Fails if more than one of
    /// `--initial-cluster`, `--discovery-srv` and `--discovery-endpoints` is given.
    pub(super) fn from_given(given: &RawSettings) -> Result<Option<Self>, String> {
        // An empty list names no member.
        let names_members = given.has("initial-cluster") && !given.text("initial-cluster").is_empty();
        let domain = given.text("discovery-srv");
        let ways = [names_members, !domain.is_empty(), !given.text("discovery-endpoints").is_empty()];
        if ways.into_iter().filter(|is_given| *is_given).count() > 1 {
            return Err("multiple discovery or bootstrap flags are set; choose one of --initial-cluster, \
                        --discovery-endpoints and --discovery-srv"
                .into());
        }
        let service = DiscoveryOptions::from_given(given)?;
        if domain.is_empty() {
            return Ok(service.map(Box::new).map(Self::Service));
        }
        let service_suffix = match given.text("discovery-srv-name") {
            "" => String::new(),
            name => format!("-{name}"),
        };
        Ok(Some(Self::Dns(DnsOptions { domain: domain.to_owned(), service_suffix })))
    }
}

impl DiscoveryOptions {
    /// `None` unless endpoints are given.
    fn from_given(given: &RawSettings) -> Result<Option<Self>, String> {
        let (token, endpoints) = (given.text("discovery-token"), given.text("discovery-endpoints"));
        if token.is_empty() != endpoints.is_empty() {
            return Err("both --discovery-token and --discovery-endpoints must be set".into());
        }
        if endpoints.is_empty() {
            return Ok(None);
        }
        let endpoints: Vec<String> = endpoints.split(',').map(|endpoint| endpoint.trim().to_owned()).collect();
        if endpoints.iter().any(String::is_empty) {
            return Err("--discovery-endpoints must not contain empty endpoints".into());
        }
        let client = Config {
            connect_timeout: time(given, "discovery-dial-timeout"),
            request_timeout: Some(time(given, "discovery-request-timeout")),
            keepalive_interval: time(given, "discovery-keepalive-time"),
            keepalive_timeout: time(given, "discovery-keepalive-timeout"),
            tls: tls(given, &endpoints)?,
            credentials: credentials(given)?,
            ..Config::new(endpoints)
        };
        Ok(Some(Self { token: token.to_owned(), client }))
    }
}

/// The value of a duration flag, or its default if the value is zero.
fn time(given: &RawSettings, flag: &str) -> Duration {
    match duration(given, flag) {
        Duration::ZERO => duration(&RawSettings::default(), flag),
        time => time,
    }
}

/// As in etcd, any TLS flag and any `https` endpoint enable TLS. An `http` endpoint never uses it.
fn tls(given: &RawSettings, endpoints: &[String]) -> Result<Option<Tls>, String> {
    let (cert, key) = both_or_none(given, "discovery-cert", "discovery-key")?;
    let path = |text: &str| Some(text).filter(|text| !text.is_empty()).map(PathBuf::from);
    let tls = Tls {
        cacert: path(given.text("discovery-cacert")),
        cert: path(cert),
        key: path(key),
        insecure_skip_verify: truth(given, "discovery-insecure-skip-tls-verify"),
    };
    let is_secure = |endpoint: &String| endpoint.starts_with("https:") || endpoint.starts_with("unixs:");
    let is_wanted = tls.cacert.is_some()
        || tls.cert.is_some()
        || tls.insecure_skip_verify
        || !truth(given, "discovery-insecure-transport")
        || endpoints.iter().any(is_secure);
    Ok(is_wanted.then_some(tls))
}

fn credentials(given: &RawSettings) -> Result<Option<Credentials>, String> {
    let (name, password) = match (given.text("discovery-user"), given.text("discovery-password")) {
        ("", "") => return Ok(None),
        ("", _) => return Err("--discovery-password is nobody's; add --discovery-user".into()),
        (both, "") => both
            .split_once(':')
            .ok_or("--discovery-user has no password; give name:password, or add --discovery-password")?,
        (name, password) => (name, password),
    };
    Ok(Some(Credentials { user: name.to_owned(), password: password.to_owned() }))
}

#[cfg(test)]
mod tests {
    use super::super::flags::{self, Parsed};
    use super::*;

    fn discovery(line: &str) -> Result<Option<Discovery>, String> {
        match flags::parse(line.split_whitespace().map(str::to_owned)) {
            Ok(Parsed::Start(given)) => Discovery::from_given(&given),
            other => panic!("{line}: {other:?}"),
        }
    }

    /// The settings of the client from `more` flags, a token and an endpoint.
    fn complete(more: &str) -> Config {
        let line = format!("--discovery-token t --discovery-endpoints h:1 {more}");
        match discovery(&line).expect(&line) {
            Some(Discovery::Service(options)) => options.client,
            other => panic!("{line}: {other:?}"),
        }
    }

    #[test]
    fn a_discovery_service_needs_endpoints_and_a_token() {
        assert!(discovery("--discovery-insecure-transport=false").expect("no endpoints").is_none());
        assert!(discovery("--discovery-token t --discovery-endpoints h:1 --initial-cluster=").is_ok());
        for (line, words) in [
            ("--discovery-token t", "both --discovery-token and --discovery-endpoints"),
            ("--discovery-endpoints h:1", "both --discovery-token and --discovery-endpoints"),
            ("--discovery-token t --discovery-endpoints h:1, ", "must not contain empty endpoints"),
            ("--discovery-token t --discovery-endpoints h:1 --initial-cluster a=http://h:1", "multiple discovery"),
            ("--discovery-token t --discovery-endpoints h:1 --discovery-cert c", "must both be present"),
            ("--discovery-token t --discovery-endpoints h:1 --discovery-user u", "has no password"),
            ("--discovery-token t --discovery-endpoints h:1 --discovery-password p", "add --discovery-user"),
        ] {
            let error = discovery(line).expect_err(line);
            assert!(error.contains(words), "{line}: {error}");
        }
    }

    #[test]
    fn a_domain_is_enough_and_stands_alone() {
        for (more, service_suffix) in [("", ""), (" --discovery-srv-name blue --initial-cluster=", "-blue")] {
            let expected = DnsOptions { domain: "example.org".into(), service_suffix: service_suffix.into() };
            match discovery(&format!("--discovery-srv example.org{more}")) {
                Ok(Some(Discovery::Dns(options))) => assert_eq!(options, expected),
                other => panic!("{more}: {other:?}"),
            }
        }
        for (more, words) in [
            ("--initial-cluster a=http://h:1", "multiple discovery"),
            ("--discovery-token t --discovery-endpoints h:1", "multiple discovery"),
            ("--discovery-token t", "both --discovery-token and --discovery-endpoints"),
        ] {
            let error = discovery(&format!("--discovery-srv example.org {more}")).expect_err(more);
            assert!(error.contains(words), "{more}: {error}");
        }
    }

    #[test]
    fn zero_means_the_default_time() {
        let seconds = |client: Config| {
            let request_timeout = client.request_timeout.expect("always set");
            [client.connect_timeout, request_timeout, client.keepalive_interval, client.keepalive_timeout]
                .map(|time| time.as_secs())
        };
        assert_eq!(seconds(complete("")), [2, 5, 2, 6]);
        assert_eq!(seconds(complete("--discovery-dial-timeout 0s --discovery-request-timeout 1m")), [2, 60, 2, 6]);
    }

    #[test]
    fn any_tls_setting_enables_tls() {
        assert!(complete("").tls.is_none());
        for more in [
            "--discovery-insecure-transport=false",
            "--discovery-insecure-skip-tls-verify",
            "--discovery-cacert ca",
            "--discovery-cert c --discovery-key k",
            "--discovery-endpoints h:1,https://h:2",
        ] {
            assert!(complete(more).tls.is_some(), "{more}");
        }
    }

    #[test]
    fn a_password_follows_the_name_or_has_its_own_flag() {
        let user = Some(Credentials { user: "u".into(), password: "s3cret:1".into() });
        for more in ["--discovery-user u:s3cret:1", "--discovery-user u --discovery-password s3cret:1"] {
            let client = complete(more);
            assert_eq!(client.credentials, user, "{more}");
            assert!(!format!("{client:?}").contains("s3cret"));
        }
    }
}
