//! Connects the network layer to the request handling. The gRPC and HTTP servers in `net` decode requests and pass them
//! to the trait [`Handler`]. This file implements that trait for [`Frontend`], which checks and authorizes each request
//! and passes it to a service (KV, lease and so on). The implementation also reports the member's alarms and Raft
//! status for health checks.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use daymark_api::daymark::v1;
use daymark_api::etcdserverpb as pb;
use daymark_core::error::Error;
use daymark_core::request::{Context, Reply, Request, RequestStream, Sink, StreamRequest};
use daymark_core::rpc::Rpc;
use daymark_core::subject::{Client, Subject};
use daymark_net::handler::{Condition, Handler, RaftCondition, Served};
use daymark_state::published::DiskSpace;
use daymark_state::published::members::Role;
use daymark_state::published::tenancy::{self, Tenancy};

use super::meter::{self, CountedStream};
use super::{ALL_KEYS, Frontend};
use crate::access::Refusal;
use crate::services::watch::{self, Permission};

/// The watchers that the host has created on one stream of a tenant. They count until the stream ends.
struct HostWatchers(Option<Arc<Tenancy>>, Cell<u64>);

impl Drop for HostWatchers {
    fn drop(&mut self) {
        self.0.iter().for_each(|tenant| _ = tenant.host_watchers.fetch_sub(self.1.get(), Ordering::Relaxed));
    }
}

impl Handler for Frontend {
    fn call<'a>(
        self: &'a Rc<Self>,
        context: &'a Context,
        request: Request,
    ) -> impl Future<Output = Result<Reply, Error>> + use<'a> {
        Frontend::call(self, context, request)
    }

    async fn watch(self: &Rc<Self>, context: Context, requests: RequestStream<pb::WatchRequest>, sink: Sink) {
        if let Err(error) = self.check_stream_context(&context) {
            return sink.finish(Err(error));
        }
        self.note_client(&context, &sink);
        let requests = self.counted(Rpc::Watch, requests, &sink, meter::watched_keys);
        let (this, stream) = (self.clone(), sink.clone());
        let of_host = Rc::new(HostWatchers(self.shared.published.tenant.clone(), Cell::new(0)));
        let permission: Rc<Permission> = Rc::new(move |context, create| {
            let (this, stream, of_host) = (this.clone(), stream.clone(), of_host.clone());
            Box::pin(async move {
                let admitted = this.access.admit_watch(context, create).await;
                admitted.inspect_err(|_| this.count_if_unknown(context, this.access.client(context)))?;
                this.shared.check_not_split_off(context, (&create.key, &create.range_end))?;
                if let Some(tenant) = &this.shared.published.tenant {
                    let stats = this.engine.borrow().stats();
                    tenant.set_watchers(this.thread, stats.watchers, stats.behind);
                    let of_clients = tenant.watchers()[0].saturating_sub(tenant.host_watchers.load(Ordering::Relaxed));
                    if context.caller.is_host {
                        of_host.1.set(of_host.1.get() + 1);
                        tenant.host_watchers.fetch_add(1, Ordering::Relaxed);
                    } else if of_clients >= tenant.setting(|settings| tenancy::limit(settings.max_watchers)) {
                        let (error, name) = (Error::TooManyWatchers, &tenant.record().name);
                        let code = error.code();
                        let reason =
                            format!("rpc error: code = {code:?} desc = {error} (tenant={name} limit=max_watchers)");
                        return Err(Refusal::Denied(reason));
                    }
                }
                // When the stream began, this member may not have known the token yet.
                if this.access.auth_enabled() {
                    this.note_client(context, &stream);
                }
                Ok(())
            })
        });
        watch::serve_permitted(self.engine.clone(), context, requests, sink, permission).await;
    }

    async fn watch_bookmark(self: &Rc<Self>, context: Context, requests: RequestStream<v1::WatchRequest>, sink: Sink) {
        let served = async {
            self.check_stream_context(&context)?;
            self.shared.check_not_split_off(&context, ALL_KEYS)?;
            self.note_client(&context, &sink);
            let requests = self.counted(Rpc::BookmarkWatch, requests, &sink, |_| Subject::default());
            let watching = self.bookmark_watches.serve(&**self, &context, requests, &sink);
            self.access.with_token_in_use(&context, watching).await
        };
        self.finish(self.while_served(served, context.caller.requires_leader).await, &sink);
    }

    async fn lease_keep_alive(
        self: &Rc<Self>,
        context: Context,
        requests: RequestStream<pb::LeaseKeepAliveRequest>,
        sink: Sink,
    ) {
        let served = async {
            self.check_stream_context(&context)?;
            self.shared.check_not_split_off(&context, ALL_KEYS)?;
            self.note_client(&context, &sink);
            let requests = self.counted(Rpc::LeaseKeepAlive, requests, &sink, |_| Subject::default());
            self.leases.keep_alive_stream(&context, requests, &sink).await
        };
        self.finish(self.while_served(served, context.caller.requires_leader).await, &sink);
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
