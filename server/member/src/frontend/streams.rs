//! The path of a streaming call through the front end. Its opening is [admitted](crate::admission), and so is each
//! message that asks for something.

use std::cell::Cell;
use std::sync::atomic::Ordering;

use daymark_api::daymark::v1;
use daymark_api::etcdserverpb as pb;
use daymark_core::any_request::AsAnyRequest;
use daymark_core::error::Error;
use daymark_core::request::{Context, RequestStream, Sink, StreamRequest};
use daymark_core::rpc::Rpc;
use daymark_core::subject::Subject;
use daymark_state::published::tenancy::{self, Tenancy};
use prost::Message;

use super::{Frontend, meter};
use crate::access::Refusal;
use crate::admission::Admitted;
use crate::services::watch;

/// The watchers that the host has created on one stream of a tenant. They count until the stream ends.
struct HostWatchers<'a>(Option<&'a Tenancy>, Cell<u64>);

impl Drop for HostWatchers<'_> {
    fn drop(&mut self) {
        self.0.iter().for_each(|tenant| _ = tenant.host_watchers.fetch_sub(self.1.get(), Ordering::Relaxed));
    }
}

impl Frontend {
    /// Serves a stream of `Watch`. The watch engine ends it if the store moves or no leader is found.
    pub(super) async fn serve_watch(&self, context: &Context, requests: RequestStream<pb::WatchRequest>, sink: &Sink) {
        let requests = match self.open(context, requests, sink, meter::watched_keys).await {
            Ok(requests) => requests,
            Err(error) => return sink.finish(Err(error)),
        };
        let of_host = HostWatchers(self.shared.published.tenant.as_deref(), Cell::new(0));
        // Boxed, because a stream keeps the memory of its future for as long as it lasts.
        let admit = |create| Box::pin(self.admit_watcher(context, create, sink, &of_host));
        watch::serve(self.engine.clone(), context, requests, sink.clone(), admit).await;
    }

    /// Admits a request for a watcher, and counts that against the limit of the tenant. As in etcd, the watcher goes on
    /// even if its user loses the permission.
    async fn admit_watcher(
        &self,
        context: &Context,
        create: pb::WatchCreateRequest,
        sink: &Sink,
        of_host: &HostWatchers<'_>,
    ) -> Result<Admitted<pb::WatchCreateRequest>, Refusal> {
        let create = self.admission.admit(context, create).await;
        let create = create.inspect_err(|_| self.count_if_unknown(context, self.access.client(context)))?;
        if let Some(tenant) = of_host.0 {
            let stats = self.engine.borrow().stats();
            tenant.set_watchers(self.thread, stats.watchers, stats.behind);
            let of_clients = tenant.watchers()[0].saturating_sub(tenant.host_watchers.load(Ordering::Relaxed));
            if context.caller.is_host {
                of_host.1.set(of_host.1.get() + 1);
                tenant.host_watchers.fetch_add(1, Ordering::Relaxed);
            } else if of_clients >= tenant.setting(|settings| tenancy::limit(settings.max_watchers)) {
                let error = Error::TooManyWatchers;
                let details = format!("tenant={} limit=max_watchers", tenant.record().name);
                return Err(Refusal::Denied(format!(
                    "rpc error: code = {:?} desc = {error} ({details})",
                    error.code()
                )));
            }
        }
        // When the stream began, this member may not have known the token yet.
        if self.access.auth_enabled() {
            self.note_client(context, sink);
        }
        Ok(create)
    }

    pub(super) async fn serve_bookmark_watch(
        &self,
        context: &Context,
        requests: RequestStream<v1::WatchRequest>,
        sink: &Sink,
    ) {
        let served = async {
            let requests = self.open(context, requests, sink, |_| Subject::default()).await?;
            let watching = self.bookmark_watches.serve(self, &self.admission, context, requests, sink);
            self.access.with_token_in_use(context, watching).await
        };
        self.finish(self.while_served(served, context.caller.requires_leader).await, sink);
    }

    pub(super) async fn serve_renewals(
        &self,
        context: &Context,
        requests: RequestStream<pb::LeaseKeepAliveRequest>,
        sink: &Sink,
    ) {
        let served = async {
            let requests = self.open(context, requests, sink, |_| Subject::default()).await?;
            self.leases.keep_alive_stream(&self.admission, context, requests, sink).await
        };
        self.finish(self.while_served(served, context.caller.requires_leader).await, sink);
    }

    /// Admits a bidirectional stream. Its messages count for `daymark top`, with the keys that `subject` returns.
    async fn open<M: Message + 'static>(
        &self,
        context: &Context,
        requests: RequestStream<M>,
        sink: &Sink,
        subject: fn(&M) -> Subject,
    ) -> Result<Admitted<RequestStream<M>>, Error>
    where
        RequestStream<M>: AsAnyRequest,
    {
        self.note_client(context, sink);
        let rpc = requests.as_any_request().rpc();
        Box::pin(self.admission.admit(context, self.counted(rpc, requests, sink, subject))).await
    }

    /// Serves a server-streaming call. Writes the replies and the final status to `sink`.
    pub async fn serve_stream(&self, context: Context, request: StreamRequest, sink: Sink) {
        let rpc = request.as_any_request().rpc();
        let served = std::pin::pin!(async {
            let request = self.admission.admit(&context, request).await?;
            self.answer_with_stream(&context, request, &sink).await
        });
        let end = match rpc {
            // As in etcd, a snapshot is sent to its end even if the leader is lost: it is the state of this member.
            Rpc::Snapshot => served.await,
            _ => self.while_served(served, context.caller.requires_leader).await,
        };
        if let Some((outcome, error)) = end.as_ref().err().and_then(|error| Some((error.outcome()?, error)))
            && rpc == Rpc::RangeStream
        {
            meter::count_refusal(&self.shared, rpc, sink.client(), outcome, &error.text());
        }
        self.finish(end, &sink);
    }

    async fn answer_with_stream(
        &self,
        context: &Context,
        request: Admitted<StreamRequest>,
        sink: &Sink,
    ) -> Result<(), Error> {
        let (request, caller) = request.into_parts();
        match &request {
            StreamRequest::RangeStream(range) => self.kv.range_stream(context, caller, range.clone(), sink).await?,
            StreamRequest::Snapshot(_) => self.maintenance.snapshot(sink, context.caller.is_host).await?,
            StreamRequest::Observe(observe) => {
                let observing = self.queues.observe(context, observe.clone(), sink);
                return self.access.with_token_in_use(context, observing).await.map_err(Error::inside);
            }
        }
        // The tenant may have been split while the call waited for its turn or its client.
        self.admission.check_is_not_split_off(context, request.as_any_request())
    }

    /// Ends as `serving` does, or with an error if the store moves, or if it `requires_leader` and there has been none
    /// for a while.
    async fn while_served(
        &self,
        serving: impl Future<Output = Result<(), Error>>,
        requires_leader: bool,
    ) -> Result<(), Error> {
        tokio::select! {
            served = serving => served,
            () = self.leaderless.notified(), if requires_leader => Err(Error::NoLeader),
            () = self.moved.notified() => Err(Error::Moved),
        }
    }

    /// Ends a stream.
    fn finish(&self, end: Result<(), Error>, sink: &Sink) {
        if let Err(error) = &end {
            self.stop_if_broken(error);
        }
        sink.finish(end);
    }
}
