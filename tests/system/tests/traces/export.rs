//! The way to the collector: addresses, TLS, headers and retries, against a collector that answers as a test tells it.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex},
    thread,
    time::{Duration, Instant},
};

use base64::{Engine, prelude::BASE64_STANDARD_NO_PAD};
use daymark_tests::{
    connection::Connection,
    pki::Authority,
    process::{Program, Server},
    wait::eventually,
    wire::{frame, runtime},
};
use daymark_tls::{Authorities, Identity, Verifier};
use http::{HeaderMap, HeaderName, Response};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, UnixListener},
    runtime::Handle,
    sync::oneshot,
};
use tokio_rustls::TlsAcceptor;
use tonic::Code;

use super::{call, parent};

const LOST: &str = "failed to send traces";
const PASSWORD: &str = "hunter2";

/// Starts a member that sends each span at once, as a batch of its own.
pub(super) fn traced(address: &str, variables: &[(&str, &str)]) -> Server {
    let batches = [("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", "1"), ("OTEL_BSP_SCHEDULE_DELAY", "50")];
    let variables = [&batches, &[("OTEL_EXPORTER_OTLP_TIMEOUT", "60000")][..], variables].concat();
    let flags = ["--enable-distributed-tracing", "--distributed-tracing-address", address, "--log-level=debug"];
    Server::start_with_variables(&Program::daymark(), &variables, &flags)
}

pub(super) fn put(server: &Server, key: &str) {
    runtime().block_on(async { call(&Connection::open(&server.endpoint()).await, "Put", key, &parent(1, true)).await });
}

#[derive(Clone, Copy)]
enum Refusal {
    Plain(Code),
    /// With the pause that the collector asks for, in seconds.
    Throttled(Code, u8),
    Disconnect,
}

#[derive(Clone)]
struct Export {
    at: Instant,
    headers: HeaderMap,
    body: String,
}

/// Refuses the next exports of a call's span as `refusals` says, and accepts all others.
#[derive(Default)]
struct Script {
    refusals: Mutex<VecDeque<Refusal>>,
    exports: Mutex<Vec<Export>>,
}

struct FakeCollector {
    script: Arc<Script>,
    runtime: Handle,
    /// Its drop ends the thread of the runtime.
    _running: oneshot::Sender<()>,
}

impl FakeCollector {
    fn new(refusals: &[Refusal]) -> Self {
        let script = Script { refusals: Mutex::new(refusals.iter().copied().collect()), ..Default::default() };
        let (runtime, (running, ended)) = (runtime(), oneshot::channel());
        let handle = runtime.handle().clone();
        thread::spawn(move || runtime.block_on(ended));
        Self { script: Arc::new(script), runtime: handle, _running: running }
    }

    /// Returns `host:port`.
    fn listen(&self, tls: Option<TlsAcceptor>) -> String {
        let listener = self.runtime.block_on(TcpListener::bind("127.0.0.1:0")).expect("a port");
        let (address, script) = (listener.local_addr().expect("an address"), self.script.clone());
        self.runtime.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (script, tls) = (script.clone(), tls.clone());
                tokio::spawn(async move {
                    match tls {
                        Some(tls) => script.serve(tls.accept(stream).await.ok()?).await,
                        None => script.serve(stream).await,
                    }
                });
            }
        });
        address.to_string()
    }

    fn listen_at(&self, path: &str) {
        let (listener, script) = (self.runtime.block_on(async { UnixListener::bind(path) }), self.script.clone());
        let listener = listener.expect("a socket");
        self.runtime.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(script.clone().serve(stream));
            }
        });
    }

    fn exports_of(&self, key: &str) -> Vec<Export> {
        self.script.exports.lock().expect("no panic").iter().filter(|it| it.body.contains(key)).cloned().collect()
    }

    fn wait_for(&self, key: &str) -> Export {
        eventually(key, || !self.exports_of(key).is_empty());
        self.exports_of(key).remove(0)
    }
}

impl Script {
    async fn serve(self: Arc<Self>, stream: impl AsyncRead + AsyncWrite + Unpin) -> Option<()> {
        let mut calls = h2::server::handshake(stream).await.ok()?;
        loop {
            let (request, mut respond) = calls.accept().await?.ok()?;
            let ((head, mut chunks), mut body) = (request.into_parts(), Vec::new());
            loop {
                // Only a connection that is polled receives. The member sends one export at a time.
                let chunk = tokio::select! { chunk = chunks.data() => chunk, _ = calls.accept() => return None };
                let Some(chunk) = chunk else { break };
                body.extend(chunk.ok()?);
            }
            chunks.flow_control().release_capacity(body.len()).ok()?;
            let body = String::from_utf8_lossy(&body).into_owned();
            let refusal = self.refusals.lock().expect("no panic").pop_front_if(|_| body.contains("KV/Put"));
            self.exports.lock().expect("no panic").push(Export { at: Instant::now(), headers: head.headers, body });
            let (code, details) = match refusal {
                None => (Code::Ok, String::new()),
                Some(Refusal::Plain(code)) => (code, String::new()),
                Some(Refusal::Throttled(code, secs)) => (code, retry_info(secs)),
                Some(Refusal::Disconnect) => return None,
            };
            let head = Response::builder().header("content-type", "application/grpc").body(()).expect("well formed");
            let mut out = respond.send_response(head, false).ok()?;
            if code == Code::Ok {
                out.send_data(frame(0, &[]), false).ok()?;
            }
            let (code, message) = ((code as u8).to_string(), format!("not with {PASSWORD}"));
            let trailers = [("grpc-status", code), ("grpc-message", message), ("grpc-status-details-bin", details)];
            let trailers = trailers.map(|(name, text)| (HeaderName::from_static(name), text.parse().expect("ASCII")));
            out.send_trailers(HeaderMap::from_iter(trailers)).ok()?;
        }
    }
}

/// A `google.rpc.Status` with a `RetryInfo`, as the value of a header.
fn retry_info(secs: u8) -> String {
    let field = |number: u8, bytes: &[u8]| [&[number << 3 | 2, bytes.len() as u8], bytes].concat();
    let any = [field(1, b"type.googleapis.com/google.rpc.RetryInfo"), field(2, &field(1, &[1 << 3, secs]))].concat();
    BASE64_STANDARD_NO_PAD.encode(field(3, &any))
}

/// Demands a client certificate of the same CA.
fn acceptor(authority: &Authority) -> TlsAcceptor {
    authority.issue("collector", "collector");
    let identity = Identity::read(&authority.path("collector.pem"), &authority.path("collector.key")).expect("files");
    let verifier = Verifier::new(Authorities::read(&authority.path("ca.pem")).expect("a CA"));
    let builder = rustls::ServerConfig::builder_with_provider(Arc::new(daymark_tls::provider()));
    let builder = builder.with_safe_default_protocol_versions().expect("versions");
    let mut config = builder.with_client_cert_verifier(Arc::new(verifier)).with_cert_resolver(identity.resolver());
    config.alpn_protocols = vec![b"h2".to_vec()];
    Arc::new(config).into()
}

fn wait_logged(server: &Server, words: &[&str]) {
    eventually(words.join(" "), || server.log().lines().any(|line| words.iter().all(|word| line.contains(word))));
}

#[test]
fn a_batch_is_sent_again_after_a_failure_that_may_pass() {
    let throttled = Refusal::Throttled(Code::ResourceExhausted, 2);
    let collector = FakeCollector::new(&[throttled, Refusal::Plain(Code::Unavailable), Refusal::Disconnect]);
    let server = traced(&collector.listen(None), &[]);
    ["first-key", "second-key"].iter().for_each(|key| put(&server, key));
    collector.wait_for("second-key");
    let times: Vec<_> = collector.exports_of("first-key").iter().map(|export| export.at).collect();
    assert_eq!(times.len(), 4);
    for (pair, millis_min) in times.windows(2).zip([2000, 250, 500]) {
        assert!(pair[1] - pair[0] >= Duration::from_millis(millis_min), "{times:?}");
    }
    assert!(!server.log().contains(LOST));
}

#[test]
fn a_batch_is_dropped_after_a_failure_that_lasts() {
    let too_late = Refusal::Throttled(Code::Unavailable, 100);
    let refusals = [Refusal::Plain(Code::InvalidArgument), Refusal::Plain(Code::ResourceExhausted), too_late];
    let collector = FakeCollector::new(&refusals);
    let server = traced(&collector.listen(None), &[]);
    let keys = ["invalid-key", "large-key", "late-key", "last-key"];
    keys.iter().for_each(|key| put(&server, key));
    collector.wait_for("last-key");
    assert_eq!(keys.map(|key| collector.exports_of(key).len()), [1; 4]);
    wait_logged(&server, &[LOST, "InvalidArgument: not with"]);
}

#[test]
fn the_address_may_be_a_target_of_grpc() {
    let (collector, home) = (FakeCollector::new(&[]), tempfile::tempdir().expect("a folder"));
    let (tcp, path) = (collector.listen(None), home.path().join("socket").display().to_string());
    collector.listen_at(&path);
    collector.listen_at(&format!("\0{path}"));
    let over_tcp = ["http://", "dns:///", "dns:", "passthrough:///"].map(|prefix| format!("{prefix}{tcp}"));
    let over_socket = ["unix://", "unix:", "unix-abstract:"].map(|prefix| format!("{prefix}{path}"));
    for (number, address) in over_tcp.iter().chain(&over_socket).enumerate() {
        let (server, key) = (traced(address, &[]), format!("key-{number}"));
        put(&server, &key);
        collector.wait_for(&key);
    }
}

#[test]
fn variables_give_tls_and_headers_and_no_log_has_them() {
    let (authority, collector) = (Authority::new(), FakeCollector::new(&[Refusal::Plain(Code::Unauthenticated)]));
    authority.issue("member", "member");
    let [ca, certificate, key] = ["ca.pem", "member.pem", "member.key"].map(|name| authority.file(name));
    let headers = format!("Authorization=Bearer%20{PASSWORD}==, {PASSWORD} ,team = a");
    let variables = [
        ("OTEL_EXPORTER_OTLP_CERTIFICATE", &*ca),
        ("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE", &certificate),
        ("OTEL_EXPORTER_OTLP_TRACES_CLIENT_KEY", &key),
        ("OTEL_EXPORTER_OTLP_HEADERS", "overridden=yes"),
        ("OTEL_EXPORTER_OTLP_TRACES_HEADERS", &headers),
        ("OTEL_EXPORTER_OTLP_ENDPOINT", &format!("http://me:{PASSWORD}@127.0.0.1:1")),
        ("OTEL_EXPORTER_OTLP_COMPRESSION", "gzip"),
        ("OTEL_EXPORTER_OTLP_METRICS_HEADERS", "a=b"),
    ];
    let server = traced(&collector.listen(Some(acceptor(&authority))), &variables);
    put(&server, "a-key");
    let received = collector.wait_for("a-key").headers;
    assert_eq!([&received["authorization"], &received["team"]], [&format!("Bearer {PASSWORD}=="), "a"]);
    assert!(!received.contains_key("overridden"));
    wait_logged(&server, &[LOST, "Unauthenticated"]);
    let log = server.log();
    let ignored: Vec<_> = log.lines().filter(|line| line.contains("ignored a setting for traces")).collect();
    let expected = ["TRACES_HEADERS\",\"reason\":\"its entry 2 ", "OTLP_COMPRESSION", "OTLP_ENDPOINT"];
    assert!(ignored.len() == 3 && ignored.iter().zip(expected).all(|(line, words)| line.contains(words)), "{log}");
    assert!(!log.contains(PASSWORD), "{log}");
}

#[test]
fn nothing_is_sent_unless_the_collector_is_verified() {
    let (authority, other, collector) = (Authority::new(), Authority::new(), FakeCollector::new(&[]));
    authority.issue("member", "member");
    let (plain, secure) = (collector.listen(None), collector.listen(Some(acceptor(&authority))));
    let [certificate, key] = ["member.pem", "member.key"].map(|name| authority.file(name));
    for (address, ca, warning) in [
        (&secure, other.file("ca.pem"), None),
        (&plain, other.file("missing.pem"), Some("missing.pem")),
        (&plain, String::new(), Some("set OTEL_EXPORTER_OTLP_CERTIFICATE")),
    ] {
        let variables = [
            ("OTEL_EXPORTER_OTLP_CERTIFICATE", &*ca),
            ("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE", &certificate),
            ("OTEL_EXPORTER_OTLP_CLIENT_KEY", &key),
            ("OTEL_EXPORTER_OTLP_TRACES_TIMEOUT", "1000"),
        ];
        let server = traced(address, &variables);
        warning.into_iter().for_each(|words| wait_logged(&server, &["no traces are sent", words]));
        put(&server, "a-key");
        wait_logged(&server, &[LOST]);
        assert!(collector.exports_of("").is_empty());
    }
}
