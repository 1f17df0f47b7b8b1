//! [`Router`], the [`Handler`] of a net thread. It passes each call to the front end of its tenant. A call that says
//! nothing of a tenant goes straight to that of tenant zero.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use daymark_api::daymark::v1;
use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::watch_request::RequestUnion;
use daymark_core::error::Error;
use daymark_core::request::{Context, Reply, Request, RequestStream, Sink, StreamRequest};
use daymark_core::rpc::{Rpc, Scope};
use daymark_core::subject::{Client, TENANT_PREFIX};
use daymark_net::handler::{Condition, Handler, Served};
use daymark_net::listen::forwarding::PROBE;
use daymark_state::apply::registry::Slot;
use futures_util::StreamExt;
use futures_util::future::Either;
use hashbrown::HashMap;
use prost::Message;
use tokio::sync::{Notify, mpsc};

use super::admin::Admin;
use super::gate::{self, Bill, Lane, Seat};
use super::guest::{self, Guest, Writers};
use super::kamaji::Kamaji;
use super::select::Selected;
use super::store::Store;
use super::{Tenants, receipts, whole};
use crate::access;
use crate::frontend::{Frontend, meter};
use crate::peers::serve::{self, Question};
use crate::peers::{PeerReply, PeerRequest};

/// The interval at which all guests of a thread are looked at. Those with work have timers of their own.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// A guest is dropped after so many sweeps without a call. A control plane writes every few seconds.
const IDLE_SWEEPS_MAX: u32 = 15;

/// Serves all calls of one net thread.
pub struct Router {
    /// The front end of tenant zero.
    pub zero: Rc<Frontend>,
    pub tenants: Arc<Tenants>,
    /// The service `Tenants`.
    pub admin: Admin,
    guests: RefCell<HashMap<u64, Rc<Guest>>>,
    has_guests: Notify,
    writers: Rc<Writers>,
}

/// The front end of a store on this thread. A tenant stays a guest while this is held.
pub struct Entered {
    pub frontend: Rc<Frontend>,
    _guest: Option<Rc<Guest>>,
}

impl Router {
    /// The caller must spawn [`Router::run`] on the same thread.
    pub fn new(zero: Rc<Frontend>, tenants: Arc<Tenants>) -> Rc<Self> {
        let admin = Admin { zero: zero.clone(), tenants: tenants.clone() };
        let (guests, has_guests, writers) = Default::default();
        Rc::new(Self { zero, tenants, admin, guests, has_guests, writers })
    }

    /// Looks after the tenants on this thread, and drops those that are idle or gone. Never returns.
    pub async fn run(self: Rc<Self>) {
        loop {
            if self.guests.borrow().is_empty() {
                self.has_guests.notified().await;
            }
            self.zero.shared.published.activity.pause(SWEEP_INTERVAL).await;
            self.writers.sweep();
            self.guests.borrow_mut().retain(|_, guest| {
                guest.frontend.tick_for_tenant();
                let is_used = Rc::strong_count(guest) > 1;
                guest.idle_sweeps.set(if is_used { 0 } else { guest.idle_sweeps.get() + 1 });
                guest.idle_sweeps.get() < IDLE_SWEEPS_MAX && !guest.hosted.slot.tenancy.is_closed()
            });
        }
    }

    /// The front end of `store`, for the member's own work.
    pub async fn enter(&self, store: &Store) -> Result<Entered, Error> {
        let guest = match store {
            Store::Zero(_) => None,
            Store::Tenant(slot) => Some(self.guest(slot.clone()).await?),
        };
        Ok(Entered { frontend: guest.as_ref().map_or(&self.zero, |guest| &guest.frontend).clone(), _guest: guest })
    }

    /// Answers the requests of other members until Raft has stopped. Only one net thread runs this task.
    pub async fn answer_members(self: Rc<Self>, questions: mpsc::Receiver<Question>) {
        let answer = |request| {
            let this = self.clone();
            async move { this.answer_member(request).await.inspect_err(|error| this.zero.stop_if_broken(error)) }
        };
        serve::run(answer, questions).await;
    }

    async fn answer_member(&self, request: PeerRequest) -> Result<PeerReply, Error> {
        let (id, request) = match request {
            PeerRequest::InTenant(id, request) => (id, request),
            PeerRequest::TenantLoad => return Ok(PeerReply::Load(self.tenants.load().encode_to_vec().into())),
            request => return self.zero.answer_member(request).await,
        };
        let find = || self.tenants.registry.get(id).filter(|slot| !slot.tenancy.record().filling);
        if find().is_none() {
            self.zero.reader.read_barrier(&Context::default()).await?;
        }
        let guest = self.guest(find().ok_or(Error::TenantChanged)?).await?;
        guest.frontend.answer_member(*request).await
    }

    /// The tenant in `slot` on this thread.
    pub(super) async fn guest(&self, slot: Arc<Slot>) -> Result<Rc<Guest>, Error> {
        let known = |slot: &Arc<Slot>| {
            let guests = self.guests.borrow();
            let guest = guests.get(&slot.tenancy.id).filter(|guest| Arc::ptr_eq(&guest.hosted.slot, slot))?;
            guest.idle_sweeps.set(0);
            Some(guest.clone())
        };
        if let Some(guest) = known(&slot) {
            return Ok(guest);
        }
        let hosted =
            Box::pin(self.tenants.host(slot.clone())).await.inspect_err(|error| self.zero.stop_if_broken(error))?;
        // There must be only one for each tenant, because it consumes the tenant's events.
        Ok(known(&slot).unwrap_or_else(|| {
            let guest = Rc::new(Guest::new(&self.zero, hosted, self.writers.clone()));
            self.guests.borrow_mut().insert(slot.tenancy.id, guest.clone());
            self.has_guests.notify_one();
            guest
        }))
    }

    /// Whether a call is certainly for tenant zero.
    #[inline]
    fn is_plain(&self, context: &Context) -> bool {
        let Tenants { registry, options, .. } = &*self.tenants;
        context.caller.route.as_ref().is_none_or(|route| route.name.is_none() && !registry.is_used() && !options.kamaji)
    }

    /// Answers a login, and counts it if its credentials are refused. A login for a tenant counts under that tenant.
    async fn counted_login(&self, context: &Context, login: pb::AuthenticateRequest) -> Result<Reply, Error> {
        let user = login.name.clone();
        let answer = match self.is_plain(context) {
            true => Frontend::call(&self.zero, context, Request::Authenticate(login)).await,
            false => self.log_in(context, login).await,
        };
        if let Err(error @ (Error::AuthenticationFailed | Error::NoPasswordUser)) = &answer {
            let tenant = context.caller.route.as_ref().and_then(|route| {
                let is_bound = route.client_name.as_ref().is_some_and(|name| self.is_bound(name));
                route.name.as_deref().or(is_bound.then_some(""))
            });
            let user = tenant.map_or(user, |name| format!("{TENANT_PREFIX}{name}"));
            self.zero.count_rejected_login(context, &user, &error.text());
        }
        answer
    }

    async fn route(self: &Rc<Self>, context: &Context, request: Request) -> Result<Reply, Error> {
        if let Request::Authenticate(login) = request {
            return Box::pin(self.counted_login(context, login)).await;
        }
        if context
            .caller
            .route
            .as_ref()
            .is_some_and(|it| it.forwarded_to.is_some() && it.name.as_deref() == Some(PROBE))
        {
            return Box::pin(self.answer_proxy(context, request)).await;
        }
        match self.select(context).await? {
            Some(selected) => selected.call(request).await,
            None if request.rpc().scope() == Scope::Tenants => Box::pin(self.admin.answer(context, request)).await,
            None if self.tenants.options.kamaji && self.is_operator(context) => {
                Box::pin(Kamaji(self).call(context, request)).await
            }
            None => Frontend::call(&self.zero, context, request).await,
        }
    }

    /// Answers a call that a proxy makes for itself.
    async fn answer_proxy(&self, context: &Context, request: Request) -> Result<Reply, Error> {
        self.zero.admission.admit(context, request.rpc()).await?;
        match request {
            Request::MemberList(_) => {
                self.zero.reader.read_barrier(context).await.map(|_| Reply::MemberList(Default::default()))
            }
            Request::TenantFence(it) => {
                Ok(Reply::TenantFence(Box::new(receipts::answer(&self.admin, context, *it).await?)))
            }
            Request::TenantProxies(it) => {
                self.tenants.proxies.lock().record(*it, tokio::time::Instant::now());
                Ok(Reply::TenantProxies(Box::default()))
            }
            _ => Err(Error::NoSuchTenant),
        }
    }

    /// Serves a stream that is not [plain](Self::is_plain). `serve` gets the front end, the caller as that sees it, and
    /// the seat of a tenant's client. The beginning of the stream counts in `lane`.
    async fn route_stream(
        &self,
        context: Context,
        sink: &Sink,
        lane: Lane,
        serve: impl AsyncFnOnce(&Rc<Frontend>, Context, Option<Arc<Seat>>),
    ) {
        let served = async {
            let Some(Selected { guest, mut context, seat, mut access }) = self.select(&context).await? else {
                serve(&self.zero, context, None).await;
                return Ok(());
            };
            let seat = (!context.caller.is_host).then_some(seat);
            let _counted = seat.as_ref().map(|_| guest.open_stream()).transpose()?;
            let serving = async {
                if let Some(seat) = seat.clone() {
                    seat.pass_message(lane).await;
                    context.account = seat.has_rate().then(|| Bill::new(seat.clone()) as _);
                    sink.set_meter(Rc::new(move |bytes, is_live| seat.charge_events(bytes, is_live)));
                }
                serve(&guest.frontend, context, seat).await;
            };
            tokio::select! {
                biased;
                _ = access.changed() => Err(Error::TenantChanged),
                () = serving => Ok(()),
            }
        };
        if let Err(error) = served.await {
            sink.finish(Err(error));
        }
    }

    /// The tenant that a call has ended in, or has asked for in vain.
    fn tenant_of(context: &Context) -> Option<String> {
        let route = context.caller.route.as_ref()?;
        let seated = gate::seat_of(route).map(|seat| seat.gate.tenancy.record().name.clone());
        seated.or_else(|| route.name.as_ref().map(|_| String::new()))
    }
}

impl Selected {
    /// Answers a call in the tenant.
    pub async fn call(mut self, request: Request) -> Result<Reply, Error> {
        let bill = self.seat.has_rate().then(|| Bill::new(self.seat.clone()));
        let written_bytes = bill.as_ref().and_then(|_| guest::written_bytes(&request));
        self.seat.pass_call(&self.context, written_bytes).await?;
        // The caller may have waited for seconds.
        if self.access.has_changed().unwrap_or(true) {
            return Err(Error::TenantChanged);
        }
        let tenancy = &self.guest.hosted.slot.tenancy;
        let splits = tenancy.splits();
        whole::check_request(&self.context, tenancy, &request)?;
        self.context.account = bill.clone().map(|bill| bill as _);
        let reads_keys =
            matches!(request, Request::Range(_) | Request::Txn(_)) && guest::written_bytes(&request).is_none();
        let answer = match request.waits_for_others() {
            false => self.guest.call(&self.context, request).await,
            true => tokio::select! {
                answer = Box::pin(self.guest.call(&self.context, request)) => answer,
                _ = self.access.changed() => Err(Error::TenantChanged),
            },
        };
        if let Some(bill) = bill {
            bill.charge_bytes(written_bytes.unwrap_or(0) + answer.as_ref().map_or(0, Reply::encoded_len));
        }
        // The answer may have revisions that the tenant has reached under other names. Or this member has learned of a
        // split within the read barrier, and has read keys that a part has changed since.
        let has_changed = || self.access.has_changed().unwrap_or(true) || tenancy.splits() != splits;
        if reads_keys && has_changed() { Err(Error::TenantChanged) } else { answer }
    }
}

/// Makes each message of a stream wait for the rate in `lane`. One that `reads_history` also waits until its connection
/// has paid for the history that it has read before.
fn paced<M: 'static>(
    requests: RequestStream<M>,
    seat: Option<Arc<Seat>>,
    lane: Lane,
    reads_history: fn(&M) -> bool,
) -> RequestStream<M> {
    let Some(seat) = seat else { return requests };
    Box::pin(requests.then(move |request| {
        let seat = seat.clone();
        async move {
            seat.pass_message(lane).await;
            if request.as_ref().is_ok_and(reads_history) {
                seat.pay_up(Lane::History).await;
            }
            request
        }
    }))
}

fn begins_in_history(request: &pb::WatchRequest) -> bool {
    matches!(&request.request_union, Some(RequestUnion::CreateRequest(create)) if create.start_revision > 0)
}

impl Handler for Router {
    #[inline]
    fn call<'a>(
        self: &'a Rc<Self>,
        context: &'a Context,
        request: Request,
    ) -> impl Future<Output = Result<Reply, Error>> + use<'a> {
        let rpc = request.rpc();
        match self.is_plain(context) && rpc.scope() != Scope::Tenants && rpc != Rpc::Authenticate {
            true => Either::Left(Frontend::call(&self.zero, context, request)),
            false => Either::Right(Box::pin(self.route(context, request))),
        }
    }

    #[inline]
    fn admit(&self, rpc: Rpc, timeout: Option<Duration>) -> Result<(), Error> {
        // All tenants share the batches. A transaction may only read, which is known once it is decoded.
        let batcher = &self.zero.proposer.batcher;
        match rpc {
            Rpc::Put | Rpc::DeleteRange => {
                batcher.admit_within(timeout).or_else(|error| batcher.delays(|| timeout).then_some(()).ok_or(error))
            }
            _ => Ok(()),
        }
    }

    async fn admit_builtin(&self, context: &Context, rpc: Rpc) -> Result<(), Error> {
        self.zero.admit_builtin(context, rpc).await
    }

    async fn watch(self: &Rc<Self>, context: Context, requests: RequestStream<pb::WatchRequest>, sink: Sink) {
        if self.is_plain(&context) {
            return self.zero.watch(context, requests, sink).await;
        }
        let serve = async |frontend: &Rc<Frontend>, context, seat| {
            frontend.watch(context, paced(requests, seat, Lane::Calls, begins_in_history), sink.clone()).await;
        };
        Box::pin(self.route_stream(context, &sink, Lane::Calls, serve)).await;
    }

    async fn watch_bookmark(self: &Rc<Self>, context: Context, requests: RequestStream<v1::WatchRequest>, sink: Sink) {
        if self.is_plain(&context) {
            return self.zero.watch_bookmark(context, requests, sink).await;
        }
        let serve = async |frontend: &Rc<Frontend>, context, seat| {
            frontend.watch_bookmark(context, paced(requests, seat, Lane::Calls, |_| false), sink.clone()).await;
        };
        Box::pin(self.route_stream(context, &sink, Lane::Calls, serve)).await;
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
        let serve = async |frontend: &Rc<Frontend>, context, seat| {
            frontend.lease_keep_alive(context, paced(requests, seat, Lane::Renewals, |_| false), sink.clone()).await;
        };
        Box::pin(self.route_stream(context, &sink, Lane::Renewals, serve)).await;
    }

    async fn stream(self: &Rc<Self>, context: Context, request: StreamRequest, sink: Sink) {
        if self.is_plain(&context) {
            return self.zero.stream(context, request, sink).await;
        }
        let serve = async |frontend: &Rc<Frontend>, context, seat: Option<Arc<Seat>>| {
            /// Charges what was sent, also if the client cancels the call.
            struct Charged<'a>(Option<&'a Seat>, &'a Sink);
            impl Drop for Charged<'_> {
                fn drop(&mut self) {
                    self.0.iter().for_each(|seat| seat.charge_bytes(Lane::LongReads, self.1.pushed_bytes()));
                }
            }
            let _charged = Charged(seat.as_deref(), &sink);
            let _turn = match (&seat, &request) {
                (Some(seat), StreamRequest::Snapshot(_)) => {
                    seat.pay_up(Lane::LongReads).await;
                    seat.gate.snapshots.acquire().await.ok()
                }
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
        let seat = || gate::seat_of(call.context.caller.route.as_ref()?);
        // A call that has waited for the rate of its tenant is not late through a fault of the cluster.
        if (call.is_slow || call.trouble.is_some()) && seat().is_some_and(|seat| seat.was_held_within(call.took)) {
            let trouble = Some((v1::trouble::Outcome::Limited, call.trouble.map_or("", |(_, text)| text)));
            return self.zero.count_call(&Served { trouble, ..*call }, || self.client(call.context));
        }
        self.zero.count_call(call, || self.client(call.context));
    }

    fn count_refusal(&self, rpc: Rpc, context: &Context, outcome: v1::trouble::Outcome, text: &str) {
        meter::count_refusal(&self.zero.shared, rpc, self.client(context), outcome, text);
    }
}
