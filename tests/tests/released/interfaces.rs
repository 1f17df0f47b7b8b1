//! Today's program has the commands, flags, routes and metrics of the last release.

use std::collections::BTreeSet;

use daymark_tests::{
    process::{Program, Server, http_get},
    proxy::Proxy,
    released::{FixedPorts, LAST_RELEASE, client_config, held},
    wait::{CONDITION_MAX, Deadline},
};

use super::{put, run};

/// Lines of a fixture, without comments.
fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'))
}

/// The long and short flags that a help text lists, as in `-w, --write-out <FORMAT>` or `--flag[=<VALUE>]`.
fn flags(help: &str) -> BTreeSet<&str> {
    // Descriptions are indented further, and may begin with the name of a flag.
    let rows = help.lines().filter(|line| line.starts_with("  -") || line.starts_with("      --"));
    let names = rows.flat_map(|row| row.trim_start().split(' ').take_while(|word| word.starts_with('-')));
    names.filter_map(|name| name.split([',', '[', '=']).next()).collect()
}

/// `server/tests/settings.rs` checks the flags of a member, which are the first section of the file.
#[test]
fn commands_keep_their_flags() {
    let recorded = LAST_RELEASE.fixture("help.txt");
    let mut checked = 0;
    for section in recorded.split("\n=== daymark ").skip(1) {
        let (command, released) = section.split_once('\n').expect("a command and its help");
        let help = run(&command.split(' ').chain(["--help"]).collect::<Vec<_>>());
        let released = flags(released);
        let missing = &released - &flags(&help);
        assert!(missing.is_empty(), "daymark {command} has lost {missing:?}: {help}");
        checked += released.len();
    }
    assert!(checked > 1000, "only {checked} flags were found in help.txt");
}

/// Each is there for POST only, which a GET is told without having done anything.
#[test]
fn the_gateway_keeps_its_routes() {
    let server = Server::start(&Program::daymark(), &[]);
    for route in lines(&LAST_RELEASE.fixture("routes.txt")) {
        let (status, answer) = http_get(server.client_port(), route).expect("answered");
        assert_eq!((status, answer.contains("Method Not Allowed")), (501, true), "{route}: {answer}");
    }
}

/// Waits until each metric in the fixture `name` is served on one of these client ports. Those with labels appear with
/// their first value.
fn assert_has_metrics(name: &str, ports: &[u16]) {
    let recorded = LAST_RELEASE.fixture(name);
    let deadline = Deadline::after(CONDITION_MAX);
    loop {
        let responses = ports.iter().filter_map(|port| http_get(*port, "/metrics").ok());
        let text: String = responses.filter(|(status, _)| *status == 200).map(|(_, text)| text).collect();
        let there: BTreeSet<_> = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")).collect();
        let missing: Vec<_> = lines(&recorded).filter(|metric| !there.contains(metric)).collect();
        if missing.is_empty() {
            return;
        }
        deadline.tick(|| format!("metrics that have gone or changed their type: {missing:#?}"));
    }
}

/// Some metrics need bookmarks, tenants, a replica, peers, a peer that does not answer, or a certificate.
#[test]
fn members_keep_their_metrics() {
    let reserved = FixedPorts::reserve();
    let mut cluster = LAST_RELEASE.cluster(&reserved, &Program::daymark(), &["--metrics=extensive"]);
    cluster.start_all();
    put(&client_config(&cluster.endpoint(0)));
    LAST_RELEASE.assert_is_kept(&cluster);
    cluster.terminate(2);
    let secure = Server::start_secure_too(&Program::daymark(), &["--auto-tls"]);
    let running = (0..cluster.size()).filter(|number| cluster.is_started(*number));
    let ports: Vec<_> = running.map(|number| cluster.client_port(number)).chain([secure.client_port()]).collect();
    assert_has_metrics("metrics.txt", &ports);
}

#[test]
fn a_proxy_keeps_its_metrics() {
    let reserved = FixedPorts::reserve();
    let mut members = LAST_RELEASE.fleet(&reserved, &Program::daymark(), &[]);
    members.start_all();
    let proxy = Proxy::start(&Program::daymark(), &members.endpoint(0));
    held(&proxy.endpoint(), &LAST_RELEASE.fixture("fleet.txt"));
    assert_has_metrics("proxy-metrics.txt", &[proxy.port]);
}
