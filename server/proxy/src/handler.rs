//! [`Proxy`], the [`Handler`] of one net thread of a proxy. TLS, HTTP/2, the JSON gateway and the limits of connections
//! are those of a member.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use daymark_api::daymark::v1;
use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::alarm_request::AlarmAction;
use daymark_api::etcdserverpb::request_op::Request as Op;
use daymark_core::error::Error;
use daymark_core::messages;
use daymark_core::request::{Context, Reply, Request, RequestStream, Sink, StreamRequest};
use daymark_core::rpc::Rpc;
use daymark_core::subject::{Client, TENANT_PREFIX};
use daymark_net::handler::{Condition, Handler, Served};

use crate::forward::Forwarder;
use crate::records::Stage;
use crate::targets::Reach;
use crate::{snapshot, split_watch, streams};

/// Serves the calls of one net thread.
pub struct Proxy {
    pub forwarder: Forwarder,
    /// The client URLs of the proxy.
    pub advertised: Vec<String>,
    pub join_snapshots: snapshot::JoinSnapshots,
}

impl Proxy {
    async fn answer(&self, context: &Context, request: Request) -> Result<Reply, Error> {
        let send = || self.forwarder.unary(context, &request, Reach::Request(&request));
        match send().await {
            Ok(Reply::MemberList(mut list)) => {
                let urls = self.urls_for(context);
                list.members.iter_mut().for_each(|member| member.client_ur_ls.clone_from(&urls));
                Ok(Reply::MemberList(list))
            }
            Ok(Reply::Alarm(mut of_home)) => {
                Box::pin(self.ask_parts_for_alarms(context, &request, &mut of_home.alarms)).await?;
                Ok(Reply::Alarm(of_home))
            }
            Ok(Reply::LeaseTimeToLive(mut lease)) if matches!(&request, Request::LeaseTimeToLive(it) if it.keys) => {
                for reply in Box::pin(self.ask_parts(context, &request)).await? {
                    if let Reply::LeaseTimeToLive(mut of_part) = reply
                        && lease.ttl >= 0
                    {
                        lease.keys.append(&mut of_part.keys);
                    }
                }
                Ok(Reply::LeaseTimeToLive(lease))
            }
            Err(Error::LeaseNotFound) if Box::pin(self.copy_leases(context, &request)).await? => Box::pin(send()).await,
            answer => answer,
        }
    }

    /// Sends `request` to each part of the caller's tenant.
    async fn ask_parts(&self, context: &Context, request: &Request) -> Result<Vec<Reply>, Error> {
        let entry = self.forwarder.select(context).await?;
        let mut replies = Vec::new();
        for part in entry.record.parts.iter().filter(|part| part.stage != Stage::Splitting) {
            replies.push(self.forwarder.unary(context, request, Reach::Range((part.prefix.as_bytes(), &[]))).await?);
        }
        Ok(replies)
    }

    /// Each part has a quota and alarms of its own. So it gets a `request` that lists or ends alarms, too.
    async fn ask_parts_for_alarms(
        &self,
        context: &Context,
        request: &Request,
        alarms: &mut Vec<pb::AlarmMember>,
    ) -> Result<(), Error> {
        if matches!(request, Request::Alarm(it) if it.action() == AlarmAction::Activate) {
            return Ok(());
        }
        for reply in self.ask_parts(context, request).await? {
            if let Reply::Alarm(mut of_part) = reply {
                of_part.alarms.retain(|alarm| !alarms.contains(alarm));
                alarms.append(&mut of_part.alarms);
            }
        }
        Ok(())
    }

    /// A client that takes its endpoints from the member list must stay at the proxy, and in its tenant.
    fn urls_for(&self, context: &Context) -> Vec<String> {
        let host = context.caller.route.as_ref().and_then(|route| route.host.as_deref());
        let with_host = |url: &String| {
            let ((scheme, _), (_, port)) = url.split_once("://").zip(url.rsplit_once(':'))?;
            host.filter(|_| scheme.starts_with("http")).map(|host| format!("{scheme}://{host}:{port}"))
        };
        self.advertised.iter().map(|url| with_host(url).unwrap_or_else(|| url.clone())).collect()
    }

    /// A grant names no key, so the home of a split tenant gets it. This grants the leases of `request` in its part as
    /// well, with the time that they have left. Returns whether the request is worth repeating.
    async fn copy_leases(&self, context: &Context, request: &Request) -> Result<bool, Error> {
        let entry = self.forwarder.select(context).await?;
        let Some(part) = Reach::Request(request).part(&entry.record)? else { return Ok(false) };
        let mut has_copied = false;
        for id in leases_of(request) {
            let ask = Request::LeaseTimeToLive(pb::LeaseTimeToLiveRequest { id, keys: false });
            let Reply::LeaseTimeToLive(lease) = self.forwarder.unary(context, &ask, Reach::Request(&ask)).await? else {
                continue;
            };
            if lease.ttl >= 0 {
                // The home rounds down, and the keys must not go before the lease does.
                let grant = Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl: lease.ttl + 1 });
                match self.forwarder.unary(context, &grant, Reach::Range((part.prefix.as_bytes(), &[]))).await {
                    Ok(_) | Err(Error::LeaseExists) => has_copied = true,
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(has_copied)
    }
}

/// The leases that `request` attaches keys to.
fn leases_of(request: &Request) -> BTreeSet<i64> {
    let lease = |op: &Op| if let Op::RequestPut(put) = op { put.lease } else { 0 };
    let mut ids = match request {
        Request::Put(put) => BTreeSet::from([put.lease]),
        Request::Txn(txn) => messages::all_ops(txn).map(lease).collect(),
        _ => BTreeSet::new(),
    };
    ids.remove(&0);
    ids
}

/// Requests that wait for a cell that is down, or for their tenant's rate, must not hold up those of other tenants. After
/// this time, only the tenant's account bounds them.
const REQUEST_MEMORY_HOLD_MAX: Duration = Duration::from_secs(1);

impl Handler for Proxy {
    fn call<'a>(
        self: &'a Rc<Self>,
        context: &'a Context,
        request: Request,
    ) -> impl Future<Output = Result<Reply, Error>> + use<'a> {
        // Each connection keeps the memory of its calls, so this future has to be small.
        Box::pin(async move {
            let mut answer = std::pin::pin!(self.answer(context, request));
            if context.request_memory.strong_count() > 0 {
                if let Ok(reply) = tokio::time::timeout(REQUEST_MEMORY_HOLD_MAX, &mut answer).await {
                    return reply;
                }
                context.release_request();
            }
            answer.await
        })
    }

    async fn watch(self: &Rc<Self>, context: Context, requests: RequestStream<pb::WatchRequest>, sink: Sink) {
        let served = async {
            let entry = self.forwarder.select(&context).await?;
            match entry.record.parts.is_empty() {
                true => streams::relay(&self.forwarder, &context, Rpc::Watch, requests, &sink).await,
                false => Box::pin(split_watch::serve(&self.forwarder, &context, &entry, requests, &sink)).await,
            }
        };
        sink.finish(served.await);
    }

    async fn watch_bookmark(self: &Rc<Self>, context: Context, requests: RequestStream<v1::WatchRequest>, sink: Sink) {
        sink.finish(streams::relay(&self.forwarder, &context, Rpc::BookmarkWatch, requests, &sink).await);
    }

    async fn lease_keep_alive(
        self: &Rc<Self>,
        context: Context,
        requests: RequestStream<pb::LeaseKeepAliveRequest>,
        sink: Sink,
    ) {
        sink.finish(streams::relay(&self.forwarder, &context, Rpc::LeaseKeepAlive, requests, &sink).await);
    }

    async fn stream(self: &Rc<Self>, context: Context, request: StreamRequest, sink: Sink) {
        sink.finish(match streams::download(&self.forwarder, &context, &request, &sink).await {
            // The route has refused the call, so nothing has been sent yet.
            Err(Error::NeedsWholeTenant) if matches!(request, StreamRequest::Snapshot(_)) => {
                Box::pin(snapshot::serve(&self.forwarder, self.join_snapshots, &context, &sink)).await
            }
            served => served,
        });
    }

    /// A proxy listens only once it has routes. Neither a cell nor the directory may make it unready for all tenants.
    async fn probe(self: &Rc<Self>, _serializable: bool) -> Result<(), Error> {
        Ok(())
    }

    fn condition(&self) -> Condition {
        Condition { has_leader: true, ..Condition::default() }
    }

    fn client(&self, context: &Context) -> Client {
        let entry = context.caller.route.as_ref().and_then(|route| self.forwarder.table.select(route));
        let user = entry.map(|entry| format!("{TENANT_PREFIX}{}", entry.name).into()).unwrap_or_default();
        Client { peer: context.caller.peer, user, is_tenant: true }
    }

    /// The cells count, for `daymark top`.
    fn count(&self, _call: &Served<'_>) {}
}
