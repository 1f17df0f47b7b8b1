//! What a member serves over plain HTTP: the JSON gateway, the metrics and the console.

use daymark_tests::{
    cluster::url,
    ports,
    process::{http_get_within, http_post},
    wait::{WAIT_MAX, eventually},
};
use serde_json::{Value, json};

use super::{members, ok};

fn post(port: u16, path: &str, request: &Value) -> Value {
    let response = http_post(port, path, &request.to_string());
    serde_json::from_str(&response).unwrap_or_else(|error| panic!("{path}: {error}: {response}"))
}

#[test]
fn the_json_gateway_serves_the_same_keys_as_grpc() {
    let cluster = members(1).start();
    let port = cluster.client_port(0);
    assert_eq!(post(port, "/v3/kv/put", &json!({ "key": "YQ==", "value": "Yg==" }))["header"]["revision"], "2");
    assert_eq!(ok(&cluster, "put a c --prev-kv"), "OK\na\nb\n");
    assert_eq!(post(port, "/v3/kv/range", &json!({ "key": "YQ==" }))["kvs"][0]["value"], "Yw==");
    assert_eq!(post(port, "/v3/kv/put", &json!({}))["message"], "etcdserver: key is not provided");
}

#[test]
fn the_metrics_count_requests() {
    let cluster = members(1).start();
    ok(&cluster, "put a 1");
    let (_, metrics) = http_get_within(cluster.client_port(0), "/metrics", WAIT_MAX).expect("the metrics");
    for sample in ["etcd_server_has_leader 1", "etcd_mvcc_put_total 1", "etcd_debugging_mvcc_current_revision 2"] {
        assert!(metrics.lines().any(|line| line == sample), "{sample} is not in\n{metrics}");
    }
}

#[test]
fn the_console_shows_members_and_keys_and_is_read_only() {
    let port = ports::free();
    let cluster = members(1).flags(&["--listen-console-urls", &url("http", port)]).start();
    ok(&cluster, "put a b");
    assert!(http_get_within(port, "/", WAIT_MAX).expect("the page").1.contains("<title>"));
    assert_eq!(post(port, "/api/cluster", &json!({}))["members"][0]["name"], "m0");
    let keys = post(port, "/api/keys", &json!({ "prefix": "", "from": "" }));
    assert_eq!(keys["heads"][0]["key"], "YQ==");
    let refusal = post(port, "/v3/kv/txn", &json!({ "success": [{ "request_delete_range": { "key": "YQ==" } }] }));
    assert!(refusal.to_string().contains("--console-allow-writes"), "{refusal}");
    assert_eq!(ok(&cluster, "get a"), "a\nb\n");
}

#[test]
fn the_console_describes_a_member_that_is_down() {
    let port = ports::free();
    let mut cluster = members(3).build();
    cluster[0].flags.push(format!("--listen-console-urls={}", url("http", port)));
    cluster.start_all();
    cluster.terminate(2);
    let member = |path: &str, name: &str| {
        let response = post(port, path, &json!({}));
        response["members"].as_array().and_then(|all| all.iter().find(|it| it["name"] == name)).cloned().expect(name)
    };
    assert_eq!(member("/api/samples", "m2"), json!({ "name": "m2", "happenings": [] }));
    assert_eq!(member("/api/cluster", "m2")["report"], Value::Null);
    eventually("the samples of m1", || member("/api/samples", "m1")["rows"].is_array());
    eventually("the report of m1", || member("/api/cluster", "m1")["report"]["revision"] == "1");
}
