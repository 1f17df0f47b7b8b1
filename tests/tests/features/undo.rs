//! `undo` and `history` with objects of Kubernetes, with backups that have gaps, and in a split tenant. The tests write
//! what an API server would. The long suites use a real one.

use std::process::Command;
use std::time::Duration;

use daymark_tests::{
    caller::Caller,
    cluster::Cluster,
    command::{Outcome, Run, Running, daymark},
};
use serde_json::json;

use super::{connect, members, ok};

const UNDO: &str = "undo /registry/ --prefix --namespace shop";
const NAMESPACE: &str = "/registry/namespaces/shop";
const SECRET: &str = "/registry/secrets/shop/a";
const POD: &str = "/registry/pods/shop/a";

/// The value of one of these keys. The Secret owns the Pod.
fn object(key: &str, is_terminating: bool) -> String {
    let owners = [json!({ "apiVersion": "v1", "kind": "Secret", "name": "a", "uid": SECRET })];
    let (kind, mut metadata) = match key {
        NAMESPACE => ("Namespace", json!({ "name": "shop" })),
        SECRET => ("Secret", json!({ "name": "a", "namespace": "shop" })),
        _ => ("Pod", json!({ "name": "a", "namespace": "shop", "ownerReferences": owners })),
    };
    metadata["uid"] = json!(key);
    metadata["deletionTimestamp"] = json!(is_terminating.then_some("2026-03-01T14:05:00Z"));
    json!({ "apiVersion": "v1", "kind": kind, "metadata": metadata }).to_string()
}

/// Writes the revisions 2 to 4.
async fn create_shop(caller: &Caller) {
    for key in [NAMESPACE, SECRET, POD] {
        caller.put(key, &object(key, false)).await;
    }
}

/// Writes five revisions. `flags` gives the flags that reach a key.
fn delete_shop(cluster: &Cluster, flags: impl Fn(&str) -> &'static str) {
    for key in [NAMESPACE, POD] {
        ok(cluster, &format!("put {key} {}{}", object(key, true), flags(key)));
    }
    for key in [SECRET, POD, NAMESPACE] {
        ok(cluster, &format!("del {key}{}", flags(key)));
    }
}

/// Runs the command that `outcome` advises, without further connection flags.
fn run_advice(outcome: &Outcome) -> Outcome {
    let line = outcome.stdout.lines().find_map(|line| line.strip_prefix("  daymark ")).expect("a command");
    assert!(line.contains("--endpoints"), "{line}");
    daymark(&line.replace('\'', "").split(' ').collect::<Vec<_>>()).arg("--command-timeout=4m").run()
}

#[tokio::test]
async fn a_namespace_returns_to_before_its_deletion() {
    let cluster = members(1).start();
    let caller = connect(&cluster, 0).await;
    let backups = cluster.home().join("backups").display().to_string();
    ok(&cluster, &format!("backup run --once --to {backups}"));
    create_shop(&caller).await;
    cluster.ask(0, UNDO).expect(1, &["no deletion of"]);
    delete_shop(&cluster, |_| "");
    cluster.ask(0, &format!("undo {POD} --revision 8")).expect(0, &["Secret a, was not found", "Undo that first"]);
    ok(&cluster, &format!("backup run --once --to {backups}"));
    ok(&cluster, "compaction 6");
    cluster.ask(0, &format!("{UNDO} --apply")).expect(1, &["already being deleted", "give --from"]);
    let history = cluster.ask(0, &format!("history {NAMESPACE} --from {backups}"));
    history.expect(0, &["revision 2: created", "revision 5: version 2", "revision 9: deleted"]);

    let undo = format!("{UNDO} --from {backups}");
    let [.., plan] = [" --since-revision 3", " --since-revision 8", " --revision 7", ""].map(|choice| {
        let plan = cluster.ask(0, &format!("{undo}{choice}"));
        plan.expect(0, &["return to revision 4", "3 keys would come back", "Stop kube-controller-manager"])
    });
    cluster.ask(0, &format!("{undo} --check")).expect(1, &["3 missing"]);
    run_advice(&plan).expect(0, &["3 keys came back"]);
    let restored: Vec<_> = caller.all(0).await.into_iter().map(|pair| (pair.value, pair.mod_revision)).collect();
    assert_eq!(restored, [(NAMESPACE, 10), (POD, 12), (SECRET, 11)].map(|(key, at)| (object(key, false).into(), at)));
    cluster.ask(0, &format!("{undo} --check")).expect(0, &["3 keys checked"]);

    let check = format!("{undo} --check");
    caller.put(SECRET, &object(SECRET, false).replacen('{', r#"{"data":{},"#, 1)).await;
    cluster.ask(0, &check).expect(0, &["0 missing"]);
    ok(&cluster, &format!("del {SECRET}"));
    caller.put(SECRET, &object(SECRET, false).replace(SECRET, "another-uid")).await;
    cluster.ask(0, &check).expect(1, &["1 missing", SECRET, "that key alone with --revision 5-9 --force"]);
    delete_shop(&cluster, |_| "");
    cluster.ask(0, &undo).expect(0, &["also deleted earlier. --revision 9"]);
    cluster.ask(0, &format!("{undo} --since-revision 13")).expect(0, &["are kept in 1 object"]);
    caller.put("plain", "good").await;
    caller.put("plain", "bad").await;
    cluster.ask(0, "undo plain --since-revision 22 --check").expect(1, &["1 missing"]);
}

#[tokio::test]
async fn an_undo_fails_if_an_object_is_deleted_again() {
    let cluster = members(1).start();
    let caller = connect(&cluster, 0).await;
    create_shop(&caller).await;
    delete_shop(&cluster, |_| "");
    let mut undo = Running::start(&mut cluster.command(0, &format!("{UNDO} --apply")));
    caller.watch(10).await.events(3).await;
    caller.put(POD, &object(POD, true)).await;
    assert_eq!(undo.end().await.code(), Some(1));
    assert!(undo.said().contains(&format!("DELETED AGAIN by Kubernetes:\n  {POD}\n")), "{}", undo.said());
}

#[tokio::test]
async fn the_controller_manager_is_checked_whenever_an_object_may_regain_an_owner() {
    const CHECK: &str = "Checking that kube-controller-manager has stopped";
    let cluster = members(1).start();
    let caller = connect(&cluster, 0).await;
    let checks =
        async |line: &str| Running::start(&mut cluster.command(0, &format!("{line} --apply"))).says(CHECK, 1).await;
    caller.put("/registry/leases/kube-system/kube-controller-manager", "held").await;
    create_shop(&caller).await;
    delete_shop(&cluster, |_| "");
    // An interrupted run has restored the owner.
    for key in [NAMESPACE, SECRET] {
        caller.put(key, &object(key, false)).await;
    }
    checks(UNDO).await;

    let undo_last = |key: &str| {
        format!("undo {key} --revision {}", cluster.ask(0, "get none -w json").json()["header"]["revision"])
    };
    for key in ["/registry/minions/b", "/registry/secrets/shop/b", "/registry/example.org/carts/shop/b"] {
        caller.put(key, "k8s:enc:aescbc:v1:key1:first").await;
        caller.put(key, "k8s:enc:aescbc:v1:key1:edited").await;
        let edit = cluster.ask(0, &format!("{} --apply", undo_last(key))).expect(0, &[]);
        assert!(!edit.says(CHECK), "{edit:?}");
        ok(&cluster, &format!("del {key}"));
        checks(&undo_last(key)).await;
    }

    // A deletion with --cascade=orphan removes only the reference.
    caller.put(POD, &object(POD, false)).await;
    caller.put(POD, &object(POD, false).replace("ownerReferences", "other")).await;
    checks(&undo_last(POD)).await;
}

#[tokio::test]
async fn keys_come_back_from_a_nightly_backup_or_a_snapshot() {
    let cluster = members(1).start();
    ok(&cluster, "tenant create blue --open --allow-unprotected");
    let caller = connect(&cluster, 0).await.tenant("blue");
    let ask = |line: &str| cluster.ask(0, &format!("{line} --tenant blue"));
    let [backups, file] = ["backups", "night.db"].map(|name| cluster.home().join(name).display().to_string());
    create_shop(&caller).await;
    caller.put("jobs/1", "waiting").await;
    ok(&cluster, &format!("backup run --once --to {backups}"));
    ok(&cluster, &format!("snapshot save {file}"));
    delete_shop(&cluster, |_| " --tenant blue");
    ask("del jobs/1").expect(0, &[]);
    ask("compaction 11").expect(0, &[]);
    // The newest series has neither the keys nor their deletion.
    ok(&cluster, &format!("backup run --once --to {backups}"));
    for from in [&backups, &file] {
        ask(&format!("history jobs/ --prefix --from {from}")).expect(0, &["revisions 6-11", "deleted jobs/1"]);
        ask(&format!("{UNDO} --from {from}")).expect(1, &["--trust-backup"]);
        ask(&format!("{UNDO} --from {from} --trust-backup")).expect(0, &["3 keys would come back"]);
        ask(&format!("undo jobs/1 --revision 11 --from {from} --trust-backup")).expect(1, &["--since-revision 6"]);
    }
    let undo = format!("undo jobs/ --since-revision 6 --from {file} --trust-backup --apply");
    ask(&undo).expect(1, &["give --prefix", "nothing was restored"]);
    ask(&format!("{undo} --prefix")).expect(0, &["1 key came back"]);
    assert_eq!(caller.value("jobs/1").await.as_deref(), Some("waiting"));
}

#[tokio::test]
async fn one_undo_covers_all_parts_of_a_split_tenant() {
    let directory = members(1).start();
    let backups = directory.home().join("backups").display().to_string();
    let cells = ["c0", "c1"].map(|name| {
        let cell = members(1).flags(&["--daymark-proxy-names=*"]).start();
        ok(&directory, &format!("fleet add-cell {name} --at {} --allow-unprotected", cell.endpoint(0)));
        cell
    });
    let back_up =
        || ["c0", "c1"].map(|cell| ok(&directory, &format!("backup run --once --cell {cell} --to {backups}/{cell}")));
    ok(&directory, "tenant create big --fleet --cell c0");
    let home = connect(&cells[0], 0).await.tenant("big");
    create_shop(&home).await;
    back_up();
    tokio::time::sleep(Duration::from_secs(1)).await;
    let listed = daymark(&["backup", "list", "--from", &format!("{backups}/c0"), "-w", "json"]).run().json();
    let saved_at = listed["tenants"][0]["spans"][0]["from"]["time"].as_str().expect("a time");
    let before_split = Command::new("date").args(["-ud", &format!("{saved_at} 1 second"), "+%FT%TZ"]).run().stdout;
    ok(&directory, "fleet split big pods --to c1 --force");
    let part = connect(&cells[1], 0).await.tenant("big.pods");
    back_up();
    // Parts are related by times, which count in seconds.
    tokio::time::sleep(Duration::from_secs(2)).await;
    back_up();
    delete_shop(&directory, |key| if key == POD { " --fleet --tenant big.pods" } else { " --fleet --tenant big" });
    let undo = format!("{UNDO} --fleet --tenant big");
    directory.ask(0, &undo).expect(0, &["3 keys would come back"]);
    let by_time = format!("undo /registry/ --prefix --fleet --tenant big --since {}", before_split.trim());
    directory.ask(0, &by_time).expect(0, &["3 keys would come back"]);
    directory.ask(0, "history /registry/ --prefix --fleet --tenant big").expect(0, &["In big.pods:"]);

    back_up();
    ok(&directory, "compact --fleet --tenant big");
    directory.ask(0, &format!("{by_time} --from {backups}/{{cell}}")).expect(0, &["3 keys would come back"]);
    ok(&directory, "compact --fleet --tenant big.pods");
    let plan = directory.ask(0, &format!("{undo} --from {backups}/{{cell}}")).expect(0, &[]);
    let done = run_advice(&plan).expect(0, &["3 keys came back"]);
    assert!(!done.says("leaves out"), "{done:?}");
    assert_eq!([home.value(SECRET).await, part.value(POD).await], [SECRET, POD].map(|key| Some(object(key, false))));
    run_advice(&done).expect(0, &["3 keys got deleted"]);
}

#[tokio::test]
async fn objects_deleted_just_before_a_namespace_are_named() {
    let cluster = members(1).start();
    let caller = connect(&cluster, 0).await;
    create_shop(&caller).await;
    let [cart, other] = ["shop", "other"].map(|name| format!("/registry/example.org/carts/{name}/a"));
    for key in [&cart, &other] {
        caller.put(key, "cart").await;
    }
    // The owner of the Pod outlives it.
    for key in [&cart, &other, POD] {
        ok(&cluster, &format!("del {key}"));
    }
    caller.put(NAMESPACE, &object(NAMESPACE, true)).await;
    for key in [SECRET, NAMESPACE] {
        ok(&cluster, &format!("del {key}"));
    }
    let named = ["NOT INCLUDED: 1 object", &cart];
    cluster.ask(0, UNDO).expect(0, &named).expect(0, &["--revision 7,10-12 --namespace shop"]);
    assert_eq!(cluster.ask(0, &format!("{UNDO} -w json")).json()["deleted_before"].as_array().map(Vec::len), Some(1));
    for key in [NAMESPACE, SECRET] {
        caller.put(key, &object(key, false)).await;
    }
    let check = format!("{UNDO} --check");
    run_advice(&cluster.ask(0, &check).expect(0, &named)).expect(0, &["1 key came back"]);
    assert_eq!(caller.value(&cart).await.as_deref(), Some("cart"));
    assert!(!ok(&cluster, &check).contains("NOT INCLUDED"));
}

#[tokio::test]
async fn an_object_with_a_retired_key_or_version_is_refused() {
    const REFUSED: &str = "1 key that the API server may be unable to read";
    let cluster = members(1).start();
    let caller = connect(&cluster, 0).await;
    caller.put("/k8s/one/namespaces/default", "").await;
    let encrypted = |key: &str| format!("k8s:enc:aescbc:v1:{key}:data");
    let plain = |version: &str| {
        json!({ "apiVersion": version, "kind": "A", "metadata": { "name": "a", "namespace": "shop" } }).to_string()
    };
    let definition = |versions: &[&str]| {
        let versions = Vec::from_iter(versions.iter().map(|name| json!({ "name": name })));
        json!({ "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "spec": { "versions": versions } }).to_string()
    };
    let carts = "apiextensions.k8s.io/customresourcedefinitions/carts.example.org";
    // The deleted object, and another one before and after the encoding is retired.
    for (key, value, witness, before, after) in [
        ("secrets/shop/a", encrypted("key1"), "secrets/default/a", encrypted("key1"), encrypted("key2")),
        ("example.org/vaults/a", encrypted("key2"), "secrets/default/a", encrypted("key2"), encrypted("key3")),
        ("configmaps/shop/a", plain("v1"), "configmaps/default/a", plain("v1"), encrypted("key3")),
        ("cronjobs/shop/a", plain("batch/v1beta1"), "cronjobs/default/a", plain("batch/v1beta1"), plain("batch/v1")),
        ("example.org/carts/shop/a", plain("example.org/v1"), carts, definition(&["v1", "v2"]), definition(&["v2"])),
    ] {
        let [key, witness] = [key, witness].map(|key| format!("/k8s/one/{key}"));
        let undo = format!("undo {key} --revision {}", caller.put(&key, &value).await + 1);
        ok(&cluster, &format!("del {key}"));
        caller.put(&witness, &before).await;
        cluster.ask(0, &undo).expect(0, &["1 key would come back"]);
        caller.put(&witness, &after).await;
        cluster.ask(0, &undo).expect(0, &[REFUSED]);
        cluster.ask(0, &format!("{undo} --apply --force")).expect(1, &[REFUSED, "give --allow-unreadable"]);
        assert_eq!(caller.value(&key).await, None);
        cluster.ask(0, &format!("{undo} --allow-unreadable")).expect(0, &["1 key would come back"]);
    }
    // The first Secret with a new key.
    let revision = caller.put("/k8s/one/secrets/shop/b", &encrypted("key4")).await + 1;
    ok(&cluster, "del /k8s/one/secrets/shop/b");
    cluster.ask(0, &format!("undo /k8s/ --prefix --revision {revision}")).expect(0, &["1 key would come back"]);
}

#[test]
fn undo_says_that_an_older_series_precedes_a_restore() {
    let mut cluster = members(1).start();
    let backups = cluster.home().join("backups").display().to_string();
    let back_up = format!("backup run --once --to {backups}");
    for line in ["put a 1", "del a", &back_up] {
        ok(&cluster, line);
    }
    cluster.terminate(0);
    cluster.restore(0, &["backup", "restore", "--from", &backups]);
    cluster.start(0);
    ok(&cluster, &back_up);
    cluster.ask(0, &format!("undo a --revision 3 --from {backups}")).expect(1, &["older series", "backup restore"]);
}
