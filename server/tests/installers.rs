//! What installers and scripts that were written for etcd 3.4 to 3.6 pass to the program, and look for in its output.

use daymark_member::config::env::environment_name;
use daymark_member::config::{self, Config, file, flags};
use daymark_tests::cluster::Cluster;
use daymark_tests::command::{Run, daymark};

/// Settings that etcd 3.7 rejects, with their values in YAML.
const OLD: &[(&str, &str)] = &[
    ("enable-v2", "true"),
    ("experimental-enable-v2v3", "'/v2'"),
    ("proxy", "'off'"),
    ("proxy-failure-wait", "5000"),
    ("proxy-refresh-interval", "30000"),
    ("proxy-dial-timeout", "1000"),
    ("proxy-write-timeout", "5000"),
    ("proxy-read-timeout", "0"),
    ("discovery-fallback", "'proxy'"),
    ("discovery-proxy", "'http://127.0.0.1:1'"),
    ("debug", "false"),
    ("logger", "'capnslog'"),
    ("log-output", "[stderr]"),
    ("log-package-levels", "'etcdserver=WARNING'"),
    ("v2-deprecation", "'not-yet'"),
    ("next-cluster-version-compatible", "true"),
    ("experimental-backend-bbolt-freelist-type", "'map'"),
    ("experimental-max-learners", "3"),
];

fn plain(yaml: &str) -> &str {
    yaml.trim_matches(['\'', '[', ']'])
}

#[test]
fn a_member_starts_with_the_flags_of_older_versions() {
    let flags = Vec::from_iter(OLD.iter().map(|(name, value)| format!("--{name}={}", plain(value))));
    let cluster = Cluster::builder(1).flags(&Vec::from_iter(flags.iter().map(String::as_str))).start();
    cluster.wait_logged(0, &["--enable-v2 has no effect", "v2 API"]);
    daymark(&["check", "--proxy=on"]).run().expect(1, &["--proxy is not served"]);
}

#[test]
fn old_settings_are_also_variables_and_keys() {
    let gather = |settings: &[(&str, &str)]| {
        let variables = settings.iter().map(|(name, value)| (environment_name(name).into(), plain(value).into()));
        let text = Vec::from_iter(settings.iter().map(|(name, value)| format!("{name}: {value}"))).join("\n");
        [config::gather(flags::RawSettings::default(), variables).unwrap(), file::parse(&text).unwrap()]
    };
    for (given, warnings) in gather(OLD) {
        assert!(warnings.is_empty(), "{warnings:?}");
        assert_eq!(Config::from_given(&given).unwrap().0.learners_max, 3);
    }
    for (given, warnings) in gather(&[("debug", "verbose"), ("proxy", "'http://127.0.0.1:1'")]) {
        assert_eq!((given.names().count(), warnings.len()), (0, 2));
    }
}

#[test]
fn the_log_has_the_line_that_testcontainers_waits_for() {
    let mut cluster = Cluster::builder(1).start();
    cluster.wait_logged(0, &["now serving"]);
    cluster.terminate(0);
    assert!(cluster.log(0).contains(r#""msg":"grpc service status changed","service":"","status":"SERVING""#));
}

#[test]
fn etcds_proxies_are_refused_with_an_alternative() {
    for command in ["grpc-proxy", "gateway"] {
        daymark(&["etcd", command, "start"]).run().expect(1, &["etcd's own binary"]);
    }
}

#[test]
fn etcdutl_names_daymark_after_etcds_lines() {
    let printed = daymark(&["etcdutl", "version"]).run().stdout;
    assert!(printed.starts_with("etcdutl version: 3.7.5\nAPI version: 3.7\nDaymark Version: "), "{printed}");
}

#[test]
fn a_piped_password_with_spaces_causes_a_warning() {
    let cluster = Cluster::builder(1).flags(&["--bcrypt-cost=4"]).start();
    for (user, line, warns) in [("a", "word \n", true), ("b", "two words\n", true), ("c", "word\r\n", false)] {
        let mut add = daymark(&["etcdctl", "--endpoints", &cluster.endpoint(0), "user", "add", user]);
        let outcome = add.arg("--interactive=false").run_with_input(line.as_bytes()).expect(0, &[]);
        assert_eq!(outcome.stderr.contains("whitespace"), warns, "{line:?}");
    }
}

#[test]
fn json_files_may_have_surrogate_pairs() {
    let name = r#""\ud83d\ude00\\ud83d\"\/""#;
    let meant = "😀\\ud83d\"/";
    assert_eq!(file::parse(&format!("{{\"name\":\t{name}}}")).unwrap().0.text("name"), meant);
    let cluster = Cluster::builder(1).start();
    let apply = |text: &str| {
        cluster.command(0, "tenant apply -f - --allow-unprotected -w json").run_with_input(text.as_bytes())
    };
    let applied = apply(&format!(r#"{{"tenants": {{"a": {{"client_names": [{name}]}}}}}}"#)).expect(0, &[]);
    assert_eq!(applied.json()["steps"][0]["settings"]["client_names"][0], meant);
    apply("{\"tenants\": {\"a\": {},\n\"a\": {}}}").expect(1, &["line 2", "repeated"]);
}
