//! `daymark proxy`: serves the tenants of a fleet at one address. The flags of its listeners are those of a member, and
//! are checked by the same code.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use clap::Args;
use daymark_core::response::ResponseMemory;
use daymark_core::{limits, machine};
use daymark_member::config::Config;
use daymark_member::config::flags::{self, ParseError, Parsed};
use daymark_member::logging;
use daymark_member::member::certificates::OwnCertificates;
use daymark_net::NetOptions;
use daymark_net::listen::listener::{Role, bind};
use daymark_net::listen::tls::{ProxyCertificate, Tls};
use daymark_proxy::directory::Directory;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::signal::unix::{SignalKind, signal};

use crate::blocking::Background;
use crate::client_flags::{ClientFlags, boolean, new_client};

/// How long running calls may take when the proxy stops. A member gives up a write after about this time.
const STOP_GRACE: Duration = Duration::from_secs(7);

#[derive(Args)]
#[command(mut_arg("selected_tenant", |flag| flag.hide(true)), mut_arg("in_fleet", |flag| flag.hide(true)))]
#[command(mut_arg("selected_cell", |flag| flag.hide(true)), mut_arg("command_timeout", |flag| flag.hide(true)))]
#[command(mut_arg("max_request_bytes", |flag| {
    flag.hide(false).help_heading(None).value_name("BYTES").help("At least that of the cells")
}))]
pub struct ProxyArgs {
    /// Where clients connect, separated by commas.
    #[arg(long, value_name = "URLS")]
    listen_client_urls: String,
    /// What the list of members says in the place of their URLs. Default: --listen-client-urls.
    #[arg(long, value_name = "URLS")]
    advertise_client_urls: Option<String>,
    /// Further URLs for /metrics and /health.
    #[arg(long, value_name = "URLS")]
    listen_metrics_urls: Option<String>,
    /// The certificate for clients, PEM.
    #[arg(long, value_name = "FILE")]
    cert_file: Option<String>,
    /// Key of --cert-file, PEM.
    #[arg(long, value_name = "FILE")]
    key_file: Option<String>,
    /// CA certificates that verify clients, PEM.
    #[arg(long, value_name = "FILE")]
    trusted_ca_file: Option<String>,
    /// The common name in a client's certificate selects its tenant.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    client_cert_auth: Option<bool>,
    /// Revoked certificates of clients.
    #[arg(long, value_name = "FILE")]
    client_crl_file: Option<String>,
    /// Cipher suites of TLS 1.2, separated by commas.
    #[arg(long, value_name = "SUITES")]
    cipher_suites: Option<String>,
    /// TLS1.2 or TLS1.3.
    #[arg(long, value_name = "VERSION")]
    tls_min_version: Option<String>,
    /// The host name NAME.DOMAIN selects the tenant NAME; separated by commas.
    #[arg(long, value_name = "DOMAINS")]
    daymark_tenant_domain: Option<String>,
    /// At least that of the cells.
    #[arg(long, value_name = "NUMBER")]
    max_txn_ops: Option<String>,
    /// The number of cores to size threads for. Default: those that the process may use.
    #[arg(long, value_name = "NUMBER")]
    daymark_cores: Option<String>,
    /// Threads that serve clients. Default: one for each core.
    #[arg(long, value_name = "NUMBER")]
    daymark_net_threads: Option<String>,
    /// debug, info, warn, error or fatal.
    #[arg(long, value_name = "LEVEL")]
    log_level: Option<String>,
    /// json or console.
    #[arg(long, value_name = "FORMAT")]
    log_format: Option<String>,
    #[command(flatten, next_help_heading = "Connection to the fleet directory; cells get the same certificate")]
    reach: ClientFlags,
}

impl ProxyArgs {
    /// Serves until SIGTERM or SIGINT.
    pub fn run(&self) -> anyhow::Result<()> {
        ensure!(self.reach.tenant().is_none() && self.reach.cell().is_none(), "a proxy serves all tenants and cells");
        let (config, warnings) = self.config()?;
        logging::init(&config.log).context("cannot open the log")?;
        warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
        std::panic::set_hook(Box::new(|panic| {
            logging::fatal(
                "the proxy stops",
                &panic.to_string().replace('\n', ": "),
                "start it again, and report this",
            );
            std::process::exit(1)
        }));
        let maximum = getrlimit(Resource::Nofile).maximum;
        if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
            tracing::warn!(%error, "cannot raise the limit of open files");
        }
        let net_options = net_options(&config)?;
        let (runtime, flags) = (Background::start()?, self.reach.for_directory());
        let (directory, caller) = flags.settings()?;
        let advertised = config.advertise_client.iter().map(ToString::to_string).collect();
        let options = daymark_proxy::Options {
            tls: directory.tls.clone(),
            advertised,
            join_snapshots: daymark_admin::snapshot::join_for_proxy,
        };
        let files = directory.tls.clone().and_then(|tls| tls.cert.zip(tls.key));
        let for_cells = files.map(|(certificate, key)| ProxyCertificate::open(certificate, key)).transpose()?;
        let certificates = OwnCertificates::of_proxy(net_options.tls.clone(), for_cells);
        let signals = runtime.wait(async { [SignalKind::terminate(), SignalKind::interrupt()].map(signal) });
        let [mut terminate, mut interrupt] = match signals {
            [Ok(terminate), Ok(interrupt)] => [terminate, interrupt],
            _ => bail!("cannot watch signals"),
        };
        let mut signaled = async || {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
        };
        // The ports open only then, so a load balancer sends nobody to a proxy without routes.
        let table = runtime.wait(async {
            tokio::spawn(certificates.clone().watch_expiry());
            let directory = Directory { client: new_client(directory, caller)? };
            tokio::select! {
                table = daymark_proxy::follow(directory) => anyhow::Ok(Some(table)),
                () = signaled() => Ok(None),
            }
        });
        if let Some(table) = table? {
            let (cells, tenants) = table.counts();
            let listen =
                |urls, role| bind(urls, role, config.socket).map_err(|error| anyhow!("{error}; {}", error.remedy()));
            let mut listeners = listen(&config.listen_client, Role::Client)?;
            let addresses: Vec<_> = listeners.iter().map(|listener| listener.address().to_owned()).collect();
            listeners.extend(listen(&config.listen_metrics, Role::Metrics)?);
            let net = daymark_proxy::start(table, options, net_options, Box::new(move |out| certificates.expose(out)))?;
            net.listen(listeners);
            tracing::info!(?addresses, cells, tenants, "ready to serve client requests");
            runtime.wait(signaled());
            tracing::info!("received signal; shutting down");
            net.stop();
        }
        logging::flush();
        Ok(())
    }

    /// The settings of a member with the same flags, and the warnings about them.
    fn config(&self) -> anyhow::Result<(Config, Vec<String>)> {
        let listen = Some(self.listen_client_urls.clone());
        let given = [
            ("listen-client-urls", &listen),
            (
                "advertise-client-urls",
                if self.advertise_client_urls.is_some() { &self.advertise_client_urls } else { &listen },
            ),
            ("listen-metrics-urls", &self.listen_metrics_urls),
            ("cert-file", &self.cert_file),
            ("key-file", &self.key_file),
            ("trusted-ca-file", &self.trusted_ca_file),
            ("client-cert-auth", &self.client_cert_auth.map(|is_on| is_on.to_string())),
            ("client-crl-file", &self.client_crl_file),
            ("cipher-suites", &self.cipher_suites),
            ("tls-min-version", &self.tls_min_version),
            ("daymark-tenant-domain", &self.daymark_tenant_domain),
            ("max-request-bytes", &self.reach.max_request_bytes),
            ("max-txn-ops", &self.max_txn_ops),
            ("daymark-cores", &self.daymark_cores),
            ("daymark-net-threads", &self.daymark_net_threads),
            ("log-level", &self.log_level),
            ("log-format", &self.log_format),
        ];
        let given = given.iter().filter_map(|(flag, value)| Some(format!("--{flag}={}", value.as_ref()?)));
        match flags::parse(given.collect::<Vec<_>>()) {
            Ok(Parsed::Start(given)) => Config::from_given(&given).map_err(anyhow::Error::msg),
            Err(ParseError::Flag(message)) => bail!("{message}"),
            _ => unreachable!("all arguments are flags with values"),
        }
    }
}

fn net_options(config: &Config) -> anyhow::Result<NetOptions> {
    let cores = daymark_member::member::cores(config).min(limits::NET_THREADS_MAX);
    let tls: Option<Arc<Tls>> = config.client_tls.as_ref().map(Tls::open).transpose()?;
    Ok(NetOptions {
        tenant_domains: config.tenants.domains.clone().into(),
        // So a client that sends the header of a proxy is refused here.
        proxy_names: Vec::new(),
        answers: Arc::new(ResponseMemory::new(limits::large_work_memory(machine::memory_bytes()) as usize)),
        threads: if config.net_threads == 0 { cores } else { config.net_threads },
        host: None,
        adapts_policy: config.shares_core,
        transport: config.transport,
        txn_ops_max: config.max_txn_ops,
        // The cells log slow calls. Here each call of a cell that is down would be one.
        warning_unary_request: Duration::MAX,
        warning_apply: Duration::MAX,
        cors: config.cors.clone(),
        host_whitelist: config.host_whitelist.clone(),
        gateway: config.gateway,
        console: None,
        grace: STOP_GRACE,
        tls,
        tracer: None,
    })
}
