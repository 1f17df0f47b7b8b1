//! Connects the network layer to the request handling. The gRPC and HTTP servers in `net` decode requests and pass them
//! to the trait [`Handler`]. This file implements that trait for [`Frontend`], which checks and authorizes each request
//! and passes it to a service (KV, lease and so on). The implementation also reports the member's alarms and Raft
//! status for health checks.

use std::rc::Rc;

use daymark_api::daymark::v1;
use daymark_api::etcdserverpb as pb;
use daymark_core::error::Error;
use daymark_core::request::{Context, Reply, Request, RequestStream, Sink, StreamRequest};
use daymark_core::rpc::Rpc;
use daymark_core::subject::Client;
use daymark_net::handler::{Condition, Handler, RaftCondition, Served};
use daymark_state::published::DiskSpace;
use daymark_state::published::members::Role;

use super::Frontend;
use super::meter::CountedStream;

impl Handler for Frontend {
    fn call<'a>(
        self: &'a Rc<Self>,
        context: &'a Context,
        request: Request,
    ) -> impl Future<Output = Result<Reply, Error>> + use<'a> {
        Frontend::call(self, context, request)
    }

    async fn admit_builtin(&self, context: &Context, rpc: Rpc) -> Result<(), Error> {
        self.admission.admit(context, rpc).await.map(drop)
    }

    async fn watch(self: &Rc<Self>, context: Context, requests: RequestStream<pb::WatchRequest>, sink: Sink) {
        self.serve_watch(&context, requests, &sink).await;
    }

    async fn watch_bookmark(self: &Rc<Self>, context: Context, requests: RequestStream<v1::WatchRequest>, sink: Sink) {
        self.serve_bookmark_watch(&context, requests, &sink).await;
    }

    async fn lease_keep_alive(
        self: &Rc<Self>,
        context: Context,
        requests: RequestStream<pb::LeaseKeepAliveRequest>,
        sink: Sink,
    ) {
        self.serve_renewals(&context, requests, &sink).await;
    }

    async fn stream(self: &Rc<Self>, context: Context, request: StreamRequest, sink: Sink) {
        self.note_client(&context, &sink);
        let _counted = CountedStream::begin(&self.recorder, &request, &sink);
        self.serve_stream(context, request, sink).await;
    }

    async fn probe(self: &Rc<Self>, serializable: bool) -> Result<(), Error> {
        Frontend::probe(self, serializable).await
    }

    fn client(&self, context: &Context) -> Client {
        self.access.client(context)
    }

    #[inline]
    fn count(&self, call: &Served<'_>) {
        self.count_call(call, || self.access.client(call.context));
    }

    fn condition(&self) -> Condition {
        let (published, raft) = (&self.shared.published, self.shared.raft.status());
        let mut alarms = published.alarms.load().as_ref().clone();
        // For a health check, it does not matter whether the quota or a full disk makes this member refuse writes.
        let own = pb::AlarmMember { member_id: published.member_id, alarm: pb::AlarmType::Nospace as i32 };
        if published.disk_space() != DiskSpace::Ok && !alarms.contains(&own) {
            alarms.push(own);
        }
        Condition {
            alarms,
            has_leader: self.reader.has_leader(),
            is_learner: published.role() == Role::Learner,
            is_uncounted: self.shared.raft.is_uncounted(),
            auth_enabled: published.auth.load().is_enabled(),
            raft: RaftCondition {
                member_id: raft.member_id,
                term: raft.term,
                committed_index: raft.committed_index.unwrap_or(0),
                applied_index: published.applied_index(),
                leader: raft.leader.unwrap_or(0),
                is_leader: raft.is_leader,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each connection allocates this memory for its calls and keeps it.
    #[test]
    fn a_unary_call_takes_little_memory() {
        let bytes = daymark_net::call_bytes::<Frontend>();
        assert!(bytes <= 2048, "{bytes} bytes: rare parts belong into a box");
    }
}
