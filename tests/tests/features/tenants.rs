//! Tenants: their isolation, branches, and moves between clusters.

use daymark_api::etcdserverpb::{self as pb, request_op::Request as Op};
use daymark_tests::{caller::put, command::Run};

use super::{connect, members, ok, texts};

#[tokio::test]
async fn a_tenant_and_its_branch_have_separate_keys() {
    let cluster = members(1).start();
    ok(&cluster, "tenant create blue --open --allow-unprotected");
    let outside = connect(&cluster, 0).await;
    let blue = outside.tenant("blue");
    outside.put("a", "outside").await;
    let first = blue.put("a", "1").await;
    blue.put("a", "2").await;

    ok(&cluster, &format!("tenant branch blue green --open --revision={first}"));
    let green = outside.tenant("green");
    green.put("b", "own").await;
    assert_eq!(texts(&blue.all(0).await), ["a=2"]);
    ok(&cluster, "tenant delete blue");
    cluster.ask(0, "get a --tenant=blue").expect(1, &["no such tenant"]);
    assert_eq!(texts(&green.all(0).await), ["a=1", "b=own"]);
    assert_eq!(texts(&outside.all(0).await), ["a=outside"]);
}

#[tokio::test]
async fn a_tenant_moves_with_its_history_and_has_one_writer() {
    let [old, new] = [(); 2].map(|()| members(1).start());
    ok(&old, "tenant create blue --open --allow-unprotected");
    let source = connect(&old, 0).await.tenant("blue");
    let first = source.put("a", "1").await;
    let last = source.put("a", "2").await;

    ok(&old, &format!("tenant move blue --to {} --switch --allow-unprotected", new.endpoint(0)));
    assert!(source.refused(put("a", "lost")).await.message.contains("has moved"));
    let target = connect(&new, 0).await.tenant("blue");
    assert_eq!(target.put("a", "3").await, last + 1);
    assert_eq!(texts(&target.watch(first).await.events(3).await), ["a=1", "a=2", "a=3"]);

    let file = old.home().join("blue.db").display().to_string();
    for line in [
        "get a --tenant blue",
        &format!("tenant save blue {file}"),
        &format!("snapshot save {file} --tenant blue"),
        "tenant branch blue archive",
    ] {
        old.ask(0, line).expect(1, &["has moved", "--moved-copy"]);
        ok(&old, &format!("{line} --moved-copy"));
    }
    assert_eq!(ok(&old, "get a --tenant archive"), "a\n2\n");
    old.ask(0, "put a lost --tenant blue --moved-copy").expect(1, &["has moved"]);
}

#[test]
fn a_new_cluster_remembers_revisions_with_a_member_down() {
    let mut cluster = super::members(3).start();
    cluster.terminate(2);
    cluster.wait_healthy(0);
    for line in ["tenant create blue --allow-unprotected", "put a 1 --tenant=blue", "tenant delete blue"] {
        cluster.ask(0, line).expect(0, &[]);
    }
    cluster.ask(0, "tenant create blue").expect(0, &["continues at 4"]);
}

/// A snapshot without tenants gives a cluster an earlier format than tenants need.
#[test]
fn a_restored_cluster_gets_tenants_with_a_member_down() {
    let source = members(1).start();
    let file = source.home().join("snapshot.db").display().to_string();
    ok(&source, &format!("snapshot save {file}"));
    let mut cluster = members(3).build();
    (0..3).for_each(|number| cluster.restore(number, &["snapshot", "restore", &file]));
    cluster.start_all();
    cluster.terminate(2);
    cluster.wait_healthy(0);
    for line in ["tenant create blue --allow-unprotected", "put a 1 --tenant=blue", "tenant delete blue"] {
        cluster.ask(0, line).expect(0, &[]);
    }
    cluster.ask(0, "tenant create blue").expect(0, &["continues at 4"]);
}

/// The values exceed what a tenant may delete at once.
#[tokio::test]
async fn a_tenant_rewrites_many_large_values_in_one_transaction() {
    let cluster = members(1).start();
    ok(&cluster, "tenant create blue --open --allow-unprotected");
    let blue = connect(&cluster, 0).await.tenant("blue");
    let (mut txn, mut revision) = (pb::TxnRequest::default(), 0);
    for key in (0..100).map(|number| format!("k{number}")) {
        revision = blue.put(&key, &"v".repeat(if key == "k0" { 1_500_000 } else { 250_000 })).await;
        let rewrite = Op::RequestPut(pb::PutRequest { ignore_value: true, ..put(&key, "") });
        txn.success.push(pb::RequestOp { request: Some(rewrite) });
    }
    assert_eq!(blue.ok(txn).await.header.expect("a header").revision, revision + 1);
}

#[test]
fn a_replacement_gives_no_access_that_neither_state_gave() {
    const KEPT: &str = "keeps its current users";
    let cluster = members(1).start();
    for line in ["user add root:host", "user grant-role root root", "auth enable"] {
        ok(&cluster, line);
    }
    let root = |line: &str| cluster.ask(0, &format!("{line} --user root:host")).expect(0, &[]);
    let inside = |lines: &[&str]| lines.iter().for_each(|line| _ = root(&format!("{line} --tenant blue")));
    let file = cluster.home().join("blue.db").display().to_string();
    let save = || root(&format!("tenant save blue {file}"));
    // The current users are read without a temporary copy of the tenant.
    let replace = || {
        let mut command = cluster.command(0, &format!("tenant restore blue {file} --replace --user root:host"));
        command.env("TMPDIR", "/dev/null/none").run().expect(0, &[])
    };
    root("tenant create blue");
    inside(&["put a saved"]);
    save();
    inside(&["put a later", "user add root:own", "user grant-role root root", "auth enable"]);
    root("tenant update blue --open");
    let replaced = replace();
    cluster.ask(0, "get a --tenant blue").expect(1, &["user name is empty"]);
    assert!(replaced.says(KEPT));
    assert_eq!(ok(&cluster, "get a --tenant blue --user root:own"), "a\nsaved\n");

    inside(&["user add api --no-password", "user grant-role api root"]);
    save();
    inside(&["user revoke-role api root"]);
    root("tenant update blue --client-name api");
    assert!(replace().says(KEPT));
    root("tenant suspend blue");
    assert!(replace().says(KEPT));
    root("tenant resume blue");
    assert!(!root("user get api --tenant blue").says("root"));

    // Without that certificate, the saved users give only what they gave then.
    root("tenant update blue --remove-client-name api");
    assert!(!replace().says(KEPT));
    assert!(root("user get api --tenant blue").says("root"));
}

#[test]
fn apply_asks_the_cluster_whether_it_allows_tenants() {
    let cluster = members(1).start();
    let apply =
        |flags: &str| cluster.command(0, &format!("tenant apply -f -{flags}")).run_with_input(b"tenants: {a: {}}");
    apply(" --dry-run").expect(1, &["nothing was changed", "--allow-unprotected"]);
    ok(&cluster, "tenant create first --allow-unprotected");
    ok(&cluster, "tenant delete first");
    apply("").expect(0, &["create a"]);
}
