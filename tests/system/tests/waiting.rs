//! A member that waits, or whose clock differs, says so in its log. `startup.rs` has the wait for a first leader.
//! An operation that needs a member whose disk hangs waits for it, and is then refused.

use std::{
    fs,
    io::{self, Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use daymark_client::{Client, Config};
use daymark_tests::{
    cluster::Cluster,
    ctl::Etcdctl,
    etcd, ports,
    process::{Program, Server},
    random,
    wait::eventually,
    wire::runtime,
};

/// A slow link passes so many bytes between two pauses: 80 kB a second.
const PIECE_BYTES: usize = 8000;
const PIECE_PAUSE: Duration = Duration::from_millis(100);

/// Sets the time of day back by an hour. libfaketime would do that, but it blocks in jemalloc.
const EARLIER_CLOCK: &str = "
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    if (result == 0 && clock == CLOCK_REALTIME) time->tv_sec -= 3600;
    return result;
}";

/// Makes `fdatasync` hang as long as the file `MARKER` exists.
const HANGING_SYNC: &str = r#"
#include <sys/syscall.h>
#include <unistd.h>
int fdatasync(int file) {
    while (access("MARKER", F_OK) == 0) usleep(10000);
    return syscall(SYS_fdatasync, file);
}"#;

/// Makes each `fdatasync` of a segment of the log take a second, which is longer than a promotion waits.
const SLOW_LOG: &str = r#"
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>
int fdatasync(int file) {
    char link[64], path[4096] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    if (readlink(link, path, sizeof path - 1) > 4 && strcmp(path + strlen(path) - 4, ".wal") == 0) sleep(1);
    return syscall(SYS_fdatasync, file);
}"#;

/// Daymark with the functions of this C code in place of those of the C library. Its files are put into `directory`.
pub fn daymark_with(code: &str, directory: &Path) -> Program {
    let [source, library, wrapper] = ["preload.c", "preload.so", "daymark"].map(|name| directory.join(name));
    fs::write(&source, code).expect("written");
    let compiled = Command::new("cc").args(["-shared", "-fPIC", "-o"]).arg(&library).arg(&source).status();
    assert!(compiled.expect("the build needs a C compiler, too").success());
    let program = Program::daymark();
    let script = format!("#!/bin/sh\nLD_PRELOAD='{}' exec '{}' \"$@\"\n", library.display(), program.binary.display());
    fs::write(&wrapper, script).expect("written");
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).expect("our own file");
    Program { binary: wrapper, ..program }
}

/// Starts three members, of which m0 leads. The disk of m2 hangs until the returned file is removed. m2 answers
/// heartbeats and calls, but lacks the last writes.
fn start_with_hanging_disk(ctl: &Etcdctl, directory: &Path) -> (Cluster, PathBuf) {
    let (all, marker) = ([0, 1, 2], directory.join("hangs"));
    let mut cluster = Cluster::builder(3).build();
    cluster.spawn(0);
    cluster.spawn(1);
    cluster.set_program(&daymark_with(&HANGING_SYNC.replace("MARKER", &marker.to_string_lossy()), directory));
    cluster.spawn(2);
    all.into_iter().for_each(|number| cluster.wait_healthy(number));
    // A cluster accepts a new member only after its members have answered for five seconds. From then on, heartbeats
    // are no reason to refuse a change.
    let joiner = cluster.prepare_joiner(&all);
    cluster.change(ctl, &all, &format!("member add m3 --learner --peer-urls={}", cluster.peer_url(joiner)));
    let list = cluster.ctl_json(ctl, &all, "member list");
    let learner = list["members"].as_array().expect("members").iter().find(|member| member["isLearner"] == true);
    let id = learner.and_then(|learner| learner["ID"].as_u64()).expect("it was added");
    cluster.change(ctl, &all, &format!("member remove {id:x}"));
    eventually("m0 leads", || {
        cluster.ctl(ctl, &all, &format!("move-leader {:x}", cluster.member_id(ctl, 0)));
        cluster.ctl_leader(ctl, &all) == 0
    });
    fs::write(&marker, "").expect("written");
    let runtime = runtime();
    let kv = runtime.block_on(async { client(&cluster.endpoint(0)).kv() });
    // These are more entries than a leader sends to a member that acknowledges none. A put may fail in an election.
    for key in 0..100 {
        eventually("a put with two of three members", || runtime.block_on(kv.put(key.to_string(), "v")).is_ok());
    }
    (cluster, marker)
}

fn client(endpoint: &str) -> Client {
    Client::new(Config::new([endpoint])).expect("a valid endpoint")
}

/// Adds a second member as a learner, so that the first one keeps its quorum. It listens on another port than the one
/// in its peer URL, which is returned.
fn add_misdirected_learner(cluster: &mut Cluster, ctl: &Etcdctl) -> u16 {
    let joiner = cluster.prepare_joiner(&[0]);
    cluster.change(ctl, &[0], &format!("member add m1 --learner --peer-urls={}", cluster.peer_url(joiner)));
    let port = ports::free();
    cluster.set_flags(&[&format!("--listen-peer-urls=http://127.0.0.1:{port}")]);
    port
}

/// Passes connections on to `port`. What they send is slow as long as `is_slow` is set.
fn relay(listener: TcpListener, port: u16, is_slow: Arc<AtomicBool>) {
    fn copy(mut from: &TcpStream, mut to: &TcpStream, is_slow: &AtomicBool) -> io::Result<()> {
        let mut piece = [0; PIECE_BYTES];
        loop {
            match from.read(&mut piece)? {
                0 => return to.shutdown(Shutdown::Write),
                bytes => to.write_all(&piece[..bytes])?,
            }
            if is_slow.load(Ordering::Relaxed) {
                thread::sleep(PIECE_PAUSE);
            }
        }
    }
    thread::spawn(move || {
        for near in listener.incoming().flatten() {
            let Ok(far) = TcpStream::connect(("127.0.0.1", port)) else { continue };
            let is_slow = is_slow.clone();
            thread::spawn(move || {
                thread::scope(|scope| {
                    scope.spawn(|| copy(&far, &near, &AtomicBool::new(false)));
                    copy(&near, &far, &is_slow)
                })
            });
        }
    });
}

#[test]
fn a_founder_says_that_it_waits_for_discovery() {
    let service = Server::start(&Program::daymark(), &[]);
    let endpoint = service.endpoint();
    runtime().block_on(async { client(&endpoint).kv().put("/_etcd/registry/t/_config/size", "3").await }).expect("put");
    let flags = ["--discovery-token", "t", "--discovery-endpoints", &endpoint];
    let mut cluster = Cluster::builder(1).flags(&flags).build();
    cluster.forget_founding(0);
    cluster.spawn(0);
    cluster.wait_logged(0, &["waiting for peers from discovery service", "\"registered\":\"m0\""]);
    cluster.wait_logged(0, &["still starting: waiting for all founders to register with", &endpoint]);
}

#[test]
fn a_new_member_says_that_it_waits_for_answers() {
    let mut cluster = Cluster::builder(1).build();
    let address = cluster.peer_url(0).replace("http://", "");
    let _silent = TcpListener::bind(address).expect("a free port");
    let joiner = cluster.prepare_joiner(&[0]);
    cluster.spawn(joiner);
    cluster.wait_logged(joiner, &["still starting: waiting for the addresses and the answers of the other members"]);
}

#[test]
fn the_url_of_a_new_member_that_nobody_reaches_is_named() {
    let Some(ctl) = etcd::etcdctls("the_url_of_a_new_member_that_nobody_reaches_is_named").pop() else { return };
    let mut cluster = Cluster::builder(1).start();
    add_misdirected_learner(&mut cluster, &ctl);
    cluster.spawn(1);
    // It joins over connections of its own.
    eventually("it serves", || cluster.log(1).contains("ready to serve client requests"));
    cluster.wait_logged(0, &["cannot reach a member", &cluster.peer_url(1)]);
    cluster.wait_logged(0, &["using connections that it opens"]);
}

#[test]
fn a_member_says_that_it_waits_for_a_snapshot() {
    let Some(ctl) = etcd::etcdctls("a_member_says_that_it_waits_for_a_snapshot").pop() else { return };
    let mut cluster = Cluster::builder(1).start();
    runtime().block_on(async {
        let kv = client(&cluster.endpoint(0)).kv();
        for key in 0..50 {
            let value = random::bytes(100_000);
            kv.put(key.to_string(), value).await.expect("put");
        }
    });
    // A lone member releases its log before it stops, so the new member needs a snapshot.
    cluster.terminate(0);
    cluster.start(0);
    let port = add_misdirected_learner(&mut cluster, &ctl);
    let is_slow = Arc::new(AtomicBool::new(true));
    relay(TcpListener::bind(cluster.peer_url(1).replace("http://", "")).expect("a free port"), port, is_slow.clone());
    cluster.spawn(1);
    cluster.wait_logged(1, &["still waiting for a snapshot from m0"]);
    cluster.wait_logged(1, &["still starting: waiting for this member to catch up with the leader m0"]);
    is_slow.store(false, Ordering::Relaxed);
    eventually("it serves", || cluster.log(1).contains("ready to serve client requests"));
}

#[test]
fn members_warn_of_clocks_that_differ() {
    let directory = tempfile::tempdir().expect("a directory");
    let mut cluster = Cluster::builder(2).build();
    cluster.spawn(0);
    cluster.set_program(&daymark_with(EARLIER_CLOCK, directory.path()));
    cluster.spawn(1);
    cluster.wait_logged(0, &["prober found high clock drift", "\"name\":\"m1\"", "\"is-ahead\":false"]);
    cluster.wait_logged(1, &["prober found high clock drift", "\"name\":\"m0\"", "\"is-ahead\":true"]);
}

#[test]
fn a_voter_is_not_removed_while_the_rest_cannot_commit() {
    let Some(ctl) = etcd::etcdctls("a_voter_is_not_removed_while_the_rest_cannot_commit").pop() else { return };
    let directory = tempfile::tempdir().expect("a directory");
    let (cluster, marker) = start_with_hanging_disk(&ctl, directory.path());
    let remove = format!("member remove {:x} --command-timeout=30s", cluster.member_id(&ctl, 1));
    let answer = cluster.ctl(&ctl, &[0], &remove);
    assert!(answer.stderr.contains("unhealthy cluster"), "{} {}", answer.stdout, answer.stderr);
    assert_eq!(cluster.ctl(&ctl, &[0], "put k v").code, Some(0));
    fs::remove_file(marker).expect("it is there");
    cluster.change(&ctl, &[0], &remove);
}

/// As etcd's own tests do it, without a second try.
#[test]
fn a_learner_can_be_promoted_as_soon_as_it_serves() {
    let Some(ctl) = etcd::etcdctls("a_learner_can_be_promoted_as_soon_as_it_serves").pop() else { return };
    let directory = tempfile::tempdir().expect("a directory");
    let mut cluster = Cluster::builder(1).start();
    let learner = cluster.prepare_joiner(&[0]);
    let add = format!("member add m1 --learner --peer-urls={}", cluster.peer_url(learner));
    let id = cluster.ctl_json(&ctl, &[0], &add)["member"]["ID"].as_u64().expect("an id");
    cluster.set_program(&daymark_with(SLOW_LOG, directory.path()));
    cluster.spawn(learner);
    cluster.wait_logged(learner, &["ready to serve client requests"]);
    let answer = cluster.ctl(&ctl, &[0], &format!("member promote {id:x} --command-timeout=30s"));
    assert_eq!(answer.code, Some(0), "{}", answer.stderr);
}
