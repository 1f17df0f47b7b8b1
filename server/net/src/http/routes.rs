//! The router for all HTTP requests other than gRPC. The HTTP/1 and HTTP/2 servers call [`respond`] for each request.
//!
//! This file answers `/health`, `/livez`, `/readyz`, `/version`, `/metrics` and `/debug/vars` with etcd's bodies and
//! status codes, and passes paths below `/v3/` to the JSON gateway. The router also applies the flags
//! `--host-whitelist` and `--cors`. Requests to a port of the web console go straight to the module `console`, which
//! does its own access checks.

use std::borrow::Cow;
use std::rc::Rc;

use ::http::header::{self, HeaderValue};
use ::http::{HeaderMap, Method, Request, Response, StatusCode};
use bytes::Bytes;
use daymark_core::request::Caller;
use daymark_core::status::{self, Audience};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use prost::Message;

use super::body::{RequestBody, ResponseBody};
use super::gateway::websocket;
use super::http1::Http1Exchange;
use super::{console, debug_vars, gateway};
use crate::grpc::status::truncate_for_error;
use crate::handler::Handler;
use crate::listen::client::ClientConnection;
use crate::listen::listener::Role;
use crate::thread::NetThread;

/// etcd's error for clients with a certificate, which may expect that the name in it identifies the user.
const NAME_IGNORED: &str =
    "CommonName of client sending a request against gateway will be ignored and not used as expected\n";
/// The content type of JSON responses.
pub(super) const JSON: &str = "application/json";
const TEXT: &str = "text/plain; charset=utf-8";
/// The content type of metrics.
const METRICS: &str = "text/plain; version=0.0.4; charset=utf-8";
/// Alarm types on the wire.
const NO_SPACE: i32 = 1;
const CORRUPT: i32 = 2;
/// The characters of a path that Go percent-encodes.
const PATH: &AsciiSet = &CONTROLS
    .add(b' ')
    .add(b'"')
    .add(b'#')
    .add(b'%')
    .add(b'<')
    .add(b'>')
    .add(b'?')
    .add(b'[')
    .add(b'\\')
    .add(b']')
    .add(b'^')
    .add(b'`')
    .add(b'{')
    .add(b'|')
    .add(b'}');

/// Answers one request. Which paths exist depends on `client.role`, the kind of port that the client has connected to.
/// `http1` is state that an HTTP/1 connection shares with this function. The function records there whether the request
/// is a WebSocket upgrade or may run indefinitely. `http1` is `None` if the request came over HTTP/2.
pub(crate) async fn respond<D: Handler>(
    thread: &Rc<NetThread<D>>,
    client: &ClientConnection,
    http1: Option<&Http1Exchange>,
    request: Request<RequestBody>,
) -> Response<ResponseBody> {
    let role = client.role;
    if let Some(http1) = http1 {
        http1.waits.set(false);
    }
    if role == Role::Console {
        // Boxed, so that the console's future does not enlarge the future of every other request.
        return Box::pin(console::respond(thread, client, http1, request)).await;
    }
    // By DNS rebinding, a web page can make a browser send requests to this member under another host name. Over TLS
    // this fails, because the certificate does not have that name.
    let is_checked = (role.serves_http() || role == Role::Starting) && !client.is_secure;
    if is_checked && !host_allowed(&thread.options.host_whitelist, &request) {
        tracing::warn!(host = host(&request), "rejecting HTTP request to prevent DNS rebinding attacks");
        return answer(StatusCode::MISDIRECTED_REQUEST, TEXT, "host is not allowed\n");
    }
    let origin = allowed_origin(&thread.options.cors, request.headers());
    let mut response = match origin {
        _ if role.serves_http() && request.method() == Method::OPTIONS => {
            Response::new(ResponseBody::Whole(Bytes::new()))
        }
        _ => route(thread, client, http1, request).await,
    };
    if role == Role::Starting && http1.is_some() {
        // This connection serves only metrics and health checks, even after the start. It is closed, so that a proxy
        // does not reuse it for other requests.
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    if let (Some(origin), true) = (origin, role.serves_http()) {
        let headers = response.headers_mut();
        let methods = HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE");
        headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, methods);
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        let names = HeaderValue::from_static("accept, content-type, authorization");
        headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, names);
    }
    response
}

async fn route<D: Handler>(
    thread: &Rc<NetThread<D>>,
    client: &ClientConnection,
    http1: Option<&Http1Exchange>,
    request: Request<RequestBody>,
) -> Response<ResponseBody> {
    let role = client.role;
    let (head, body) = request.into_parts();
    let query = head.uri.query().unwrap_or("");
    // Like etcd, this also serves the older prefix `/v3beta/`.
    let path: Cow<'_, str> = match head.uri.path().strip_prefix("/v3beta/") {
        Some(rest) => format!("{}{rest}", gateway::PREFIX).into(),
        None => head.uri.path().into(),
    };
    let has_gateway = role.serves_http() && thread.options.gateway;
    if let Some(clean_path) = clean_path(&path, has_gateway) {
        return redirect(&head.method, &clean_path, query);
    }
    let path = percent_decode_str(&path).decode_utf8_lossy();
    if has_gateway && path.starts_with(gateway::PREFIX) {
        // As in etcd, a certificate identifies no user here.
        let client_name = client.certificate_name.as_ref();
        if client_name.is_some_and(|name| !thread.handler.is_client_of_tenant(name))
            && thread.handler.condition().auth_enabled
        {
            return text(StatusCode::BAD_REQUEST, NAME_IGNORED);
        }
        let value = |name: &str| head.headers.get(name).map(HeaderValue::as_bytes);
        let tenant = value(crate::listen::routes::TENANT_HEADER).or_else(|| value("grpc-metadata-daymark-tenant"));
        let authority = head.uri.authority().map(|authority| authority.as_str().as_bytes()).or_else(|| value("host"));
        let route = client.routes.of(tenant, authority.unwrap_or_default(), client_name, false);
        let caller = Caller { route, may_have_gone: http1.map(|it| it.may_have_gone.clone()), ..client.caller() };
        if let Some(http1) = http1 {
            if websocket::is_wanted(&head.headers) {
                return websocket::accept(&head, path.into_owned(), caller, &http1.upgrade);
            }
            http1.waits.set(gateway::waits(&path));
        }
        let request = gateway::GatewayRequest {
            method: &head.method,
            path: &path,
            headers: &head.headers,
            caller,
            is_duplex: false,
            has_whole_lines: http1.is_some(),
        };
        return gateway::serve(thread, request, body).await;
    }
    plain(thread, role, &head.method, &path, query).await
}

async fn plain<D: Handler>(
    thread: &Rc<NetThread<D>>,
    role: Role,
    method: &Method,
    path: &str,
    query: &str,
) -> Response<ResponseBody> {
    let reads = method == Method::GET;
    match (path, role) {
        ("/version", Role::Client | Role::ClientHttp | Role::Peer) if reads => {
            answer(StatusCode::OK, JSON, daymark_core::version::json())
        }
        ("/version", Role::Client | Role::ClientHttp | Role::Peer) => not_allowed(),
        (_, Role::Peer) => not_found(),
        ("/debug/vars", Role::Client | Role::ClientHttp) if reads => {
            answer(StatusCode::OK, "application/json; charset=utf-8", debug_vars::page(&thread.handler.condition()))
        }
        ("/debug/vars", Role::Client | Role::ClientHttp) => not_allowed(),
        ("/metrics", _) => {
            if let Some(source) = &thread.metrics.status
                && status::PAGE.split_once('?') == Some((path, query))
            {
                return answer(StatusCode::OK, status::CONTENT_TYPE, source(Audience::Clients).encode_to_vec());
            }
            let text = if role == Role::Metrics { thread.metrics.private_text() } else { thread.metrics.text() };
            // As in etcd, the metrics do not include the scrape that reads them.
            thread.counters.scrapes.add(1);
            answer(StatusCode::OK, METRICS, text)
        }
        ("/health", _) if reads => health(thread, query).await,
        ("/health" | "/livez" | "/readyz", _) if !reads => not_allowed(),
        _ => match checks_of(path) {
            Some(_) if !reads => not_allowed(),
            Some((endpoint, checks)) => check(thread, endpoint, checks, query).await,
            None => not_found(),
        },
    }
}

/// Returns the path without empty parts, `.` and `..`, or `None` if it is the same path.
fn clean_path(path: &str, has_gateway: bool) -> Option<String> {
    let mut parts: Vec<&str> = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    let mut clean = format!("/{}", parts.join("/"));
    let names_gateway = has_gateway && gateway::PREFIX.strip_suffix('/') == Some(&clean);
    if clean.len() > 1 && (path.ends_with('/') || names_gateway) {
        clean.push('/');
    }
    (clean != path).then_some(clean)
}

/// Go's redirect to the shortest form of a path.
fn redirect(method: &Method, path: &str, query: &str) -> Response<ResponseBody> {
    let path = utf8_percent_encode(path, PATH).to_string();
    let location = if query.is_empty() { path } else { format!("{path}?{query}") };
    let is_read = method == Method::GET || method == Method::HEAD;
    let page = match method == Method::GET {
        true => format!("<a href=\"{}\">Temporary Redirect</a>.\n\n", escape_html(&location)),
        false => String::new(),
    };
    let mut response = Response::new(ResponseBody::Whole(page.into()));
    *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
    if is_read {
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
    }
    // The encoded path is printable ASCII. The query may also have UTF-8.
    if let Ok(location) = HeaderValue::from_bytes(location.as_bytes()) {
        response.headers_mut().insert(header::LOCATION, location);
    }
    response
}

fn escape_html(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&#34;").replace('\'', "&#39;")
}

/// `/health` checks alarms, then the leader, then a read.
async fn health<D: Handler>(thread: &Rc<NetThread<D>>, query: &str) -> Response<ResponseBody> {
    let serializable = values(query, "serializable").next() == Some("true");
    let excluded: Vec<&str> = values(query, "exclude").collect();
    let failure = health_failure(thread, serializable, &excluded).await;
    let counters = &thread.counters;
    let counter = if failure.is_none() { &counters.health_success } else { &counters.health_failures };
    counter.add(1);
    match failure {
        // This is not `application/json`, because etcd lets Go detect the content type from the first bytes.
        None => answer(StatusCode::OK, TEXT, "{\"health\":\"true\",\"reason\":\"\"}"),
        Some(reason) => {
            let body = serde_json::json!({ "health": "false", "reason": reason });
            text(StatusCode::SERVICE_UNAVAILABLE, format!("{body}\n"))
        }
    }
}

async fn health_failure<D: Handler>(
    thread: &Rc<NetThread<D>>,
    serializable: bool,
    excluded: &[&str],
) -> Option<String> {
    let condition = thread.handler.condition();
    for alarm in &condition.alarms {
        let name = match alarm.alarm {
            NO_SPACE => "NOSPACE",
            CORRUPT => "CORRUPT",
            _ => "UNKNOWN",
        };
        if !excluded.contains(&name) {
            return Some(format!("ALARM {name}"));
        }
    }
    if !serializable && !condition.has_leader {
        return Some("RAFT NO LEADER".into());
    }
    probe_failure(&thread.handler, serializable).await.map(|error| format!("RANGE ERROR:{error}"))
}

/// Reads a key, and returns the reason if that fails. A member whose disk hangs still serves linearizable reads, but must
/// not pass for healthy: a drain or a rolling update would stop another member, and with it the quorum.
async fn probe_failure<D: Handler>(handler: &Rc<D>, serializable: bool) -> Option<String> {
    let failure = handler.probe(serializable).await.err().map(|error| error.to_string());
    let is_uncounted = || !serializable && handler.condition().is_uncounted;
    failure.or_else(|| is_uncounted().then(|| "this member's disk does not keep up with the quorum".into()))
}

/// The checks of `/livez` and `/readyz`.
const LIVE: &[&str] = &["serializable_read"];
const READY: &[&str] = &["data_corruption", "serializable_read", "linearizable_read", "non_learner"];

/// Runs a check. Returns the reason if it fails.
async fn check_failure<D: Handler>(check: &str, handler: &Rc<D>) -> Option<String> {
    match check {
        "data_corruption" => {
            let corrupt = handler.condition().alarms.iter().any(|alarm| alarm.alarm == CORRUPT);
            corrupt.then(|| "alarm activated: CORRUPT".into())
        }
        "non_learner" => handler.condition().is_learner.then(|| "not supported for learner".into()),
        read => probe_failure(handler, read == "serializable_read").await,
    }
}

/// The checks of `/livez`, `/readyz`, or one of their sub-paths.
fn checks_of(path: &str) -> Option<(&'static str, &'static [&'static str])> {
    for (endpoint, checks) in [("/livez", LIVE), ("/readyz", READY)] {
        let Some(rest) = path.strip_prefix(endpoint) else { continue };
        if rest.is_empty() {
            return Some((endpoint, checks));
        }
        let position = checks.iter().position(|check| rest.strip_prefix('/') == Some(check))?;
        return Some((endpoint, &checks[position..=position]));
    }
    None
}

async fn check<D: Handler>(
    thread: &Rc<NetThread<D>>,
    endpoint: &str,
    checks: &[&'static str],
    query: &str,
) -> Response<ResponseBody> {
    let excluded: Vec<&str> = values(query, "exclude").collect();
    // Only one unknown name is logged, because anybody may send any number of them.
    if let Some(name) = excluded.iter().find(|name| !checks.contains(*name)) {
        tracing::warn!(
            endpoint,
            name = truncate_for_error(name),
            "some health checks cannot be excluded: no such check"
        );
    }
    let (mut lines, mut healthy) = (String::new(), true);
    for check in checks.iter().copied().filter(|check| !excluded.contains(check)) {
        let failure = check_failure(check, &thread.handler).await;
        let is_readyz = endpoint == "/readyz";
        thread.metrics.check(is_readyz, check, failure.is_none());
        match failure {
            None => lines.push_str(&format!("[+]{check} ok\n")),
            Some(reason) => {
                healthy = false;
                lines.push_str(&format!("[-]{check} failed: {reason}\n"));
            }
        }
    }
    if !healthy {
        return text(StatusCode::SERVICE_UNAVAILABLE, format!("{lines}\n"));
    }
    let verbose = query.split('&').any(|part| part == "verbose" || part.starts_with("verbose="));
    text(StatusCode::OK, if verbose { format!("{lines}ok\n") } else { "ok\n".into() })
}

/// The values of a query parameter. They are not percent-decoded, because none of the known values needs it.
fn values<'a>(query: &'a str, name: &'a str) -> impl Iterator<Item = &'a str> {
    query
        .split('&')
        .filter_map(move |part| part.split_once('=').filter(|(key, _)| *key == name).map(|(_, value)| value))
}

/// Returns the host that a request is addressed to, without the port. As in Go, the brackets of an IPv6 address are
/// removed only if there is a port.
pub(super) fn host<B>(request: &Request<B>) -> &str {
    let header = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
    // HTTP/2 requests have an authority instead.
    let host = header.or(request.uri().authority().map(|authority| authority.as_str())).unwrap_or("");
    let Some((name, _)) = host.rsplit_once(':') else { return host };
    match name.strip_prefix('[') {
        Some(address) => address.strip_suffix(']').unwrap_or(host),
        None if name.contains(':') => host,
        None => name,
    }
}

/// Whether the requested host is allowed. An empty list allows all.
fn host_allowed<B>(allowed: &[String], request: &Request<B>) -> bool {
    allowed.is_empty() || allowed.iter().any(|allowed| allowed == host(request))
}

/// The value of `Access-Control-Allow-Origin`: `*` if all origins are allowed, or the origin if it is listed.
fn allowed_origin(allowed: &[String], headers: &HeaderMap) -> Option<HeaderValue> {
    if allowed.is_empty() {
        return Some(HeaderValue::from_static("*"));
    }
    let origin = headers.get(header::ORIGIN)?;
    allowed.iter().any(|allowed| origin == allowed.as_str()).then(|| origin.clone())
}

/// Returns a 404 response with the text of Go's HTTP server.
pub(super) fn not_found() -> Response<ResponseBody> {
    text(StatusCode::NOT_FOUND, "404 page not found\n")
}

fn not_allowed() -> Response<ResponseBody> {
    let mut response = text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
    response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET"));
    response
}

/// Returns a plain-text response, with a header that forbids browsers to guess another content type.
pub(super) fn text(status: StatusCode, text: impl Into<Bytes>) -> Response<ResponseBody> {
    let mut response = answer(status, TEXT, text);
    response.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// Returns a response with this status, content type and body.
pub(super) fn answer(status: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::Whole(body.into()));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_redirect_keeps_any_query() {
        assert_eq!(redirect(&Method::GET, "/a", "ü").headers()[header::LOCATION].as_bytes(), "/a?ü".as_bytes());
    }

    #[test]
    fn the_port_is_split_off_as_in_go() {
        for (sent, expected) in [
            ("example.org", "example.org"),
            ("example.org:2379", "example.org"),
            ("127.0.0.1:2379", "127.0.0.1"),
            ("[::1]:2379", "::1"),
            ("[::1]", "[::1]"),
            ("::1", "::1"),
            ("", ""),
        ] {
            let request = Request::builder().header(header::HOST, sent).body(()).expect("a request");
            assert_eq!(host(&request), expected, "{sent}");
        }
    }
}
