//! Calls with the generated messages, as anybody and in any tenant. Unlike the client library, a [`Caller`] repeats
//! nothing and resumes nothing, so a test sees each refusal and the end of each stream.

use std::{marker::PhantomData, sync::Arc};

use bytes::{Buf, Bytes, BytesMut};
use daymark_api::{daymark::v1, etcdserverpb as pb, mvccpb::KeyValue, v3lockpb};
use daymark_client::{config::Tls, dial::Dialer};
use h2::{RecvStream, SendStream};
use http::{HeaderMap, Request};
use prost::Message;
use tokio::{net::TcpStream, time::timeout};

use crate::{
    connection::{Connection, status},
    pki::Authority,
    wait::WAIT_MAX,
    wire::frame,
};

/// A request message, which names its method.
pub trait Method: Message {
    /// `/package.Service/Method`.
    const PATH: &'static str;
    /// The response, or one message of the stream of responses.
    type Response: Message + Default;
}

macro_rules! methods {
    ($($service:literal { $($method:literal $request:ty => $response:ty;)* })*) => {
        $($(impl Method for $request {
            const PATH: &'static str = concat!("/", $service, "/", $method);
            type Response = $response;
        })*)*
    };
}

methods! {
    "etcdserverpb.KV" {
        "Range" pb::RangeRequest => pb::RangeResponse;
        "Put" pb::PutRequest => pb::PutResponse;
        "DeleteRange" pb::DeleteRangeRequest => pb::DeleteRangeResponse;
        "Txn" pb::TxnRequest => pb::TxnResponse;
        "Compact" pb::CompactionRequest => pb::CompactionResponse;
    }
    "etcdserverpb.Watch" {
        "Watch" pb::WatchRequest => pb::WatchResponse;
    }
    "etcdserverpb.Lease" {
        "LeaseGrant" pb::LeaseGrantRequest => pb::LeaseGrantResponse;
        "LeaseRevoke" pb::LeaseRevokeRequest => pb::LeaseRevokeResponse;
        "LeaseKeepAlive" pb::LeaseKeepAliveRequest => pb::LeaseKeepAliveResponse;
        "LeaseTimeToLive" pb::LeaseTimeToLiveRequest => pb::LeaseTimeToLiveResponse;
        "LeaseLeases" pb::LeaseLeasesRequest => pb::LeaseLeasesResponse;
    }
    "etcdserverpb.Cluster" {
        "MemberAdd" pb::MemberAddRequest => pb::MemberAddResponse;
        "MemberRemove" pb::MemberRemoveRequest => pb::MemberRemoveResponse;
        "MemberUpdate" pb::MemberUpdateRequest => pb::MemberUpdateResponse;
        "MemberPromote" pb::MemberPromoteRequest => pb::MemberPromoteResponse;
        "MemberList" pb::MemberListRequest => pb::MemberListResponse;
    }
    "etcdserverpb.Maintenance" {
        "Alarm" pb::AlarmRequest => pb::AlarmResponse;
        "Status" pb::StatusRequest => pb::StatusResponse;
        "Defragment" pb::DefragmentRequest => pb::DefragmentResponse;
        "Hash" pb::HashRequest => pb::HashResponse;
        "HashKV" pb::HashKvRequest => pb::HashKvResponse;
        "Snapshot" pb::SnapshotRequest => pb::SnapshotResponse;
        "MoveLeader" pb::MoveLeaderRequest => pb::MoveLeaderResponse;
        "Downgrade" pb::DowngradeRequest => pb::DowngradeResponse;
    }
    "etcdserverpb.Auth" {
        "AuthEnable" pb::AuthEnableRequest => pb::AuthEnableResponse;
        "AuthDisable" pb::AuthDisableRequest => pb::AuthDisableResponse;
        "AuthStatus" pb::AuthStatusRequest => pb::AuthStatusResponse;
        "Authenticate" pb::AuthenticateRequest => pb::AuthenticateResponse;
        "UserAdd" pb::AuthUserAddRequest => pb::AuthUserAddResponse;
        "UserGet" pb::AuthUserGetRequest => pb::AuthUserGetResponse;
        "UserList" pb::AuthUserListRequest => pb::AuthUserListResponse;
        "UserDelete" pb::AuthUserDeleteRequest => pb::AuthUserDeleteResponse;
        "UserGrantRole" pb::AuthUserGrantRoleRequest => pb::AuthUserGrantRoleResponse;
        "RoleAdd" pb::AuthRoleAddRequest => pb::AuthRoleAddResponse;
        "RoleDelete" pb::AuthRoleDeleteRequest => pb::AuthRoleDeleteResponse;
        "RoleGrantPermission" pb::AuthRoleGrantPermissionRequest => pb::AuthRoleGrantPermissionResponse;
    }
    "v3lockpb.Lock" {
        "Lock" v3lockpb::LockRequest => v3lockpb::LockResponse;
        "Unlock" v3lockpb::UnlockRequest => v3lockpb::UnlockResponse;
    }
    "daymark.v1.Bookmarks" {
        "Create" v1::CreateRequest => v1::CreateResponse;
        "Advance" v1::AdvanceRequest => v1::AdvanceResponse;
        "List" v1::ListRequest => v1::ListResponse;
        "Delete" v1::DeleteRequest => v1::DeleteResponse;
        "Watch" v1::WatchRequest => pb::WatchResponse;
    }
    "daymark.v1.Replicas" {
        "Add" v1::AddReplicaRequest => v1::ReplicasResponse;
        "Demote" v1::DemoteRequest => v1::ReplicasResponse;
        "List" v1::ListReplicasRequest => v1::ReplicasResponse;
    }
    "daymark.v1.Tenants" {
        "Create" v1::CreateTenantRequest => v1::TenantResponse;
        "Update" v1::UpdateTenantRequest => v1::TenantResponse;
        "Delete" v1::DeleteTenantRequest => v1::TenantResponse;
        "List" v1::ListTenantsRequest => v1::ListTenantsResponse;
        "Branch" v1::BranchTenantRequest => v1::TenantResponse;
        "Fill" v1::FillTenantRequest => v1::TenantResponse;
        "Fence" v1::FenceRequest => v1::TenantResponse;
    }
}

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
        let mut request = Request::post(format!("http://{}{path}", self.host));
        request = request.header("content-type", "application/grpc").header("te", "trailers");
        for (name, value) in
            [("daymark-tenant", &self.tenant), ("token", &self.token), ("daymark-for", &self.forwarded)]
        {
            if let Some(value) = value {
                request = request.header(name, value);
            }
        }
        let mut sender = self.connection.sender.clone().ready().await.map_err(Refusal::broken)?;
        let request = request.body(()).expect("valid headers");
        let (response, mut requests) = sender.send_request(request, false).map_err(Refusal::broken)?;
        // The server may have refused already, and may say so by a reset.
        let _ = requests.send_data(frame(0, message), is_last);
        let response = timeout(WAIT_MAX, response).await.map_err(Refusal::broken)?.map_err(Refusal::broken)?;
        let has_ended = status(response.headers()).is_some();
        if has_ended {
            Refusal::check(response.headers())?;
        }
        Ok(Stream {
            requests,
            body: response.into_body(),
            buffer: BytesMut::new(),
            has_ended,
            response: PhantomData,
            _connection: self.connection.clone(),
        })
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
    requests: SendStream<Bytes>,
    body: RecvStream,
    buffer: BytesMut,
    has_ended: bool,
    response: PhantomData<R>,
    _connection: Arc<Connection>,
}

impl<R: Message + Default> Stream<R> {
    /// Sends another request.
    pub fn send(&mut self, request: &impl Message) {
        // If the stream has ended, `next` says why.
        let _ = self.requests.send_data(frame(0, &request.encode_to_vec()), false);
    }

    /// The next response, still encoded. `None` if the call has ended with OK.
    pub async fn next_bytes(&mut self) -> Result<Option<Bytes>, Refusal> {
        loop {
            let length = self.buffer.get(1..5).map(|mut length| 5 + length.get_u32() as usize);
            if let Some(length) = length.filter(|length| *length <= self.buffer.len()) {
                return Ok(Some(self.buffer.split_to(length).split_off(5).freeze()));
            }
            if self.has_ended {
                return Ok(None);
            }
            if let Some(data) = timeout(WAIT_MAX, self.body.data()).await.map_err(Refusal::broken)? {
                let data = data.map_err(Refusal::broken)?;
                let _ = self.body.flow_control().release_capacity(data.len());
                self.buffer.extend_from_slice(&data);
            } else {
                self.has_ended = true;
                Refusal::check(&self.body.trailers().await.map_err(Refusal::broken)?.unwrap_or_default())?;
            }
        }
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
