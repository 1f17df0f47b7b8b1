//! The boundary between the network and the services: a [`Handler`] serves the requests of one net thread.

use std::rc::Rc;

use daymark_api::daymark::v1;
use daymark_api::etcdserverpb as pb;

use crate::error::Error;
use crate::request::{Context, Reply, Request, RequestStream, Sink, StreamRequest};

/// Serves the requests of one net thread.
pub trait Handler: 'static {
    /// Serves a unary call. The future is dropped when the client cancels the call or its deadline passes.
    fn call<'a>(
        self: &'a Rc<Self>,
        context: &'a Context,
        request: Request,
    ) -> impl Future<Output = Result<Reply, Error>> + use<'a, Self>;

    /// Serves a watch stream until it returns or is dropped. Responses and the end of the call go through `sink`.
    fn watch(
        self: &Rc<Self>,
        context: Context,
        requests: RequestStream<pb::WatchRequest>,
        sink: Sink,
    ) -> impl Future<Output = ()>;

    /// Serves the watch of a bookmark, like [`Handler::watch`].
    fn watch_bookmark(
        self: &Rc<Self>,
        context: Context,
        requests: RequestStream<v1::WatchRequest>,
        sink: Sink,
    ) -> impl Future<Output = ()>;

    /// Serves a stream of lease renewals, like [`Handler::watch`].
    fn lease_keep_alive(
        self: &Rc<Self>,
        context: Context,
        requests: RequestStream<pb::LeaseKeepAliveRequest>,
        sink: Sink,
    ) -> impl Future<Output = ()>;

    /// Serves a call with one request and a stream of responses, like [`Handler::watch`].
    fn stream(self: &Rc<Self>, context: Context, request: StreamRequest, sink: Sink) -> impl Future<Output = ()>;

    /// Checks that reads work, by reading as the user root. The read is linearizable unless `serializable` is set.
    fn probe(self: &Rc<Self>, serializable: bool) -> impl Future<Output = Result<(), Error>>;

    /// The state of the member for health checks.
    fn condition(&self) -> Condition;
}

/// The state of a member, for health checks and `/debug/vars`.
#[derive(Clone, Debug, Default)]
pub struct Condition {
    /// The active alarms of all members.
    pub alarms: Vec<pb::AlarmMember>,
    pub has_leader: bool,
    pub is_learner: bool,
    pub auth_enabled: bool,
    pub raft: RaftCondition,
}

#[derive(Copy, Clone, Debug, Default)]
pub struct RaftCondition {
    pub member_id: u64,
    pub term: u64,
    pub committed_index: u64,
    pub applied_index: u64,
    /// The leader's member id, or 0 without a leader.
    pub leader: u64,
    pub is_leader: bool,
}
