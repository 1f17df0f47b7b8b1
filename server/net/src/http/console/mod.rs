//! The HTTP server of the web console, a page on which operators inspect the cluster and its keys. Every request to a
//! `--listen-console-urls` port arrives at `respond`. That function serves the files of the page, the methods of the
//! JSON gateway that the page needs (`/v3/...`), and the console's own endpoints (`/api/...`). The member supplies the
//! data for the `/api/` endpoints through a [`ConsoleSource`].
//!
//! ```text
//! GET  /, /NAME.js, ...     the page; it holds no data
//! POST /api/session         whether users have to log in, and whether writes are allowed
//! POST /v3/auth/authenticate
//! POST /api/cluster, /api/samples, /v3/...     for a user who has logged in
//! POST /api/keys, /api/locks, /api/space       for a user who may read the prefix
//! POST /api/object, /api/events                for a user who may read the keys
//! ```
//!
//! With the header `daymark-tenant`, root looks into that tenant.
//!
//! Reading order: this file, `guard` (protection from other web sites), `files`, `page/app.js`.

mod files;
mod guard;
mod objects;

use std::fmt;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ::http::request::Parts;
use ::http::{Method, Request, Response, StatusCode};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use daymark_api::daymark::v1;
use daymark_api::etcdserverpb as pb;
use daymark_core::error::{Code, Error};
use daymark_core::object_view::View;
use daymark_core::request::{self, Caller, Context, Reply};
use daymark_core::rpc::Rpc;
use futures_util::future::LocalBoxFuture;
use futures_util::{Stream, StreamExt, stream};
use serde_json::{Value, json};

use super::body::{RequestBody, ResponseBody};
use super::gateway::{self, GatewayRequest, Metadata};
use super::http1::Http1Exchange;
use super::routes::{JSON, answer, host, not_found, text};
use crate::grpc::status::Status;
use crate::handler::Handler;
use crate::listen::client::ClientConnection;
use crate::listen::routes::TENANT_HEADER;
use crate::thread::NetThread;
use objects::Objects;

/// The methods that the page calls. The console serves no others, so a method that is added to the API is refused by
/// default. `WRITES` are served only with `--console-allow-writes`.
const READS: &[Rpc] = &[
    Rpc::Authenticate,
    Rpc::Range,
    Rpc::Watch,
    Rpc::LeaseTimeToLive,
    Rpc::LeaseLeases,
    Rpc::BookmarkList,
    Rpc::UserList,
    Rpc::UserGet,
    Rpc::RoleList,
    Rpc::RoleGet,
    Rpc::Top,
    Rpc::Times,
    Rpc::TenantList,
];
const WRITES: &[Rpc] = &[Rpc::Txn, Rpc::BookmarkDelete];
/// Time between two progress responses of a watch.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// Bookmarks need a leader, and must not hold up the news that it is gone.
const BOOKMARKS_TIMEOUT: Duration = Duration::from_secs(3);

/// What [`ConsoleSource::scan`] looks for.
#[derive(Clone, Copy, Debug)]
pub enum Scan {
    /// The first keys, with all but their values.
    Keys,
    /// The keys of locks and elections.
    Locks,
    /// How much space the keys use.
    Space,
}

/// What the user may see of the cluster. The calls are made only if they are awaited, and yield `None` if they fail.
pub struct UserView<'a> {
    pub bookmarks: LocalBoxFuture<'a, Option<Vec<v1::Bookmark>>>,
    pub top: LocalBoxFuture<'a, Option<v1::TopResponse>>,
    /// Only root may know the tenants.
    pub is_root: bool,
}

/// Supplies the page with JSON data that etcd's API does not provide. The member implements this trait. The console
/// authorizes the user before it calls a method of this trait.
pub trait ConsoleSource: Send + Sync {
    /// Whether the member has begun to serve clients. Until then, the member's copy of the users and their permissions
    /// may be out of date.
    fn is_ready(&self) -> bool;

    /// Returns the members of the cluster with the state of each, and the findings of the health rules. Serves
    /// `/api/cluster`.
    fn cluster<'a>(&'a self, user: UserView<'a>) -> LocalBoxFuture<'a, Value>;

    /// Returns the measurements of the last hour of all members, which the page plots, and their timeline. That names
    /// keys and users only if the user `is_root`. Serves `/api/samples`.
    fn samples(&self, is_root: bool) -> LocalBoxFuture<'_, Value>;

    /// Scans the `keys`, which are a prefix and the key to begin at, in `tenant` or outside the tenants. One call
    /// reads only some of the keys, so the page calls repeatedly and adds up the results. Serves `/api/keys`,
    /// `/api/locks` and `/api/space`.
    fn scan(&self, scan: Scan, tenant: Option<&str>, keys: [Bytes; 2]) -> LocalBoxFuture<'_, Result<Value, Error>>;

    /// Describes the old and the new value of a key as Kubernetes objects: in full with a `view`, and in a few lines
    /// without one. Serves `/api/object` and `/api/events`.
    fn describe(&self, values: [Bytes; 2], view: Option<View>) -> LocalBoxFuture<'_, Result<Value, Error>>;
}

/// The settings of the web console, and the source of its data.
#[derive(Clone)]
pub struct ConsoleOptions {
    /// Whether users may change data through the console (`--console-allow-writes`).
    pub allows_writes: bool,
    /// The host names that requests without TLS may use, in addition to IP addresses and `localhost`.
    pub hosts: Vec<String>,
    pub source: Arc<dyn ConsoleSource>,
}

impl fmt::Debug for ConsoleOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConsoleOptions").field("allows_writes", &self.allows_writes).finish_non_exhaustive()
    }
}

/// Answers one request to a port of the console. `http1` is the state of the HTTP/1 connection, or `None` for HTTP/2.
/// This function records in `http1` whether the call may run indefinitely, as a watch does.
pub(super) async fn respond<D: Handler>(
    thread: &Rc<NetThread<D>>,
    client: &ClientConnection,
    http1: Option<&Http1Exchange>,
    request: Request<RequestBody>,
) -> Response<ResponseBody> {
    let Some(console) = &thread.options.console else { return not_found() };
    let mut response = if !client.is_secure && !guard::is_own_host(host(&request), &console.hosts) {
        let why = "The console does not answer under this host name. Use an address, or add it to --host-whitelist.\n";
        text(StatusCode::MISDIRECTED_REQUEST, why)
    } else if request.method() == Method::GET || request.method() == Method::HEAD {
        files::find(request.uri().path()).map_or_else(not_found, |(kind, file)| answer(StatusCode::OK, kind, file))
    } else if !guard::is_from_own_page(&request) {
        text(StatusCode::FORBIDDEN, "The console takes only POST requests with JSON from its own page.\n")
    } else {
        let (head, body) = request.into_parts();
        if let Some(http1) = http1 {
            http1.waits.set(gateway::waits(head.uri.path()));
        }
        // As in the gateway, a certificate identifies no user.
        let tenant = head.headers.get(TENANT_HEADER).map(|name| name.as_bytes()).filter(|name| !name.is_empty());
        let route = tenant.and_then(|name| client.routes.of(Some(name), &[], None, true));
        let caller = Caller { route, may_have_gone: http1.map(|it| it.may_have_gone.clone()), ..client.caller() };
        call(thread, console, caller, &head, body).await.unwrap_or_else(|status| gateway::failure(&status))
    };
    guard::restrict(response.headers_mut());
    response
}

async fn call<D: Handler>(
    thread: &Rc<NetThread<D>>,
    console: &ConsoleOptions,
    caller: Caller,
    head: &Parts,
    body: RequestBody,
) -> Result<Response<ResponseBody>, Status> {
    let (path, source) = (head.uri.path(), &console.source);
    let document = |value: Value| Ok(answer(StatusCode::OK, JSON, value.to_string()));
    if path == "/api/session" {
        return document(json!({ "login": thread.handler.condition().auth_enabled, "writes": console.allows_writes }));
    }
    let rpc = gateway::find(path);
    let user = Context::from(Metadata::read(&head.headers, caller.clone())?.caller);
    let tenant = user.caller.route.as_ref().and_then(|route| route.name.as_deref());
    let outside = user.with_caller(|caller| (caller.route, caller.requires_leader) = (None, false));
    let is_root = async || source.is_ready() && may_list_tenants(&thread.handler, &outside).await;
    if rpc != Some(Rpc::Authenticate) {
        // A Status call checks the login: every user may make it, even without a leader. Without this check, some
        // methods would reveal the revision to callers who have not logged in.
        thread.handler.call(&outside, request::Request::Status(pb::StatusRequest::default())).await?;
    }
    if tenant.is_some() && !is_root().await {
        return Err(Status::new(Code::PermissionDenied, "only a user with the role root may look into a tenant"));
    }
    let bytes_max = thread.options.transport.message_bytes_max;
    let objects = Objects { handler: &thread.handler, user: &user, source: &**source };
    let scan = async |scan, body| {
        let request = read_request(body, bytes_max).await?;
        let (prefix, from) = (bytes_field(&request, "prefix")?, bytes_field(&request, "from")?);
        thread.handler.call(&user, request::Request::Range(count_of(&prefix))).await?;
        document(source.scan(scan, tenant, [prefix, from]).await?)
    };
    match (path, rpc) {
        ("/api/cluster", _) => {
            let (handler, is_root) = (&thread.handler, is_root().await);
            let (bookmarks, top) = (Box::pin(bookmarks(handler, &outside)), Box::pin(top(handler, &outside)));
            document(source.cluster(UserView { bookmarks, top, is_root }).await)
        }
        ("/api/samples", _) => document(source.samples(is_root().await).await),
        _ if !source.is_ready() => {
            Err(Status::new(Code::Unavailable, "this member does not serve clients yet: it waits for a leader"))
        }
        ("/api/keys", _) => scan(Scan::Keys, body).await,
        ("/api/locks", _) => scan(Scan::Locks, body).await,
        ("/api/space", _) => scan(Scan::Space, body).await,
        ("/api/object", _) => document(objects.object(&read_request(body, bytes_max).await?).await?),
        ("/api/events", _) => document(objects.events(&read_request(body, bytes_max).await?).await?),
        (_, Some(rpc)) if READS.contains(&rpc) || console.allows_writes && WRITES.contains(&rpc) => {
            let is_duplex = rpc == Rpc::Watch;
            let body = if is_duplex { RequestBody::new(body.pieces.chain(progress_requests()), None) } else { body };
            let request = GatewayRequest {
                method: &head.method,
                path,
                headers: &head.headers,
                caller,
                is_duplex,
                has_whole_lines: false,
            };
            Ok(gateway::serve(thread, request, body).await)
        }
        (_, Some(rpc)) if WRITES.contains(&rpc) => {
            Err(Status::new(Code::PermissionDenied, "the console is read-only without --console-allow-writes"))
        }
        (_, Some(_)) => Err(Status::new(Code::PermissionDenied, "the console does not serve this method")),
        (_, None) => Err(Status::new(Code::NotFound, "Not Found")),
    }
}

/// An endless stream of watch progress requests. Their responses tell the page when a watch has caught up with the
/// history. A browser cannot send them itself, because it finishes sending a request before it reads the response.
fn progress_requests() -> impl Stream<Item = Result<Bytes, Error>> {
    stream::repeat(()).then(async |()| {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        Ok(Bytes::from_static(b"{\"progress_request\":{}}\n"))
    })
}

/// The bookmarks that the user may see, or `None` if they cannot be listed now.
async fn bookmarks<D: Handler>(handler: &Rc<D>, user: &Context) -> Option<Vec<v1::Bookmark>> {
    let user = user.with_caller(|caller| caller.requires_leader = true);
    let list = handler.call(&user, request::Request::BookmarkList(v1::ListRequest::default()));
    match tokio::time::timeout(BOOKMARKS_TIMEOUT, list).await {
        Ok(Ok(Reply::BookmarkList(reply))) => Some(reply.bookmarks),
        _ => None,
    }
}

/// The load of the cluster, as far as the user may see it.
async fn top<D: Handler>(handler: &Rc<D>, user: &Context) -> Option<v1::TopResponse> {
    let request = v1::TopRequest { order: v1::top_request::Order::Time.into(), ..Default::default() };
    let Reply::Top(top) = handler.call(user, request::Request::Top(Box::new(request))).await.ok()? else { return None };
    Some(*top)
}

/// Whether the user may list tenants. The request is cheap, because no tenant has its name, and needs no leader.
async fn may_list_tenants<D: Handler>(handler: &Rc<D>, user: &Context) -> bool {
    let request = v1::ListTenantsRequest { name: "-".into(), serializable: true, ..Default::default() };
    handler.call(user, request::Request::TenantList(Box::new(request))).await.is_ok()
}

/// Reads the JSON object of a request to `/api/`.
async fn read_request(mut body: RequestBody, bytes_max: usize) -> Result<Value, Status> {
    let mut text = Vec::new();
    while let Some(piece) = body.pieces.next().await {
        text.extend_from_slice(&piece?);
        if text.len() > bytes_max {
            return Err(Status::new(Code::InvalidArgument, "the request is too large"));
        }
    }
    let request = serde_json::from_slice(&text).ok().filter(Value::is_object);
    request.ok_or_else(|| Status::new(Code::InvalidArgument, "expected a JSON object"))
}

/// Reads a field in base64. A missing field is empty.
fn bytes_field(request: &Value, name: &str) -> Result<Bytes, Status> {
    let text = if request[name].is_null() { Some("") } else { request[name].as_str() };
    let bytes = text.and_then(|text| BASE64_STANDARD.decode(text).ok());
    bytes.map(Bytes::from).ok_or_else(|| Status::new(Code::InvalidArgument, format!("expected base64 in {name}")))
}

/// Returns a cheap request that succeeds only if the user may read all keys with this prefix.
fn count_of(prefix: &Bytes) -> pb::RangeRequest {
    let range_end = match prefix.iter().rposition(|byte| *byte < 0xff) {
        Some(last) => [&prefix[..last], &[prefix[last] + 1]].concat(),
        None => vec![0],
    };
    let key = if prefix.is_empty() { Bytes::from_static(&[0]) } else { prefix.clone() };
    pb::RangeRequest { key, range_end: range_end.into(), count_only: true, serializable: true, ..Default::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rights_for_space_cover_the_whole_prefix() {
        for (prefix, key, range_end) in [
            (&b""[..], &b"\0"[..], &b"\0"[..]),
            (b"jobs/", b"jobs/", b"jobs0"),
            (b"a\xff\xff", b"a\xff\xff", b"b"),
            (b"\xff", b"\xff", b"\0"),
        ] {
            let request = count_of(&Bytes::from_static(prefix));
            assert_eq!((&request.key[..], &request.range_end[..]), (key, range_end));
        }
    }
}
