//! What worked with the released state works with the program of today: data directories, a snapshot, settings,
//! metrics, routes, and programs that use the client library. `fixtures/released` holds what was recorded of it;
//! `docs/testing.md` says how.

mod client_library;
pub mod contents;
pub mod fixtures;

use std::{collections::BTreeSet, process::Command};

use self::{
    contents::contents,
    fixtures::{fixture, recorded_cluster, unpack},
};
use daymark_client::{Client, Config, config::Tls};
use daymark_tests::{
    pki::Authority,
    ports,
    process::{Program, Server, http_get},
    wire::runtime,
};

/// Lines of a fixture, without comments.
fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'))
}

fn assert_holds(access: &Config, expected: &str, what: &str) {
    let found = runtime().block_on(async {
        let client = Client::new(access.clone()).expect("a valid endpoint");
        contents(&client, expected).await
    });
    // Line by line: the whole is long.
    for (found, expected) in found.lines().zip(expected.lines()) {
        assert_eq!(found, expected, "{what}");
    }
    assert_eq!(found.lines().count(), expected.lines().count(), "{what}");
}

/// The revision of a new write.
fn put(access: &Config) -> i64 {
    runtime().block_on(async {
        let kv = Client::new(access.clone()).expect("a valid endpoint").kv();
        kv.put("new", "value").await.expect("put").header.expect("a header").revision
    })
}

/// One that was stopped in order, and one that was killed. Both have users, of whom `root` comes with a certificate
/// here.
#[test]
fn data_directories_of_the_released_state_hold_the_same() {
    let authority = Authority::new();
    authority.issue("server", "a server");
    authority.issue("root", "root");
    let [ca, certificate, key] = ["ca.pem", "server.pem", "server.key"].map(|file| authority.file(file));
    let files = ["--trusted-ca-file", &ca, "--cert-file", &certificate, "--key-file", &key];
    let flags = [&files[..], &["--client-cert-auth", "--metrics=extensive"]].concat();
    let url = format!("https://127.0.0.1:{}", ports::free());
    let tls = Tls {
        cacert: Some(authority.path("ca.pem")),
        cert: Some(authority.path("root.pem")),
        key: Some(authority.path("root.key")),
        ..Tls::default()
    };
    let access = Config::new([&url]).with_tls(tls);
    for name in ["stopped", "killed"] {
        let (_directory, data_dir) = unpack(name);
        let expected = fixture(&format!("{name}.txt"));
        let mut server = Server::prepare(&Program::daymark(), &data_dir, &flags);
        server.listen_also(&url);
        server.restart();
        assert_holds(&access, &expected, name);
        // What the first start has written, a crash and an end in order.
        server.kill();
        server.restart();
        assert_holds(&access, &expected, &format!("{name}, after a crash"));
        server.terminate();
        server.restart();
        assert_holds(&access, &expected, &format!("{name}, at its third start"));
        assert_eq!(put(&access), 128, "{name}: it goes on behind the last revision");
        has_all_metrics(&server);
        has_all_routes(&server);
    }
}

/// After use: those with labels appear with their first value.
fn has_all_metrics(server: &Server) {
    let (status, text) = http_get(server.client_port(), "/metrics").expect("answered");
    assert_eq!(status, 200);
    let there: BTreeSet<_> = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")).collect();
    let fixture = fixture("metrics.txt");
    let missing: Vec<_> = lines(&fixture).filter(|metric| !there.contains(metric)).collect();
    assert!(missing.is_empty(), "metrics that have gone or changed their type: {missing:#?}");
}

/// Each is there for POST only, which a GET is told without having done anything.
fn has_all_routes(server: &Server) {
    for route in lines(&fixture("routes.txt")) {
        let (status, answer) = http_get(server.client_port(), route).expect("answered");
        assert_eq!((status, answer.contains("Method Not Allowed")), (501, true), "{route}: {answer}");
    }
}

#[test]
fn a_snapshot_of_the_released_state_is_restored() {
    let (directory, file) = unpack("cluster.db");
    let data_dir = directory.path().join("data");
    let mut restore = Command::new(Program::daymark().binary);
    restore.args(["snapshot", "restore"]).arg(file).arg("--data-dir").arg(&data_dir);
    let output = restore.output().expect("it runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let server = Server::start_on(&Program::daymark(), &data_dir, &[]);
    assert_holds(&Config::new([server.endpoint()]), &fixture("cluster.txt"), "the restored member");
}

#[test]
fn a_cluster_of_the_released_state_goes_on() {
    let mut cluster = recorded_cluster(&Program::daymark());
    let expected = fixture("cluster.txt");
    for start in ["first", "second"] {
        cluster.start_all();
        for number in 0..3 {
            let access = Config::new([cluster.endpoint(number)]);
            assert_holds(&access, &expected, &format!("member {number} at its {start} start"));
        }
        for number in 0..3 {
            cluster.terminate(number);
        }
    }
    cluster.start_all();
    assert_eq!(put(&Config::new([cluster.endpoint(0)])), 84);
}

/// Flags of sub-commands, by their help.
#[test]
fn sub_commands_of_the_released_state_have_their_flags() {
    for line in lines(&fixture("commands.txt")) {
        let (command, flags) = line.split_once(": ").expect("a command and its flags");
        let help = Command::new(Program::daymark().binary).args(command.split(' ')).arg("--help").output();
        let help = String::from_utf8(help.expect("it runs").stdout).expect("UTF-8");
        // Some may have a value, as in `--flag[=<VALUE>]`.
        let there: BTreeSet<_> = help.split(|c: char| c.is_whitespace() || c == ',' || c == '[').collect();
        let missing: Vec<_> = flags.split(' ').filter(|flag| !there.contains(flag)).collect();
        assert!(missing.is_empty(), "daymark {command} has lost {missing:?}: {help}");
    }
}
