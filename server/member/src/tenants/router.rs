//! [`Router`], the [`Handler`] of a net thread. It passes each call to the front end of its tenant. A call that says
//! nothing of a tenant goes straight to that of tenant zero.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use daymark_api::daymark::v1;
use daymark_api::etcdserverpb as pb;
use daymark_core::error::Error;
use daymark_core::limits::NET_TICK;
use daymark_core::request::{Context, Reply, Request, RequestStream, Sink, StreamRequest};
use daymark_core::rpc::Rpc;
use daymark_core::subject::Client;
use daymark_net::handler::{Condition, Handler, Served};
use daymark_state::apply::registry::Slot;
use futures_util::StreamExt;
use futures_util::future::Either;
use tokio::sync::{Notify, mpsc};

use super::gate::{self, Gate, Lane};
use super::guest::Guest;
use super::kamaji::Kamaji;
use super::select::Selected;
use super::{Tenants, admin};
use crate::access;
use crate::frontend::Frontend;
use crate::peers::serve::{self, Question};
use crate::peers::{PeerReply, PeerRequest};

/// A guest is dropped after so many ticks without a call: ten seconds on a busy member.
const IDLE_TICKS_MAX: u32 = 100;

/// Serves all calls of one net thread.
pub struct Router {
    /// The front end of tenant zero.
    pub zero: Rc<Frontend>,
    pub tenants: Arc<Tenants>,
    guests: RefCell<BTreeMap<u64, Rc<Guest>>>,
    has_guests: Notify,
}

impl Router {
    /// The caller must spawn [`Router::run`] on the same thread, and [`Router::supervise`] on one thread of the member.
    pub fn new(zero: Rc<Frontend>, tenants: Arc<Tenants>) -> Rc<Self> {
        Rc::new(Self { zero, tenants, guests: RefCell::default(), has_guests: Notify::new() })
    }

    /// Gives the tenants on this thread their ticks, and drops those that are idle or gone. Never returns.
    pub async fn run(self: Rc<Self>) {
        loop {
            if self.guests.borrow().is_empty() {
                self.has_guests.notified().await;
            }
            self.zero.shared.published.activity.pause(NET_TICK).await;
            self.guests.borrow_mut().retain(|_, guest| {
                guest.frontend.tick_for_tenant();
                let is_used = Rc::strong_count(guest) > 1;
                guest.idle_ticks.set(if is_used { 0 } else { guest.idle_ticks.get() + 1 });
                guest.idle_ticks.get() < IDLE_TICKS_MAX && !guest.hosted.slot.tenancy.is_closed()
            });
        }
    }

    /// Answers the requests of other members until Raft has stopped. Only one net thread runs this task. `report`
    /// returns this member's status report as JSON.
    pub async fn answer_members(self: Rc<Self>, questions: mpsc::Receiver<Question>, report: Rc<dyn Fn() -> String>) {
        let answer = |request| {
            let (this, report) = (self.clone(), report.clone());
            async move { this.answer_member(request, &*report).await.inspect_err(|error| this.zero.stop_if_broken(error)) }
        };
        serve::run(answer, questions).await;
    }

    async fn answer_member(&self, request: PeerRequest, report: &dyn Fn() -> String) -> Result<PeerReply, Error> {
        let PeerRequest::InTenant(id, request) = request else { return self.zero.answer_member(request, report).await };
        let find = || self.tenants.registry.get(id).filter(|slot| !slot.tenancy.record().filling);
        if find().is_none() {
            self.zero.reader.read_barrier().await?;
        }
        let guest = self.guest(find().ok_or(Error::TenantChanged)?).await?;
        guest.frontend.answer_member(*request, report).await
    }

    /// The tenant in `slot` on this thread.
    pub(super) async fn guest(&self, slot: Arc<Slot>) -> Result<Rc<Guest>, Error> {
        let known = |slot: &Arc<Slot>| {
            let guests = self.guests.borrow();
            let guest = guests.get(&slot.tenancy.id).filter(|guest| Arc::ptr_eq(&guest.hosted.slot, slot))?;
            guest.idle_ticks.set(0);
            Some(guest.clone())
        };
        if let Some(guest) = known(&slot) {
            return Ok(guest);
        }
        let hosted =
            Box::pin(self.tenants.host(slot.clone())).await.inspect_err(|error| self.zero.stop_if_broken(error))?;
        // There must be only one for each tenant, because it consumes the tenant's events.
        Ok(known(&slot).unwrap_or_else(|| {
            let guest = Rc::new(Guest::new(&self.zero, hosted));
            self.guests.borrow_mut().insert(slot.tenancy.id, guest.clone());
            self.has_guests.notify_one();
            guest
        }))
    }

    /// Whether a call is certainly for tenant zero.
    #[inline]
    fn is_plain(&self, context: &Context) -> bool {
        let Tenants { registry, options, .. } = &*self.tenants;
        context.route.as_ref().is_none_or(|route| route.name.is_none() && !registry.is_used() && !options.kamaji)
    }

    async fn route(self: &Rc<Self>, context: &Context, request: Request) -> Result<Reply, Error> {
        if let Request::Authenticate(login) = request {
            return Box::pin(self.log_in(context, login)).await;
        }
        match self.select(context).await? {
            Some(selected) => selected.call(request).await,
            None if admin::is_for_tenants(&request) => Box::pin(self.administer(context, request)).await,
            None if self.tenants.options.kamaji && self.is_operator(context) => {
                Box::pin(Kamaji(self).call(context, request)).await
            }
            None => Frontend::call(&self.zero, context, request).await,
        }
    }

    /// Serves a stream that is not [plain](Self::is_plain). `serve` gets the front end, the caller as that sees it, and
    /// the gate that holds the messages to the rate, if there is one.
    async fn route_stream(
        &self,
        context: Context,
        sink: &Sink,
        lane: Lane,
        serve: impl AsyncFnOnce(&Rc<Frontend>, Context, Option<Arc<Gate>>),
    ) {
        let served = async {
            let Some(Selected { guest, context, is_operator, mut access }) = self.select(&context).await? else {
                serve(&self.zero, context, None).await;
                return Ok(());
            };
            let (_counted, gate) = (guest.open_stream()?, Some(guest.hosted.gate.clone()).filter(|_| !is_operator));
            let serving = async {
                if let Some(gate) = &gate {
                    gate.pass(lane).await?;
                }
                serve(&guest.frontend, context, gate).await;
                Ok(())
            };
            tokio::select! {
                biased;
                _ = access.changed() => Err(Error::TenantChanged),
                served = serving => served,
            }
        };
        if let Err(error) = served.await {
            sink.finish(Err(error));
        }
    }

    /// The tenant that a call has ended in, or has asked for in vain.
    fn tenant_of(context: &Context) -> Option<String> {
        let route = context.route.as_ref()?;
        let seated = gate::with_seat(route, |seat| seat.gate.tenancy.record().name.clone());
        seated.or_else(|| route.name.as_ref().map(|_| String::new()))
    }
}

impl Selected {
    /// Answers a call in the tenant.
    pub async fn call(mut self, request: Request) -> Result<Reply, Error> {
        let gate = &self.guest.hosted.gate;
        match self.is_operator {
            true => gate.count(),
            false => gate.pass(Lane::Calls).await?,
        }
        // The caller may have waited for seconds.
        if self.access.has_changed().unwrap_or(true) {
            return Err(Error::TenantChanged);
        }
        if !request.waits_for_others() {
            return self.guest.call(&self.context, request).await;
        }
        tokio::select! {
            answer = Box::pin(self.guest.call(&self.context, request)) => answer,
            _ = self.access.changed() => Err(Error::TenantChanged),
        }
    }
}

/// Makes each message of a stream wait for the tenant's rate.
fn paced<M: 'static>(requests: RequestStream<M>, gate: Option<Arc<Gate>>, lane: Lane) -> RequestStream<M> {
    let Some(gate) = gate else { return requests };
    Box::pin(requests.then(move |request| {
        let gate = gate.clone();
        async move { gate.pass(lane).await.and(request) }
    }))
}

impl Handler for Router {
    #[inline]
    fn call<'a>(
        self: &'a Rc<Self>,
        context: &'a Context,
        request: Request,
    ) -> impl Future<Output = Result<Reply, Error>> + use<'a> {
        match self.is_plain(context) && !admin::is_for_tenants(&request) {
            true => Either::Left(Frontend::call(&self.zero, context, request)),
            false => Either::Right(Box::pin(self.route(context, request))),
        }
    }

    #[inline]
    fn admit(&self, rpc: Rpc, timeout: Option<Duration>) -> Result<(), Error> {
        // All tenants share the batches. A transaction may only read, which is known once it is decoded.
        match rpc {
            Rpc::Put | Rpc::DeleteRange => self.zero.proposer.batcher.admit_within(timeout),
            _ => Ok(()),
        }
    }

    async fn watch(self: &Rc<Self>, context: Context, requests: RequestStream<pb::WatchRequest>, sink: Sink) {
        if self.is_plain(&context) {
            return self.zero.watch(context, requests, sink).await;
        }
        let serve = async |frontend: &Rc<Frontend>, context, gate| {
            frontend.watch(context, paced(requests, gate, Lane::Messages), sink.clone()).await;
        };
        Box::pin(self.route_stream(context, &sink, Lane::Messages, serve)).await;
    }

    async fn watch_bookmark(self: &Rc<Self>, context: Context, requests: RequestStream<v1::WatchRequest>, sink: Sink) {
        if self.is_plain(&context) {
            return self.zero.watch_bookmark(context, requests, sink).await;
        }
        let serve = async |frontend: &Rc<Frontend>, context, gate| {
            frontend.watch_bookmark(context, paced(requests, gate, Lane::Messages), sink.clone()).await;
        };
        Box::pin(self.route_stream(context, &sink, Lane::Messages, serve)).await;
    }

    async fn lease_keep_alive(
        self: &Rc<Self>,
        context: Context,
        requests: RequestStream<pb::LeaseKeepAliveRequest>,
        sink: Sink,
    ) {
        if self.is_plain(&context) {
            return self.zero.lease_keep_alive(context, requests, sink).await;
        }
        let serve = async |frontend: &Rc<Frontend>, context, gate| {
            frontend.lease_keep_alive(context, paced(requests, gate, Lane::Renewals), sink.clone()).await;
        };
        Box::pin(self.route_stream(context, &sink, Lane::Renewals, serve)).await;
    }

    async fn stream(self: &Rc<Self>, context: Context, request: StreamRequest, sink: Sink) {
        if self.is_plain(&context) {
            return self.zero.stream(context, request, sink).await;
        }
        let serve = async |frontend: &Rc<Frontend>, context, gate: Option<Arc<Gate>>| {
            /// Charges what was sent, also if the client cancels the call.
            struct Charged<'a>(Option<&'a Gate>, &'a Sink);
            impl Drop for Charged<'_> {
                fn drop(&mut self) {
                    self.0.iter().for_each(|gate| gate.charge(self.1.pushed_bytes()));
                }
            }
            let _charged = Charged(gate.as_deref(), &sink);
            let _turn = match (&gate, &request) {
                (Some(gate), StreamRequest::Snapshot(_)) => gate.snapshots.acquire().await.ok(),
                _ => None,
            };
            frontend.stream(context, request, sink.clone()).await;
        };
        Box::pin(self.route_stream(context, &sink, Lane::Calls, serve)).await;
    }

    async fn probe(self: &Rc<Self>, serializable: bool) -> Result<(), Error> {
        Frontend::probe(&self.zero, serializable).await
    }

    fn condition(&self) -> Condition {
        self.zero.condition()
    }

    fn is_client_of_tenant(&self, name: &str) -> bool {
        self.is_bound(name)
    }

    fn client(&self, context: &Context) -> Client {
        match Self::tenant_of(context) {
            Some(name) => access::client_in(&name, context),
            None => self.zero.access.client(context),
        }
    }

    #[inline]
    fn count(&self, call: &Served<'_>) {
        if let Some(route) = &call.context.route {
            gate::with_seat(route, |seat| {
                if !seat.is_operator {
                    seat.gate.charge(call.request_bytes + call.response_bytes);
                }
            });
        }
        self.zero.count_call(call, || self.client(call.context));
    }
}
