//! The loads meet a store that is in use, and must leave its keys, its history and its quota alone.

use daymark_api::etcdserverpb::StatusResponse;
use serde_json::Value;

use crate::fake_server::{Call, FakeServer};
use crate::loads::Store;
use crate::{header, run_with_report};

const MIB: i64 = 1 << 20;

/// A server with 1 MiB of data. A quota of 0 is that of an old etcd, which does not tell it.
fn serve(store: &Store, db_size_quota: i64) -> FakeServer {
    let store = store.clone();
    FakeServer::start(move |call: Call| {
        let store = store.clone();
        async move {
            match call.path.as_str() {
                "/etcdserverpb.Maintenance/Status" => {
                    let version = "3.6.0".to_owned();
                    let status = StatusResponse {
                        header: header(1),
                        version,
                        db_size: MIB,
                        db_size_quota,
                        ..Default::default()
                    };
                    call.answer(&status);
                }
                "/etcdserverpb.KV/Put" | "/etcdserverpb.KV/Range" | "/etcdserverpb.KV/Txn" => store.serve(call).await,
                _ => call.refuse(12, "unknown service"),
            }
        }
    })
}

fn with_key(key: &'static str) -> Store {
    let store = Store::default();
    store.put(key.into());
    store
}

fn bench(server: &FakeServer, words: &str) -> (Result<(), String>, Value) {
    let (outcome, report) = run_with_report(server, words);
    (outcome.map_err(|error| format!("{error:#}")), report.unwrap_or_default())
}

/// The loads that watch fail at this server, but only after they have written.
#[test]
fn beside_other_keys_every_load_keeps_to_one_prefix() {
    for load in [
        "put",
        "txn-put --txn-ops 3",
        "txn-mixed",
        "stm --txn-wr-percent 100",
        "updates --objects 5",
        "kubernetes --nodes 1 --compact-every 0",
        "watch-get --stall-timeout 1",
        "watch-resume --watchers 2 --events 2",
    ] {
        let store = with_key("application");
        let _ = bench(&serve(&store, 100 * MIB), &format!("{load} --total 20"));
        let (own, others): (Vec<_>, Vec<_>) =
            store.keys().into_iter().partition(|key| key.starts_with(b"/daymark-bench/"));
        assert!(!own.is_empty() && others == ["application"], "{load}: {others:?}");
    }
}

#[test]
fn the_keys_of_earlier_loads_are_not_those_of_an_application() {
    let store = with_key("/registry/bench/00000001");
    store.put("bench-watch/000000/00000000".into());
    let server = serve(&store, 100 * MIB);
    let (outcome, report) = bench(&server, "put --total 5");
    assert_eq!((outcome, &report["key_prefix"]), (Ok(()), &"".into()));
    assert_eq!(store.keys().iter().filter(|key| key.len() == 8).count(), 5);
    assert_eq!(report["product"], serde_json::json!({"name": "etcd", "version": "3.6.0"}));
}

#[test]
fn a_key_that_resembles_those_of_a_load_is_one_of_an_application() {
    for key in ["bench-watchdog/config", "bench-watch-getter", "bench-resumes"] {
        let error = bench(&serve(&with_key(key), 100 * MIB), "kubernetes --nodes 1 --duration 0.1").0.expect_err(key);
        assert!(error.contains("would compact"), "{key}: {error}");
    }
}

#[test]
fn reads_find_the_keys_that_were_put_under_the_prefix() {
    let server = serve(&with_key("application"), 100 * MIB);
    assert_eq!(bench(&server, "put --total 50").0, Ok(()));
    assert_eq!(bench(&server, "range --total 50 --must-exist").0, Ok(()));
}

#[test]
fn a_load_that_would_fill_the_quota_writes_nothing() {
    let store = with_key("application");
    let server = serve(&store, 8 * MIB);
    for load in [
        "put --total 1000 --val-size 10000",
        "put --rate 1000 --duration 600",
        "txn-put --total 200 --txn-ops 100",
        "txn-mixed --total 100000",
        "stm --total 1000 --val-size 10000 --txn-wr-percent 100",
        "updates --total 1",
        "kubernetes --nodes 100 --compact-every 0",
        "kubernetes --nodes 100 --compact-every 0 --full-speed",
        "lease-grant --total 100000",
        "watch --total 100000",
        "watch-latency --put-total 100000",
        "watch-get --events 100000",
        "watch-resume --total 1",
    ] {
        let error = bench(&server, load).0.expect_err(load);
        assert!(error.contains("are left below 80 % of the quota"), "{load}: {error}");
    }
    let error = bench(&server, "kubernetes --nodes 1").0.expect_err("it compacts");
    assert!(error.contains("would compact"), "{error}");
    let error = bench(&serve(&store, 0), "put --total 1000000").0.expect_err("the quota is unknown");
    assert!(error.contains("the limit is 64.00 MiB"), "{error}");
    assert_eq!(store.keys(), ["application"]);
}

#[test]
fn a_load_of_unknown_size_stops_below_the_quota() {
    let server = serve(&with_key("application"), 8 * MIB);
    let (outcome, report) = bench(&server, "put --duration 600 --clients 4 --val-size 100000");
    assert!(outcome.expect_err("it ends early").contains("might exhaust the quota"));
    let puts = report["succeeded"].as_u64().expect("a number");
    assert!((45..57).contains(&puts), "{puts} puts of 100 kB into 5.4 MiB");
}
