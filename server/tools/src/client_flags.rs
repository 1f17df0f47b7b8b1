//! The connection flags of the sub-commands that act as clients of a cluster: `--endpoints`, `--cacert`, `--user` and
//! so on. They are the global flags of etcdctl, and `ETCDCTL_*` environment variables can set them, too.
//!
//! A sub-command embeds [`ClientFlags`] in its arguments and creates a client from these flags. If a call fails,
//! [`ClientFlags::explain`] tells the user which flag to correct. A sub-command that copies data from a source cluster
//! to a target cluster also embeds [`TargetFlags`], which describe the connection to the target.

use std::ffi::{OsStr, OsString};
use std::io::{IsTerminal, Read, Write};
use std::marker::PhantomData;
use std::net::{TcpStream, ToSocketAddrs};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::{ArgMatches, Args, Command, FromArgMatches};
use daymark_client::config::{Config, Tls};
use daymark_client::dial::{Dialer, tcp};
use daymark_client::{Client, ClientError, tenant};
use daymark_core::error::Error as ServerError;
use daymark_core::values;

/// How long a member may take to answer a TLS handshake.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a command waits for a name server. With the C library's defaults, each dead one takes 5 s.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(12);

/// The id of `--tenant` among the arguments of a command.
const TENANT_ID: &str = "selected_tenant";

/// What a client needs beside its [`Config`].
#[derive(Copy, Clone, Default)]
pub struct Caller<'a> {
    /// A token that takes the place of the configuration's user.
    pub token: Option<&'a str>,
    /// The tenant that the calls go to.
    pub tenant: Option<&'a str>,
}

/// Creates a client. Must be called within a tokio runtime.
pub fn new_client(config: Config, caller: Caller<'_>) -> Result<Client, ClientError> {
    let mut builder = Client::builder(config);
    if let Some(token) = caller.token {
        builder = builder.token(token);
    }
    if let Some(tenant) = caller.tenant {
        builder = builder.tenant(tenant);
    }
    builder.build()
}

/// The flags that etcdctl has for every command, and `--tenant`.
#[derive(Args, Clone, Debug)]
pub struct ClientFlags {
    /// Client addresses of members, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "127.0.0.1:2379")]
    endpoints: Vec<String>,
    /// Work inside this tenant. --user is one of its users, or root of the cluster.
    #[arg(id = TENANT_ID, long = "tenant", value_name = "NAME")]
    tenant: Option<String>,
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
    /// How long the client waits for the answer to a ping.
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
    #[arg(long, hide = true)]
    max_request_bytes: Option<String>,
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

    /// Returns the value of `--tenant`, if it is given.
    pub fn tenant(&self) -> Option<&str> {
        self.tenant.as_deref()
    }

    /// The same flags with another value of `--tenant`.
    #[must_use]
    pub fn with_tenant(&self, tenant: Option<&str>) -> Self {
        Self { tenant: tenant.map(str::to_owned), ..self.clone() }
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

    /// Fails unless the flags name exactly one member. `daymark snapshot save` requires that.
    pub fn check_one_member(&self) -> anyhow::Result<()> {
        if let Some(domain) = self.domain() {
            bail!(
                "snapshot must be requested to one selected node: name it with --endpoints, not the domain {domain:?}"
            );
        }
        let several = &self.endpoints;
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
        self.endpoints.first().map(|endpoint| endpoint.trim()).context("--endpoints names no member")
    }

    /// Creates a client for all members in `--endpoints`. Must be called within a tokio runtime.
    pub fn client(&self) -> anyhow::Result<Client> {
        let (config, caller) = self.settings()?;
        Ok(new_client(config, caller)?)
    }

    /// Returns the configuration for a client, and the values of `--auth-jwt-token` and `--tenant`. With a token,
    /// `--user` is ignored. If `--user` is given without a password, this prompts for the password on the terminal.
    pub fn settings(&self) -> anyhow::Result<(Config, Caller<'_>)> {
        ensure!(self.domain().is_none(), "--discovery-srv is not supported: name the members with --endpoints");
        let mut config = Config::new(self.endpoints.iter().map(|endpoint| endpoint.trim()));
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
        if let Some(token) = self.auth_jwt_token.as_deref().filter(|token| !token.is_empty()) {
            return Ok((config, Caller { token: Some(token), tenant: self.tenant() }));
        }
        if let Some((user, password)) = self.credentials()? {
            config = config.with_user(user, password);
        }
        Ok((config, Caller { token: None, tenant: self.tenant() }))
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
        let terminal = console::Term::stderr();
        ensure!(
            terminal.is_term() && std::io::stdin().is_terminal(),
            "--user has no password; give name:password or --password"
        );
        terminal.write_str("Password: ")?;
        Ok(Some((user, terminal.read_secure_line()?)))
    }

    /// Converts the error of a failed call into an error to show to the user, and adds a remedy if the error points to
    /// a wrong or missing flag. `who_may` is the remedy for the error "permission denied", and says which users may run
    /// the command.
    ///
    /// This may block for a few seconds, because it connects to the member to find out whether the member expects TLS.
    pub fn explain(&self, error: ClientError, who_may: &'static str) -> anyhow::Error {
        let text = error.to_string();
        let is = |known| server_error(&error) == Some(known);
        // The client library has only texts for the failures of a connection.
        let says = |words: &str| text.contains(words);
        let is_broken = matches!(error, ClientError::Unavailable(_) | ClientError::Unreachable(_));
        let is_plain =
            || matches!(self.tls(), Ok(None)) || self.endpoint().is_ok_and(|endpoint| endpoint.starts_with("http://"));
        let remedy = if is(ServerError::UserNameEmpty) {
            "the cluster has users: give --user name:password"
        } else if tenant::is_unknown(&error) || (self.tenant.is_some() && is(ServerError::AuthenticationFailed)) {
            "check the name with `daymark tenant list`; a tenant that is not open needs its certificate, or --user with \
             one of its users or root of the cluster"
        } else if is(ServerError::TenantSuspended) {
            "root of the cluster ends that with `daymark tenant resume`"
        } else if error.limit().is_some() {
            "a limit of the tenant is reached; root of the cluster raises it with `daymark tenant update`"
        } else if is(ServerError::PermissionDenied) {
            who_may
        } else if is_broken && !is_plain() && self.cert.is_none() && (says("closed") || says("demands a cert")) {
            "the member has closed an encrypted connection: it may want to see a certificate, so give --cert and --key"
        } else if says("no trusted authority has issued it") {
            "the authority that has issued the member's certificate is not in --cacert"
        } else if says("speaks no TLS") {
            "the member does not speak TLS: give its address as http://, or leave out --cacert, --cert and --key, and their variables"
        } else if is_broken && is_plain() && self.endpoint().is_ok_and(speaks_tls) {
            "the member speaks TLS: give its address as https://, and --cacert; if it wants to see a certificate also --cert and --key"
        } else {
            return error.into();
        };
        anyhow::Error::from(error).context(remedy)
    }
}

/// The flags for a second cluster, into which a command writes.
#[derive(Args, Clone, Debug)]
pub struct TargetFlags {
    /// Client addresses of its members, separated by commas.
    #[arg(long, value_name = "ENDPOINTS", value_delimiter = ',', required = true)]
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
        Caller { token: first.token.filter(|_| self.to_user.is_none()), tenant: self.tenant() }
    }

    /// Returns the configuration for a client of the target cluster. `first` is the configuration for the source
    /// cluster. Every setting that is not given by a `--to-*` flag is copied from `first`.
    pub fn settings(&self, first: &Config) -> anyhow::Result<Config> {
        let endpoints: Vec<_> = self.to.iter().map(|endpoint| endpoint.trim().to_owned()).collect();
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

/// The server's error, if `error` is one. etcd's API identifies an error by its whole text, which thus cannot contain
/// a key or a name.
pub fn server_error(error: &ClientError) -> Option<ServerError> {
    let (ClientError::Refused { message, .. } | ClientError::Unavailable(message)) = error else { return None };
    ServerError::of_text(message.split(" [tenant=").next().unwrap_or_default())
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
    let mut added = Vec::new();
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
        let mut argument = OsString::from(format!("--{flag}="));
        argument.push(value);
        added.push(argument);
    }
    // The flags follow the name of the command.
    let at = arguments.len().min(1);
    arguments.splice(at..at, added);
    arguments
}

/// Returns the long name of the flag that an `ETCDCTL_*` variable sets, or `None` for any other variable.
pub fn flag_of(variable: &OsStr) -> Option<String> {
    Some(variable.to_str()?.strip_prefix("ETCDCTL_")?.to_ascii_lowercase().replace('_', "-"))
}

/// Whether `argument` is the flag with the long name `flag` or the short name `short`.
fn gives(argument: &OsStr, flag: &str, short: Option<char>) -> bool {
    let argument = argument.to_string_lossy();
    let is_long = argument.strip_prefix("--").is_some_and(|given| given.split('=').next() == Some(flag));
    is_long || short.is_some_and(|short| !argument.starts_with("--") && argument.starts_with(&format!("-{short}")))
}

/// Accepts the flags of `T`, but hides them from `--help` and ignores their values. etcd's tools accept the connection
/// flags even for commands that do not connect, so scripts and aliases often pass these flags. `--tenant` is left out:
/// whoever gives it expects an effect.
#[derive(Clone, Debug)]
pub struct WithoutEffect<T>(PhantomData<T>);

impl<T: Args> Args for WithoutEffect<T> {
    fn augment_args(command: Command) -> Command {
        let known = T::augment_args(Command::new(""));
        let ignored = known.get_arguments().filter(|argument| argument.get_id() != TENANT_ID);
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
