//! Who a caller is behind a proxy, with TLS and authentication as in production.

use daymark_api::daymark::v1;
use daymark_api::etcdserverpb as pb;
use daymark_tests::caller::{Caller, get, put};
use daymark_tests::pki::Authority;
use daymark_tests::process::{Program, Server};
use daymark_tests::setting;
use futures_util::future::join_all;

use super::{Fleet, Operator, Proxy, assert_says, watch};
use crate::tenant_host::tls_flags;

const NOT_A_PROXY: &str = "only a proxy may call for others";
const NO_TENANT: &str = "no such tenant";

/// A cell with the tenants `blue` and `red`, an empty one, and a proxy with one thread, and so one connection to the cell.
struct SecureFleet {
    authority: Authority,
    cell: Server,
    _others: [Server; 2],
    root: Operator,
    proxy: Proxy,
}

fn operator(authority: &Authority, server: &Server, name: &str) -> Operator {
    authority.issue(name, name);
    let mut operator = Operator::at(&format!("https://{}", server.endpoint()));
    let files = [("cacert", "ca.pem".to_owned()), ("cert", format!("{name}.pem")), ("key", format!("{name}.key"))];
    operator.connection.extend(files.map(|(flag, file)| format!("--{flag}={}", authority.file(&file))));
    operator
}

impl SecureFleet {
    async fn start() -> Self {
        let authority = Authority::new();
        let tls = tls_flags(&authority);
        let flags: Vec<_> =
            tls.iter().map(String::as_str).chain(["--daymark-proxy-names=other,proxy", "--bcrypt-cost=4"]).collect();
        let [directory, cell, empty] = [(); 3].map(|()| Server::start_secure_too(&Program::daymark(), &flags));
        for server in [&directory, &cell, &empty] {
            let root = operator(&authority, server, "root");
            for line in ["user add root --no-password", "user grant-role root root", "auth enable"] {
                root.run(line).await;
            }
        }
        let root = operator(&authority, &directory, "root");
        for line in [
            &format!("fleet add-cell c0 --at https://{}", cell.endpoint()),
            "role add proxy",
            "role grant-permission proxy read /daymark/fleet/ --prefix",
            "user add proxy --no-password",
            "user grant-role proxy proxy",
            "tenant create blue --fleet --client-name blue-client",
            "tenant create red --fleet --client-name red-client",
            &format!("fleet add-cell c1 --at https://{}", empty.endpoint()),
        ] {
            root.run(line).await;
        }
        let flags = [&tls[..], &["--daymark-net-threads=1".to_owned()]].concat();
        let proxy = operator(&authority, &directory, "proxy").proxy_with("https", &flags).await;
        Self { authority, cell, _others: [directory, empty], root, proxy }
    }

    async fn through_proxy(&self, name: &str) -> Caller {
        Caller::with_certificate(&self.proxy.endpoint(), &self.authority, name).await
    }

    async fn at_cell(&self, name: &str) -> Caller {
        Caller::with_certificate(&self.cell.endpoint(), &self.authority, name).await
    }
}

/// `DAYMARK_FLEET_CALLS` (10,000) sets how many.
#[tokio::test]
async fn no_call_on_a_shared_connection_crosses_tenants() {
    const CALLERS: u64 = 16;
    let fleet = SecureFleet::start().await;
    let callers = [fleet.through_proxy("blue-client").await, fleet.through_proxy("red-client").await];
    let (names, mut stores) = (["blue", "red"], Vec::new());
    for (caller, name) in callers.iter().zip(names) {
        caller.put("whose", name).await;
        stores.push(caller.header().await.cluster_id);
    }
    let calls = setting("DAYMARK_FLEET_CALLS", 10_000);
    let call = async |number: u64| {
        let (own, other) = (number as usize % 2, 1 - number as usize % 2);
        let (caller, forged) = (&callers[own], format!("{0} {1:x} - u {0}%2Dclient", names[other], stores[other]));
        for turn in 0..calls / CALLERS {
            let write = || put(&format!("{}/{number}", names[own]), "");
            match turn % 10 {
                0 => assert_says(&caller.forwarding(&forged).refused(write()).await, NOT_A_PROXY),
                1 => assert_says(&caller.tenant(names[other]).refused(write()).await, NO_TENANT),
                2..=4 => assert_eq!(caller.ok(write()).await.header.expect("a header").cluster_id, stores[own]),
                _ => assert_eq!(caller.value("whose").await.as_deref(), Some(names[own])),
            }
        }
    };
    join_all((0..CALLERS).map(call)).await;
    let root = fleet.at_cell("root").await;
    assert_eq!(root.all(0).await, []);
    for name in names {
        let pairs = root.tenant(name).all(0).await;
        assert!(pairs.iter().all(|pair| pair.key.starts_with(name.as_bytes()) || pair.value == name), "{pairs:?}");
        assert_eq!(pairs.len() as u64, 1 + CALLERS / 2);
    }
    println!("{calls} calls, none in the wrong tenant");
}

#[tokio::test]
async fn a_cell_believes_only_its_proxies_and_gives_them_no_rights() {
    let fleet = SecureFleet::start().await;
    let store = fleet.through_proxy("blue-client").await.header().await.cluster_id;
    let as_blue = format!("blue {store:x} 192.0.2.1:7 u blue%2Dclient");
    for name in ["red-client", "root"] {
        assert_says(&fleet.at_cell(name).await.forwarding(&as_blue).refused(get("a")).await, NOT_A_PROXY);
    }
    let proxy = fleet.at_cell("proxy").await;
    proxy.forwarding(&as_blue).put("a", "forwarded").await;
    assert_says(&proxy.refused(get("a")).await, "permission denied");
    // The name is red's, but the tenant is not the one that the route was made for.
    assert_says(&proxy.forwarding(&format!("red {store:x} - u red%2Dclient")).refused(get("a")).await, "has moved");
    assert_says(&proxy.forwarding(&format!("blue {store:x} - u red%2Dclient")).refused(get("a")).await, NO_TENANT);

    for name in ["stranger", "proxy"] {
        let caller = fleet.through_proxy(name).await;
        assert_says(&caller.refused(get("a")).await, NO_TENANT);
        assert_says(&caller.tenant("blue").refused(get("a")).await, NO_TENANT);
    }
    let root = fleet.through_proxy("root").await;
    assert_says(&root.refused(get("a")).await, NO_TENANT);
    assert_eq!(root.tenant("blue").value("a").await.as_deref(), Some("forwarded"));
    assert_says(&root.tenant("blue").refused(v1::ListTenantsRequest::default()).await, "not served in a tenant");

    fleet.root.refuses("tenant update red --fleet --client-name blue-client", "leads to the tenant blue").await;
    let blue = fleet.through_proxy("blue-client").await;
    let mut stream = blue.watch(0).await;
    fleet.root.run("tenant update blue --fleet --remove-client-name blue-client").await;
    stream.end().await;
    assert_says(&blue.refused(get("a")).await, NO_TENANT);
}

#[tokio::test]
async fn errors_and_limits_pass_through() {
    let fleet = Fleet::start(2).await;
    fleet.run("tenant create blue --fleet --cell c0 --max-connections 1 --max-leases 1").await;
    let proxy = fleet.proxy().await;
    let (blue, direct) = (proxy.tenant("blue").await, Caller::connect(&fleet.cells[0].endpoint()).await.tenant("blue"));
    blue.ok(pb::LeaseGrantRequest { id: 1, ttl: 600 }).await;
    let grant = pb::LeaseGrantRequest { id: 2, ttl: 600 };
    let refusal = blue.refused(grant).await;
    assert_eq!(
        (&refusal, refusal.limit.as_deref()),
        (&direct.refused(grant).await, Some("tenant=blue limit=max_leases"))
    );
    let large = put("a", &"x".repeat(1_600_000));
    assert_eq!(blue.refused(large.clone()).await, direct.refused(large).await);
    let second = proxy.tenant("blue").await.refused(get("a")).await;
    assert_eq!(second.limit.as_deref(), Some("tenant=blue limit=max_connections"));
    let members = blue.ok(pb::MemberListRequest::default()).await.members;
    assert_eq!(members[0].client_ur_ls, [format!("http://{}", proxy.endpoint())]);
    fleet.refuses("fleet move blue --to c1", "without a proxy").await;
    enable_users(&blue).await;
    fleet.refuses("fleet move blue --to c1 --force", "enable authentication in the cells").await;
}

#[tokio::test]
async fn strangers_do_not_use_up_the_connections_of_a_tenant() {
    let fleet = SecureFleet::start().await;
    fleet.root.run("tenant update blue --fleet --max-connections 1").await;
    let stranger = fleet.through_proxy("stranger").await.tenant("blue");
    assert_says(&stranger.refused(get("a")).await, NO_TENANT);
    assert_says(&stranger.stream(watch("a/", 0)).await.expect("a stream").end().await, NO_TENANT);
    let blue = fleet.through_proxy("blue-client").await;
    let mut watcher = blue.stream(watch("a/", 0)).await.expect("a stream");
    assert!(watcher.message().await.created);
    let second = fleet.through_proxy("blue-client").await.refused(get("a")).await;
    assert_eq!(second.limit.as_deref(), Some("tenant=blue limit=max_connections"));
}

async fn enable_users(caller: &Caller) {
    caller.ok(pb::AuthUserAddRequest { name: "root".into(), password: "secret".into(), ..Default::default() }).await;
    caller.ok(pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() }).await;
    caller.ok(pb::AuthEnableRequest {}).await;
}

#[tokio::test]
async fn users_log_in_again_after_a_move() {
    let fleet = SecureFleet::start().await;
    let blue = fleet.through_proxy("blue-client").await;
    enable_users(&blue).await;
    let login = pb::AuthenticateRequest { name: "root".into(), password: "secret".into() };
    let log_in = async || blue.token(&blue.ok(login.clone()).await.token);
    let before = log_in().await;
    before.put("a", "1").await;
    assert_says(&blue.refused(get("a")).await, "permission denied");
    fleet.root.run("fleet move blue --to c1").await;
    assert_says(&before.refused(get("a")).await, "invalid auth token");
    assert_eq!(log_in().await.value("a").await.as_deref(), Some("1"));
}

#[tokio::test]
async fn no_tenant_moves_to_a_cell_that_refuses_the_proxies() {
    let fleet = SecureFleet::start().await;
    let tls = tls_flags(&fleet.authority);
    let flags: Vec<_> = tls.iter().map(String::as_str).chain(["--daymark-proxy-names=prxoy"]).collect();
    let mistyped = Server::start_secure_too(&Program::daymark(), &flags);
    let blue = fleet.through_proxy("blue-client").await;
    blue.put("a", "1").await;
    fleet.root.add_cell("c2", &format!("https://{}", mistyped.endpoint())).await;
    tokio::join!(
        fleet.root.refuses("fleet move blue --to c2 --force", "proxies do not reach c2"),
        fleet.root.refuses("fleet status", "proxies do not reach c2"),
    );
    fleet.root.run("fleet move blue --to c1").await;
    assert_eq!(blue.value("a").await.as_deref(), Some("1"));
}

#[tokio::test]
async fn a_directory_without_authentication_is_reported() {
    let fleet = SecureFleet::start().await;
    fleet.root.run("fleet status").await;
    fleet.root.run("auth disable").await;
    fleet.root.refuses("fleet status", "the directory has no authentication").await;
}
