//! The service `Tenants`: validates what root of tenant zero asks for, fills in the defaults, and proposes it. What a
//! change does to the directory is decided in apply.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use daymark_api::daymark::v1;
use daymark_api::daymark::v1::fence_request::Action;
use daymark_core::command::{FormatStep, Identity, Kind, TenantChange, TenantCommand};
use daymark_core::error::Error;
use daymark_core::request::{Context, Reply, Request};
use daymark_core::subject::address_text;
use daymark_core::{machine, tenant_settings, text};
use daymark_storage::backend::scope::Scope;
use daymark_storage::mvcc::import::repeated_revision;
use daymark_storage::mvcc::layout::FORMAT_FENCES;
use futures_util::future::join_all;
use prost::Message;
use tokio::time::Instant;

use super::store::Store;
use super::{Tenants, whole};
use crate::frontend::Frontend;
use crate::peers::{PeerReply, PeerRequest, ask_member};
use crate::pool::CancelCheck;
use crate::propose::batcher::Terms;

/// Leaves room for more writes than a store will ever see.
const REVISION_MAX: i64 = 1 << 61;
/// A freeze stops all writes of a store, and the switch of 100,000 leases takes less than this.
const HOLD_MILLIS_MAX: i64 = 300_000;
/// For the texts that say where a move comes from or leads.
const PLACE_BYTES_MAX: usize = 1024;
/// Enough for a part for each resource of a large Kubernetes cluster.
const LAYOUT_BYTES_MAX: usize = 256 << 10;

/// How long a list waits for the figures of another member.
const LOAD_WAIT: Duration = Duration::from_secs(1);
/// How long the answer to a change waits for the other members. One that does not know a client name yet would take
/// its certificate for one of tenant zero.
const SPREAD_WAIT: Duration = Duration::from_millis(500);

/// Who asks for a change.
#[derive(Clone, Default)]
pub(super) struct Actor {
    /// Apply checks it again. `None` while authentication is disabled, and for what the member does by itself.
    pub identity: Option<Identity>,
    /// For the log.
    pub text: String,
    /// Whether the Kamaji mode makes the change.
    pub kamaji: bool,
    pub context: Context,
}

/// The service `Tenants` on one net thread.
#[derive(Clone)]
pub struct Admin {
    pub(super) zero: Rc<Frontend>,
    pub(super) tenants: Arc<Tenants>,
}

impl Admin {
    /// Answers a request of this service.
    pub(super) async fn answer(&self, context: &Context, request: Request) -> Result<Reply, Error> {
        let (request, identity) = self.zero.admission.admit(context, Box::new(request)).await?.into_parts();
        let actor = self.actor(context, identity);
        let header = || Some(self.zero.reader.full_header(0));
        let respond = |response| Box::new(v1::TenantResponse { header: header(), ..response });
        let change = async |change| self.propose(&actor, change).await.map(respond);
        Ok(match *request {
            Request::TenantCreate(it) => Reply::TenantCreate(change(TenantChange::Create(*it)).await?),
            Request::TenantUpdate(it) => Reply::TenantUpdate(change(TenantChange::Update(*it)).await?),
            Request::TenantDelete(it) => Reply::TenantDelete(change(TenantChange::Delete(*it)).await?),
            Request::TenantFill(it) => Reply::TenantFill(change(TenantChange::Fill(*it)).await?),
            Request::TenantFence(it) if it.action() == Action::Read => {
                Reply::TenantFence(respond(self.read_fence(it.id).await?))
            }
            Request::TenantFence(it) => Reply::TenantFence(change(TenantChange::Fence(*it)).await?),
            Request::TenantBranch(it) => {
                let tenant = Some(self.branch(actor.clone(), *it).await?);
                Reply::TenantBranch(respond(v1::TenantResponse { tenant, ..Default::default() }))
            }
            Request::TenantList(it) => {
                let list = self.list(context, *it).await?;
                Reply::TenantList(Box::new(v1::ListTenantsResponse { header: header(), ..list }))
            }
            Request::TenantProxies(_) => {
                let proxies = self.tenants.proxies.lock().list(Instant::now());
                Reply::TenantProxies(Box::new(v1::ProxiesResponse { header: header(), proxies }))
            }
            Request::TenantAuthStatus(_) => {
                let tenants = self.auth_statuses(context).await?;
                Reply::TenantAuthStatus(v1::TenantAuthStatusResponse { header: header(), tenants })
            }
            _ => return Err(Error::NotInTenant),
        })
    }

    /// Ends the freeze of `store` that `fence` describes, because it has lasted too long.
    pub async fn thaw(&self, store: &Store, fence: v1::Fence) -> Result<(), Error> {
        let actor = Actor { text: "the leader, because the move is silent".into(), ..Actor::default() };
        let (id, action) = (store.id(), Action::Thaw.into());
        let request = v1::FenceRequest { id, action, fence: Some(fence), ..Default::default() };
        self.propose(&actor, TenantChange::Fence(request)).await.map(drop)
    }

    async fn read_fence(&self, id: u64) -> Result<v1::TenantResponse, Error> {
        let zero = &self.zero.shared.published;
        let (tenant, published) = if id == 0 {
            (v1::Tenant { fence: zero.fence.load().map(Arc::unwrap_or_clone), ..Default::default() }, zero.clone())
        } else {
            let slot = self.tenants.registry.get(id).filter(|slot| !slot.tenancy.record().filling);
            let hosted = self.tenants.host(slot.ok_or(Error::TenantNotFound)?).await?;
            (Arc::unwrap_or_clone(hosted.slot.tenancy.record()), hosted.shared.published.clone())
        };
        Ok(v1::TenantResponse { header: None, tenant: Some(tenant), revision: published.keyspace.current_revision() })
    }

    async fn list(&self, context: &Context, request: v1::ListTenantsRequest) -> Result<v1::ListTenantsResponse, Error> {
        let (mut loads, mut members_missing) = (Vec::new(), Vec::new());
        if request.all_members {
            for (id, answer) in self.ask_others(&PeerRequest::TenantLoad, LOAD_WAIT).await {
                match answer {
                    Ok(PeerReply::Load(load)) if let Ok(load) = Message::decode(load.clone()) => loads.push(load),
                    _ => {
                        let name = self.zero.shared.published.member_name(id).filter(|name| !name.is_empty());
                        members_missing.push(name.unwrap_or_else(|| format!("{id:x}")));
                    }
                }
            }
        }
        let tenants = self.tenants.clone();
        let list = self.zero.pool.run(context.payer(), move |_| {
            // One tenant is worth opening. If that fails because it is gone, it is not listed.
            let slot = tenants.registry.index().by_name.get(&request.name).cloned();
            slot.map(|slot| slot.open());
            Ok(tenants.list_with(&request, loads))
        });
        Ok(v1::ListTenantsResponse { members_missing, ..list.await? })
    }

    async fn auth_statuses(&self, context: &Context) -> Result<Vec<v1::TenantAuth>, Error> {
        let tenants = self.tenants.clone();
        let statuses = self.zero.pool.run(context.payer(), move |_| {
            let opened = tenants.registry.all().into_iter().filter_map(|slot| {
                let table = slot.opened()?.auth.load();
                Some(v1::TenantAuth {
                    id: slot.tenancy.id,
                    enabled: table.is_enabled(),
                    auth_revision: table.revision(),
                })
            });
            Ok(opened.collect::<Vec<_>>())
        });
        statuses.await
    }

    /// Describes the caller of `context`, who was authorized as `identity`.
    pub(super) fn actor(&self, context: &Context, identity: Option<Identity>) -> Actor {
        let user = identity.as_ref().map_or_else(|| self.zero.access.client(context).user, |it| it.user.clone());
        let user = if user.is_empty() { "anonymous".into() } else { text::name(user) };
        Actor {
            identity,
            text: format!("{user} at {}", address_text(context.caller.peer)),
            kamaji: false,
            context: context.clone(),
        }
    }

    /// Validates and replicates a change, and returns the tenant.
    pub(super) async fn change(&self, actor: &Actor, change: TenantChange) -> Result<v1::Tenant, Error> {
        self.propose(actor, change).await?.tenant.ok_or(Error::TimedOut)
    }

    /// Fails if two pairs of the unfinished tenant `id` cannot be told apart. Apply cannot check that, because
    /// entries in existing logs must keep their effect. It does check that no part was added since.
    async fn check_filled(&self, context: &Context, id: u64) -> Result<(), Error> {
        if self.tenants.registry.get(id).is_none_or(|slot| !slot.tenancy.record().filling) {
            return Ok(());
        }
        let scope = Scope::new(self.zero.shared.published.keyspace.backend(), id);
        // A search that outlasts each call would keep a large tenant from ever being finished.
        let end = context.deadline.time_left().map(|left| Instant::now() + left / 2);
        let search = move |caller: &CancelCheck| {
            let is_over = || end.is_some_and(|end| Instant::now() > end);
            let found = repeated_revision(&*scope, &|| caller.has_gone() || is_over())?;
            if found.is_none() && is_over() {
                tracing::warn!(
                    id,
                    "the call's deadline allowed checking only some pairs of a new tenant for equal revisions"
                );
            }
            Ok(found)
        };
        let Some(at) = self.zero.pool.run_for_write(context.payer(), search).await? else { return Ok(()) };
        let why =
            format!("two pairs have mod_revision {} and sub {}: number the pairs of one revision", at.main, at.sub);
        Err(Error::TenantInvalid(why))
    }

    async fn propose(&self, actor: &Actor, mut change: TenantChange) -> Result<v1::TenantResponse, Error> {
        let defaults = self.tenants.registry.index().defaults.clone();
        // Before the validation, so that a dry run can ask with an empty name. Apply checks this again.
        if matches!(&change, TenantChange::Create(create) if !create.allow_unprotected)
            && !self.zero.access.auth_enabled()
            && !self.tenants.registry.index().is_unprotected
        {
            return Err(Error::TenantsUnprotected);
        }
        validate(&mut change, &defaults.unwrap_or_default())?;
        // All other calls have passed a barrier.
        if let TenantChange::Fill(part @ v1::FillTenantRequest { finish: true, .. }) = &change {
            self.zero.reader.read_barrier(&actor.context).await?;
            self.check_filled(&actor.context, part.id).await?;
        }
        if let Some(subject) = whole::subject(&self.tenants.registry, &change) {
            whole::check_change(actor.context.caller.aware, &subject, &change)?;
        }
        self.raise_format().await?;
        let (mut kamaji, mut epoch) = (actor.kamaji, 0);
        if let TenantChange::Create(create) = &mut change {
            kamaji |= std::mem::take(&mut create.kamaji);
            epoch = rand::random_range(1..=u64::MAX);
        }
        let is_visible = match &change {
            TenantChange::Fill(part) => part.finish,
            TenantChange::Fence(request) => request.action() != Action::Purge,
            _ => true,
        };
        let unix_secs = machine::unix_secs() as i64;
        let command = TenantCommand { actor: actor.text.clone(), unix_secs, kamaji, epoch, change: Some(change) };
        // The transport bounds the size. A part may be larger than a write, so that every pair fits into one.
        let terms = Terms { trace: actor.context.trace.clone(), ..Terms::default() };
        let mut submitted =
            self.zero.proposer.batcher.submit(0, Kind::Tenants, 0, actor.identity.as_ref(), &command, terms)?;
        let Reply::TenantUpdate(response) = self.zero.proposer.answer(&mut submitted).await? else {
            return Err(Error::TimedOut);
        };
        if is_visible {
            // A member that is down catches up before it serves again.
            let applied = PeerRequest::Applied { index: self.zero.shared.published.applied_index() };
            self.ask_others(&applied, SPREAD_WAIT).await;
        }
        Ok(*response)
    }

    /// Gives older data the format that changes of tenants need. Every version that can be in the cluster knows it, so
    /// this need not wait for a member that is down.
    async fn raise_format(&self) -> Result<(), Error> {
        if self.zero.shared.published.keyspace.format() < FORMAT_FENCES {
            let step = FormatStep { version: FORMAT_FENCES, large_keys: Vec::new() };
            self.zero.proposer.propose_own(Kind::Format, &step).await?;
            tracing::info!(version = FORMAT_FENCES, "raised the format of the data for its tenants");
        }
        Ok(())
    }

    /// Asks all other members, and waits for at most `wait`.
    async fn ask_others(&self, question: &PeerRequest, wait: Duration) -> Vec<(u64, Result<PeerReply, Error>)> {
        let (published, raft) = (&self.zero.shared.published, &self.zero.shared.raft);
        let (members, deadline) = (published.members.load_full(), Instant::now() + wait);
        let others = members.members.iter().map(|member| member.id).filter(|id| *id != published.member_id);
        join_all(others.map(async |id| (id, ask_member(raft, id, question, deadline).await))).await
    }
}

fn require(holds: bool, what: &str) -> Result<(), Error> {
    if holds { Ok(()) } else { Err(Error::TenantInvalid(what.into())) }
}

fn validate(change: &mut TenantChange, defaults: &v1::TenantSettings) -> Result<(), Error> {
    match change {
        TenantChange::Create(create) => {
            check_name(&create.name)?;
            require(
                create.fill || (create.compact_revision == 0 && !create.replace),
                "compact_revision and replace need fill",
            )?;
            require(create.compact_revision < REVISION_MAX, "the compact revision is too large")?;
            if let Some(origin) = &create.origin {
                require(create.fill && !create.replace, "an origin needs fill, and excludes replace")?;
                require(origin.source.len() <= PLACE_BYTES_MAX, "the source is too long")?;
            }
            if let Some(layout) = &create.layout {
                require(create.fill && layout.encoded_len() <= LAYOUT_BYTES_MAX, "a layout needs fill, and is short")?;
            }
            complete(create.settings.get_or_insert_default(), defaults)
        }
        TenantChange::Update(v1::UpdateTenantRequest { defaults: true, name, new_name, settings, .. }) => {
            require(name.is_empty() && new_name.is_empty(), "the defaults have no name")?;
            let settings = settings.get_or_insert_default();
            let is_of_one =
                !settings.client_names.is_empty() || settings.open || settings.suspended || settings.protected;
            require(!is_of_one, "only limits and history have defaults")?;
            check(settings)
        }
        TenantChange::Fence(request) => {
            require(Action::try_from(request.action).is_ok(), "the action is unknown")?;
            if let Action::Split | Action::Purge = request.action() {
                require(request.id != 0 && !request.key.is_empty(), "a split needs a tenant and a prefix")?;
            }
            let fence = request.fence.get_or_insert_default();
            require((0..=HOLD_MILLIS_MAX).contains(&fence.hold_millis), "a freeze lasts for at most five minutes")?;
            require(fence.destination.len() <= PLACE_BYTES_MAX, "the destination is too long")
        }
        TenantChange::Update(update) => {
            if !update.new_name.is_empty() {
                check_name(&update.new_name)?;
            }
            // "As the leader's flags say" is stored as 0, and must survive a change of another setting.
            let limits = v1::TenantSettings { keep_seconds: 0, keep_revisions: 0, ..defaults.clone() };
            update.settings.as_mut().map_or(Ok(()), |settings| complete(settings, &limits))
        }
        TenantChange::Delete(_) => Ok(()),
        TenantChange::Fill(part) => {
            let lists =
                [part.compacted.len(), part.changes.len(), part.leases.len(), part.users.len(), part.roles.len()];
            require(!part.finish || lists == [0; 5], "the part that finishes has no data")?;
            require(part.leases.iter().all(|lease| lease.id != 0), "no lease has the id 0")?;
            require((0..REVISION_MAX).contains(&part.bump_revision), "the revision cannot be raised by that much")
        }
    }
}

fn check_name(name: &str) -> Result<(), Error> {
    require(tenant_settings::is_name(name), tenant_settings::NAME_RULE)
}

fn check(settings: &mut v1::TenantSettings) -> Result<(), Error> {
    tenant_settings::check(settings).map_err(|rule| Error::TenantInvalid(rule.into()))
}

/// Validates `settings`, and fills in the defaults `of_cluster`, or else those of the program. They are stored, so that
/// neither other defaults nor a later version change a tenant's limits.
fn complete(settings: &mut v1::TenantSettings, of_cluster: &v1::TenantSettings) -> Result<(), Error> {
    check(settings)?;
    *settings = tenant_settings::with_defaults(settings, of_cluster);
    Ok(())
}
