//! Starting and stopping: a member that cannot start says why and what to do in one line, quickly, and leaves its
//! directory as it was; one that can says when it is ready, and ends cleanly when asked to.

use std::{
    fs::{self, File},
    io::Write,
    net::TcpListener,
    os::{
        fd::OwnedFd,
        unix::{net::UnixStream, process::ExitStatusExt},
    },
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    thread,
    time::{Duration, Instant},
};

use daymark_client::{Client, Config};
use daymark_tests::{
    cluster::Cluster,
    command::daymark,
    etcd, ports,
    powercut::LoopDisk,
    process::{Ended, Program, Server, clear_settings, http_get},
    retry, skip,
    tree::Tree,
    wait::eventually,
    wire::runtime,
};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

const REFUSE_MAX: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(5);
/// Until a process that should end by itself is killed.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// The lines that are no log of something ordinary: what an operator reads.
fn complaints(ended: &Ended) -> Vec<&str> {
    let ordinary =
        |line: &&str| ["debug", "info", "warn"].iter().any(|level| line.contains(&format!("\"level\":\"{level}\"")));
    ended.stderr.lines().filter(|line| !line.trim().is_empty() && !ordinary(line)).collect()
}

/// Starts a member that refuses.
fn refuse(server: &mut Server) -> Ended {
    quickly(|| server.refuse(WAIT_MAX))
}

/// Starts a process that refuses; again if it takes long.
fn quickly(mut refuse: impl FnMut() -> Ended) -> Ended {
    let mut late: Vec<Ended> = Vec::new();
    let ended = retry::timing(&retry::this_test(), || {
        let ended = refuse();
        if ended.took <= REFUSE_MAX {
            return Ok(ended);
        }
        let why = format!("a refusal took {:?}", ended.took);
        late.push(ended);
        Err(why)
    });
    // The caller sees only the quick one. The others may differ from it in nothing but time.
    for late in late {
        assert_eq!((late.status, complaints(&late).len()), (ended.status, complaints(&ended).len()), "{late:?}");
    }
    ended
}

/// Asserts a quick refusal in one line that holds each of `words`; a word may offer choices, `a|b`.
fn assert_refused(what: &str, ended: &Ended, words: &[&str]) {
    assert!(!ended.status.success(), "{what}: exit status says success");
    assert!(ended.status.code().is_some(), "{what}: ended by a signal: {ended:?}");
    assert!(ended.took <= REFUSE_MAX, "{what}: took {:?}", ended.took);
    let mut complaints = complaints(ended);
    // As with etcd, how to use the flags may follow what is wrong with them.
    complaints.retain(|line| !line.starts_with(' ') && *line != "Usage:");
    assert_eq!(complaints.len(), 1, "{what}: one line says it:\n{}", ended.stderr);
    let line = complaints[0].to_lowercase();
    for word in words {
        let found = word.split('|').any(|choice| line.contains(&choice.to_lowercase()));
        assert!(found, "{what}: the line does not say {word:?}: {line}");
    }
}

fn assert_unchanged(what: &str, before: &Tree, dir: &Path) {
    assert_eq!(before.differences(&Tree::read(dir)), Vec::<PathBuf>::new(), "{what}: the directory was changed");
}

/// A data directory with a key in it, of a member that was stopped.
fn used_directory(program: &Program, dir: &Path) -> Server {
    let mut server = Server::start_on(program, dir, &[]);
    runtime().block_on(put(&server, "kept"));
    server.terminate();
    server
}

async fn put(server: &Server, value: &'static str) {
    let client = Client::new(Config::new([server.endpoint()])).expect("a valid endpoint");
    client.kv().put("key", value).await.expect("put");
}

async fn value(server: &Server) -> String {
    let client = Client::new(Config::new([server.endpoint()])).expect("a valid endpoint");
    let answer = client.kv().get("key").await.expect("get");
    answer.kvs.first().map(|kv| String::from_utf8_lossy(&kv.value).into_owned()).unwrap_or_default()
}

#[test]
fn bad_flags_are_named_and_nothing_is_created() {
    let program = Program::daymark();
    for (args, words) in [
        (&["--no-such-flag"][..], &["no-such-flag", "--help|unknown|not defined"][..]),
        (&["--heartbeat-interval=soon"], &["heartbeat-interval", "soon"]),
        (&["--election-timeout=10"], &["election-timeout", "heartbeat"]),
        (&["--election-timeout=99999999"], &["election-timeout", "50000"]),
        (&["--listen-client-urls=nonsense"], &["listen-client-urls|url", "nonsense"]),
        (&["--listen-client-urls=http://example.org:1"], &["listen-client-urls|url", "example.org"]),
        (&["--quota-backend-bytes=much"], &["quota-backend-bytes", "much"]),
        (&["--log-level=loud"], &["log-level", "loud"]),
        (&["--initial-cluster=other=http://127.0.0.1:1"], &["initial-cluster|initial cluster", "default"]),
        (&["--feature-gates=Nonsense=true"], &["feature-gates|feature gate", "Nonsense"]),
        (&["--auto-compaction-mode=never"], &["auto-compaction-mode", "never"]),
        (&["stray"], &["stray"]),
    ] {
        let home = TempDir::new().expect("a directory");
        let dir = home.path().join("data");
        let ended = refuse(&mut Server::prepare(&program, &dir, args));
        assert_refused(&format!("{args:?}"), &ended, words);
        assert!(!dir.exists(), "{args:?}: the data directory was created");
    }
}

#[test]
fn a_data_directory_in_use_is_refused() {
    let program = Program::daymark();
    let server = Server::start(&program, &[]);
    runtime().block_on(put(&server, "of the first"));
    // Or it would change the directory itself: the log notes a little later how far it is durable.
    server.signal(Signal::STOP);
    let before = Tree::read(server.data_dir());
    let ended = refuse(&mut Server::prepare(&program, server.data_dir(), &[]));
    let dir = server.data_dir().to_string_lossy().into_owned();
    assert_refused("directory in use", &ended, &[&dir, "in use", "stop|another"]);
    assert_unchanged("directory in use", &before, server.data_dir());
    server.signal(Signal::CONT);
    assert_eq!(runtime().block_on(value(&server)), "of the first", "the first one goes on");
}

#[test]
fn a_taken_port_is_named() {
    let program = Program::daymark();
    let home = TempDir::new().expect("a directory");
    let dir = home.path().join("data");
    let mut server = used_directory(&program, &dir);
    let before = Tree::read(&dir);
    for of in ["client", "peer"] {
        let taken = if of == "client" { server.endpoint() } else { server.peer_endpoint() };
        let listener = TcpListener::bind(&taken).expect("take the port");
        let ended = refuse(&mut server);
        assert_refused(&format!("{of} port taken"), &ended, &[&taken, "in use", "urls|stop|free|choose|another"]);
        assert_unchanged(&format!("{of} port taken"), &before, &dir);
        drop(listener);
    }
    server.restart();
    assert_eq!(runtime().block_on(value(&server)), "kept", "it starts once the ports are free");
}

#[test]
fn a_read_only_directory_is_refused() {
    let Some(mut disk) = LoopDisk::mount_or_skip("a_read_only_directory_is_refused", 1 << 30) else { return };
    let program = Program::daymark();
    let used = disk.root().join("used");
    let stopped = used_directory(&program, &used);
    disk.make_read_only();
    let new = disk.root().join("new");
    for mut server in [stopped, Server::prepare(&program, &new, &[])] {
        let dir = server.data_dir().to_path_buf();
        let before = Tree::read(&dir);
        let ended = refuse(&mut server);
        let text = dir.to_string_lossy().into_owned();
        assert_refused("read-only", &ended, &[&text, "read-only", "writable|data-dir|remount|write"]);
        assert_unchanged("read-only", &before, &dir);
    }
}

#[test]
fn a_data_directory_of_etcd_is_refused() {
    let Some(oracle) = etcd::oracle_or_skip("a_data_directory_of_etcd_is_refused") else { return };
    let home = TempDir::new().expect("a directory");
    let dir = home.path().join("data");
    used_directory(&oracle, &dir);
    let before = Tree::read(&dir);
    let ended = refuse(&mut Server::prepare(&Program::daymark(), &dir, &[]));
    assert_refused("directory of etcd", &ended, &[&dir.to_string_lossy(), "etcd|another program", "data-dir|migrate"]);
    assert_unchanged("directory of etcd", &before, &dir);
}

#[test]
fn sigterm_ends_with_that_signal_and_loses_nothing() {
    let mut server = Server::start(&Program::daymark(), &[]);
    // Another thread writes the log, and may come later than the first answer.
    eventually("the line that it is ready", || server.log().contains("ready to serve client requests"));
    runtime().block_on(put(&server, "kept"));
    let status: ExitStatus = server.terminate();
    assert!(status.signal() == Some(15) || status.code() == Some(143), "a shell sees 143: {status:?}");
    let port = server.endpoint().rsplit(':').next().and_then(|p| p.parse().ok()).expect("a port");
    assert!(http_get(port, "/health").is_err(), "nobody listens any more");
    let took = server.restart();
    println!("healthy {took:?} after the restart");
    assert_eq!(runtime().block_on(value(&server)), "kept");
}

/// As in a container, whose end would else wait for SIGKILL: the kernel shields process 1 from signals.
#[test]
fn as_process_1_a_member_that_waits_for_the_others_ends_when_it_is_asked_to() {
    let program = Program::daymark();
    let as_process_1 = |program: &Path| {
        let mut command = Command::new("unshare");
        clear_settings(&mut command);
        command.args(["--pid", "--fork", "--kill-child"]).arg(program);
        command
    };
    if !as_process_1("true".as_ref()).stderr(Stdio::null()).status().is_ok_and(|status| status.success()) {
        let test = "as_process_1_a_member_that_waits_for_the_others_ends_when_it_is_asked_to";
        return skip::unable(test, "a namespace of its own for processes is not permitted");
    }
    let home = TempDir::new().expect("a directory");
    let log = home.path().join("log");
    let [client, peer, other] = [(); 3].map(|()| format!("http://127.0.0.1:{}", ports::free()));
    let mut command = as_process_1(&program.binary);
    command.arg("--data-dir").arg(home.path().join("data"));
    command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
    command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
    command.args(["--initial-cluster", &format!("default={peer},other={other}")]);
    let parent = command.stderr(File::create(&log).expect("a log")).spawn().expect("it runs");
    let said = |text: &str| fs::read_to_string(&log).is_ok_and(|log| log.contains(text));
    eventually("it hears the others", || said("serving peer traffic"));
    let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", parent.id())).expect("Linux tells them");
    let member = children.trim().parse().ok().and_then(Pid::from_raw).expect("one child");
    kill_process(member, Signal::TERM).expect("signal it");
    // If it has to be killed, the member goes with it.
    let ended = end(parent);
    assert_eq!(ended.and_then(|status| status.code()), Some(0), "{ended:?}");
}

/// How a process ends by itself; nothing if it had to be killed.
fn end(mut child: Child) -> Option<ExitStatus> {
    let begun = Instant::now();
    let mut ended = None;
    while ended.is_none() && begun.elapsed() < WAIT_MAX {
        thread::sleep(POLL);
        ended = child.try_wait().expect("wait for it");
    }
    let _ = child.kill();
    let _ = child.wait();
    ended
}

#[test]
fn a_refused_member_ends_though_nobody_reads_what_it_says() {
    let (_unread, mut stderr) = UnixStream::pair().expect("a pair of sockets");
    stderr.set_nonblocking(true).expect("set");
    while stderr.write(&[b' '; 4096]).is_ok_and(|bytes| bytes > 0) {}
    stderr.set_nonblocking(false).expect("set");
    let home = TempDir::new().expect("a directory");
    let taken = TcpListener::bind("127.0.0.1:0").expect("take a port");
    let client = format!("http://{}", taken.local_addr().expect("an address"));
    let mut command = daymark(&["--data-dir"]);
    command.arg(home.path().join("data"));
    command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
    let child = command.stdout(Stdio::null()).stderr(OwnedFd::from(stderr)).spawn().expect("it runs");
    let ended = end(child);
    assert_eq!(ended.and_then(|status| status.code()), Some(1), "{ended:?}");
}

/// What a start would have to read.
#[test]
fn a_lone_member_that_is_stopped_leaves_one_segment_of_its_log() {
    // A member does not wait long for its disk when it stops: a slow one may leave more.
    retry::in_time(3, "it stopped before it had released its log", |_| segments_left() == 1);
}

/// Fills more than a segment and stops in order; how many are left. A start in between, because more than 32 MiB
/// written by one process may be flushed, and the log released, at any moment.
fn segments_left() -> usize {
    let mut server = Server::start(&Program::daymark(), &[]);
    let segments = |server: &Server| {
        let names = fs::read_dir(server.data_dir().join("member/wal")).expect("listed");
        let names = names.map(|entry| entry.expect("an entry").file_name());
        names.filter(|name| Path::new(name).extension().is_some_and(|extension| extension == "wal")).count()
    };
    let put_megabytes = |server: &Server, count: u8| {
        runtime().block_on(async {
            let client = Client::new(Config::new([server.endpoint()])).expect("a valid endpoint");
            for megabyte in 0..count {
                client.kv().put(format!("key/{megabyte}"), vec![megabyte; 1 << 20]).await.expect("put");
            }
        });
    };
    put_megabytes(&server, 20);
    assert!(server.terminate().signal() == Some(15));
    server.restart();
    put_megabytes(&server, 20);
    assert_eq!(segments(&server), 2, "or the test shows nothing");
    let begun = Instant::now();
    assert!(server.terminate().signal() == Some(15));
    let (took, left) = (begun.elapsed(), segments(&server));
    // A stopping member waits this long for the release of its log.
    assert!(left == 1 || took >= Duration::from_millis(250), "{left} segments are left after only {took:?}");
    server.restart();
    runtime().block_on(put(&server, "goes on"));
    assert_eq!(runtime().block_on(value(&server)), "goes on");
    left
}

/// As in etcd, the flags of a cluster's foundation have no effect on a member that has been founded.
#[test]
fn a_founded_member_ignores_founding_flags() {
    let home = TempDir::new().expect("a temporary directory");
    let dir = home.path().join("data");
    let program = Program::daymark();
    drop(used_directory(&program, &dir));
    let with_flags = Server::start_on(&program, &dir, &["--initial-cluster-token=other"]);
    let founded = runtime().block_on(member_id(&with_flags));
    // The tests choose another peer port each time.
    eventually("it says which", || with_flags.log().contains("--initial-cluster names default=http"));
    drop(with_flags);
    let server = Server::start_on(&program, &dir, &[]);
    assert_eq!(runtime().block_on(member_id(&server)), founded, "the same member");
    assert_eq!(runtime().block_on(value(&server)), "kept");
}

/// The commonest mistake of a first start, made by the member that was started first, so that nobody could tell it.
#[test]
fn a_wrong_initial_cluster_is_told_to_both_sides_with_the_way_out() {
    let mut cluster = Cluster::builder(3).build();
    let right = cluster.initial_cluster(&[0, 1, 2]);
    let wrong = right.replace(&cluster.peer_url(1), "http://127.0.0.1:1");
    cluster.found_anew(2, &wrong, "new");
    cluster.spawn(2);
    cluster.wait_logged(2, &["still waiting for a leader: 1 of 3 members reachable (m0, m1 missing); 2 are needed"]);
    [0, 1].into_iter().for_each(|number| cluster.spawn(number));
    [0, 1].into_iter().for_each(|number| cluster.wait_healthy(number));
    let differs = format!("m1={}", cluster.peer_url(1));
    let existing = "--initial-cluster-state=existing";
    cluster.wait_logged(0, &["does not belong to this cluster", &differs, "m1=http://127.0.0.1:1 there", existing]);
    let dir = cluster.data_dir(2).to_string_lossy().into_owned();
    cluster.wait_logged(2, &["does not belong to this cluster", &differs, "remove its data directory", &dir, existing]);
    let refusals = cluster.log(0).matches("refused a connection of a member").count();
    assert!(refusals <= 1, "said {refusals} times");
    // As told.
    cluster.kill(2);
    cluster.wipe(2);
    cluster.found_anew(2, &right, "existing");
    cluster.start(2);
}

#[test]
fn a_member_that_would_found_another_cluster_beside_a_running_one_is_refused() {
    let mut cluster = Cluster::builder(2).start();
    let joiner = cluster.prepare_joiner(&[0, 1]);
    cluster.found_anew(joiner, &cluster.initial_cluster(&[0, 1, 2]), "new");
    let refused = quickly(|| cluster.refuse(joiner));
    assert_refused("not added", &refused, &["the cluster runs already", "daymark member add m2 --peer-urls="]);
    assert!(!cluster.data_dir(joiner).exists(), "correcting the flags is enough");
}

#[test]
fn settings_are_logged_as_they_are_understood_without_passwords() {
    let flags = ["--auto-compaction-retention=8", "--discovery-user=u", "--discovery-password=s3cret"];
    let server = Server::start(&Program::daymark(), &flags);
    eventually("it logs its settings", || server.log().contains("\"further settings\""));
    let log = server.log();
    for setting in [
        "\"auto-compaction-retention\":\"8h0m0s\"",
        "\"election-timeout\":\"1s\"",
        "\"max-request-bytes\":1572864",
        "\"initial-cluster\":\"default=http",
        "\"warning-apply-duration\":\"100ms\"",
        "\"daymark-memory-budget-bytes\":",
    ] {
        assert!(log.contains(setting), "{setting}: {log}");
    }
    assert!(!log.contains("s3cret"), "{log}");
}

async fn member_id(server: &Server) -> u64 {
    let client = Client::new(Config::new([server.endpoint()])).expect("a valid endpoint");
    client.kv().get("key").await.expect("get").header.expect("a header").member_id
}

#[test]
fn version_and_help_are_printed_and_succeed() {
    let binary = Program::daymark().binary;
    let run = |flag: &str| Command::new(&binary).arg(flag).output().expect("runs");
    let version = run("--version");
    let first = String::from_utf8_lossy(&version.stdout).lines().next().unwrap_or_default().to_owned();
    assert!(version.status.success() && first.starts_with("etcd Version: "), "tools parse the first line: {first:?}");
    let help = run("--help");
    assert!(help.status.success(), "help is no error");
    assert!(String::from_utf8_lossy(&help.stdout).contains("--listen-client-urls"), "every flag is listed");
    for (command, rest) in [("bench", "[OPTIONS] <COMMAND>"), ("snapshot", "<COMMAND>")] {
        let help = Command::new(&binary).args([command, "--help"]).output().expect("runs");
        let usage = format!("Usage: daymark {command} {rest}");
        assert!(String::from_utf8_lossy(&help.stdout).contains(&usage), "as it is typed: {usage}");
    }
}

#[test]
fn the_last_member_stops_without_waiting_for_a_successor() {
    retry::timing("the_last_member_stops_without_waiting_for_a_successor", || {
        let mut cluster = Cluster::builder(3).start();
        let leader = runtime().block_on(cluster.wait_leader());
        (0..3).filter(|number| *number != leader).for_each(|number| cluster.kill(number));
        let begun = Instant::now();
        cluster.terminate(leader);
        let took = begun.elapsed();
        assert!(cluster.log(leader).contains("closed etcd server"), "{}", cluster.log_tail(leader));
        // A transfer of leadership times out after seven seconds.
        if took < Duration::from_secs(4) { Ok(()) } else { Err(format!("the stop took {took:?}")) }
    });
}
