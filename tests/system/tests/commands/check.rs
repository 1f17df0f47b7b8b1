//! `daymark check` tells what counts and whether a member would start, and changes nothing.

use std::fs;

use daymark_tests::{
    cluster::{Cluster, Probe},
    command::{Outcome, Run, daymark},
    pki::Authority,
};
use rustix::process::Signal;

use super::lettered;

fn check(cluster: &Cluster, more: &[&str], variables: &[(&str, &str)]) -> Outcome {
    let flags = cluster.flags(0);
    let flags = flags.iter().map(String::as_str);
    let outcome = daymark(&["check"].into_iter().chain(flags).chain(more.iter().copied()).collect::<Vec<_>>())
        .envs(variables.iter().copied())
        .run();
    println!("{}", outcome.stdout.lines().filter(|line| !line.contains(" default")).collect::<Vec<_>>().join("\n"));
    outcome
}

#[test]
fn check_tells_each_value_and_its_source() {
    let cluster = lettered(1).build();
    let variables = [("ETCD_AUTO_COMPACTION_RETENTION", "8"), ("ETCD_NAEM", "x")];
    let all = [
        "name flag a",
        "auto-compaction-retention variable 8h",
        "max-txn-ops default 128",
        "ignored --backend-batch-limit: each batch",
        "unrecognized environment variable ETCD_NAEM",
        "the --initial flags count",
        "The member would start.",
    ];
    check(&cluster, &["-backend-batch-limit", "5"], &variables).expect(0, &all);
    assert_eq!(fs::read_dir(cluster.home()).expect("a directory").count(), 0, "it has written something");
    assert_eq!(check(&cluster, &["-w", "json"], &[]).json()["ok"], true);
    check(&cluster, &["--nonsense"], &[]).expect(1, &["not defined: -nonsense"]);
    check(&cluster, &["--name=b"], &[]).expect(1, &["FAILED"]);

    let file = cluster.home().join("member.yaml");
    let node = &cluster[0];
    let settings = format!(
        "name: of-file\ndata-dir: {}\nlisten-client-urls: {1}\nadvertise-client-urls: {1}\nlisten-peer-urls: {2}\n",
        cluster.home().join("data").display(),
        node.client,
        node.peer
    );
    fs::write(&file, settings).expect("a file");
    let all =
        ["name file of-file", "ignored --name: only the file", "ignored ETCD_AUTO_COMPACTION_RETENTION: only the file"];
    check(&cluster, &["--config-file", file.to_str().expect("UTF-8")], &variables).expect(0, &all);
}

#[test]
fn check_prints_no_password() {
    let mut cluster = lettered(1).build();
    cluster.forget_founding(0);
    let endpoints = format!("--discovery-endpoints={}", cluster[0].client);
    let discovery = ["--discovery-token=t", &endpoints];
    let file = cluster.home().join("member.yaml");
    fs::write(&file, "discovery-config:\n  client:\n    auth:\n      password: 8675309\n").expect("a file");
    for (more, code, words) in [
        (&["--discovery-user=u:8675309"][..], 0, "u:(hidden)"),
        (&["--discovery-user=u", "--discovery-password=8675309", "--write-out=json"], 0, "(hidden)"),
        (&["--discovery-password", "two", "8675309"], 1, "not a valid flag"),
        (&["--advertise-client-urls=ftp://u:8675309@h:1"], 1, "(hidden)@h:1"),
        (&["--config-file", file.to_str().expect("UTF-8")], 1, "password"),
    ] {
        let outcome = check(&cluster, &[&discovery, more].concat(), &[]).expect(code, &[words]);
        assert!(!outcome.says("8675309"), "{outcome:?}");
    }
}

#[test]
fn check_finds_what_keeps_a_member_from_serving() {
    let authority = Authority::new();
    let mut cluster = lettered(1).tls(&authority).build();
    check(&cluster, &[], &[]).expect(0, &["a.pem fits its key", "a-peer.pem fits its key"]);
    check(&cluster, &["--key-file", &authority.file("a-peer.key")], &[]).expect(1, &["FAILED certificates"]);
    check(&cluster, &["--peer-trusted-ca-file", &authority.file("none")], &[]).expect(1, &["--peer-trusted-ca-file"]);
    authority.issue_expired("old", "a");
    let old = ["--cert-file", &authority.file("old.pem"), "--key-file", &authority.file("old.key")];
    check(&cluster, &old, &[]).expect(1, &["has expired", "old.pem"]);
    check(&cluster, &["--data-dir", &authority.file("ca.pem/data")], &[]).expect(1, &["ca.pem is no directory"]);
    check(&cluster, &["--log-outputs", &authority.file("none/log")], &[]).expect(1, &["--log-outputs"]);
    check(&cluster, &["--listen-metrics-urls", &cluster[0].peer, "--for-restart"], &[]).expect(1, &["in use"]);

    cluster.start_all();
    check(&cluster, &[], &[]).expect(1, &["a running member uses", "Address already in use"]);
    check(&cluster, &["--for-restart"], &[]).expect(0, &["is in use now"]);
    cluster.stop(0, Signal::TERM);
    check(&cluster, &[], &[]).expect(0, &["the --initial flags do not count", "ignored --initial-cluster: it counts"]);
}

#[test]
fn check_reads_a_file_of_variables_as_systemd_does() {
    let cluster = lettered(1).build();
    let file = cluster.home().join("daymark.env");
    let with = |text: &str| {
        fs::write(&file, text).expect("a file");
        check(&cluster, &["--env-file", file.to_str().expect("UTF-8")], &[("ETCD_MAX_TXN_OPS", "5")])
    };
    with("ETCD_MAX_TXN_OPS = '7'\r\n").expect(0, &["max-txn-ops variable 7"]);
    with("\nexport ETCD_MAX_TXN_OPS=7\n").expect(0, &["max-txn-ops variable 5", "line 2: systemd ignores it"]);
    with("ETCD_AUTO_COMPACTION_RETENTION=1h  # one hour\n").expect(1, &["FAILED", "a part of the value"]);
    check(&cluster, &["--env-file=/nowhere"], &[]).expect(1, &["cannot read /nowhere"]);
}

#[test]
fn check_fails_if_most_founders_are_of_another_cluster() {
    let mut cluster = lettered(3).probe(Probe::Http).build();
    (1..3).for_each(|place| cluster.spawn(place));
    cluster.wait_healthy(1);
    cluster.wait_healthy(2);
    check(&cluster, &[], &[]).expect(0, &["would found cluster"]);
    check(&cluster, &["--initial-cluster-token=other"], &[])
        .expect(1, &["no quorum, because another cluster has b, c"]);
}
