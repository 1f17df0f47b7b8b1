//! The alarm about the quota, on a real member with its periodic work.

use std::time::Duration;

use daymark_tests::process::{Program, Server, http_post};

fn post(server: &Server, path: &str, body: &str) -> String {
    http_post(server.client_port(), &format!("/v3/{path}"), body)
}

#[test]
fn an_alarm_that_is_disarmed_at_once_stays_disarmed() {
    let server = Server::start(&Program::daymark(), &["--quota-backend-bytes=100000"]);
    let put = |key: usize| format!(r#"{{"key":"{key:04}{}"}}"#, "A".repeat(20_000));
    assert!((0..100).any(|key| post(&server, "kv/put", &put(key)).contains("space exceeded")));
    // Deletes are not refused, and their keys count once more. So this takes the data beyond the quota.
    assert!(post(&server, "kv/deleterange", r#"{"key":"AA==","range_end":"AA=="}"#).contains("deleted"));
    let listed: serde_json::Value = serde_json::from_str(&post(&server, "maintenance/alarm", "{}")).expect("JSON");
    let disarm =
        format!(r#"{{"action":"DEACTIVATE","alarm":"NOSPACE","memberID":{}}}"#, listed["alarms"][0]["memberID"]);
    assert!(post(&server, "maintenance/alarm", &disarm).contains("NOSPACE"));
    // Longer than two of the member's looks at its size.
    std::thread::sleep(Duration::from_secs(1));
    let listed = post(&server, "maintenance/alarm", "{}");
    assert!(listed.contains("header") && !listed.contains("NOSPACE"), "{listed}");
}
