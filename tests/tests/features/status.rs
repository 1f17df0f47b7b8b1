//! What `daymark status` says about clients that cannot get in, about elections, and about wrong addresses.

use std::io::{Read, Write};
use std::net::TcpStream;

use daymark_tests::{
    cluster::{Cluster, free_url},
    command::{Run, daymark},
    pki::Authority,
};
use rustix::process::{Pid, Resource, Rlimit, prlimit};

use super::{members, ok};

#[test]
fn rejected_clients_are_named_with_their_reasons() {
    let authority = Authority::new();
    authority.issue_expired("expired", "api-server");
    authority.issue("stranger", "stranger");
    let cluster = members(1).tls(&authority).flags(&["--client-cert-auth"]).start();
    for line in ["user add root:secret", "user grant-role root root", "auth enable"] {
        ok(&cluster, line);
    }
    let expected = [
        "127.0.0.1 (api-server): invalid certificate",
        "127.0.0.1 (stranger): no user has the common name",
        "127.0.0.1 (alice): etcdserver: authentication failed",
    ];
    cluster.until(0, "status --user=root:secret -w json", |status| {
        for file in ["expired", "stranger"] {
            let [ca, cert, key] =
                ["ca.pem".into(), format!("{file}.pem"), format!("{file}.key")].map(|it| authority.file(&it));
            let mut put = daymark(&["put", "a", "b", "--endpoints", &cluster[0].client]);
            put.args(["--cacert", &ca, "--cert", &cert, "--key", &key]).run().expect(1, &[]);
        }
        cluster.ask(0, "get a --user=alice:wrong").expect(1, &[]);
        expected.iter().all(|words| status.says(words))
    });
    assert!(!cluster.ask(0, "status -w json").says("api-server"), "only root learns the names");
}

/// Returns a connection on which the first member has answered a request for `path`.
fn served(cluster: &Cluster, path: &str) -> Option<TcpStream> {
    let mut stream = TcpStream::connect(cluster.endpoint(0)).ok()?;
    write!(stream, "GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n").ok()?;
    stream.read_exact(&mut [0]).ok().map(|()| stream)
}

#[test]
fn operators_get_in_at_the_connection_limit() {
    let cluster = members(1).start();
    let files = Rlimit { current: Some(400), maximum: Some(400) };
    prlimit(Pid::from_raw(cluster.pid(0) as i32), Resource::Nofile, files).expect("the limit is lowered");
    let leaked: Vec<_> = std::iter::from_fn(|| served(&cluster, "/version")).collect();
    // More than the reserve has places.
    let _silent: Vec<_> = (0..80).map(|_| TcpStream::connect(cluster.endpoint(0))).collect();
    cluster.status_until(0, "127.0.0.1 holds").expect(1, &["has reached its connection limit", "leader ok"]);
    ok(&cluster, "member list");
    assert!(served(&cluster, "/livez").is_some() && served(&cluster, "/readyz").is_none());
    for ordinary in [&["put", "a", "b"][..], &["health"]] {
        daymark(ordinary).args(["--dial-timeout=1s", "--endpoints", &cluster[0].client]).run().expect(1, &[]);
    }
    drop(leaked);
    cluster.until(0, "put a b", |put| put.code == Some(0));
}

/// Seen from one machine, everybody's local address leads to the same member.
#[test]
fn a_member_is_not_taken_for_another_with_its_client_url() {
    let mut cluster = members(3).names(["a", "b", "c"]).build();
    cluster.add_flag(&format!("--advertise-client-urls={}", cluster[0].client));
    cluster.start_all();
    cluster.ask(0, "health --cluster").expect(1, &["another member answers"]);
    let defrag = cluster.ask(0, "defrag --cluster").expect(1, &["Failed to defragment b", "Failed to defragment c"]);
    assert_eq!(defrag.stdout.matches("Defragmented").count(), 1);
    let all = cluster.endpoints().join(",");
    daymark(&["health", "--cluster", "--command-timeout=4m", "--endpoints", &all]).run().expect(0, &[]);
    cluster.kill(2);
    cluster.until(0, "status", |status| status.says("c is down") && status.says("b could not be asked"));
}

/// Neither member wins more than three of the five elections.
#[tokio::test]
async fn every_member_counts_elections() {
    let cluster = members(2).start();
    let listed = cluster.ask(0, "member list -w json").json();
    for _ in 0..4 {
        let leader = cluster.wait_leader().await;
        let other = listed["members"][1 - leader]["id"].as_str().expect("an id");
        cluster.ask(leader, &format!("etcdctl move-leader {other}")).expect(0, &[]);
    }
    cluster.status_until(0, "The leader changes often");
}

#[test]
fn an_outdated_peer_url_of_a_lone_member_is_reported() {
    let cluster = members(1).names(["a"]).start();
    let own = &cluster[0].peer;
    for (url, is_wrong) in [
        (free_url("http"), true),
        (own.replace("127.0.0.1", "127.0.0.2"), true),
        (own.replace("127.0.0.1", "localhost"), false),
        (own.clone(), false),
    ] {
        ok(&cluster, &format!("member update --peer-urls {url} a"));
        assert_eq!(ok(&cluster, "status -w json").contains("wrong-peer-url"), is_wrong, "{url}");
    }
}
