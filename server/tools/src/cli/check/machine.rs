//! The part of `daymark check` that tests whether a member with a given configuration could start on this machine.
//!
//! [`Inspection::run`] checks the certificates, the data directory, free space, ports and log files. For a new member,
//! the inspection also asks the peers about their cluster. Before a take-over, it converts a copy of etcd's data.
//! Apart from that copy it writes no file, and it binds the ports only for a moment.

use std::fmt::{Debug, Write};
use std::fs::File;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use daymark_core::failure::Cause;
use daymark_core::limits;
use daymark_core::machine::unix_secs;
use daymark_member::bootstrap::host_names::HostNames;
use daymark_member::bootstrap::identity;
use daymark_member::bootstrap::pairing::Pairing;
use daymark_member::bootstrap::start_error::StartError;
use daymark_member::config::tls::{CertificateSource, TlsOptions};
use daymark_member::config::{Config, LogOutput, SocketOptions};
use daymark_member::member::WAL_SEGMENT_BYTES;
use daymark_member::member::wal_dir;
use daymark_member::peers;
use daymark_member::peers::tls::PeerTls;
use daymark_member::take_over::mounts::{Mounts, UNREACHABLE};
use daymark_member::take_over::preflight::{self, Outlook, Preflight};
use daymark_net::listen::listener::{Role, bind};
use daymark_net::listen::tls::Tls;
use daymark_net::listen::tls::own_certs::UNLISTED;
use daymark_storage::disk::{Disk, LOCK_FILE};
use daymark_storage::wal::Wal;
use daymark_tls::{Certificate, Time};
use indicatif::BinaryBytes;
use parking_lot::Mutex;
use rustix::fs::{Access, FlockOperation};
use serde::Serialize;
use tracing::field::{Field, Visit};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

/// The result of one check.
#[derive(Serialize)]
pub struct Check {
    pub outcome: Outcome,
    /// What was checked, such as `ports` or `data directory`.
    pub subject: &'static str,
    /// What was found. For a failure, this includes the remedy.
    pub text: String,
}

/// How a check ended.
#[derive(Serialize, Clone, Copy, PartialEq)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    Ok,
    /// The member would start, but the operator should look at something.
    Warning,
    /// The member would not start, or nobody could use it.
    Failed,
}

/// Runs the checks for one configuration and holds their results.
pub struct Inspection<'a> {
    config: &'a Config,
    /// Whether `--for-restart` is given: the member may be running now, and hold its ports and its data directory.
    for_restart: bool,
    /// The paths of files in `config` have been translated with it, but not those of sockets.
    disk: Arc<Mounts>,
    /// The directory for temporary files.
    scratch: &'a Path,
    /// Set if the data directory is one of etcd that can be taken over.
    preflight: Option<Box<Preflight<'a>>>,
    /// The results, in the order of the checks.
    pub checks: Vec<Check>,
    /// Whether the data directory already holds a member. The `--initial-*` flags have no effect then.
    pub is_initialized: bool,
}

impl<'a> Inspection<'a> {
    /// Runs all checks. `for_restart` says that the member may still be running, so its ports and its data directory
    /// may be in use.
    pub fn run(config: &'a Config, mounts: Arc<Mounts>, for_restart: bool, scratch: &'a Path) -> Self {
        let mut this = Self {
            config,
            for_restart,
            disk: mounts,
            scratch,
            preflight: None,
            checks: Vec::new(),
            is_initialized: false,
        };
        this.step("certificates", Self::client_certificate);
        this.step("certificates", Self::peer_certificate);
        this.step("data directory", Self::data_directory);
        this.step("certificates", Self::peer_acceptance);
        this.step("free space", Self::free_space);
        this.step("ports", Self::ports);
        this.step("log", Self::log_files);
        this.step("cluster", Self::cluster);
        this.step("take-over", Self::take_over);
        this
    }

    /// Runs one check, which returns the text for a success, or `None` if it has nothing to report. The checks share
    /// code with the real start, so the warnings and errors that this code logs become results, too.
    fn step(&mut self, subject: &'static str, check: fn(&mut Self) -> Result<Option<String>, StartError>) {
        let logged = LoggedLines::default();
        let subscriber = tracing_subscriber::registry().with(logged.clone());
        let outcome = tracing::subscriber::with_default(subscriber, || check(self));
        let mut lines = std::mem::take(&mut *logged.0.lock());
        lines.dedup();
        match outcome {
            Ok(Some(text)) if lines.iter().all(|(outcome, _)| *outcome != Outcome::Failed) => {
                lines.insert(0, (Outcome::Ok, text))
            }
            Ok(_) => {}
            Err(error) => lines.push((Outcome::Failed, error.to_string())),
        }
        self.checks.extend(lines.into_iter().map(|(outcome, text)| Check { outcome, subject, text }));
    }

    /// Whether the data directory is one of etcd that no process uses.
    pub fn has_stopped_etcd(&self) -> bool {
        self.preflight.as_ref().is_some_and(|preflight| !preflight.is_running())
    }

    fn has_failed(&self, subject: &str) -> bool {
        self.checks.iter().any(|check| check.subject == subject && check.outcome == Outcome::Failed)
    }

    fn client_certificate(&mut self) -> Result<Option<String>, StartError> {
        let Some(options) = self.config.client_tls.as_ref().filter(|_| self.config.needs_tls()) else {
            return Ok(None);
        };
        certificate("--cert-file", options, || Ok(Tls::open(options).map(drop)?))
    }

    fn peer_certificate(&mut self) -> Result<Option<String>, StartError> {
        let Some(options) = &self.config.peer_tls else { return Ok(None) };
        certificate("--peer-cert-file", &options.server, || Ok(PeerTls::open(options).map(drop)?))
    }

    /// Fails if the other members would refuse a peer certificate.
    fn peer_acceptance(&mut self) -> Result<Option<String>, StartError> {
        let options = self.config.peer_tls.as_ref();
        let Some(options) = options.filter(|tls| matches!(tls.server.certificate, CertificateSource::Files { .. }))
        else {
            return Ok(None);
        };
        // `peer_certificate` has reported the failure and the warnings.
        let Ok(tls) = quietly(|| PeerTls::open(options)) else { return Ok(None) };
        let urls = self.preflight.as_ref().map_or(self.config.advertise_peer.clone(), |it| it.peer_urls());
        for own in tls.own_certificates() {
            let Some(reason) = own.refusal(&urls) else { continue };
            // A real handshake outweighs this member's own list of names. Beside a running etcd, the preflight needs one.
            let others = identity::other_peer_urls(self.config);
            let is_answered = || quietly(|| peers::ask::cluster_info(&others, None, self.config)).is_some();
            if reason == UNLISTED && (self.preflight.as_ref().is_some_and(|it| it.is_running()) || is_answered()) {
                continue;
            }
            let cause = format!("other members would refuse --{}: {reason}", own.flag);
            let remedy = "issue it anew, or correct this member's peer settings";
            if self.preflight.is_some() || self.config.initial_cluster.len() > 1 {
                return Err(StartError::new(cause, remedy));
            }
            // The member may be alone.
            tracing::warn!(remedy, "{cause}");
        }
        Ok(None)
    }

    fn data_directory(&mut self) -> Result<Option<String>, StartError> {
        let dir = &self.config.data_dir;
        for dir in self.config.written_directories() {
            let nearest = nearest_existing(&dir);
            if !nearest.is_dir() {
                return Err(StartError::new(format!("{} is no directory", nearest.display()), "choose another one"));
            }
            // A restore by root leaves files that the member's user cannot write.
            check_writable(&self.disk, &nearest, if nearest == dir { 3 } else { 0 })?;
        }
        match preflight::outlook(self.config, self.disk.clone(), self.for_restart, self.scratch)? {
            Outlook::NoTakeOver => {}
            Outlook::Continues => {
                self.is_initialized = true;
                return Ok(Some(format!("the member will continue its take-over of {}", dir.display())));
            }
            Outlook::Begins(preflight) => {
                self.is_initialized = true;
                self.preflight = Some(preflight);
                return Ok(Some(format!("{} holds etcd's data, which the member will take over", dir.display())));
            }
        }
        identity::refuse_unusable(&*self.disk, dir)?;
        let identity = Wal::identity_on_disk(&*self.disk, &wal_dir(self.config))?;
        if let Some(identity) = identity {
            identity::refuse_second_log(self.config, &*self.disk, identity)?;
            Pairing::new(&*self.disk, dir, &wal_dir(self.config)).check(identity)?;
        }
        self.is_initialized = identity.is_some();
        let lock = File::open(dir.join(LOCK_FILE));
        if !self.for_restart
            && lock.is_ok_and(|lock| rustix::fs::flock(&lock, FlockOperation::NonBlockingLockShared).is_err())
        {
            let remedy = "stop it, or choose another --data-dir; with --for-restart, this check allows it";
            return Err(StartError::new(format!("a running member uses {}", dir.display()), remedy));
        }
        Ok(Some(match identity {
            Some(identity) => format!(
                "{} holds member {:x} of cluster {:x}; the --initial flags do not count any more",
                dir.display(),
                identity.member_id,
                identity.cluster_id
            ),
            None => format!("{} holds no member yet; the --initial flags count", dir.display()),
        }))
    }

    fn free_space(&mut self) -> Result<Option<String>, StartError> {
        let mut texts = Vec::new();
        for dir in self.config.written_directories() {
            // The state is in `member`, which may be a link or a mount point.
            let used = if dir == self.config.data_dir { dir.join("member") } else { dir.clone() };
            let volume = &nearest_existing(&self.disk.resolve(&used));
            let free = self.disk.free_bytes(volume)?;
            let (reserve, _) = limits::disk_reserves(self.disk.volume_bytes(volume)?);
            let text = format!("{} are free for {}", BinaryBytes(free), dir.display());
            let quota = self.config.quota_backend_bytes.filter(|_| dir == self.config.data_dir && !self.is_initialized);
            if free < WAL_SEGMENT_BYTES && !self.is_initialized {
                return Err(StartError::new(
                    format!("only {text}, too little for the log"),
                    "free space, or enlarge the volume",
                ));
            } else if free < reserve {
                tracing::warn!(
                    "only {text}: the member refuses writes below {}; free space, or enlarge the volume",
                    BinaryBytes(reserve)
                );
            } else if let Some(quota) = quota.filter(|quota| free - reserve < *quota) {
                tracing::warn!("{text}: the disk is full before the data reaches its quota of {}", BinaryBytes(quota));
            } else {
                texts.push(text);
            }
        }
        Ok((!texts.is_empty()).then(|| texts.join("; ")))
    }

    fn ports(&mut self) -> Result<Option<String>, StartError> {
        let config = self.config;
        // All stay bound until the end, so that two flags with one port are found.
        let (mut bound, mut texts) = (Vec::new(), Vec::<String>::new());
        let for_clients = [&config.listen_client, &config.listen_client_http];
        for urls in for_clients.into_iter().chain([&config.listen_metrics, &config.listen_console, &config.listen_peer])
        {
            let mut urls: Vec<_> = urls.iter().collect();
            // One flag may name an address with and without TLS.
            urls.sort_by_key(|url| &url.address);
            urls.dedup_by_key(|url| url.address.clone());
            for url in urls {
                let socket = url.scheme.is_unix().then(|| self.disk.translate(url.address.as_ref()));
                let outcome = match &socket {
                    Some(socket) if socket.starts_with(UNREACHABLE) => {
                        texts.push(format!("{} is inside the Pod", url.address));
                        continue;
                    }
                    // Binding would replace the file.
                    Some(socket) if UnixStream::connect(socket).is_ok() => Err(StartError {
                        kind: Cause::System(rustix::io::Errno::ADDRINUSE),
                        ..StartError::new(format!("{url} is in use"), "stop the process that listens there")
                    }),
                    Some(socket) => check_writable(&self.disk, parent(socket), 0),
                    // With `reuse_port`, this would take connections from a running member.
                    None => bind(std::slice::from_ref(url), Role::Client, SocketOptions::default())
                        .map(|listeners| bound.extend(listeners))
                        .map_err(StartError::from),
                };
                let is_twice = texts.iter().any(|text| text.split(' ').next() == Some(&url.address));
                let may_be_used = (self.for_restart || config.socket.reuse_port && socket.is_none()) && !is_twice;
                match outcome {
                    Ok(()) => texts.push(format!("{} is free", url.address)),
                    Err(error) if may_be_used && error.kind == Cause::System(rustix::io::Errno::ADDRINUSE) => {
                        texts.push(format!("{} is in use now", url.address))
                    }
                    Err(error) => tracing::error!("{error}"),
                }
            }
        }
        Ok(Some(texts.join("; ")))
    }

    fn log_files(&mut self) -> Result<Option<String>, StartError> {
        for output in &self.config.log.outputs {
            // A file inside a Pod cannot be checked from its manifest.
            if let LogOutput::File(path) = output
                && !path.starts_with(UNREACHABLE)
            {
                let refused = |error: StartError| StartError::new(error.cause, "correct --log-outputs");
                check_writable(&self.disk, if path.exists() { path } else { parent(path) }, 0).map_err(refused)?;
            }
        }
        Ok(None)
    }

    fn take_over(&mut self) -> Result<Option<String>, StartError> {
        // The other members cannot be asked with an unusable certificate.
        let Some(preflight) = self.preflight.as_ref().filter(|_| !self.has_failed("certificates")) else {
            return Ok(None);
        };
        let scratch =
            super::scratch::create(self.scratch).map_err(|error| StartError::new(error, preflight::CHOOSE_SCRATCH))?;
        preflight.run(scratch.path()).map(Some)
    }

    /// Asks the peers of a new member the same questions as a real start, to see whether it could found or join a
    /// cluster.
    fn cluster(&mut self) -> Result<Option<String>, StartError> {
        let config = self.config;
        // A start ends at an unusable data directory. The code below would mistake it for one that has lost its data.
        if self.is_initialized || self.has_failed("data directory") {
            return Ok(None);
        }
        if config.discovery.is_some() {
            return Ok(Some("discovery finds the other members at the start; this check does not ask it".into()));
        }
        let mut names = HostNames::of_system();
        let mut resolve = |urls: &[String]| names.resolve(urls);
        // The peers cannot be asked with an unusable certificate. Making a self-signed one would write files.
        let lacks_certificate = self.has_failed("certificates")
            || config
                .peer_tls
                .as_ref()
                .is_some_and(|tls| matches!(tls.server.certificate, CertificateSource::SelfMade { .. }));
        if lacks_certificate {
            identity::identity_by_flags(config, &mut resolve)?;
            return Ok(Some(
                "--initial-cluster names this member; without a certificate, its peers were not asked".into(),
            ));
        }
        let mut ask = |urls: &[String], members| peers::ask::cluster_info(urls, members, config);
        let mut foreign_urls = Vec::new();
        let mut ask_founders = |urls: &[String], cluster_id| {
            let answers = peers::ask::founders(urls, cluster_id, config);
            let foreign = answers.iter().filter(|(_, theirs)| theirs.cluster_id != cluster_id);
            foreign_urls.extend(foreign.map(|(url, _)| url.clone()));
            answers
        };
        let start =
            identity::bootstrap(config, &*self.disk, &wal_dir(config), &mut ask, &mut ask_founders, &mut resolve)?;
        let founders = config.initial_cluster.iter();
        let foreign = founders.filter(|(_, urls)| urls.iter().any(|url| foreign_urls.contains(&url.to_string())));
        let foreign: Vec<_> = foreign.map(|(name, _)| name.as_str()).collect();
        if 2 * foreign.len() >= config.initial_cluster.len() {
            return Err(StartError::new(
                format!("the member would find no quorum, because another cluster has {}", foreign.join(", ")),
                "give all founders the same --initial-cluster and --initial-cluster-token",
            ));
        }
        let verb = if config.cluster_is_new { "found" } else { "join" };
        let names: Vec<_> = config.initial_cluster.iter().map(|(name, _)| name.as_str()).collect();
        Ok(Some(format!("the member would {verb} cluster {:x} of {}", start.identity.cluster_id, names.join(", "))))
    }
}

/// Checks the certificate files for clients or for peers. `open` reads them as the start does, and logs what is wrong
/// with their dates.
fn certificate(
    flag: &str,
    options: &TlsOptions,
    open: impl FnOnce() -> Result<(), StartError>,
) -> Result<Option<String>, StartError> {
    let CertificateSource::Files { certificate: path, .. } = &options.certificate else {
        return Ok(Some(format!("the member makes a certificate in the place of {flag}")));
    };
    open()?;
    let chain = daymark_tls::certificates(path).unwrap_or_default();
    let Some(own) = chain.first().and_then(|der| Certificate::read(der).ok()) else { return Ok(None) };
    if own.not_before() > Time(unix_secs() as i64) {
        let cause = format!("{flag} {} is not valid before {}", path.display(), own.not_before());
        return Err(StartError::new(cause, "set the clock, or issue it anew"));
    }
    Ok(Some(format!("{flag} {} fits its key, and is valid until {}", path.display(), own.not_after())))
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Discards what `work` logs.
fn quietly<T>(work: impl FnOnce() -> T) -> T {
    tracing::subscriber::with_default(tracing::subscriber::NoSubscriber::default(), work)
}

fn nearest_existing(path: &Path) -> PathBuf {
    path.ancestors().find(|path| path.exists()).unwrap_or(Path::new(".")).into()
}

/// Checks that this user may write a file or a directory, and what lies up to `depth` levels below it.
fn check_writable(mounts: &Mounts, path: &Path, depth: u32) -> Result<(), StartError> {
    rustix::fs::access(path, Access::WRITE_OK).map_err(|error| {
        let remedy = "run this check as the user of the member, and give that user the files, as by chown -R";
        StartError::new(format!("{} cannot be written: {error}", path.display()), remedy)
    })?;
    let entries = std::fs::read_dir(path).into_iter().flatten().flatten().filter(|_| depth > 0);
    // A running member deletes files meanwhile. The root of a file system has a directory that only root can write.
    let mut entries = entries.map(|entry| entry.path()).filter(|entry| !entry.ends_with("lost+found"));
    entries.try_for_each(|entry| {
        let entry = mounts.resolve(&entry);
        check_writable(mounts, &entry, depth - 1).or_else(|error| if entry.exists() { Err(error) } else { Ok(()) })
    })
}

/// A tracing layer that collects logged warnings and errors, each as one text.
#[derive(Clone, Default)]
struct LoggedLines(Arc<Mutex<Vec<(Outcome, String)>>>);

impl<S: tracing::Subscriber> Layer<S> for LoggedLines {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        let outcome = match *event.metadata().level() {
            tracing::Level::ERROR => Outcome::Failed,
            tracing::Level::WARN => Outcome::Warning,
            _ => return,
        };
        let mut line = Line(String::new());
        event.record(&mut line);
        self.0.lock().push((outcome, line.0));
    }
}

struct Line(String);

impl Visit for Line {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.record_debug(field, &format_args!("{value}"));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        // Writing to a string cannot fail.
        let _ = match field.name() {
            "message" => write!(self.0, "{value:?}"),
            name => write!(self.0, "; {name}: {value:?}"),
        };
    }
}
