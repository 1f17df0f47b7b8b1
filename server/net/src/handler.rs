//! The interface between the network layer and the rest of the member. The network layer decodes each request, whether
//! it came over gRPC or the JSON gateway, and calls a method of [`Handler`]. The member's implementation of this trait
//! is the type `Frontend`. It checks and authorizes the request, and then calls a service such as KV or Watch.

use std::rc::Rc;
use std::time::Duration;

use daymark_api::daymark::v1;
use daymark_api::etcdserverpb as pb;
use daymark_core::error::Error;
use daymark_core::request::{Context, Reply, Request, RequestStream, Sink, StreamRequest};
use daymark_core::rpc::Rpc;
use daymark_core::subject::Client;

/// Serves decoded requests. Each net thread (a thread that serves client connections) has its own handler, so neither
/// the handler nor its futures have to be `Send`. The [`Context`] of a call holds its caller, deadline and trace.
pub trait Handler: 'static {
    /// Serves a unary call. The future is dropped when the client cancels the call or its deadline passes.
    fn call<'a>(
        self: &'a Rc<Self>,
        context: &'a Context,
        request: Request,
    ) -> impl Future<Output = Result<Reply, Error>> + use<'a, Self>;

    /// Fails if a call of `rpc` with this timeout would be refused for an overload, whatever its request. gRPC asks
    /// before it decodes anything: at several times the load that a member can serve, most of its work is refusals.
    fn admit(&self, _rpc: Rpc, _timeout: Option<Duration>) -> Result<(), Error> {
        Ok(())
    }

    /// Decides about a call that the transport answers itself: a health check or reflection.
    fn admit_builtin(&self, _context: &Context, _rpc: Rpc) -> impl Future<Output = Result<(), Error>> {
        async { Ok(()) }
    }

    /// Serves a stream of etcd's `Watch` method until the future completes or is dropped. `requests` yields the
    /// client's messages. The handler sends its responses and the final status of the call through `sink`.
    fn watch(
        self: &Rc<Self>,
        context: Context,
        requests: RequestStream<pb::WatchRequest>,
        sink: Sink,
    ) -> impl Future<Output = ()>;

    /// Serves a watch stream that starts at a bookmark. A bookmark is a named position in the event history of a key
    /// range, so that a client can resume there. The arguments are as for [`Handler::watch`].
    fn watch_bookmark(
        self: &Rc<Self>,
        context: Context,
        requests: RequestStream<v1::WatchRequest>,
        sink: Sink,
    ) -> impl Future<Output = ()>;

    /// Serves a stream of lease renewals. The arguments are as for [`Handler::watch`].
    fn lease_keep_alive(
        self: &Rc<Self>,
        context: Context,
        requests: RequestStream<pb::LeaseKeepAliveRequest>,
        sink: Sink,
    ) -> impl Future<Output = ()>;

    /// Serves a call with one request and a stream of responses, such as `Snapshot`. `sink` is used as in
    /// [`Handler::watch`].
    fn stream(self: &Rc<Self>, context: Context, request: StreamRequest, sink: Sink) -> impl Future<Output = ()>;

    /// Performs a read as the user root, so that a health check can tell whether reads work. The read is linearizable
    /// unless `serializable` is set.
    fn probe(self: &Rc<Self>, serializable: bool) -> impl Future<Output = Result<(), Error>>;

    /// Returns the current state of the member.
    fn condition(&self) -> Condition;

    /// Whether a certificate with this common name leads into a tenant.
    fn is_client_of_tenant(&self, _name: &str) -> bool {
        false
    }

    /// Tells who makes a call, for the log and for traces.
    fn client(&self, context: &Context) -> Client;

    /// Counts a unary call that has ended in any way. It is called for every call, so it must be cheap.
    fn count(&self, call: &Served<'_>);

    /// Counts a call that was refused with the error `text` before its request was read.
    fn count_refusal(&self, _rpc: Rpc, _context: &Context, _outcome: v1::trouble::Outcome, _text: &str) {}
}

/// A unary call that has ended.
pub struct Served<'a> {
    pub rpc: Rpc,
    pub context: &'a Context,
    /// The key and the range end of the request. Both are empty if it has none.
    pub range: (&'a [u8], &'a [u8]),
    pub request_bytes: usize,
    pub response_bytes: usize,
    /// Zero for a call that waits for others, as a request for a lock does.
    pub took: Duration,
    /// Whether `took` exceeds one of the two durations above which calls are logged.
    pub is_slow: bool,
    /// The number of the gRPC status code.
    pub code: u8,
    /// The text of its error, unless the request itself is the cause.
    pub trouble: Option<(v1::trouble::Outcome, &'a str)>,
}

/// The state of a member, for health checks and `/debug/vars`.
#[derive(Clone, Debug, Default)]
pub struct Condition {
    /// The active alarms of all members.
    pub alarms: Vec<pb::AlarmMember>,
    /// Whether this member knows a leader, which may be itself.
    pub has_leader: bool,
    /// Whether this member is a learner that refuses most calls. A replica is not.
    pub is_learner: bool,
    /// Whether this member is a voter whose disk has long not counted towards the quorum.
    pub is_uncounted: bool,
    pub auth_enabled: bool,
    pub raft: RaftCondition,
}

/// This member's view of Raft, as `/debug/vars` shows it.
#[derive(Copy, Clone, Debug, Default)]
pub struct RaftCondition {
    pub member_id: u64,
    pub term: u64,
    /// The index of the last log entry that this member knows to be committed.
    pub committed_index: u64,
    /// The index of the last log entry that this member has applied.
    pub applied_index: u64,
    /// The leader's member id, or 0 without a leader.
    pub leader: u64,
    pub is_leader: bool,
}
