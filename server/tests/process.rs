//! The binary as a process: its output, its exit codes, and the files that it leaves.

use std::ffi::{OsStr, OsString};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use daymark_client::{Client, Config};
use daymark_test_support::{HANG_TIMEOUT, in_time, size, time_limit};

/// Prefers the path given at run time: in a copied target directory, the compiled-in one names the original's program.
fn program() -> OsString {
    std::env::var_os("CARGO_BIN_EXE_daymark").unwrap_or_else(|| env!("CARGO_BIN_EXE_daymark").into())
}

fn daymark(directory: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(program());
    command.current_dir(directory).args(arguments).stdin(Stdio::null());
    command
}

/// Runs the binary, which must end within two seconds without changing the directory. Three attempts allow for other
/// work of the machine.
fn refused(directory: &Path, arguments: &[&str], variables: &[(&str, &str)]) -> (i32, String) {
    let before = names(directory);
    // The answer is that of the first attempt, however long it took.
    let mut answer = None;
    in_time(3, &format!("{arguments:?} took two seconds"), |_| {
        let begun = Instant::now();
        let Output { status, stderr, .. } =
            daymark(directory, arguments).envs(variables.iter().copied()).output().expect("runs");
        let took = begun.elapsed();
        assert_eq!(names(directory), before, "{arguments:?} changed the directory");
        answer.get_or_insert((status.code().expect("an exit code"), String::from_utf8(stderr).expect("text")));
        took < Duration::from_secs(2)
    });
    answer.expect("it has run")
}

fn names(directory: &Path) -> Vec<String> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(directory).expect("directory") {
        let entry = entry.expect("entry");
        let path = entry.path();
        names.push(path.display().to_string());
        if path.is_dir() {
            names.extend(self::names(&path));
        }
    }
    names.sort();
    names
}

/// The last line, which must be a fatal message with an error and a remedy.
fn fatal(stderr: &str) -> serde_json::Value {
    let line: serde_json::Value = serde_json::from_str(stderr.lines().last().expect("a line")).expect("JSON");
    assert_eq!(line["level"], "fatal", "{line}");
    assert!(line["remedy"].as_str().is_some_and(|remedy| !remedy.is_empty()), "{line}");
    line
}

/// Flags for a member on free ports.
const ANYWHERE: &[&str] = &[
    "--listen-client-urls=http://127.0.0.1:0",
    "--advertise-client-urls=http://127.0.0.1:0",
    "--listen-peer-urls=http://127.0.0.1:0",
];

#[test]
fn version_and_help_go_to_standard_output() {
    let directory = tempfile::tempdir().expect("directory");
    let version = daymark(directory.path(), &["--version"]).output().expect("runs");
    let text = String::from_utf8(version.stdout).expect("text");
    assert!(version.status.success());
    assert!(text.starts_with("etcd Version: 3.7.5\nGit SHA: "), "{text}");
    assert!(text.ends_with(concat!("\nDaymark Version: ", env!("CARGO_PKG_VERSION"), "\n")), "{text}");
    let help = daymark(directory.path(), &["-h"]).output().expect("runs");
    let text = String::from_utf8(help.stdout).expect("text");
    assert!(help.status.success() && text.contains("snapshot") && text.contains("daymark --help"), "{text}");
    assert!(text.lines().count() < 24 && text.lines().all(|line| line.len() <= 80), "more than a screen: {text}");
}

#[test]
fn bad_command_lines_are_refused_with_etcds_exit_codes() {
    let directory = tempfile::tempdir().expect("directory");
    let (code, stderr) = refused(directory.path(), &["--nonsense"], &[]);
    assert_eq!(code, 2);
    assert!(stderr.starts_with("flag provided but not defined: -nonsense; see daymark --help"), "{stderr}");
    for argument in ["--heartbeat-interval=x", "--initial-cluster-state=old", "--listen-client-urls=nonsense"] {
        assert_eq!(refused(directory.path(), &[argument], &[]).0, 2, "{argument}");
    }
    for word in ["helpp", "lock"] {
        let (code, stderr) = refused(directory.path(), &[word], &[]);
        assert_eq!(code, 1, "{word}");
        assert!(stderr.starts_with(&format!("'{word}' is not a valid flag; ")), "{stderr}");
        assert!(stderr.lines().count() == 2 && stderr.contains("daymark -h"), "{stderr}");
    }
    for (arguments, variables, cause) in [
        (&["--name=a"][..], &[("ETCD_NAME", "a")][..], "is shadowed by corresponding command-line flag"),
        (&[], &[("ETCD_LOG_FORMAT", "x")], "supported values json, console"),
        (&[], &[("ETCD_HEARTBEAT_INTERVAL", "x")], "invalid value \"x\" for ETCD_HEARTBEAT_INTERVAL"),
        (&["--config-file=missing.yml"], &[], "missing.yml"),
        (&["--name=ignored"], &[("ETCD_CONFIG_FILE", "missing.yml")], "missing.yml"),
        (&["--election-timeout=200"], &[], "at least as 5 times"),
        (&["--peer-cert-file=x"], &[], "--peer-cert-file and --peer-key-file must both be present"),
        (&["--log-outputs=missing/file"], &[], "cannot open the log output"),
    ] {
        let (code, stderr) = refused(directory.path(), arguments, variables);
        assert_eq!(code, 1, "{arguments:?}");
        assert_eq!(stderr.lines().count(), 1, "{stderr}");
        assert!(fatal(&stderr)["error"].as_str().expect("error").contains(cause), "{stderr}");
    }
}

#[test]
fn invalid_utf_8_is_refused_and_not_printed() {
    let directory = tempfile::tempdir().expect("directory");
    let run = |command: &mut Command| {
        let Output { status, stderr, .. } = command.output().expect("runs");
        (status.code(), String::from_utf8(stderr).expect("text"))
    };
    // If the variable were ignored, the start would fail with another error.
    let mut member = daymark(directory.path(), &["--log-outputs=missing/file"]);
    let (code, stderr) = run(member.env("ETCD_DISCOVERY_PASSWORD", OsStr::from_bytes(b"secret\xff")));
    assert_eq!(code, Some(1), "{stderr}");
    let error = fatal(&stderr)["error"].as_str().expect("error").to_owned();
    assert_eq!(error, "environment variable \"ETCD_DISCOVERY_PASSWORD\" is not UTF-8");
    assert!(!stderr.contains("secret"), "{stderr}");

    let argument = OsStr::from_bytes(b"--password=secret\xff");
    for arguments in [&["snapshot", "save", "file"][..], &[]] {
        let (code, stderr) = run(daymark(directory.path(), arguments).arg(argument));
        assert_eq!(code, Some(2), "{stderr}");
        let place = format!("argument {} is not UTF-8", arguments.len() + 1);
        assert!(stderr.starts_with(&place) && !stderr.contains("secret"), "{stderr}");
    }
    let file = OsStr::from_bytes(b"missing \xff");
    let (code, stderr) = run(daymark(directory.path(), &["snapshot", "status"]).arg(file));
    assert_eq!(code, Some(1), "any name will do for a file: {stderr}");
}

#[test]
fn a_failed_command_prints_the_system_error_once() {
    let directory = tempfile::tempdir().expect("directory");
    let (code, stderr) = refused(directory.path(), &["snapshot", "status", "missing"], &[]);
    assert_eq!((code, stderr.matches("(os error ").count()), (1, 1), "{stderr}");
}

#[test]
fn one_process_at_a_time_writes_a_snapshot() {
    let directory = tempfile::tempdir().expect("directory");
    let part = directory.path().join("backup.part");
    std::fs::write(&part, "of another run").expect("file");
    let other = std::fs::File::open(&part).expect("file");
    other.lock().expect("a lock");
    // No server listens on this port.
    let arguments = ["snapshot", "save", "backup", "--endpoints=127.0.0.1:1"];
    let (code, stderr) = refused(directory.path(), &arguments, &[]);
    assert!(code == 1 && stderr.contains("another run is writing backup.part"), "{stderr}");
    assert_eq!(std::fs::read(&part).expect("file"), b"of another run");
    // The file remains as after a killed run.
    other.unlock().expect("unlocked");
    let Output { status, stderr, .. } = daymark(directory.path(), &arguments).output().expect("runs");
    let stderr = String::from_utf8_lossy(&stderr);
    assert!(!status.success() && !stderr.contains("another run"), "{stderr}");
    assert!(!part.exists(), "the next run replaces the remaining file");
}

#[test]
fn a_taken_port_and_a_directory_of_etcd_are_refused() {
    let directory = tempfile::tempdir().expect("directory");
    let taken = TcpListener::bind("127.0.0.1:0").expect("port");
    let url = format!("http://{}", taken.local_addr().expect("address"));
    let (listen, advertise) = (format!("--listen-client-urls={url}"), format!("--advertise-client-urls={url}"));
    let arguments = ["--data-dir=d", "--listen-peer-urls=http://127.0.0.1:0", &listen, &advertise];
    let (code, stderr) = refused(directory.path(), &arguments, &[]);
    assert_eq!(code, 1);
    assert!(fatal(&stderr)["error"].as_str().expect("error").contains("in use"), "{stderr}");

    std::fs::create_dir_all(directory.path().join("d/member/snap")).expect("directory");
    std::fs::write(directory.path().join("d/member/snap/db"), b"bbolt").expect("file");
    let arguments = [&["--data-dir=d"], ANYWHERE].concat();
    let (code, stderr) = refused(directory.path(), &arguments, &[]);
    assert_eq!(code, 1);
    assert!(fatal(&stderr)["error"].as_str().expect("error").contains("data directory of etcd"), "{stderr}");
}

#[test]
fn a_member_locks_its_directory_and_ends_by_a_signal() {
    let directory = tempfile::tempdir().expect("directory");
    let arguments = [&["--data-dir=d"], ANYWHERE].concat();
    for (number, name) in [(libc::SIGTERM, "terminated"), (libc::SIGINT, "interrupt")] {
        let mut member = daymark(directory.path(), &arguments).stderr(Stdio::piped()).spawn().expect("starts");
        let mut lines = BufReader::new(member.stderr.take().expect("piped")).lines().map(|line| line.expect("text"));
        let ready = lines.by_ref().any(|line| line.contains("\"msg\":\"ready to serve client requests\""));
        assert!(ready, "ended before it was ready");

        // Paused, because a running member creates files of its own, such as the next segment of its log.
        let pid = rustix::process::Pid::from_child(&member);
        rustix::process::kill_process(pid, rustix::process::Signal::STOP).expect("paused");
        rustix::process::waitpid(Some(pid), rustix::process::WaitOptions::UNTRACED).expect("all threads are paused");
        let (code, stderr) = refused(directory.path(), &arguments, &[]);
        rustix::process::kill_process(pid, rustix::process::Signal::CONT).expect("continued");
        assert_eq!(code, 1, "a second process on the same directory");
        assert!(fatal(&stderr)["error"].as_str().expect("error").contains("in use"), "{stderr}");

        // SAFETY: takes plain numbers; the process is ours and has not been waited for.
        assert_eq!(unsafe { libc::kill(member.id() as i32, number) }, 0);
        let rest: Vec<String> = lines.collect();
        assert!(rest.iter().any(|line| line.contains("received signal") && line.contains(name)), "{rest:?}");
        assert_eq!(member.wait().expect("ends").signal(), Some(number));
    }
}

/// Starts a member, runs `work` once it is ready, and stops it. Returns its log lines until it was ready.
fn run_once(directory: &Path, arguments: &[&str], work: impl FnOnce()) -> Vec<String> {
    let mut member = daymark(directory, arguments).stderr(Stdio::piped()).spawn().expect("starts");
    let mut lines = BufReader::new(member.stderr.take().expect("piped")).lines().map(|line| line.expect("text"));
    let mut said: Vec<String> = Vec::new();
    while said.last().is_none_or(|line| !line.contains("\"msg\":\"ready to serve client requests\"")) {
        said.push(lines.next().expect("it ended before it was ready"));
    }
    work();
    // SAFETY: takes plain numbers; the process is ours and has not been waited for.
    assert_eq!(unsafe { libc::kill(member.id() as i32, libc::SIGTERM) }, 0);
    lines.for_each(drop);
    assert_eq!(member.wait().expect("ends").signal(), Some(libc::SIGTERM));
    said
}

#[test]
fn other_users_cannot_read_the_data() {
    // The usual umask, which the member inherits.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    let directory = tempfile::tempdir().expect("directory");
    let arguments = [&["--data-dir=d", "--wal-dir=w"], ANYWHERE].concat();
    let warns = |said: &[String]| said.iter().any(|line| line.contains("check file permission"));
    let said = run_once(directory.path(), &arguments, || {
        for made in ["d", "d/member", "d/member/db", "w"] {
            let mode = std::fs::metadata(directory.path().join(made)).expect(made).mode() & 0o777;
            assert_eq!(mode, 0o700, "{made}: {mode:o}");
        }
    });
    assert!(!warns(&said), "{said:?}");
    let open = std::fs::Permissions::from_mode(0o755);
    std::fs::set_permissions(directory.path().join("w"), open).expect("it is ours");
    let said = run_once(directory.path(), &arguments, || {});
    assert!(warns(&said), "{said:?}");
}

/// Starts a member whose start should fail. Returns `None` if it serves instead, and stops it then.
fn start_refused(directory: &Path, arguments: &[&str]) -> Option<(Option<i32>, String)> {
    let mut member = daymark(directory, arguments).stderr(Stdio::piped()).spawn().expect("starts");
    let (mut stderr, mut serves) = (String::new(), false);
    for line in BufReader::new(member.stderr.take().expect("piped")).lines() {
        let line = line.expect("text");
        if line.contains("\"msg\":\"ready to serve client requests\"") {
            serves = true;
            // SAFETY: takes plain numbers; the process is ours and has not been waited for.
            assert_eq!(unsafe { libc::kill(member.id() as i32, libc::SIGTERM) }, 0);
        }
        stderr += &(line + "\n");
    }
    let status = member.wait().expect("ends");
    (!serves).then_some((status.code(), stderr))
}

/// Raft fails after the threads of the log and of apply have started. These must end silently.
#[test]
fn a_failed_start_prints_one_fatal_line() {
    let directory = tempfile::tempdir().expect("directory");
    let arguments = [&["--data-dir=d"], ANYWHERE].concat();
    // Each stop makes the state durable, so the next member releases the log up to there at some time.
    let release = || run_once(directory.path(), &arguments, || std::thread::sleep(Duration::from_millis(600)));
    run_once(directory.path(), &arguments, || {});
    release();
    let mut refused = 0;
    let give_up = Instant::now() + HANG_TIMEOUT;
    while refused < size(15, 50) {
        std::fs::remove_dir_all(directory.path().join("d/member/db")).expect("removed");
        let begun = Instant::now();
        let Some((code, stderr)) = start_refused(directory.path(), &arguments) else {
            assert!(Instant::now() < give_up, "only {refused} starts were refused");
            // The log was still complete, so a replay has restored the state.
            release();
            continue;
        };
        refused += 1;
        assert_eq!(code, Some(1), "{stderr}");
        assert!(begun.elapsed() < time_limit(Duration::from_secs(5)), "it took {:?}", begun.elapsed());
        let text = fatal(&stderr)["error"].as_str().expect("error").to_owned();
        assert!(text.contains("the log begins behind"), "{text}");
        assert_eq!(stderr.matches("\"level\":\"fatal\"").count(), 1, "{stderr}");
        assert!(!stderr.contains("panicked"), "{stderr}");
    }
}

/// Otherwise the member would start with an empty state.
#[test]
fn a_directory_of_an_interrupted_restore_is_refused() {
    let directory = tempfile::tempdir().expect("directory");
    let unfinished = directory.path().join("d/member/db.restoring");
    std::fs::create_dir_all(&unfinished).expect("directory");
    let arguments = [&["--data-dir=d"], ANYWHERE].concat();
    let (code, stderr) = start_refused(directory.path(), &arguments).expect("it serves an empty store");
    assert_eq!(code, Some(1), "{stderr}");
    let line = fatal(&stderr);
    assert!(line["error"].as_str().expect("error").contains("`daymark snapshot restore` has not ended"), "{line}");
    assert!(line["remedy"].as_str().expect("remedy").contains("restore again"), "{line}");
    assert_eq!(names(&directory.path().join("d/member")), [unfinished.display().to_string()], "no file was created");
}

/// Writes a key through the JSON gateway, on a connection that stays open.
fn put_json(connection: &mut BufReader<TcpStream>) {
    let body = r#"{"key":"YQ=="}"#;
    let head = format!("POST /v3/kv/put HTTP/1.1\r\nhost: x\r\ncontent-length: {}\r\n\r\n", body.len());
    connection.get_mut().write_all((head + body).as_bytes()).expect("sent");
    let (mut line, mut status, mut length) = (String::new(), String::new(), 0);
    while line != "\r\n" {
        line.clear();
        assert!(connection.read_line(&mut line).expect("an answer") > 0, "the member has gone");
        if let Some(value) = line.to_lowercase().strip_prefix("content-length:") {
            length = value.trim().parse().expect("a number");
        }
        if status.is_empty() {
            status.clone_from(&line);
        }
    }
    let mut answer = vec![0; length];
    connection.read_exact(&mut answer).expect("the whole answer");
    assert!(status.contains(" 200 "), "{status} {}", String::from_utf8_lossy(&answer));
}

/// The log and RocksDB need open files, too.
#[test]
fn more_connections_than_open_files_do_not_stop_a_member() {
    let directory = tempfile::tempdir().expect("directory");
    let free = SocketAddr::from(([127, 0, 0, 1], daymark_tests::ports::free()));
    let listen = [format!("--listen-client-urls=http://{free}"), format!("--advertise-client-urls=http://{free}")];
    let mut member = Command::new("sh")
        .args(["-c", r#"ulimit -n 512; exec "$0" "$@""#])
        .arg(program())
        .args(["--data-dir=d", "--listen-peer-urls=http://127.0.0.1:0"])
        .args(listen)
        .current_dir(directory.path())
        .stdin(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .expect("starts");
    let mut lines = BufReader::new(member.stderr.take().expect("piped")).lines().map(|line| line.expect("text"));
    assert!(lines.by_ref().any(|line| line.contains("\"msg\":\"ready to serve client requests\"")), "not ready");
    let said = std::thread::spawn(move || lines.filter(|line| line.contains("too many are open")).count());

    let mut first = BufReader::new(TcpStream::connect(free).expect("connects"));
    put_json(&mut first);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let _entered = runtime.enter();
    let kv = Client::new(Config::new([free.to_string()])).expect("valid").kv();
    let put_mebibyte = || drop(runtime.block_on(kv.put("a", vec![0; 1 << 20])).expect("written"));
    put_mebibyte();
    let _idle: Vec<_> = (0..600).map(|_| TcpStream::connect(free).expect("connects")).collect();
    // More than one segment of the log.
    (0..40).for_each(|_| put_mebibyte());
    put_json(&mut first);
    assert_eq!(member.try_wait().expect("asked"), None);
    member.kill().expect("killed");
    member.wait().expect("ends");
    assert!(said.join().expect("read") > 0, "no connection was refused");
}
