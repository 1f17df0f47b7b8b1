//! The connection flags of the sub-commands that act as clients of a cluster: `--endpoints`, `--cacert`, `--user` and
//! so on. They are the global flags of etcdctl, and `ETCDCTL_*` environment variables can set them, too. Only
//! `--tenant` has a variable of ours, `DAYMARK_TENANT`, because etcdctl would not obey it.
//!
//! A sub-command embeds [`ClientFlags`] in its arguments and creates a client from these flags. If a call fails,
//! [`ClientFlags::explain`] tells the user which flag to correct. A sub-command that copies data from a source cluster
//! to a target cluster also embeds [`TargetFlags`], which describe the connection to the target.

use std::convert::Infallible;
use std::ffi::{OsStr, OsString};
use std::io::{BufRead, IsTerminal, Read, Write};
use std::marker::PhantomData;
use std::net::{TcpStream, ToSocketAddrs};
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::{ArgMatches, Args, Command, FromArgMatches};
use daymark_admin::cluster::{TlsMismatch, tls_mismatch};
pub use daymark_admin::{Caller, new_client, server_error};
use daymark_client::config::{Config, Tls};
use daymark_client::dial::{Dialer, tcp};
use daymark_client::{Client, ClientError, tenant};
use daymark_core::error::Error as ServerError;
use daymark_core::values;
use daymark_member::saved::text::{self, MARK};
use daymark_proxy::directory::Directory;
use daymark_proxy::records::Part;

use crate::blocking::Background;

/// How long a member may take to answer a TLS handshake.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a command waits for a name server. With the C library's defaults, each dead one takes 5 s.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(12);

/// How long a cluster may take to answer without `--command-timeout`, as in etcdctl.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// The variable for `--tenant`, and the one that follows from the name of the flag.
const TENANT_VARIABLE: &str = "DAYMARK_TENANT";
const OLD_TENANT_VARIABLE: &str = "ETCDCTL_TENANT";

/// The id of `--tenant` among the arguments of a command.
const TENANT_ID: &str = "selected_tenant";

/// The ids of the flags that say which store is meant.
const SELECTING_IDS: [&str; 3] = [TENANT_ID, "in_fleet", "selected_cell"];

/// The flags that etcdctl has for every command, and `--tenant`.
#[derive(Args, Clone, Debug)]
pub struct ClientFlags {
    /// Client addresses of members, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "127.0.0.1:2379", value_parser = endpoint)]
    endpoints: Vec<String>,
    /// Work inside this tenant. --user is one of its users, or root of the cluster.
    #[arg(id = TENANT_ID, long = "tenant", value_name = "NAME")]
    tenant: Option<String>,
    /// --endpoints is the directory of a fleet. With --tenant, work in the cell that has the tenant now.
    #[arg(id = "in_fleet", long = "fleet", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    fleet: Option<bool>,
    /// --endpoints is the directory of a fleet. Work in this cell.
    #[arg(id = "selected_cell", long = "cell", value_name = "NAME")]
    cell: Option<String>,
    /// Read the outdated copy that a move has left of a tenant, as root of the cluster.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    moved_copy: Option<bool>,
    /// Once the directory was asked: the members that these two flags lead to, and the parts that the tenant lacks there.
    #[arg(skip)]
    members_in_fleet: OnceLock<(Vec<String>, Vec<Part>)>,
    /// CA certificates for the member, PEM. Enables TLS.
    #[arg(long, value_name = "FILE")]
    cacert: Option<PathBuf>,
    /// Client certificate, PEM. Needs --key.
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,
    /// Key of --cert, PEM.
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
    /// Use TLS, and accept any certificate.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    insecure_skip_tls_verify: Option<bool>,
    /// User as name:password, or the name alone: then --password or a prompt has the password.
    #[arg(long)]
    user: Option<String>,
    /// Password of --user.
    #[arg(long)]
    password: Option<String>,
    /// A token instead of --user.
    #[arg(long, value_name = "TOKEN")]
    auth_jwt_token: Option<String>,
    /// Timeout of the connection, as in 5s.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    dial_timeout: Option<Duration>,
    /// Timeout of the whole command. Default: none.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    command_timeout: Option<Duration>,
    /// Idle time after which the client pings.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    keepalive_time: Option<Duration>,
    /// How long the client waits for the response to a ping.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    keepalive_timeout: Option<Duration>,
    /// With false: use TLS, with the CAs of this machine if there is no --cacert.
    #[arg(long, hide = true, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    insecure_transport: Option<bool>,
    #[arg(long, short = 'd', hide = true)]
    discovery_srv: Option<String>,

    // The remaining flags are accepted and ignored, so that command lines for etcdctl and etcdutl keep working.
    #[arg(long, hide = true)]
    discovery_srv_name: Option<String>,
    #[arg(long, hide = true, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    insecure_discovery: Option<bool>,
    #[arg(long, hide = true, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    debug: Option<bool>,
    #[arg(long, hide = true, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    hex: Option<bool>,
    // Only `daymark proxy` uses this one, as the limit for its own clients.
    #[arg(long, hide = true)]
    pub(crate) max_request_bytes: Option<String>,
    #[arg(long, hide = true)]
    max_recv_bytes: Option<String>,
    /// How long etcdutl waits for the lock of a file.
    #[arg(long, hide = true)]
    timeout: Option<String>,
}

impl ClientFlags {
    /// Returns the value of `--command-timeout`, if it is given.
    pub fn command_timeout(&self) -> Option<Duration> {
        self.command_timeout
    }

    /// How long one call may take in a command that makes only short ones.
    pub fn answer_timeout(&self) -> Duration {
        self.command_timeout.unwrap_or(ANSWER_TIMEOUT)
    }

    /// Fails unless the cluster answers soon. A command whose work has no time limit calls this first, so that it does
    /// not wait in silence for a cluster without a quorum. With `--command-timeout`, that limit applies instead.
    pub async fn check_answer(&self, client: &Client) -> anyhow::Result<()> {
        if self.command_timeout.is_some() {
            return Ok(());
        }
        match tokio::time::timeout(ANSWER_TIMEOUT, client.cluster().member_list(true)).await {
            Ok(Ok(_) | Err(ClientError::Refused { .. })) => Ok(()),
            Ok(Err(error)) => Err(error.into()),
            Err(_) => bail!("no answer within {ANSWER_TIMEOUT:?}; `daymark status` shows why"),
        }
    }

    /// The same flags with only this member in `--endpoints`.
    #[must_use]
    pub fn with_endpoint(&self, endpoint: String) -> Self {
        self.with_endpoints(vec![endpoint])
    }

    /// The same flags with these members in `--endpoints`, and without `--fleet` and `--cell`.
    #[must_use]
    pub fn with_endpoints(&self, endpoints: Vec<String>) -> Self {
        Self { endpoints, fleet: None, cell: None, members_in_fleet: OnceLock::new(), ..self.clone() }
    }

    /// The flags for the directory of a fleet, which is at `--endpoints`.
    #[must_use]
    pub fn for_directory(&self) -> Self {
        self.with_endpoints(self.endpoints.clone()).with_tenant(None)
    }

    /// Whether `--fleet` is given.
    pub fn is_fleet(&self) -> bool {
        self.fleet == Some(true)
    }

    /// Whether `--moved-copy` is given.
    pub fn reads_moved_copy(&self) -> bool {
        self.moved_copy == Some(true)
    }

    /// Returns the value of `--cell`, if it is given.
    pub fn cell(&self) -> Option<&str> {
        self.cell.as_deref()
    }

    /// The members to connect to. With `--fleet` or `--cell`, the first call asks the directory, and blocks meanwhile.
    fn members(&self) -> anyhow::Result<Vec<&str>> {
        if !self.is_fleet() && self.cell.is_none() {
            return Ok(named(&self.endpoints));
        }
        if self.members_in_fleet.get().is_none() {
            let (flags, (runtime, _scope)) = (self.clone(), Background::start_scoped()?);
            let found = runtime.call(async move { flags.ask_directory().await })??;
            self.members_in_fleet.get_or_init(|| found);
        }
        Ok(self.members_in_fleet.get().map(|(members, _)| named(members)).unwrap_or_default())
    }

    /// The parts that were split off `--tenant`, with `--fleet`.
    pub fn parts_elsewhere(&self) -> &[Part] {
        self.members_in_fleet.get().map_or(&[], |(_, parts)| parts)
    }

    async fn ask_directory(&self) -> anyhow::Result<(Vec<String>, Vec<Part>)> {
        let mut parts = Vec::new();
        let directory = Directory { client: self.for_directory().client()? };
        let cell = match (self.cell(), self.tenant()) {
            (Some(cell), _) => cell.to_owned(),
            (None, Some(name)) => {
                let (whole, record) =
                    directory.whole_of(name).await?.with_context(|| format!("the fleet has no tenant {name:?}"))?;
                parts.extend(record.parts.iter().filter(|_| whole == name).cloned());
                record.place(name).cell.clone()
            }
            (None, None) => {
                bail!("--fleet needs --tenant here; give --cell for a whole cell, or see `daymark fleet status`")
            }
        };
        let found = directory.cell(&cell).await?;
        let found = found.with_context(|| format!("the fleet has no cell {cell:?}; see `daymark fleet status`"))?;
        Ok((found.record.endpoints, parts))
    }

    /// Returns the value of `--tenant`, if it is given.
    pub fn tenant(&self) -> Option<&str> {
        self.tenant.as_deref()
    }

    /// The same flags with another value of `--tenant`.
    #[must_use]
    pub fn with_tenant(&self, tenant: Option<&str>) -> Self {
        Self { tenant: tenant.map(str::to_owned), ..self.clone() }
    }

    /// The flags that lead an advised command to the same store, each after a space. Passwords and tokens are left out.
    pub fn words(&self) -> String {
        let path = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
        // The flag would hide the password in the variable.
        let user = self.user.as_ref().filter(|user| std::env::var("ETCDCTL_USER").as_ref() != Ok(user));
        let values = [
            ("tenant", self.tenant.clone()),
            ("cell", self.cell.clone()),
            ("endpoints", Some(named(&self.endpoints).join(","))),
            ("cacert", path(&self.cacert)),
            ("cert", path(&self.cert)),
            ("key", path(&self.key)),
            ("user", user.and_then(|user| user.split(':').next()).map(str::to_owned)),
        ];
        let switches = [
            ("fleet", self.fleet),
            ("insecure-skip-tls-verify", self.insecure_skip_tls_verify),
            ("insecure-transport", self.insecure_transport),
        ];
        let values = values.map(|(name, value)| Some(format!(" --{name} {}", daymark_core::text::shell_word(value?))));
        let switches = switches.map(|(name, is_on)| Some(format!(" --{name}{}", if is_on? { "" } else { "=false" })));
        values.into_iter().chain(switches).flatten().collect()
    }

    /// Whether `--hex` is given. Only the commands for keys and leases obey it.
    pub fn is_hex(&self) -> bool {
        self.hex == Some(true)
    }

    /// Awaits `work`, and fails if `--command-timeout` passes first. Without that flag there is no limit. The timeout
    /// takes effect only while `work` awaits something, so blocking work needs a thread of its own.
    pub async fn within_timeout<T>(&self, work: impl Future<Output = T>) -> anyhow::Result<T> {
        let Some(limit) = self.command_timeout else { return Ok(work.await) };
        let output = tokio::time::timeout(limit, work).await.ok();
        output.with_context(|| format!("the {limit:?} of --command-timeout have passed"))
    }

    /// Fails unless the flags name exactly one member. `etcdctl snapshot save` requires that.
    pub fn check_one_member(&self) -> anyhow::Result<()> {
        if let Some(domain) = self.domain() {
            bail!(
                "snapshot must be requested to one selected node: name it with --endpoints, not the domain {domain:?}"
            );
        }
        let several = self.members()?;
        ensure!(
            several.len() == 1,
            "snapshot must be requested to one selected node, not multiple {several:?}: choose one with --endpoints"
        );
        Ok(())
    }

    fn domain(&self) -> Option<&str> {
        self.discovery_srv.as_deref().filter(|domain| !domain.is_empty())
    }

    /// Returns the first address in `--endpoints`.
    pub fn endpoint(&self) -> anyhow::Result<&str> {
        self.members()?.first().copied().context("--endpoints names no member")
    }

    /// Creates a client for all members in `--endpoints`. Must be called within a tokio runtime.
    pub fn client(&self) -> anyhow::Result<Client> {
        let (config, caller) = self.settings()?;
        Ok(new_client(config, caller)?)
    }

    /// Returns the configuration for a client, and the values of `--auth-jwt-token` and `--tenant`. With a token,
    /// `--user` is ignored. If `--user` is given without a password, this prompts for it on the terminal, or takes
    /// the first line of standard input.
    pub fn settings(&self) -> anyhow::Result<(Config, Caller<'_>)> {
        ensure!(self.domain().is_none(), "--discovery-srv is not supported: name the members with --endpoints");
        let mut config = Config::new(self.members()?);
        config.tls = self.tls()?;
        let settings = [
            (self.dial_timeout, &mut config.connect_timeout),
            (self.keepalive_time, &mut config.keepalive_interval),
            (self.keepalive_timeout, &mut config.keepalive_timeout),
        ];
        for (given, setting) in settings {
            *setting = given.unwrap_or(*setting);
        }
        let dialers: Vec<_> = config.endpoints.iter().flat_map(|at| Dialer::new(at, config.tls.as_ref())).collect();
        let limit = self.dial_timeout.or(self.command_timeout).unwrap_or(LOOKUP_TIMEOUT).min(LOOKUP_TIMEOUT);
        tcp::look_up_ahead(&dialers.iter().map(Dialer::host).collect::<Vec<_>>(), limit);
        let caller = Caller { token: None, tenant: self.tenant(), reads_moved_copy: self.reads_moved_copy() };
        if let Some(token) = self.auth_jwt_token.as_deref().filter(|token| !token.is_empty()) {
            return Ok((config, Caller { token: Some(token), ..caller }));
        }
        if let Some((user, password)) = self.credentials()? {
            config = with_login(config, caller, &user, &password);
        }
        Ok((config, caller))
    }

    /// Returns the TLS settings, or `None` if neither a flag nor the scheme of the first endpoint asks for TLS.
    fn tls(&self) -> anyhow::Result<Option<Tls>> {
        let insecure_skip_verify = self.insecure_skip_tls_verify == Some(true);
        let has_files = self.cacert.is_some() || self.cert.is_some();
        let endpoint = self.endpoint()?;
        let is_wanted = has_files || insecure_skip_verify || self.insecure_transport == Some(false);
        if !is_wanted && !endpoint.starts_with("https://") && !endpoint.starts_with("unixs:") {
            return Ok(None);
        }
        let cacert = match &self.cacert {
            None if !insecure_skip_verify => {
                Tls::system_roots()
                    .context("an encrypted connection needs --cacert: this machine has no authorities of its own")?
                    .cacert
            }
            given => given.clone(),
        };
        Ok(Some(Tls { cacert, cert: self.cert.clone(), key: self.key.clone(), insecure_skip_verify }))
    }

    fn credentials(&self) -> anyhow::Result<Option<(String, String)>> {
        let given = |text: &Option<String>| text.clone().filter(|text| !text.is_empty());
        let Some(user) = given(&self.user) else { return Ok(None) };
        if let Some(password) = given(&self.password) {
            return Ok(Some((user, password)));
        }
        if let Some((name, password)) = user.split_once(':') {
            return Ok(Some((name.to_owned(), password.to_owned())));
        }
        Ok(Some((user, typed_password()?)))
    }

    /// Converts the error of a failed call into an error to show to the user, and adds a remedy if the error points to
    /// a wrong or missing flag. `who_may` is the remedy for the error "permission denied", and says which users may run
    /// the command.
    ///
    /// This may block for a few seconds, because it connects to the member to find out whether the member expects TLS.
    pub fn explain(&self, error: ClientError, who_may: &'static str) -> anyhow::Error {
        let is = |known| server_error(&error) == Some(known);
        let is_broken = matches!(error, ClientError::Unavailable(_) | ClientError::Unreachable(_));
        let mismatch = if is_broken && server_error(&error).is_none() { self.tls_mismatch() } else { None };
        let is_plain =
            || matches!(self.tls(), Ok(None)) || self.endpoint().is_ok_and(|endpoint| endpoint.starts_with("http://"));
        let remedy = if is(ServerError::UserNameEmpty) {
            "the cluster has users: give --user name:password"
        } else if tenant::is_unknown(&error) || (self.tenant.is_some() && is(ServerError::AuthenticationFailed)) {
            "check the name with `daymark tenant list`; a tenant that is not open needs its certificate, or --user with \
             one of its users or root of the cluster"
        } else if (is(ServerError::Moved) || is(ServerError::TenantSplit)) && !self.parts_elsewhere().is_empty() {
            "a part of this tenant has these keys: give its name to --tenant, or use a proxy"
        } else if is(ServerError::Moved) && !self.reads_moved_copy() {
            "use the new cluster; with --moved-copy, root of this cluster reads the outdated copy of a tenant"
        } else if is(ServerError::TenantSplit) {
            "change or delete it with --fleet; to copy, rename or migrate it, run `daymark tenant save NAME FILE --fleet` \
             and restore that file"
        } else if is(ServerError::TenantSuspended) {
            "root of the cluster ends that with `daymark tenant resume`"
        } else if error.limit().is_some() {
            "a limit of the tenant is reached; root of the cluster raises it with `daymark tenant update`"
        } else if is(ServerError::PermissionDenied) {
            who_may
        } else if mismatch == Some(TlsMismatch::CertificateRequired) {
            "the member has closed an encrypted connection: it may want to see a certificate, so give --cert and --key"
        } else if mismatch == Some(TlsMismatch::UnknownIssuer) {
            "the authority that has issued the member's certificate is not in --cacert"
        } else if mismatch == Some(TlsMismatch::Plaintext) {
            "the member does not speak TLS: give its address as http://, or leave out --cacert, --cert and --key, and their variables"
        } else if is_broken && is_plain() && self.endpoint().is_ok_and(speaks_tls) {
            "the member speaks TLS: give its address as https://, and --cacert; if it wants to see a certificate also --cert and --key"
        } else {
            return error.into();
        };
        anyhow::Error::from(error).context(Advice(remedy))
    }

    /// Asks all members at once whether the TLS flags fit them.
    fn tls_mismatch(&self) -> Option<TlsMismatch> {
        let tls = self.tls().ok()??;
        let probe = |endpoint: &str| {
            let endpoint = endpoint.to_owned();
            let tls = tls.clone();
            async move { tokio::time::timeout(PROBE_TIMEOUT, tls_mismatch(&endpoint, &tls)).await.ok()? }
        };
        let probes = futures_util::future::join_all(self.members().ok()?.into_iter().map(probe));
        let (runtime, _scope) = Background::start_scoped().ok()?;
        runtime.call(probes).ok()?.into_iter().flatten().next()
    }
}

/// The context that [`ClientFlags::explain`] adds to an error.
#[derive(Debug, PartialEq)]
pub struct Advice(&'static str);

impl std::fmt::Display for Advice {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.0)
    }
}

/// The flags for a second cluster, into which a command writes.
#[derive(Args, Clone, Debug)]
pub struct TargetFlags {
    /// Client addresses of its members, separated by commas.
    #[arg(long, value_name = "ENDPOINTS", value_delimiter = ',', required = true, value_parser = endpoint)]
    to: Vec<String>,
    /// The tenant there. Default: none, also with --tenant.
    #[arg(long, value_name = "NAME")]
    to_tenant: Option<String>,
    /// Its CA certificates. Default: --cacert.
    #[arg(long, value_name = "FILE")]
    to_cacert: Option<PathBuf>,
    /// The client certificate for it. Default: --cert.
    #[arg(long, value_name = "FILE", requires = "to_key")]
    to_cert: Option<PathBuf>,
    /// Key of --to-cert.
    #[arg(long, value_name = "FILE", requires = "to_cert")]
    to_key: Option<PathBuf>,
    /// The user there, as name:password. Default: --user.
    #[arg(long, value_name = "USER")]
    to_user: Option<String>,
}

impl TargetFlags {
    /// Whether `--to` is given, in a command that does not require it.
    pub fn is_given(&self) -> bool {
        !self.to.is_empty()
    }

    /// Returns the value of `--to-tenant`, if it is given.
    pub fn tenant(&self) -> Option<&str> {
        self.to_tenant.as_deref()
    }

    /// The same flags with another value of `--to-tenant`.
    #[must_use]
    pub fn with_tenant(&self, tenant: Option<&str>) -> Self {
        Self { to_tenant: tenant.map(str::to_owned), ..self.clone() }
    }

    /// Returns the caller in the target cluster. It has the token of `first`, unless `--to-user` is given.
    pub fn caller<'a>(&'a self, first: Caller<'a>) -> Caller<'a> {
        Caller { token: first.token.filter(|_| self.to_user.is_none()), tenant: self.tenant(), reads_moved_copy: false }
    }

    /// Returns the configuration for a client of the target cluster. `first` is the configuration for the source
    /// cluster. Every setting that is not given by a `--to-*` flag is copied from `first`.
    pub fn settings(&self, first: &Config) -> anyhow::Result<Config> {
        let endpoints: Vec<_> = named(&self.to).into_iter().map(str::to_owned).collect();
        ensure!(!endpoints.is_empty(), "--to names no member");
        let is_secure = |endpoint: &String| endpoint.starts_with("https://") || endpoint.starts_with("unixs:");
        let wants_tls = self.to_cacert.is_some() || self.to_cert.is_some() || endpoints.iter().any(is_secure);
        let tls = first.tls.clone().or_else(|| wants_tls.then(|| Tls::system_roots().unwrap_or_default()));
        let tls = tls.map(|tls| Tls {
            insecure_skip_verify: tls.insecure_skip_verify && self.to_cacert.is_none(),
            cacert: self.to_cacert.clone().or(tls.cacert),
            cert: self.to_cert.clone().or(tls.cert),
            key: self.to_key.clone().or(tls.key),
        });
        let config = Config { endpoints, tls, ..first.clone() };
        let Some(user) = &self.to_user else { return Ok(config) };
        let (name, password) = user.split_once(':').context("--to-user has no password; give name:password")?;
        Ok(config.with_user(name, password))
    }
}

/// Adds a login to `config`. A byte order mark before the password comes from a file, and is dropped. But `user add`
/// of etcdctl makes it part of the password, so it stays if the cluster rejects the rest.
fn with_login(config: Config, caller: Caller<'_>, user: &str, password: &str) -> Config {
    let visible = password.trim_start_matches(MARK);
    let plain = config.clone().with_user(user, visible);
    let is_rejected = || -> Option<bool> {
        let (runtime, _scope) = Background::start_scoped().ok()?;
        let config = plain.clone();
        let tenant = caller.tenant.map(str::to_owned);
        let probe = async move {
            let caller = Caller { token: None, tenant: tenant.as_deref(), reads_moved_copy: false };
            let client = new_client(config, caller).ok()?;
            tokio::time::timeout(LOOKUP_TIMEOUT, client.kv().get("health")).await.ok()?.err()
        };
        Some(server_error(&runtime.call(probe).ok()??) == Some(ServerError::AuthenticationFailed))
    };
    if visible != password && is_rejected() == Some(true) { config.with_user(user, password) } else { plain }
}

/// The password of a `--user` that has none. It is read once, however many clients a command creates.
fn typed_password() -> anyhow::Result<String> {
    static TYPED: OnceLock<String> = OnceLock::new();
    const MISSING: &str = "--user has no password; give name:password or --password";
    if let Some(password) = TYPED.get() {
        return Ok(password.clone());
    }
    let password = if std::io::stdin().is_terminal() {
        let terminal = console::Term::stderr();
        ensure!(terminal.is_term(), MISSING);
        terminal.write_str("Password: ")?;
        terminal.read_secure_line()?
    } else {
        let mut input = std::io::stdin().lock();
        // `with_login` decides whether the mark belongs to the password.
        let mark = if input.fill_buf().is_ok_and(|bytes| bytes.starts_with(MARK.as_bytes())) { MARK } else { "" };
        let line = text::lines(input).next().transpose().context("cannot read the password")?;
        let password = format!("{mark}{}", line.unwrap_or_default());
        ensure!(!password.is_empty(), MISSING);
        password
    };
    Ok(TYPED.get_or_init(|| password).clone())
}

/// Brings an endpoint from any spelling that etcdctl takes into that of the client library, which judges the result.
pub fn endpoint(given: &str) -> Result<String, Infallible> {
    // etcdctl reads the list as CSV, and Docker's files of variables leave the quotes in a value.
    let given = given.trim().trim_matches('"');
    let (scheme, address) = match given.split_once("://") {
        // As in Go, the scheme may have capitals, and a path has no meaning.
        Some((scheme, rest)) if ["http", "https"].iter().any(|known| scheme.eq_ignore_ascii_case(known)) => {
            let has_path = |(_, path): &(&str, &str)| !path.is_empty();
            let address = rest.split_once('/').filter(has_path).map_or(rest, |(address, _)| address);
            (format!("{}://", scheme.to_ascii_lowercase()), address)
        }
        _ => (String::new(), given),
    };
    let in_brackets = address.strip_prefix('[').and_then(|rest| rest.split_once("]:"));
    Ok(match in_brackets {
        Some((host, port)) if !host.contains(':') => format!("{scheme}{host}:{port}"),
        _ if address.starts_with(':') && !address.starts_with("::") => format!("{scheme}localhost{address}"),
        _ => format!("{scheme}{address}"),
    })
}

/// Leaves out the empty entries of a list. A script that builds the list in a loop ends it with a comma.
fn named(endpoints: &[String]) -> Vec<&str> {
    endpoints.iter().map(String::as_str).filter(|endpoint| !endpoint.is_empty()).collect()
}

/// Parses the value of a boolean flag for clap. It accepts Go's notation, such as `true`, `F` or `0`.
pub fn boolean(text: &str) -> Result<bool, String> {
    values::parse_bool(text).ok_or_else(|| "true or false is expected".to_owned())
}

/// Parses the value of a duration flag for clap. It accepts Go's notation, such as `5s` or `1m30s`.
pub fn duration(text: &str) -> Result<Duration, String> {
    values::parse_duration(text).ok_or_else(|| "a duration is expected, as in 5s or 1m30s".to_owned())
}

/// Whether a member answers a TLS handshake, even if only with an alert.
fn speaks_tls(endpoint: &str) -> bool {
    let address = endpoint.strip_prefix("http://").unwrap_or(endpoint).trim_end_matches('/');
    // A minimal ClientHello: TLS 1.2, a random value of zeros, one cipher suite.
    let hello =
        [&b"\x16\x03\x01\x00\x2d\x01\x00\x00\x29\x03\x03"[..], &[0; 32], b"\x00\x00\x02\xc0\x2f\x01\x00"].concat();
    let ask = || -> Option<u8> {
        let mut addresses = address.to_socket_addrs().ok()?;
        let mut stream = addresses.find_map(|address| TcpStream::connect_timeout(&address, PROBE_TIMEOUT).ok())?;
        stream.set_read_timeout(Some(PROBE_TIMEOUT)).ok()?;
        stream.write_all(&hello).ok()?;
        let mut kind = [0];
        stream.read_exact(&mut kind).ok()?;
        Some(kind[0])
    };
    const ALERT: u8 = 21;
    const HANDSHAKE: u8 = 22;
    ask().is_some_and(|kind| kind == ALERT || kind == HANDSHAKE)
}

/// Returns `arguments` with a flag added for each `ETCDCTL_*` variable: `ETCDCTL_ENDPOINTS=h:1` becomes
/// `--endpoints=h:1`. The first element of `arguments` must be the name of `command`. A variable is ignored, with a
/// message on stderr, if its flag is already among the arguments or if `command` has no such flag.
pub fn with_environment(
    command: &Command,
    mut arguments: Vec<OsString>,
    variables: impl IntoIterator<Item = (OsString, OsString)>,
) -> Vec<OsString> {
    let (mut added, variables) = (Vec::new(), Vec::from_iter(variables));
    let has_tenant = variables.iter().any(|(name, value)| name == TENANT_VARIABLE && !value.is_empty());
    for (variable, value) in variables {
        let Some(flag) = flag_of(&variable) else { continue };
        let Some(known) = command.get_arguments().find(|known| known.get_long() == Some(flag.as_str())) else {
            // `ETCDCTL_API` selected the version of etcdctl.
            if variable != "ETCDCTL_API" {
                errln!("{} is ignored: there is no --{flag}", variable.display());
            }
            continue;
        };
        if value.is_empty() {
            continue;
        }
        let mut flags = arguments.iter().take_while(|argument| *argument != "--");
        if flags.any(|argument| gives(argument, &flag, known.get_short())) {
            errln!("{} is ignored: --{flag} is given", variable.display());
            continue;
        }
        if variable == OLD_TENANT_VARIABLE && has_tenant {
            errln!("{OLD_TENANT_VARIABLE} is ignored: {TENANT_VARIABLE} is set");
            continue;
        }
        if variable == OLD_TENANT_VARIABLE {
            errln!(
                "warning: set {TENANT_VARIABLE} instead of {OLD_TENANT_VARIABLE}; etcd's own etcdctl obeys neither, and \
                 works outside the tenant"
            );
        }
        let mut argument = OsString::from(format!("--{flag}="));
        argument.push(value);
        added.push(argument);
    }
    // The flags follow the name of the command.
    let at = arguments.len().min(1);
    arguments.splice(at..at, added);
    arguments
}

/// Returns the long name of the flag that a variable sets, or `None` if it is no variable for the commands.
pub fn flag_of(variable: &OsStr) -> Option<String> {
    if variable == TENANT_VARIABLE {
        return Some("tenant".to_owned());
    }
    Some(variable.to_str()?.strip_prefix("ETCDCTL_")?.to_ascii_lowercase().replace('_', "-"))
}

/// Whether the flag with this long name was typed, and does not come from a variable or a default.
pub fn is_on_command_line(flag: &str) -> bool {
    std::env::args_os().any(|argument| gives(&argument, flag, None))
}

/// Whether `argument` is the flag with the long name `flag` or the short name `short`.
fn gives(argument: &OsStr, flag: &str, short: Option<char>) -> bool {
    let argument = argument.to_string_lossy();
    let is_long = argument.strip_prefix("--").is_some_and(|given| given.split('=').next() == Some(flag));
    is_long || short.is_some_and(|short| !argument.starts_with("--") && argument.starts_with(&format!("-{short}")))
}

/// Accepts the flags of `T`, but hides them from `--help` and ignores their values. etcd's tools accept the connection
/// flags even for commands that do not connect, so scripts and aliases often pass these flags. `--tenant`, `--fleet`
/// and `--cell` are left out: whoever gives them expects an effect.
#[derive(Clone, Debug)]
pub struct WithoutEffect<T>(PhantomData<T>);

impl<T: Args> Args for WithoutEffect<T> {
    fn augment_args(command: Command) -> Command {
        let known = T::augment_args(Command::new(""));
        let ignored = known.get_arguments().filter(|argument| !SELECTING_IDS.contains(&argument.get_id().as_str()));
        command.args(ignored.map(|argument| argument.clone().hide(true)))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<T> FromArgMatches for WithoutEffect<T> {
    fn from_arg_matches(_: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self(PhantomData))
    }

    fn update_from_arg_matches(&mut self, _: &ArgMatches) -> Result<(), clap::Error> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_are_read_as_etcdctl_reads_them() {
        for (given, read) in [
            (" h:1 ", "h:1"),
            ("\"h:1\"", "h:1"),
            (":2379", "localhost:2379"),
            ("HTTPS://:2379/v3", "https://localhost:2379"),
            ("[127.0.0.1]:1", "127.0.0.1:1"),
            ("http://[::1]:1/", "http://[::1]:1/"),
            ("unix:///run/a:1", "unix:///run/a:1"),
        ] {
            assert_eq!(endpoint(given), Ok(read.to_owned()));
        }
    }

    #[test]
    fn the_old_variable_of_the_tenant_yields_to_the_new_one() {
        let command = ClientFlags::augment_args(Command::new("get"));
        let flags = |variables: &[(&str, &str)]| {
            let variables = variables.iter().map(|(name, value)| (name.into(), value.into()));
            with_environment(&command, vec!["get".into()], variables).split_off(1)
        };
        assert_eq!(flags(&[(OLD_TENANT_VARIABLE, "old"), (TENANT_VARIABLE, "")]), ["--tenant=old"]);
        assert_eq!(flags(&[(TENANT_VARIABLE, "new"), (OLD_TENANT_VARIABLE, "old")]), ["--tenant=new"]);
    }
}
