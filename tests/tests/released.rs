//! What worked with the released state works with the program of today: data directories, a snapshot, settings,
//! metrics, routes, and programs that use the client library. `fixtures/released` holds what was recorded of it;
//! `docs/development/testing.md` says how.

pub mod bookmarks;
mod client_0_1_0;
mod client_0_2_0;
mod client_0_3_0;
pub mod contents;
pub mod fixtures;

use std::{collections::BTreeSet, path::Path, process::Command};

use self::{
    contents::{contents, without_bookmarks},
    fixtures::{FixedPorts, RELEASES, Release, V0_1_0, V0_2_0, V0_3_0},
};
use daymark_client::{Client, Config, config::Tls};
use daymark_tests::{
    changing::eventually,
    pki::Authority,
    ports,
    process::{Program, Server, http_get},
    wire::runtime,
};

use crate::commands::fleet::daymark;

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
        let (_directory, data_dir) = V0_1_0.unpack(name);
        let expected = V0_1_0.fixture(&format!("{name}.txt"));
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
    }
}

/// A member in format 3, with large values and bookmarks.
#[test]
fn a_lone_member_of_0_3_0_holds_the_same() {
    let (_directory, data_dir) = V0_3_0.unpack("lone");
    let mut server = Server::start_on(&Program::daymark(), &data_dir, &[]);
    let (access, expected) = (Config::new([server.endpoint()]), V0_3_0.fixture("lone.txt"));
    assert_holds(&access, &expected, "at its first start");
    server.kill();
    server.restart();
    assert_holds(&access, &expected, "after a crash");
    assert_eq!(put(&access), 62);
}

/// After use: those with labels appear with their first value.
fn has_all_metrics(server: &Server) {
    let missing = missing_metrics(&V0_1_0, &[server.client_port()]);
    assert!(missing.is_empty(), "metrics that have gone or changed their type: {missing:#?}");
}

/// The metrics of a release that none of the members on these client ports has.
fn missing_metrics(release: &Release, ports: &[u16]) -> Vec<String> {
    let mut there = BTreeSet::new();
    for port in ports {
        let (status, text) = http_get(*port, "/metrics").expect("answered");
        assert_eq!(status, 200);
        there.extend(text.lines().filter_map(|line| line.strip_prefix("# TYPE ")).map(str::to_owned));
    }
    lines(&release.fixture("metrics.txt")).filter(|metric| !there.contains(*metric)).map(str::to_owned).collect()
}

/// Some metrics need bookmarks, tenants, a replica, peers, a peer that does not answer, or a certificate.
fn recorded_cluster_has_metrics(release: &Release) {
    let reserved = FixedPorts::reserve();
    let mut cluster = release.cluster(&reserved, &Program::daymark(), &["--metrics=extensive"]);
    cluster.start_all();
    let access = Config::new([cluster.endpoint(0)]);
    assert_holds(&access, &release.fixture("cluster.txt"), "member 0");
    put(&access);
    cluster.terminate(2);
    let secure = Server::start_secure_too(&Program::daymark(), &["--auto-tls"]);
    let running = (0..cluster.size()).filter(|number| cluster.is_started(*number));
    let ports: Vec<_> = running.map(|number| cluster.client_port(number)).chain([secure.client_port()]).collect();
    // The members take a moment to miss the stopped one.
    let mut told = Vec::new();
    eventually("each metric is there with its type", || {
        let missing = missing_metrics(release, &ports);
        if missing != told {
            println!("missing: {missing:?}");
            told = missing;
        }
        told.is_empty()
    });
}

#[test]
fn metrics_of_0_2_0_are_there() {
    recorded_cluster_has_metrics(&V0_2_0);
}

#[test]
fn metrics_of_0_3_0_are_there() {
    recorded_cluster_has_metrics(&V0_3_0);
}

/// Each is there for POST only, which a GET is told without having done anything.
#[test]
fn routes_of_the_releases_are_there() {
    let server = Server::start(&Program::daymark(), &[]);
    for release in RELEASES {
        for route in lines(&release.fixture("routes.txt")) {
            let (status, answer) = http_get(server.client_port(), route).expect("answered");
            assert_eq!((status, answer.contains("Method Not Allowed")), (501, true), "{route}: {answer}");
        }
    }
}

/// Runs a sub-command that has to succeed, and returns what it prints.
fn run(arguments: &[&str]) -> String {
    daymark(arguments, &[]).expect(0, &[]).stdout
}

fn text(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

/// Runs a restore into `data_dir`, and starts a member there, which has to hold `expected`.
fn assert_restores(restore: &[&str], data_dir: &Path, expected: &str) -> Server {
    run(&[restore, &["--data-dir", text(data_dir)]].concat());
    let server = Server::start_on(&Program::daymark(), data_dir, &[]);
    assert_holds(&Config::new([server.endpoint()]), expected, &restore.join(" "));
    server
}

#[test]
fn a_snapshot_of_the_released_state_is_restored() {
    let (directory, file) = V0_1_0.unpack("cluster.db");
    let restore = ["snapshot", "restore", text(&file)];
    assert_restores(&restore, &directory.path().join("data"), &V0_1_0.fixture("cluster.txt"));
}

#[test]
fn backups_of_0_2_0_are_restored() {
    let (directory, place) = V0_2_0.unpack("backup");
    let restore = ["backup", "restore", "--keep-revision", "--from", text(&place)];
    let server = assert_restores(&restore, &directory.path().join("data"), &V0_2_0.fixture("cluster.txt"));

    let backup = |args: &[&str]| run(&[&["backup"], args, &[text(&place)]].concat());
    assert!(backup(&["verify", "--from"]).contains("of series 555728b9 restores; the backup has no hash"));
    backup(&["run", "--once", "--keep=1000000h", "--endpoints", &server.endpoint(), "--to"]);
    assert!(backup(&["verify", "--from"]).contains("the hash that the cluster had"));
    assert!(backup(&["list", "--from"]).contains("555728b9"), "the old series stays");
}

#[test]
fn a_snapshot_of_0_3_0_is_restored_with_its_tenants() {
    let (directory, file) = V0_3_0.unpack("backups/snapshot.db");
    let expected = without_bookmarks(&V0_3_0.fixture("cluster.txt"));
    assert_restores(&["snapshot", "restore", text(&file)], &directory.path().join("data"), &expected);
}

/// Between the two series of each backup, one tenant was branched, one renamed and one deleted.
#[test]
fn backups_of_0_3_0_are_restored_with_their_tenants() {
    let (directory, backups) = V0_3_0.unpack("backups");
    let expected = without_bookmarks(&V0_3_0.fixture("cluster.txt"));
    let identity = backups.join("identity.txt");
    for (name, key) in [("plain", &[][..]), ("encrypted", &["--identity", text(&identity)])] {
        let place = backups.join(name);
        let from = [&["--from", text(&place)], key].concat();
        let restore = [&["backup", "restore", "--keep-revision"], &from[..]].concat();
        assert_restores(&restore, &directory.path().join(name), &expected);
        let verified = run(&[&["backup", "verify"], &from[..]].concat());
        assert!(verified.contains("the hash that the cluster had"), "{verified}");
    }
}

/// Starts the recorded cluster of a release, again after an end in order, and again after a crash. Each time, every
/// member has the recorded content and passes `check`, which gets its endpoint.
fn cluster_goes_on(release: &Release, next_revision: i64, check: fn(&str)) {
    let reserved = FixedPorts::reserve();
    let mut cluster = release.cluster(&reserved, &Program::daymark(), &[]);
    let expected = release.fixture("cluster.txt");
    for start in ["first", "second", "third"] {
        cluster.start_all();
        for number in 0..cluster.size() {
            let access = Config::new([cluster.endpoint(number)]);
            assert_holds(&access, &expected, &format!("member {number} at its {start} start"));
            check(&cluster.endpoint(number));
        }
        match start {
            "first" => (0..cluster.size()).for_each(|number| _ = cluster.terminate(number)),
            "second" => (0..cluster.size()).for_each(|number| cluster.kill(number)),
            _ => assert_eq!(put(&Config::new([cluster.endpoint(0)])), next_revision),
        }
    }
}

#[test]
fn a_cluster_of_0_1_0_goes_on() {
    cluster_goes_on(&V0_1_0, 84, |_| ());
}

#[test]
fn a_cluster_of_0_2_0_goes_on_with_its_bookmarks() {
    cluster_goes_on(&V0_2_0, 60, |endpoint| {
        bookmarks::assert_lists_recorded(endpoint);
        bookmarks::assert_delivers_recorded(endpoint);
    });
}

#[test]
fn a_cluster_of_0_3_0_goes_on_with_tenants_and_its_replica() {
    cluster_goes_on(&V0_3_0, 62, |endpoint| {
        let listed = daymark(&["member", "list", "-w", "json", "--endpoints", endpoint], &[]).expect(0, &[]).json();
        let members = listed["members"].as_array().expect("members");
        let mut roles: Vec<_> = members.iter().map(|member| member["role"].as_str().expect("a role")).collect();
        roles.sort_unstable();
        assert_eq!(roles, ["replica", "voter", "voter", "voter"]);
    });
}

/// Flags of sub-commands, by their help.
#[test]
fn sub_commands_of_the_released_state_have_their_flags() {
    for line in RELEASES.map(|release| release.fixture("commands.txt")).iter().flat_map(|text| lines(text)) {
        let (command, flags) = line.split_once(": ").expect("a command and its flags");
        let help = Command::new(Program::daymark().binary).args(command.split(' ')).arg("--help").output();
        let help = String::from_utf8(help.expect("it runs").stdout).expect("UTF-8");
        // Some may have a value, as in `--flag[=<VALUE>]`.
        let there: BTreeSet<_> = help.split(|c: char| c.is_whitespace() || c == ',' || c == '[').collect();
        let missing: Vec<_> = flags.split(' ').filter(|flag| !there.contains(flag)).collect();
        assert!(missing.is_empty(), "daymark {command} has lost {missing:?}: {help}");
    }
}
