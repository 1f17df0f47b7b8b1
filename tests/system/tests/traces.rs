//! Traces reach the OTLP receiver of the OpenTelemetry Collector, with true times. A collector that is absent or does
//! not read harms nothing.

mod export;

use std::{
    io::{BufRead, BufReader},
    net::TcpListener,
    process::{Child, Command, Stdio},
    sync::{Arc, Mutex},
    thread,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use daymark_api::etcdserverpb as pb;
use daymark_tests::{
    cluster::Cluster,
    connection::{Connection, Shape},
    etcd, ports,
    process::{Program, Server},
    skip,
    wait::eventually,
    wire::runtime,
};
use futures_util::future::join_all;
use prost::Message;
use serde_json::Value;

const PARENT: &str = "00f067aa0ba902b7";
/// How far the times of spans may be off. A member converts them from its monotonic clock.
const TOLERANCE_NANOS: u64 = 5_000_000;

/// The receiver, and the spans that it has printed. Each span has its resource in the field `resource`.
struct Collector {
    process: Child,
    spans: Arc<Mutex<Vec<Value>>>,
}

impl Collector {
    fn start_or_skip(test: &str, address: &str) -> Option<Self> {
        let program = etcd::tools_directory().join("collector/collector");
        if !program.is_file() {
            skip::missing_tool(test, &program.display().to_string(), "run ./test.sh --long traces");
            return None;
        }
        let process = Command::new(program).arg(address).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut collector = Self { process: process.expect("it starts"), spans: Arc::default() };
        let mut lines = BufReader::new(collector.process.stdout.take().expect("a pipe")).lines().map_while(Result::ok);
        assert_eq!(lines.next().as_deref(), Some("ready"));
        let spans = collector.spans.clone();
        thread::spawn(move || {
            for request in lines.filter_map(|line| serde_json::from_str::<Value>(&line).ok()) {
                let of_member = &request["resourceSpans"][0];
                let mut received = of_member["scopeSpans"][0]["spans"].as_array().cloned().unwrap_or_default();
                received.iter_mut().for_each(|span| span["resource"] = of_member["resource"].clone());
                spans.lock().expect("no panic").extend(received);
            }
        });
        Some(collector)
    }

    fn spans_where(&self, is_wanted: impl Fn(&Value) -> bool) -> Vec<Value> {
        self.spans.lock().expect("no panic").iter().filter(|span| is_wanted(span)).cloned().collect()
    }

    /// Waits for the span of a call, which comes last. Returns it, and the others of its trace.
    fn trace(&self, number: u8) -> (Value, Vec<Value>) {
        let spans = || self.spans_where(|span| span["traceId"] == trace_id(number));
        eventually("the trace arrives", || spans().last().is_some_and(|span| span["parentSpanId"] == PARENT));
        let mut steps = spans();
        (steps.pop().expect("it has arrived"), steps)
    }
}

impl Drop for Collector {
    fn drop(&mut self) {
        let _ = (self.process.kill(), self.process.wait());
    }
}

fn trace_id(number: u8) -> String {
    format!("4bf92f3577b34da6a3ce929d0e0e47{number:02x}")
}

fn parent(number: u8, is_sampled: bool) -> Vec<(&'static str, Bytes)> {
    let parent = format!("00-{}-{PARENT}-0{}", trace_id(number), u8::from(is_sampled));
    vec![("traceparent", parent.into()), ("tracestate", "vendor=1".into())]
}

fn attribute<'a>(of: &'a Value, key: &str) -> &'a Value {
    let found = of["attributes"].as_array().into_iter().flatten().find(|attribute| attribute["key"] == key);
    found.map_or(&Value::Null, |attribute| &attribute["value"]["stringValue"])
}

fn times(span: &Value) -> [u64; 2] {
    ["startTimeUnixNano", "endTimeUnixNano"].map(|field| span[field].as_str().expect("a time").parse().expect("digits"))
}

fn now() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().expect("after 1970").as_nanos() as u64
}

/// Calls `Put` or `Range`, whose requests both begin with the key.
async fn call(connection: &Connection, method: &str, key: &str, headers: &[(&'static str, Bytes)]) {
    let request = pb::PutRequest { key: key.to_owned().into(), ..Default::default() }.encode_to_vec();
    connection.ask(&format!("/etcdserverpb.KV/{method}"), Shape::Unary, headers, &request).await.expect("a response");
}

/// Reads `key` this many times, but only 40 at once: h2 closes a connection with more small responses that are unread.
async fn read_often(connection: &Connection, count: usize, key: &str, headers: &[(&'static str, Bytes)]) {
    for _ in 0..count / 40 {
        join_all((0..40).map(|_| call(connection, "Range", key, headers))).await;
    }
}

#[test]
fn a_write_continues_the_callers_trace_with_true_times() {
    let address = format!("127.0.0.1:{}", ports::free());
    let Some(collector) = Collector::start_or_skip("a_write_continues_the_callers_trace_with_true_times", &address)
    else {
        return;
    };
    let to = format!("--distributed-tracing-address={address}");
    let flags = ["--enable-distributed-tracing", &to, "--distributed-tracing-instance-id=i", "--election-timeout=3000"];
    let mut cluster = Cluster::builder(3).flags(&flags).start();
    let (leader, begun, resumed, ended) = runtime().block_on(async {
        let leader = cluster.wait_leader().await;
        let followers = [(leader + 1) % 3, (leader + 2) % 3];
        let (at_leader, at_follower) = (
            Connection::open(&cluster.endpoint(leader)).await,
            Connection::open(&cluster.endpoint(followers[0])).await,
        );
        call(&at_leader, "Put", "neither", &[]).await;
        call(&at_leader, "Put", "unsampled", &parent(9, false)).await;
        // First the quorum is late, and then the leader.
        let (begun, mut resumed) = (now(), Vec::new());
        for (number, connection, paused) in [(0, &at_leader, &followers[..]), (1, &at_follower, &[leader][..])] {
            paused.iter().for_each(|member| cluster.pause(*member));
            let resume = async {
                tokio::time::sleep(Duration::from_millis(200)).await;
                resumed.push(now());
                paused.iter().for_each(|member| cluster.resume(*member));
            };
            let headers = parent(number, true);
            tokio::join!(call(connection, "Put", "key", &headers), resume);
        }
        call(&at_follower, "Range", "key", &parent(2, true)).await;
        (leader, begun, resumed, now())
    });
    let expected: [(&str, &[&str], usize); 3] = [
        ("Put", &["queue", "log", "quorum", "apply"], leader),
        ("Put", &["queue", "forward", "log", "quorum", "apply"], (leader + 1) % 3),
        ("Range", &["read_index", "read"], (leader + 1) % 3),
    ];
    for (number, (method, names, member)) in expected.into_iter().enumerate() {
        let (call, steps) = collector.trace(number as u8);
        assert_eq!(call["name"], format!("etcdserverpb.KV/{method}"));
        assert_eq!((&call["kind"], &call["traceState"]), (&2.into(), &"vendor=1".into()));
        assert_eq!([attribute(&call, "key"), attribute(&call, "client.address")], ["key", "127.0.0.1"]);
        let rpc = ["rpc.system", "rpc.system.name", "rpc.method", "rpc.response.status_code"];
        assert_eq!(rpc.map(|key| attribute(&call, key)), ["grpc", "grpc", method, "OK"]);
        let resource = ["service.name", "service.instance.id", "daymark.member.name"];
        assert_eq!(resource.map(|key| attribute(&call["resource"], key)), ["etcd", "i", cluster.name(member)]);
        assert_eq!(steps.iter().map(|step| step["name"].as_str().expect("a name")).collect::<Vec<_>>(), names);
        assert!(steps.iter().all(|step| step["parentSpanId"] == call["spanId"] && step["status"]["code"].is_null()));
        // All steps but the log follow each other, within the call.
        let chain = steps.iter().filter(|step| step["name"] != "log").flat_map(times);
        let [start, end] = times(&call);
        assert!([start].into_iter().chain(chain).chain([end]).is_sorted(), "{call:#} {steps:#?}");
        assert!(begun <= start + TOLERANCE_NANOS && start <= ended + TOLERANCE_NANOS, "{begun} {ended} {call:#}");
        let Some(resumed) = resumed.get(number) else { continue };
        let step = |name: &str| times(steps.iter().find(|step| step["name"] == name).expect("a step"));
        assert!(step(["quorum", "forward"][number])[1] + TOLERANCE_NANOS >= *resumed, "{resumed} {steps:#?}");
        assert!(step("log")[0] == step("quorum")[0] && step("log")[0] < step("log")[1], "{steps:#?}");
    }
    assert_eq!(collector.spans_where(|_| true).len(), 5 + 6 + 3, "the other calls are not sampled");
}

#[test]
fn the_rate_samples_calls_without_a_parent() {
    let address = format!("127.0.0.1:{}", ports::free());
    let Some(collector) = Collector::start_or_skip("the_rate_samples_calls_without_a_parent", &address) else { return };
    let flags = [
        "--experimental-enable-distributed-tracing",
        &format!("--experimental-distributed-tracing-address={address}"),
        "--experimental-distributed-tracing-sampling-rate=250000",
        "--experimental-distributed-tracing-service-name=store",
    ];
    let server = Server::start(&Program::daymark(), &flags);
    runtime().block_on(async {
        let connection = Connection::open(&server.endpoint()).await;
        let malformed = vec![("traceparent", Bytes::from_static(b"00-\xff-1-01"))];
        for (key, headers) in [("none", Vec::new()), ("malformed", malformed), ("unsampled", parent(9, false))] {
            read_often(&connection, 400, key, &headers).await;
        }
        call(&connection, "Range", "last", &parent(1, true)).await;
    });
    assert_eq!(attribute(&collector.trace(1).0["resource"], "service.name"), "store");
    let count = |key: &str| collector.spans_where(|span| attribute(span, "key") == key).len();
    // The bounds are seven standard deviations from 100.
    assert!(["none", "malformed"].iter().all(|key| (40..160).contains(&count(key))) && count("unsampled") == 0);
}

#[test]
fn variables_shape_the_attributes() {
    let address = format!("127.0.0.1:{}", ports::free());
    let Some(collector) = Collector::start_or_skip("variables_shape_the_attributes", &address) else { return };
    let variables = [
        ("OTEL_RESOURCE_ATTRIBUTES", "team=night%20shift%2C2, share = 100%,service.name=other"),
        ("OTEL_SEMCONV_STABILITY_OPT_IN", "http, rpc/dup"),
    ];
    let server = export::traced(&address, &variables);
    export::put(&server, "key");
    let (call, _) = collector.trace(1);
    let resource = ["team", "share", "service.name"].map(|key| attribute(&call["resource"], key));
    assert_eq!(resource, ["night shift,2", "100%", "etcd"]);
    assert_eq!(attribute(&call, "rpc.method"), "etcdserverpb.KV/Put");
}

#[test]
fn a_collector_that_hangs_costs_bounded_memory() {
    let silent = TcpListener::bind("127.0.0.1:0").expect("a port");
    let to = format!("--distributed-tracing-address={}", silent.local_addr().expect("an address"));
    let flags = ["--enable-distributed-tracing", &to, "--distributed-tracing-sampling-rate=1000000"];
    let mut server = Server::start(&Program::daymark(), &flags);
    let read = |count: usize| {
        let key = "k".repeat(250);
        runtime().block_on(async { read_often(&Connection::open(&server.endpoint()).await, count, &key, &[]).await });
        server.resident_bytes()
    };
    // The attributes of 20,000 calls alone take over 10 MB.
    let (full, later) = (read(5000), read(20_000));
    assert!(later < full + (7 << 20), "from {full} to {later} bytes");
    server.terminate();
    assert!(server.log().contains("closed etcd server"));
}

#[test]
fn a_collector_may_come_later() {
    let address = format!("127.0.0.1:{}", ports::free());
    let to = format!("--distributed-tracing-address={address}");
    let server = Server::start(&Program::daymark(), &["--enable-distributed-tracing", &to]);
    // A full batch is sent at once.
    let logs_under_load = |words: &str| {
        eventually(words, || {
            runtime().block_on(async {
                let (connection, headers) = (Connection::open(&server.endpoint()).await, parent(1, true));
                read_often(&connection, 120, "key", &headers).await;
            });
            server.log().contains(words)
        });
    };
    logs_under_load("failed to send traces");
    let Some(collector) = Collector::start_or_skip("a_collector_may_come_later", &address) else { return };
    logs_under_load("the collector takes traces again");
    eventually("spans arrive", || !collector.spans_where(|_| true).is_empty());
    assert_eq!(server.log().matches("failed to send traces").count(), 1);
}

#[test]
fn wrong_settings_are_refused_with_a_remedy() {
    const ANY: &str = "--distributed-tracing-address=127.0.0.1:1";
    for (flag, remedy) in [
        ("--distributed-tracing-sampling-rate=-1", "from 0 to 1000000"),
        ("--distributed-tracing-sampling-rate=1000001", "from 0 to 1000000"),
        ("--distributed-tracing-address=127.0.0.1", "host:port"),
        ("--distributed-tracing-address=https://127.0.0.1:1", "OTEL_EXPORTER_OTLP_CERTIFICATE"),
        ("--distributed-tracing-address=dns://127.0.0.1:53/localhost:1", "dns:///host:port"),
    ] {
        let (home, flags) = (tempfile::tempdir().expect("a folder"), ["--enable-distributed-tracing", ANY, flag]);
        let ended = Server::prepare(&Program::daymark(), home.path(), &flags).refuse(Duration::from_secs(60));
        assert!(!ended.status.success() && ended.stderr.contains(remedy), "{flag}: {}", ended.stderr);
    }
}
