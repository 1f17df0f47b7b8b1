//! The settings of the last release are still taken, and a start logs every setting. `tests/fixtures/released` holds
//! the recorded ones.

use std::ffi::OsString;

use daymark_member::config::table::{self, Flag, Handling};
use daymark_member::config::{self, env::environment_name, file, flags};
use daymark_tests::{cluster::Cluster, released::LAST_RELEASE};

/// Lines of a fixture, without comments.
fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'))
}

/// A whole command line, as values; warnings are allowed, as for what has lost its effect.
fn configured(given: &flags::RawSettings, line: &str) -> String {
    let (config, _warnings) = config::Config::from_given(given).unwrap_or_else(|why| panic!("{line}: {why}"));
    format!("{config:?}")
}

#[test]
fn released_flags_and_gates_keep_their_defaults() {
    // The last release documents them as having no effect.
    const DELETED: [&str; 1] = ["  --daymark-http2-server 'lean'"];
    let released = LAST_RELEASE.fixture("help.txt");
    let of_member = released.split("\n=== ").next().expect("the help of a member");
    let settings = of_member.lines().filter(|line| line.starts_with("  --") || line.contains("=true|false"));
    let current = flags::help();
    let missing: Vec<_> = settings.filter(|setting| !current.lines().any(|line| line == *setting)).collect();
    assert_eq!(missing, DELETED);
}

#[test]
fn flags_and_variables_of_the_released_state_are_taken() {
    let recorded = LAST_RELEASE.fixture("flags.txt");
    for line in lines(&recorded) {
        let flags::Parsed::Start(given) =
            flags::parse(line.split_whitespace().map(str::to_owned)).unwrap_or_else(|why| panic!("{line}: {why:?}"))
        else {
            panic!("{line}: no start of a member");
        };
        let variables = line.split_whitespace().map(|flag| {
            let (name, value) = flag.trim_start_matches('-').split_once('=').expect("each has a value");
            (OsString::from(environment_name(name)), OsString::from(value))
        });
        let (from_variables, warnings) =
            config::gather(flags::RawSettings::default(), variables).unwrap_or_else(|why| panic!("{line}: {why}"));
        assert!(warnings.is_empty(), "{line}: {warnings:?}");
        assert_eq!(configured(&given, line), configured(&from_variables, line));
    }
}

#[test]
fn configuration_files_of_the_released_state_are_taken() {
    let (given, warnings) = file::parse(&LAST_RELEASE.fixture("config.yml")).expect("each value is one");
    assert!(warnings.is_empty(), "{warnings:#?}");
    configured(&given, "config.yml");
}

/// A new flag fails here until the start logs it.
#[test]
fn every_setting_with_an_effect_is_logged() {
    // They have one value, name a source of the other settings, or are secret.
    const NOT_LOGGED: [&str; 6] =
        ["logger", "version", "config-file", "discovery-password", "root-password", "root-password-file"];
    let mut logs = String::new();
    // A member that has been founded does not ask them.
    let by_service = ["--discovery-endpoints=127.0.0.1:1", "--discovery-token=t"];
    for discovery in [by_service, ["--discovery-srv=example.test", "--discovery-srv-name=blue"]] {
        let mut cluster = Cluster::builder(1).flags(&["--peer-auto-tls"]).build();
        cluster.start_all();
        cluster.terminate(0);
        cluster.forget_founding(0);
        cluster.set_flags(&[&discovery[..], &["--peer-auto-tls"]].concat());
        cluster.start(0);
        cluster.terminate(0);
        logs += &cluster.log(0);
    }
    let has_effect = |flag: &&Flag| flag.handling == Handling::Used && !flag.name.starts_with("experimental-");
    let names = table::settings().filter(has_effect).map(|flag| flag.name);
    let missing: Vec<_> =
        names.filter(|name| !NOT_LOGGED.contains(name) && !logs.contains(&format!("\"{name}\":"))).collect();
    assert!(missing.is_empty(), "the start does not log {missing:?}");
}

#[test]
fn check_does_not_call_the_database_of_a_running_etcd_lost() {
    let dir = tempfile::tempdir().expect("a directory");
    let [database, _] = ["snap/db", "wal/0000000000000000-0000000000000000.wal"].map(|name| {
        let path = dir.path().join("member").join(name);
        std::fs::create_dir_all(path.parent().expect("a parent")).expect("created");
        std::fs::File::create(path).expect("created")
    });
    database.lock().expect("locked, as by etcd");
    let mut check = daymark_tests::process::Program::daymark().command();
    check.args(["check", "-w", "json", "--daymark-take-over", "--data-dir=."]).current_dir(dir.path());
    check.args(["--listen-peer-urls=http://127.0.0.1:0", "--listen-client-urls=unix://client:0"]);
    let output = check.arg("--advertise-client-urls=unix://client:0").output().expect("it runs");
    let said = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(1), "{said}");
    assert!(said.contains("stop etcd; with --for-restart") && !said.contains("replace the member"), "{said}");
}
