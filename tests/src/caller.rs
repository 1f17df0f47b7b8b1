//! Calls with the generated messages, as anybody and in any tenant. Unlike the client library, a [`Caller`] repeats
//! nothing and resumes nothing, so a test sees each refusal and the end of each stream.

use std::{marker::PhantomData, sync::Arc};

use bytes::Bytes;
use daymark_api::{Method, daymark::v1, etcdserverpb as pb, mvccpb::KeyValue};
use daymark_client::{config::Tls, dial::Dialer};
use http::HeaderMap;
use prost::Message;
use tokio::{net::TcpStream, time::timeout};

use crate::{
    connection::{Connection, Exchange, status},
    pki::Authority,
    wait::WAIT_MAX,
    wire::frame,
};

/// How a call has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// gRPC's code, or 0 if the call has ended without one.
    pub code: u16,
    /// gRPC's message.
    pub message: String,
    /// The trailer `daymark-limit`.
    pub limit: Option<String>,
}

impl Refusal {
    fn broken(why: impl ToString) -> Self {
        Self { code: 0, message: why.to_string(), limit: None }
    }

    fn check(trailers: &HeaderMap) -> Result<(), Self> {
        let limit = trailers.get("daymark-limit").map(|limit| String::from_utf8_lossy(limit.as_bytes()).into_owned());
        match status(trailers) {
            Some((0, _)) => Ok(()),
            Some((code, message)) => Err(Self { code, message, limit }),
            None => Err(Self::broken("no status")),
        }
    }
}

/// A connection, and what each call says about its caller. Clones share the connection.
#[derive(Clone)]
pub struct Caller {
    connection: Arc<Connection>,
    host: String,
    tenant: Option<String>,
    token: Option<String>,
    forwarded: Option<String>,
}

impl Caller {
    /// Connects without TLS.
    pub async fn connect(endpoint: &str) -> Self {
        Self::new(Connection::open(endpoint).await, endpoint)
    }

    /// Connects with a new client certificate for this common name.
    pub async fn with_certificate(endpoint: &str, authority: &Authority, name: &str) -> Self {
        authority.issue(name, name);
        let file = |end: &str| Some(authority.path(&format!("{name}.{end}")));
        let tls = Tls { cacert: Some(authority.path("ca.pem")), cert: file("pem"), key: file("key"), ..Tls::default() };
        let dialer = Dialer::new(&format!("https://{endpoint}"), Some(&tls)).expect("a valid endpoint");
        Self::new(Connection::over(dialer.connect().await.expect("the certificate is good")).await, endpoint)
    }

    /// Speaks over a socket whose server may be gone.
    pub async fn over(socket: TcpStream, endpoint: &str) -> Result<Self, Refusal> {
        Ok(Self::new(Connection::try_over(socket).await.map_err(Refusal::broken)?, endpoint))
    }

    fn new(connection: Connection, endpoint: &str) -> Self {
        Self { connection: Arc::new(connection), host: endpoint.to_owned(), tenant: None, token: None, forwarded: None }
    }

    /// Sends the header `daymark-tenant`.
    #[must_use]
    pub fn tenant(&self, name: &str) -> Self {
        Self { tenant: Some(name.to_owned()), ..self.clone() }
    }

    /// Sends this `:authority`. The name is never resolved.
    #[must_use]
    pub fn host(&self, host: &str) -> Self {
        Self { host: host.to_owned(), ..self.clone() }
    }

    /// Sends this token.
    #[must_use]
    pub fn token(&self, token: &str) -> Self {
        Self { token: Some(token.to_owned()), ..self.clone() }
    }

    /// The same connection, but its calls claim to be those of a proxy for this client.
    #[must_use]
    pub fn forwarding(&self, client: &str) -> Self {
        Self { forwarded: Some(client.to_owned()), ..self.clone() }
    }

    /// Calls a unary method.
    pub async fn call<M: Method>(&self, request: M) -> Result<M::Response, Refusal> {
        let mut stream = self.send::<M::Response>(M::PATH, &request.encode_to_vec(), true).await?;
        let response = stream.next().await?;
        stream.next().await?;
        response.ok_or_else(|| Refusal::broken("no response"))
    }

    /// Calls a unary method that has to succeed.
    pub async fn ok<M: Method>(&self, request: M) -> M::Response {
        self.call(request).await.unwrap_or_else(|refusal| panic!("{} in {:?}: {refusal:?}", M::PATH, self.tenant))
    }

    /// Calls a unary method that has to fail.
    pub async fn refused<M: Method>(&self, request: M) -> Refusal {
        self.call(request).await.err().unwrap_or_else(|| panic!("{} in {:?} has succeeded", M::PATH, self.tenant))
    }

    /// Opens a stream in both directions.
    pub async fn stream<M: Method>(&self, first: M) -> Result<Stream<M::Response>, Refusal> {
        self.send(M::PATH, &first.encode_to_vec(), false).await
    }

    /// Starts any call with an encoded message.
    pub async fn send<R>(&self, path: &str, message: &[u8], is_last: bool) -> Result<Stream<R>, Refusal> {
        let headers = [("daymark-tenant", &self.tenant), ("token", &self.token), ("daymark-for", &self.forwarded)];
        let headers: Vec<_> = headers.into_iter().filter_map(|(name, value)| Some((name, value.as_ref()?))).collect();
        let started = self.connection.start(&self.host, path, &headers, frame(0, message), is_last);
        let exchange = timeout(WAIT_MAX, started).await.map_err(Refusal::broken)?.map_err(Refusal::broken)?;
        exchange.trailers.as_ref().map_or(Ok(()), Refusal::check)?;
        Ok(Stream { exchange, response: PhantomData, _connection: self.connection.clone() })
    }

    /// Creates a tenant, whether authentication is enabled or not.
    pub async fn create_tenant(&self, name: &str, settings: v1::TenantSettings) -> v1::Tenant {
        let (name, settings) = (name.to_owned(), Some(settings));
        let request = v1::CreateTenantRequest { name, settings, allow_unprotected: true, ..Default::default() };
        self.ok(request).await.tenant.expect("a tenant")
    }

    /// Writes a key, and returns the revision.
    pub async fn put(&self, key: &str, value: &str) -> i64 {
        self.ok(put(key, value)).await.header.expect("a header").revision
    }

    /// Reads a key.
    pub async fn value(&self, key: &str) -> Option<String> {
        let pair = self.ok(get(key)).await.kvs.pop()?;
        Some(String::from_utf8_lossy(&pair.value).into_owned())
    }

    /// Reads all keys at a revision; 0 is the current one.
    pub async fn all(&self, revision: i64) -> Vec<KeyValue> {
        self.ok(pb::RangeRequest { range_end: "\0".into(), revision, ..get("\0") }).await.kvs
    }

    /// The header of a linearizable read.
    pub async fn header(&self) -> pb::ResponseHeader {
        self.ok(get("header")).await.header.expect("a header")
    }

    /// Watches all keys from a revision on. The watcher exists when this returns.
    pub async fn watch(&self, start_revision: i64) -> Stream<pb::WatchResponse> {
        let mut stream = self.stream(watch_all(start_revision)).await.expect("a stream");
        let first = stream.message().await;
        assert!(first.created && !first.canceled, "{first:?}");
        stream
    }

    /// Reads a whole snapshot.
    pub async fn snapshot(&self) -> Result<Vec<u8>, Refusal> {
        let mut stream = self.send::<pb::SnapshotResponse>(pb::SnapshotRequest::PATH, &[], true).await?;
        let mut file = Vec::new();
        while let Some(part) = stream.next().await? {
            file.extend_from_slice(&part.blob);
        }
        Ok(file)
    }
}

/// The responses of a call. Dropping this cancels the call.
pub struct Stream<R> {
    exchange: Exchange,
    response: PhantomData<R>,
    _connection: Arc<Connection>,
}

impl<R: Message + Default> Stream<R> {
    /// Sends another request.
    pub fn send(&mut self, request: &impl Message) {
        // If the stream has ended, `next` says why.
        let _ = self.exchange.requests.send_data(frame(0, &request.encode_to_vec()), false);
    }

    /// The next response, still encoded. `None` if the call has ended with OK.
    pub async fn next_bytes(&mut self) -> Result<Option<Bytes>, Refusal> {
        let message =
            timeout(WAIT_MAX, self.exchange.next()).await.map_err(Refusal::broken)?.map_err(Refusal::broken)?;
        self.exchange.trailers.as_ref().map_or(Ok(()), Refusal::check)?;
        Ok(message)
    }

    /// The next response. `None` if the call has ended with OK.
    pub async fn next(&mut self) -> Result<Option<R>, Refusal> {
        Ok(self.next_bytes().await?.map(|bytes| R::decode(bytes).expect("a valid response")))
    }

    /// The next response, which has to come.
    pub async fn message(&mut self) -> R {
        self.next().await.expect("the stream goes on").expect("the stream goes on")
    }

    /// Skips all responses, and returns the error with which the stream has to end.
    pub async fn end(&mut self) -> Refusal {
        loop {
            match self.next_bytes().await {
                Ok(response) => assert!(response.is_some(), "the stream has ended with OK"),
                Err(refusal) => return refusal,
            }
        }
    }
}

impl Stream<pb::WatchResponse> {
    /// The pairs of the events that come until there are at least so many.
    pub async fn events(&mut self, count: usize) -> Vec<KeyValue> {
        let mut pairs = Vec::new();
        while pairs.len() < count {
            let response = self.message().await;
            assert!(!response.canceled, "{response:?}");
            pairs.extend(response.events.into_iter().filter_map(|event| event.kv));
        }
        pairs
    }
}

/// A put without options.
pub fn put(key: &str, value: &str) -> pb::PutRequest {
    pb::PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), ..Default::default() }
}

/// A read of one key.
pub fn get(key: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.to_owned().into(), ..Default::default() }
}

/// The creation of a watcher of all keys.
pub fn watch_all(start_revision: i64) -> pb::WatchRequest {
    let (key, range_end) = ("\0".into(), "\0".into());
    let create = pb::WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
    pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) }
}
