//! A fleet behind a proxy: a tenant moves between cells, and is split across them.

use daymark_tests::{
    cluster::Cluster,
    command::{Run, Running, daymark},
    pki::Authority,
    ports,
    process::{Program, http_get},
    proxy::Proxy,
};

use super::{connect, members, ok};

const POD: &str = "/registry/pods/default/a";
const SECRET: &str = "/registry/secrets/default/a";

#[tokio::test]
async fn a_proxy_follows_a_move_and_a_split() {
    let directory = members(1).start();
    let cells = ["c0", "c1"].map(|name| {
        let cell = members(1).flags(&["--daymark-proxy-names=*"]).start();
        ok(&directory, &format!("fleet add-cell {name} --at {} --allow-unprotected", cell.endpoint(0)));
        cell
    });
    ok(&directory, "tenant create big --fleet --cell c0");
    let proxy = Proxy::start(&Program::daymark(), &directory.endpoint(0));
    let big = proxy.tenant("big").await;
    big.put(SECRET, "1").await;
    let last = big.put(POD, "1").await;

    ok(&directory, "fleet move big --to c1");
    assert_eq!(big.put(POD, "2").await, last + 1);
    cells[0].ask(0, "tenant show big").expect(1, &["no tenant has the name"]);

    ok(&directory, "fleet split big pods --to c0");
    assert_eq!(big.value(POD).await.as_deref(), Some("2"));
    assert_eq!(big.value(SECRET).await.as_deref(), Some("1"));
    big.put(POD, "3").await;
    assert_eq!(ok(&cells[0], "get /registry/ --prefix --tenant=big.pods"), format!("{POD}\n3\n"));
    assert_eq!(connect(&cells[1], 0).await.tenant("big").value(SECRET).await.as_deref(), Some("1"));
}

/// A cell with these `flags` and the tenants `busy` and `quiet`, its directory, and a proxy.
fn small_fleet(flags: &[&str]) -> (Cluster, Cluster, Proxy) {
    let directory = members(1).start();
    let cell = members(1).flags(&["--daymark-proxy-names=*"]).flags(flags).start();
    ok(&directory, &format!("fleet add-cell c0 --at {} --allow-unprotected", cell.endpoint(0)));
    ok(&directory, "tenant create busy --fleet");
    ok(&directory, "tenant create quiet --fleet");
    let proxy = Proxy::start(&Program::daymark(), &directory.endpoint(0));
    (cell, directory, proxy)
}

#[tokio::test]
async fn one_tenant_cannot_take_all_streams_to_a_member() {
    let (_cell, _directory, proxy) = small_fleet(&["--max-concurrent-streams=8"]);
    // One connection, so that both tenants are on the same thread of the proxy.
    let busy = proxy.tenant("busy").await;
    let mut watches = Vec::new();
    for _ in 0..20 {
        watches.push(busy.watch(0).await);
        busy.tenant("quiet").put("a", "1").await;
    }
    busy.put("a", "1").await;
    for watch in &mut watches {
        watch.events(1).await;
    }
}

#[tokio::test]
async fn streams_end_when_their_address_leaves_the_cell() {
    let (cell, directory, proxy) = small_fleet(&[]);
    let quiet = proxy.tenant("quiet").await;
    let mut watch = quiet.watch(0).await;
    let renamed = cell.endpoint(0).replace("127.0.0.1", "localhost");
    ok(&directory, &format!("fleet add-cell c0 --at {renamed} --allow-unprotected"));
    assert!(watch.end().await.message.contains("connection lost"));
    quiet.put("a", "1").await;
}

/// A proxy advertises its own address for every member, and any one of them answers there.
#[test]
fn the_status_calls_no_member_down_behind_a_proxy() {
    let directory = members(1).start();
    let cell = members(3).flags(&["--daymark-proxy-names=*"]).start();
    ok(&directory, &format!("fleet add-cell c0 --at {} --allow-unprotected", cell.endpoints().join(",")));
    ok(&directory, "tenant create shop --fleet");
    let proxy = Proxy::start(&Program::daymark(), &directory.endpoint(0));
    // By chance, each member may get the question that is meant for it.
    for _ in 0..3 {
        let status =
            daymark(&["status", "--tenant=shop", "--command-timeout=4m", "--endpoints", &proxy.endpoint()]).run();
        assert!(status.says("3 members") && !status.says("is down"), "{}", status.stdout);
    }
}

#[tokio::test]
async fn a_proxy_reports_the_expiry_of_its_certificate() {
    let directory = members(1).start();
    let authority = Authority::new();
    authority.issue_expired("proxy", "proxy");
    let port = ports::free();
    let mut command = daymark(&["proxy", "--endpoints", &directory[0].client, "--cacert", &authority.file("ca.pem")]);
    command.args(["--cert", &authority.file("proxy.pem"), "--key", &authority.file("proxy.key")]);
    let mut proxy = Running::start(command.arg(format!("--listen-client-urls=http://127.0.0.1:{port}")));
    proxy.says("ready to serve client requests", 1).await;
    assert!(proxy.said().contains("has expired"));
    let (_, metrics) = http_get(port, "/metrics").expect("the metrics");
    assert!(metrics.contains("daymark_certificate_expiry_timestamp_seconds{use=\"proxy-client\"}"), "{metrics}");
}
