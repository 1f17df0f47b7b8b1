//! The entry point of the program `daymark`.
//!
//! If the command line names a sub-command such as `status` or `snapshot`, the program runs that sub-command and exits.
//! Otherwise the program starts one cluster member with etcd's flags, and runs until it receives SIGTERM or SIGINT.
//! Under the names `etcdctl` and `etcdutl`, the program is the sub-command of that name. Under the name `etcd`, a member
//! takes over etcd's data directory.
//! This file also handles the concerns of the whole process: the allocator, the panic hook, signals, exit codes and the
//! notification of systemd.

#![deny(clippy::unwrap_used)]

use std::ffi::{CStr, OsString, c_char, c_int, c_void};
use std::path::Path;
use std::process::ExitCode;
use std::ptr::null_mut;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;

use anyhow::Context;
use tikv_jemallocator::Jemalloc;
use tokio::signal::unix::{SignalKind, signal};

use daymark_member::bootstrap::discovery;
use daymark_member::bootstrap::start_error::{Cause, Failure, remedy_of_stop};
use daymark_member::config::{self, Config, flags};
use daymark_member::logging;
use daymark_member::member::repair::Repair;
use daymark_member::member::{Member, assume_cores};
use daymark_member::take_over;
use daymark_tools::cli::{self, Invocation};

#[global_allocator]
static ALLOCATOR: Jemalloc = Jemalloc;

/// jemalloc's own thread returns freed memory to the system within about a second.
///
/// Each arena keeps free memory of its own. By default there are four for each core of the host, whatever the CPU quota.
/// With transparent huge pages, each would also grow by 2 MiB at a time.
const MALLOC_CONF: &CStr = c"background_thread:true,dirty_decay_ms:1000,muzzy_decay_ms:0,narenas:8,thp:never";

/// The symbol from which jemalloc reads its settings. The symbol's name is `malloc_conf`, without a prefix, because
/// RocksDB's build compiles jemalloc with unprefixed names.
#[unsafe(export_name = "malloc_conf")]
// SAFETY: the pointer is to the first byte of a C string that lives as long as the program.
pub static JEMALLOC_SETTINGS: Option<&'static c_char> = Some(unsafe { &*MALLOC_CONF.as_ptr() });

/// Makes jemalloc return its free memory to the system now.
fn reclaim_memory() {
    unsafe extern "C" {
        fn mallctl(name: *const c_char, old: *mut c_void, old_len: *mut usize, new: *mut c_void, len: usize) -> c_int;
    }
    // SAFETY: the name is a C string, and this command has no input or output. 4096 stands for all arenas.
    unsafe { mallctl(c"arena.4096.purge".as_ptr(), null_mut(), null_mut(), null_mut(), 0) };
}

fn main() -> ExitCode {
    let mut arguments = std::env::args_os().peekable();
    let own_name = arguments.next().as_ref().and_then(etcd_program);
    // A container's command, such as `etcd --name a`, follows the entry point of its image.
    let first_word = arguments.next_if(|word| etcd_program(word).is_some());
    let name = first_word.as_ref().and_then(etcd_program).or(own_name);
    let is_etcd = name == Some("etcd");
    let given: Vec<_> = name.filter(|_| !is_etcd).map(OsString::from).into_iter().chain(arguments).collect();
    match cli::read(&given, std::env::vars_os()) {
        Invocation::Member(flags) => member(flags, is_etcd),
        Invocation::Command(command) => command.run(),
        Invocation::Exit(code) => code,
    }
}

/// The program of etcd that `path` names, if any. A flag such as `--data-dir=/var/lib/etcd` names none.
fn etcd_program(path: &OsString) -> Option<&'static str> {
    let name = Path::new(path).file_name().filter(|_| !path.as_encoded_bytes().starts_with(b"-"))?;
    ["etcd", "etcdctl", "etcdutl"].into_iter().find(|known| name == *known)
}

/// Runs a member until a signal ends it.
fn member(given: flags::RawSettings, is_etcd: bool) -> ExitCode {
    let gathered = config::gather(given, std::env::vars_os());
    let takes_over = is_etcd && gathered.as_ref().is_ok_and(|(given, _)| !given.has("daymark-take-over"));
    let read = gathered.and_then(|(given, warnings)| Ok((Config::from_given(&given)?, warnings)));
    let ((mut config, more), mut warnings) = match read {
        Ok(read) => read,
        Err(error) => return refuse(&error, "correct the setting; daymark --help explains them all"),
    };
    config.takes_over |= takes_over;
    warnings.extend(more);
    assume_cores(&config);
    // jemalloc opts out only for the heap. On older kernels, the stack of each thread can get a huge page, too.
    if let Err(error) = rustix::thread::disable_transparent_huge_pages(true) {
        warnings.push(format!("cannot turn off transparent huge pages, so threads may use more memory: {error}"));
    }
    let raised = raise_file_limit();
    if let Err(error) = logging::init(&config.log) {
        return refuse(&format!("cannot open the log output: {error}"), "correct --log-outputs");
    }
    warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    if let Err(error) = raised {
        tracing::warn!(%error, "cannot raise the limit of open files");
    }
    if let Err(error) = daymark_core::memory::enforce(reclaim_memory) {
        tracing::warn!(%error, "cannot measure memory usage; only the limits of individual queues apply");
    }
    stop_on_panic();
    let signals = match Signals::watch() {
        Ok(signals) => signals,
        Err(error) => return refuse(&format!("{error:#}"), "see the limits of this process"),
    };
    let repair = Repair::new(&config, Arc::new(stop_at_once));
    let start = || {
        let started = Member::start(&config, discovery::find_founders, repair.on_fatal(), Arc::new(leave));
        started.inspect_err(|error| repair.after_failed_start(error))
    };
    let prepared = take_over::run(&config).and_then(|()| repair.before_start());
    let member = match prepared.and_then(|()| start()) {
        Ok(member) => member,
        Err(error) => {
            let _ = refuse(&error.cause, &error.remedy);
            if error.kind == Cause::Removed { exit_removed() } else { exit_at_once(1) }
        }
    };
    repair.follow(&member);
    take_over::note_started(&config, &member);
    notify_ready();
    let number = signals.wait();
    repair.note_stopping();
    tracing::info!(signal = signal_name(number), "received signal; shutting down");
    member.stop();
    logging::flush();
    write_profile();
    die_by(number)
}

/// In the program of `scripts/release --train`, writes the counts of the branches that were taken. That happens by
/// itself only when a process exits, and a member ends by its signal.
#[allow(unexpected_cfgs, reason = "only that script sets it")]
fn write_profile() {
    #[cfg(daymark_training)]
    {
        unsafe extern "C" {
            safe fn __llvm_profile_write_file() -> i32;
        }
        __llvm_profile_write_file();
    }
}

/// Logs why the member does not start and how to fix it. Returns exit code 1.
fn refuse(error: &str, remedy: &str) -> ExitCode {
    logging::fatal("the member does not start", error, remedy);
    ExitCode::FAILURE
}

/// Makes a panic in any thread end the process. A member must not go on after a broken invariant.
fn stop_on_panic() {
    std::panic::set_hook(Box::new(|panic| stop_at_once(panic.to_string().replace('\n', ": ").into())));
}

/// Logs the fatal error and ends the process without cleaning up. A restart relies only on the data on disk.
fn stop_at_once(failure: Failure) {
    logging::fatal("the member stops", &failure.facts, &remedy_of_stop(&failure.cause));
    exit_at_once(1)
}

/// Ends the process of a member that was removed from its cluster.
fn leave(why: Failure) {
    logging::fatal("the member stops", &why.facts, "");
    exit_removed()
}

/// Exits with success, as etcd does, because a supervisor would restart a failed member for ever. systemd also counts
/// an exit before readiness as a failure, so this reports readiness first.
fn exit_removed() -> ! {
    notify_ready();
    exit_at_once(0)
}

/// Exits although threads of the member may still run.
fn exit_at_once(code: i32) -> ! {
    // SAFETY: takes no pointers. No destructors run, which other threads might still need.
    unsafe { libc::_exit(code) }
}

/// Raises the limit of open files to the maximum. Each connection is an open file.
///
/// Also makes room in the kernel's table of them. Whenever a process with threads doubles that table, the thread that
/// opens the file sleeps for a grace period of RCU, and that may be the thread that runs Raft.
fn raise_file_limit() -> rustix::io::Result<()> {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    /// The table takes 8 bytes for each.
    const FILES_PREPARED: u64 = 16_384;
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;
    let last = maximum.unwrap_or(u64::MAX).min(FILES_PREPARED).saturating_sub(1);
    // The table does not shrink when the copy is closed. After a failure it grows later.
    let _ = rustix::io::fcntl_dupfd_cloexec(std::io::stderr(), last as i32);
    Ok(())
}

/// Notifies systemd, if it waits for the start.
fn notify_ready() {
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::{SocketAddr, UnixDatagram};
    let Some(path) = std::env::var_os("NOTIFY_SOCKET") else { return };
    let address = match path.to_str().and_then(|path| path.strip_prefix('@')) {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(&path),
    };
    let sent = address.and_then(|address| UnixDatagram::unbound()?.send_to_addr(b"READY=1", &address));
    if let Err(error) = sent {
        tracing::warn!(%error, "cannot tell systemd that the member is ready");
    }
}

/// Receives SIGTERM and SIGINT. Before the member has started, either signal ends the process at once.
struct Signals {
    started: Arc<AtomicBool>,
    received: mpsc::Receiver<i32>,
}

impl Signals {
    fn watch() -> anyhow::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("signal runtime")?;
        let guard = runtime.enter();
        let mut terminate = signal(SignalKind::terminate()).context("cannot watch SIGTERM")?;
        let mut interrupt = signal(SignalKind::interrupt()).context("cannot watch SIGINT")?;
        drop(guard);
        let started = Arc::new(AtomicBool::new(false));
        let (send, received) = mpsc::channel();
        let seen = started.clone();
        let body = move || {
            let number = runtime.block_on(async {
                tokio::select! {
                    _ = terminate.recv() => libc::SIGTERM,
                    _ = interrupt.recv() => libc::SIGINT,
                }
            });
            if seen.load(Ordering::SeqCst) {
                // Without a receiver, the process is ending already.
                let _ = send.send(number);
            } else {
                tracing::info!(signal = signal_name(number), "received signal; ending the start");
                logging::flush();
                die_by(number);
            }
        };
        std::thread::Builder::new().name("signals".into()).spawn(body).context("signal thread")?;
        Ok(Self { started, received })
    }

    /// Marks the member as started and blocks until a signal arrives. Returns the number of the signal.
    fn wait(&self) -> i32 {
        self.started.store(true, Ordering::SeqCst);
        self.received.recv().unwrap_or(libc::SIGTERM)
    }
}

fn signal_name(number: i32) -> &'static str {
    if number == libc::SIGINT { "interrupt" } else { "terminated" }
}

/// Ends the process by raising the signal `number` again, so that the parent process sees the reason. The kernel does
/// not let this signal kill process 1 (as in a container), so that process exits with 0, as etcd does.
fn die_by(number: i32) -> ! {
    if std::process::id() == 1 {
        exit_at_once(0)
    }
    // SAFETY: both take plain numbers; the default action of these signals ends the process.
    unsafe {
        libc::signal(number, libc::SIG_DFL);
        libc::raise(number);
    }
    exit_at_once(1)
}
