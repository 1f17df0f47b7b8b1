//! `ETCD_ROOT_PASSWORD` enables authentication in a store that never had keys or users, and changes no other.

use daymark_tests::cluster::Cluster;
use daymark_tests::command::{Outcome, Run, daymark};
use daymark_tests::process::{Program, Server, http_get};

const CHEAP: &str = "--bcrypt-cost=4";
const WITH_PASSWORD: &[&str] = &[CHEAP, "--root-password=s3cret"];
const OPEN: &str = "the store is open";
const NO_EFFECT: &str = "ETCD_ROOT_PASSWORD has no effect";
const SERVING: &str = "ready to serve client requests";

fn assert_closed(cluster: &Cluster, member: usize, password: &str) {
    cluster.ask(member, "put k v").expect(1, &["user name is empty"]);
    cluster.ask(member, &format!("--user=root:{password} put k v")).expect(0, &[]);
    assert!(!cluster.log(member).contains(password) && !cluster.log(member).contains(OPEN));
}

/// `daymark check` with a root password, on the data directory of `member`.
fn check(cluster: &Cluster, member: usize) -> Outcome {
    let urls =
        ["--listen-client-urls=unix://c:0", "--listen-peer-urls=unix://p:0", "--advertise-client-urls=unix://c:0"];
    let mut check = daymark(&["check", "--for-restart", "--root-password=s3cret"]);
    check.args(urls).arg("--data-dir").arg(cluster.data_dir(member)).current_dir(cluster.home()).run()
}

#[test]
fn a_later_password_closes_an_unused_cluster() {
    let mut cluster = Cluster::builder(3).start();
    check(&cluster, 2).expect(0, &["ETCD_ROOT_PASSWORD will enable it"]);
    cluster.terminate(2);
    check(&cluster, 2).expect(0, &["ETCD_ROOT_PASSWORD will enable it"]);
    cluster.set_flags(WITH_PASSWORD);
    cluster.start(2);
    (0..3).rev().for_each(|member| assert_closed(&cluster, member, "s3cret"));
}

#[test]
fn a_member_that_has_missed_the_first_write_closes_nothing() {
    let mut cluster = Cluster::builder(3).start();
    cluster.terminate(2);
    cluster.wait_healthy(0);
    cluster.ask(0, "put k v").expect(0, &[]);
    cluster.set_flags(WITH_PASSWORD);
    cluster.start(2);
    cluster.ask(2, "put k v").expect(0, &[]);
    cluster.ask(0, "status").expect(0, &[NO_EFFECT]);
}

#[test]
fn spaces_in_a_password_file_count_and_cause_a_warning() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let text = "\u{feff}s3cret \r\n  \r\n";
    std::fs::write(&file, Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes))).unwrap();
    let variable = ("ETCD_ROOT_PASSWORD_FILE", file.path().to_str().unwrap());
    let server = Server::start_with_variables(&Program::daymark(), &[variable], &[CHEAP]);
    let as_user = |user: &str, line: &[&str]| {
        let input = std::fs::read(&file).unwrap();
        daymark(&["--endpoints", &server.endpoint(), "--user", user]).args(line).run_with_input(&input).expect(0, &[]);
    };
    as_user("root:s3cret ", &["get", "k"]);
    assert!(server.log().contains("ends with a space") && !server.log().contains("s3cret"));

    // The same file serves for a login, in both encodings.
    as_user("root", &["get", "k"]);
    std::fs::write(&file, text).unwrap();
    as_user("root", &["get", "k"]);
    // Up to 0.6.0, `user add` took the byte order mark as part of the password.
    as_user("root:s3cret ", &["user", "add", "old:\u{feff}s3cret "]);
    as_user("root:s3cret ", &["user", "add", "new"]);
    for user in ["old", "new", "new:s3cret "] {
        as_user(user, &["member", "list"]);
    }
}

#[test]
fn both_variables_close_a_new_store_before_it_serves() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "\u{feff}s3cret: ä\r\n").unwrap();
    for variable in [("ETCD_ROOT_PASSWORD", "s3cret: ä"), ("ETCD_ROOT_PASSWORD_FILE", file.path().to_str().unwrap())] {
        let server = Server::start_with_variables(&Program::daymark(), &[variable], &[CHEAP, "--log-level=debug"]);
        let get = || daymark(&["--endpoints", &server.endpoint(), "get", "k"]);
        get().run().expect(1, &["user name is empty"]);
        get().arg("--user=root:s3cret: ä").run().expect(0, &[]);
        daymark_tests::wait::eventually("the log is written", || server.log().contains(SERVING));
        let log = server.log();
        assert!(log.split(SERVING).next().unwrap().contains("enabled authentication") && !log.contains("s3cret"));
    }
}

#[test]
fn an_interrupted_first_start_still_closes_the_store() {
    // Hashing at this cost never ends, so the member dies as a leader that has not enabled authentication.
    let mut cluster = Cluster::builder(1).flags(&["--bcrypt-cost=31", "--root-password=s3cret"]).build();
    cluster.spawn(0);
    cluster.wait_logged(0, &["elected leader"]);
    assert_ne!(cluster.ask(0, "--dial-timeout=300ms --command-timeout=300ms put k v").code, Some(0));
    cluster.kill(0);
    cluster.set_flags(&["--root-password-file=missing"]);
    assert!(cluster.refuse(0).stderr.contains("cannot read the file"));
    cluster.set_flags(WITH_PASSWORD);
    cluster.start(0);
    assert_closed(&cluster, 0, "s3cret");
    assert!(http_get(cluster.client_port(0), "/debug/vars").unwrap().1.contains("--root-password=***"));

    cluster.terminate(0);
    cluster.set_flags(&["--root-password-file=missing"]);
    cluster.start(0);
    assert_closed(&cluster, 0, "s3cret");
}

#[test]
fn one_of_several_passwords_wins_and_the_others_warn() {
    let mut cluster = Cluster::builder(3).build();
    for member in 0..3 {
        cluster.set_flags(&[CHEAP, &format!("--root-password=s3cret{member}")]);
        cluster.spawn(member);
    }
    (0..3).for_each(|member| cluster.wait_logged(member, &[SERVING]));
    let winners = Vec::from_iter((0..3).filter(|member| !cluster.log(*member).contains("a different password")));
    assert_eq!(winners.len(), 1);
    (0..3).for_each(|member| assert_closed(&cluster, member, &format!("s3cret{}", winners[0])));
}

#[test]
fn a_late_initial_member_closes_what_others_left_open() {
    let mut cluster = Cluster::builder(3).build();
    (0..2).for_each(|member| cluster.spawn(member));
    cluster.wait_healthy(0);
    cluster.ask(0, "put k v").expect(0, &[]);
    cluster.set_flags(WITH_PASSWORD);
    cluster.start(2);
    (0..3).rev().for_each(|member| assert_closed(&cluster, member, "s3cret"));
}

#[test]
fn a_restart_does_not_undo_auth_disable() {
    let mut cluster = Cluster::builder(1).flags(WITH_PASSWORD).start();
    for line in ["--user=root:s3cret auth disable", "user delete root", "role delete root"] {
        cluster.ask(0, line).expect(0, &[]);
    }
    cluster.kill(0);
    check(&cluster, 0).expect(0, &[NO_EFFECT]);
    cluster.start(0);
    cluster.ask(0, "put k v").expect(0, &[]);
    cluster.wait_logged(0, &[OPEN]);
}

#[test]
fn an_existing_or_restored_store_stays_open_with_a_warning() {
    let mut cluster = Cluster::builder(1).start();
    // The key is gone, but the store has had one.
    for line in ["put k v", "del k"] {
        cluster.ask(0, line).expect(0, &[]);
    }
    check(&cluster, 0).expect(0, &[NO_EFFECT]);
    cluster.kill(0);
    cluster.set_flags(WITH_PASSWORD);
    cluster.start(0);
    cluster.ask(0, "put k v").expect(0, &[]);
    cluster.ask(0, "status").expect(0, &[NO_EFFECT]);
    let saved = cluster.home().join("saved.db").display().to_string();
    cluster.ask(0, &format!("snapshot save {saved}")).expect(0, &[]);
    cluster.terminate(0);
    cluster.restore(0, &["snapshot", "restore", &saved]);
    check(&cluster, 0).expect(0, &[NO_EFFECT]);
    cluster.start(0);
    for advice in ["user add root:s3cret", "auth enable"] {
        cluster.ask(0, advice).expect(0, &[]);
    }
    assert!(!cluster.ask(0, "--user=root:s3cret status").expect(0, &[]).says(NO_EFFECT));
    check(&cluster, 0).expect(0, &["authentication: it is enabled"]);
    cluster.terminate(0);
    check(&cluster, 0).expect(0, &["authentication: it is enabled"]);
    assert_eq!(cluster.log(0).matches(OPEN).count(), 2);
}

#[test]
fn an_unusable_password_is_refused_without_being_shown() {
    let home = tempfile::tempdir().unwrap();
    let long = "8675309".repeat(11);
    for (content, flags, words) in [
        ("\n", "--root-password-file=file", "is empty"),
        ("8675309\nmore\n", "--root-password-file=file", "line break"),
        (&long, "--root-password-file=file", "72 bytes"),
        ("other", "--root-password-file=file --root-password=8675309", "only one"),
        ("", "--root-password-file=8675309", "cannot read"),
        ("", "--root-password=8675309 --auth-token=", "nobody could log in"),
        ("root-password: 8675309", "--config-file=file", "in quotes"),
        ("name: a", "--config-file=file --root-password=", "is empty"),
    ] {
        std::fs::write(home.path().join("file"), content).unwrap();
        let outcome = daymark(&["check"]).args(flags.split(' ')).current_dir(&home).run().expect(1, &[words]);
        assert!(!outcome.says("8675309"), "{flags}");
    }
}

#[test]
fn an_unusable_password_is_refused_before_a_first_start_or_a_take_over() {
    let home = tempfile::tempdir().unwrap();
    for directory in ["member", "member/snap/db"] {
        std::fs::create_dir_all(home.path().join(directory)).unwrap();
        let mut check = daymark(&["check", "--data-dir=.", "--root-password-file=missing"]);
        check.current_dir(&home).run().expect(1, &["FAILED settings: ETCD_ROOT_PASSWORD_FILE"]);
    }
}

#[test]
fn the_variable_counts_beside_a_configuration_file() {
    let home = tempfile::tempdir().unwrap();
    std::fs::write(home.path().join("file"), "listen-client-urls: unix://c:0\nlisten-peer-urls: unix://p:0").unwrap();
    let mut check = daymark(&["check", "--config-file=file", "-w", "json"]);
    let outcome = check.env("ETCD_ROOT_PASSWORD", "s3cret").current_dir(&home).run();
    assert!(outcome.says("(hidden)") && !outcome.says("s3cret") && !outcome.says("beside"), "{}", outcome.stdout);
}
