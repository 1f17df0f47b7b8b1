//! `daymark tenant`, the flag `--tenant` and the client library's calls for tenants, as an operator uses them.

use std::path::Path;
use std::time::Duration;

use daymark_client::auth::Access;
use daymark_client::bookmark::BookmarkOptions;
use daymark_client::kv::PutOptions;
use daymark_client::tenant::{TenantSettings, is_unknown};
use daymark_client::txn::{Op, Txn};
use daymark_client::watch::Update;
use daymark_client::{Client, KeyRange};
use daymark_tests::command::{Running, daymark};
use daymark_tests::etcd;
use daymark_tests::process::{Program, Server};
use daymark_tests::wire::runtime;
use serde_json::json;

use crate::restore::running::{client, events, is_fenced, is_frozen, keys, revision, run};
use crate::tenant_host::{Host, enable_auth};

/// Writes more than fits into one part of a restore, a lease and a reader, and compacts a part. Returns the compact
/// revision.
async fn populate(client: &Client) -> i64 {
    let put = |key: String, lease| Op::put(key, vec![b'v'; 300], PutOptions { lease, ..PutOptions::default() });
    client.lease().grant(600, 77).await.expect("granted");
    for round in 0..30 {
        let puts = (0..100).map(|n| put(format!("pod/{:04}", (round * 100 + n) % 1_700), if n == 5 { 77 } else { 0 }));
        client.kv().txn(Txn::new().then(puts)).await.expect("put");
        client.kv().delete(format!("pod/{round:04}")).await.expect("deleted");
    }
    client.kv().put("large", vec![b'l'; 1 << 20]).await.expect("put");
    let auth = client.auth();
    auth.role_add("reader").await.expect("added");
    auth.role_grant_permission("reader", Access::Read, KeyRange::prefix("pod/")).await.expect("granted");
    auth.user_add("ann", "secret").await.expect("added");
    auth.user_grant_role("ann", "reader").await.expect("granted");
    let compacted = revision(client).await - 20;
    client.kv().compact(compacted, true).await.expect("compacted");
    compacted
}

/// Checks that the tenant `name` has the keys, the history, the lease and the reader of `original`.
async fn assert_copy(host: &Host, name: &str, original: &Client, compacted: i64) {
    let (copy, last) = (host.tenant(name), revision(original).await);
    assert_eq!(revision(&copy).await, last);
    for at in [compacted, last] {
        assert_eq!(keys(&copy, at).await, keys(original, at).await);
    }
    assert_eq!(events(&copy, compacted + 1, last).await, events(original, compacted + 1, last).await);
    let lease = async |client: &Client| {
        let mut lease = client.lease().time_to_live(77, true).await.expect("known");
        lease.keys.sort();
        (lease.granted_ttl, lease.keys)
    };
    assert_eq!(lease(&copy).await, lease(original).await);
    let ann = host.log_in(name, "ann", "secret");
    ann.kv().get("pod/0100").await.expect("she may read");
    ann.kv().get("large").await.expect_err("she may not read that");
}

fn text(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

#[test]
fn a_tenant_is_created_changed_and_deleted() {
    runtime().block_on(async {
        let host = Host::start(&Program::daymark(), "pw").await;
        assert!(host.run("tenant list").await.contains("no tenants"));
        host.run("tenant create blue --client-name blue-apiserver --quota-bytes 2147483648").await;
        host.run("tenant create play --open").await;
        host.refuses("tenant create blue", "exists").await;
        host.refuses("tenant create Blue", "lower-case").await;
        host.refuses("tenant create red --quota-bytes 0", "default or none").await;
        host.refuses("tenant show red", "daymark tenant list").await;
        host.refuses("tenant list --tenant blue", "leave out --tenant").await;

        host.run("put k first --tenant blue").await;
        host.run("--tenant blue put k second").await;
        assert_eq!(host.run("get k --tenant blue").await, "k\nsecond\n");
        assert_eq!(host.run("get k").await + &host.run("get k --tenant play").await, "");
        host.refuses("get k --tenant red", "daymark tenant list").await;
        let anybody = |tenant| daymark(&["get", "k", "--tenant", tenant, "--endpoints", &host.server.endpoint()]);
        run(&mut anybody("play")).await.expect("it is open");
        assert!(run(&mut anybody("blue")).await.expect_err("it is not open").contains("no such tenant"));
        let table = host.run("tenant list").await;
        let row = table.lines().find(|line| line.starts_with("blue")).expect("a row");
        assert!(["serving", "2.00 GiB", "CN=blue-apiserver"].iter().all(|cell| row.contains(cell)), "{table}");
        let largest = host.json("tenant list --sort largest --limit 1").await;
        assert_eq!((&largest["count"], &largest["tenants"][0]["usage"]["revision"]), (&json!(2), &json!(3)));

        host.run("tenant update blue --client-name other --max-leases none --keep-revisions 500").await;
        host.refuses("tenant update blue --remove-client-name typo", "no client name").await;
        host.run("tenant update blue --remove-client-name blue-apiserver --weight 3").await;
        let settings = &host.json("tenant show blue").await["settings"];
        let changed = ["client_names", "max_leases", "keep_revisions", "weight", "quota_bytes"].map(|it| &settings[it]);
        assert_eq!(json!(changed), json!([["other"], -1, 500, 3, 2_147_483_648_i64]));
        assert!(host.run("tenant show blue").await.contains("keeps 500 revisions"));

        host.run("tenant branch blue blue-test --revision 2").await;
        assert_eq!(host.run("get k --tenant blue-test").await, "k\nfirst\n");
        assert_eq!(host.json("tenant show blue-test").await["settings"]["client_names"], json!([]));
        host.refuses("tenant delete blue-test --unfinished", "nothing was deleted").await;
        host.run("tenant delete blue-test").await;

        host.run("tenant suspend play").await;
        assert!(run(&mut anybody("play")).await.expect_err("it is suspended").contains("daymark tenant resume"));
        host.run("tenant resume play").await;
        host.run("tenant rename play toy").await;
        run(&mut anybody("toy")).await.expect("it serves again");
        assert_eq!(host.names().await, ["blue", "toy"]);
    });
}

#[test]
fn the_first_tenant_needs_authentication_or_a_waiver() {
    let server = Server::start(&Program::daymark(), &[]);
    let create = || daymark(&["tenant", "create", "play", "--endpoints", &server.endpoint()]);
    runtime().block_on(async {
        let said = run(&mut create()).await.expect_err("nothing protects it");
        assert!(said.contains("--allow-unprotected"), "{said}");
        run(create().arg("--allow-unprotected")).await.expect("waived");
    });
}

#[test]
fn the_library_logs_in_updates_and_names_the_limit() {
    runtime().block_on(async {
        let host = Host::start(&Program::daymark(), "pw").await;
        let tenants = host.root.tenants();
        tenants.create("blue", TenantSettings { max_leases: 1, ..Default::default() }).await.expect("created");
        enable_auth(&host.tenant("blue"), "own").await;
        let own = host.log_in("blue", "root", "own");
        own.lease().grant(60, 0).await.expect("the root of the tenant");
        let refused = host.log_in("blue", "root", "pw").lease().grant(60, 0).await.expect_err("the second lease");
        assert_eq!(refused.limit(), Some("tenant=blue limit=max_leases"), "{refused}");
        host.log_in("blue", "root", "wrong").kv().get("k").await.expect_err("no such password");
        own.tenants().list().await.expect_err("only root of the cluster");
        assert!(is_unknown(&host.tenant("red").kv().get("k").await.expect_err("no such tenant")));
        assert!(host.root.in_tenant("").is_err());

        let add = |name: &'static str| tenants.update("blue", move |it| it.client_names.push(name.to_owned()));
        futures_util::future::try_join_all(["a", "b", "c"].map(add)).await.expect("updated");
        let blue = tenants.get("blue").await.expect("listed").and_then(|listed| listed.tenant).expect("it exists");
        assert_eq!(blue.settings.expect("settings").client_names.len(), 3);
    });
}

/// etcd ignores the header, so the command would delete the keys of the whole store.
#[test]
fn a_call_for_a_tenant_never_reaches_an_etcd() {
    let Some(oracle) = etcd::oracle_or_skip("a_call_for_a_tenant_never_reaches_an_etcd") else { return };
    let server = Server::start(&oracle, &[]);
    runtime().block_on(async {
        client(&server).kv().put("k", "v").await.expect("put");
        for line in ["del k --tenant blue", "bench put --total 1 --tenant blue", "tenant list"] {
            let mut command = daymark(&line.split(' ').collect::<Vec<_>>());
            let said = run(command.args(["--endpoints", &server.endpoint()])).await.expect_err(line);
            assert!(said.contains("server has no tenants"), "{line}: {said}");
        }
        assert_eq!(revision(&client(&server)).await, 2);
    });
}

#[test]
fn a_saved_tenant_is_restored_and_replaced() {
    let dir = tempfile::tempdir().expect("a directory");
    let paths = ["blue.db", "damaged.db", "all.db"].map(|name| dir.path().join(name));
    let [file, damaged, all] = paths.each_ref().map(|path| text(path));
    runtime().block_on(async {
        let host = Host::start(&Program::daymark(), "pw").await;
        host.run("tenant create blue --client-name blue-apiserver").await;
        let blue = host.tenant("blue");
        let compacted = populate(&blue).await;
        enable_auth(&blue, "own").await;
        host.run(&format!("tenant save blue {file}")).await;
        let (saved_at, saved) = (revision(&blue).await, keys(&blue, 0).await);
        let said = host.run(&format!("tenant restore copy {file} --weight 2")).await;
        assert!(said.contains(&format!("at revision {saved_at}")), "{said}");
        assert_copy(&host, "copy", &blue, compacted).await;

        blue.kv().put("later", "").await.expect("put");
        let mut bytes = std::fs::read(file).expect("read");
        bytes[20_000] ^= 1;
        std::fs::write(damaged, bytes).expect("written");
        host.run(&format!("snapshot save {all}")).await;
        host.refuses(&format!("tenant restore blue {file}"), "--replace").await;
        host.refuses(&format!("tenant restore blue {damaged} --replace"), "sha256").await;
        host.refuses(&format!("tenant restore blue {all} --replace"), "a whole cluster").await;
        assert_eq!(revision(&blue).await, saved_at + 1);

        host.run(&format!("tenant restore blue {file} --replace --bump-revision 1000")).await;
        let shown = host.json("tenant show blue").await;
        let raised = json!(saved_at + 1000);
        assert_eq!([&shown["usage"]["revision"], &shown["usage"]["compact_revision"]], [&raised, &raised]);
        assert_eq!(shown["settings"]["client_names"], json!(["blue-apiserver"]));
        assert_eq!(keys(&blue, 0).await, saved);
        assert_eq!(host.names().await, ["blue", "copy"]);
    });
}

/// Writes until the fence refuses it. Returns the last acknowledged revision.
async fn write_until_fenced(client: Client) -> i64 {
    let (mut last, mut ticks) = (0, tokio::time::interval(Duration::from_millis(20)));
    loop {
        ticks.tick().await;
        match client.kv().put(format!("busy/{}", last % 7), "").await {
            Ok(put) => last = put.header.expect("a header").revision,
            Err(error) if is_fenced(&error) => return last,
            Err(error) if is_frozen(&error) => {}
            Err(error) => panic!("{error}"),
        }
    }
}

#[test]
fn a_tenant_moves_under_load_and_fences_only_itself() {
    runtime().block_on(async {
        let (old, new) = (Host::start(&Program::daymark(), "old").await, Host::start(&Program::daymark(), "new").await);
        old.run("tenant create blue --client-name blue-apiserver --requests-per-second 5000 --weight 2").await;
        old.run("tenant create neighbour").await;
        let blue = old.tenant("blue");
        let options = BookmarkOptions::default();
        let bookmark = blue.bookmarks().create("audit", KeyRange::prefix("pod/0000"), options).await.expect("created");
        let compacted = populate(&blue).await;
        enable_auth(&blue, "own").await;
        let writer = tokio::spawn(write_until_fenced(blue.clone()));

        let target = new.as_target();
        old.refuses(&format!("migrate {target} --switch"), "has 2 tenants").await;
        old.refuses(&format!("tenant move blue {target} --resume"), "without --resume").await;
        // The first run is killed.
        Running::start(&mut old.command(&format!("tenant move blue {target}"))).says("ready: type switch", 1).await;
        let mut moving = Running::start(&mut old.command(&format!("tenant move blue {target}")));
        moving.says("continuing the move", 1).await;
        moving.says("ready: type switch", 1).await;
        blue.lease().grant(900, 78).await.expect("granted");
        moving.type_line("switch");
        assert!(moving.end().await.success(), "{}", moving.said());

        let (last, moved) = (writer.await.expect("it ends"), new.tenant("blue"));
        assert_eq!(revision(&moved).await, last);
        assert_copy(&new, "blue", &blue.as_host().aware_of_remains(), compacted).await;
        assert_eq!(moved.lease().time_to_live(78, false).await.expect("known").granted_ttl, 900);
        assert_eq!(new.json("tenant show blue").await["settings"], old.json("tenant show blue").await["settings"]);
        let Update::Events(waiting) = moved.bookmarks().watch(&bookmark).next().await.expect("it resumes") else {
            panic!("its compacted events are gone")
        };
        assert_eq!(waiting[0].kv.as_ref().map(|kv| kv.mod_revision), Some(2));
        for client in [moved, old.root.clone(), old.tenant("neighbour")] {
            client.kv().put("after", "").await.expect("it is not fenced");
        }
        assert!(old.root.maintenance().alarm_list().await.expect("listed").alarms.is_empty());
    });
}

#[test]
fn a_running_etcd_moves_into_a_tenant() {
    let Some(oracle) = etcd::oracle_or_skip("a_running_etcd_moves_into_a_tenant") else { return };
    runtime().block_on(async {
        let (old, new) = (Host::start(&oracle, "old").await, Host::start(&Program::daymark(), "new").await);
        let compacted = populate(&old.root).await;
        let writer = tokio::spawn(write_until_fenced(old.root.clone()));
        let line = format!("tenant move blue {} --switch --client-name blue-apiserver", new.as_target());
        old.refuses(&line, "--from-cluster").await;
        old.run(&format!("{line} --from-cluster")).await;
        assert_eq!(revision(&new.tenant("blue")).await, writer.await.expect("it ends"));
        assert_copy(&new, "blue", &old.root, compacted).await;
        assert_eq!(new.json("tenant show blue").await["settings"]["client_names"], json!(["blue-apiserver"]));
        assert_eq!(revision(&new.root).await, 1);
    });
}
