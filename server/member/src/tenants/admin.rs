//! The service `Tenants`: validates what root of tenant zero asks for, fills in the defaults, and proposes it. What a
//! change does to the directory is decided in apply.

use std::rc::Rc;
use std::time::Duration;

use daymark_api::daymark::v1;
use daymark_core::command::{Identity, Kind, TenantChange, TenantCommand};
use daymark_core::error::Error;
use daymark_core::request::{Context, Reply, Request};
use daymark_core::subject::address_text;
use daymark_core::{machine, text};
use daymark_storage::mvcc::layout::FORMAT_TENANTS;
use futures_util::future::join_all;
use tokio::time::Instant;

use super::router::Router;
use crate::background::formats;
use crate::peers::{PeerRequest, ask_member};

const NAME_BYTES_MAX: usize = 128;
const CLIENT_NAMES_MAX: usize = 64;
const CLIENT_NAME_BYTES_MAX: usize = 256;
const WEIGHT_MAX: i64 = 16;
/// Leaves room for more writes than a store will ever see.
const REVISION_MAX: i64 = 1 << 61;
const KEEP_SECONDS_MAX: i64 = 100 * 365 * 24 * 3600;

/// How long the answer to a change waits for the other members. One that does not know a client name yet would take
/// its certificate for one of tenant zero.
const SPREAD_WAIT: Duration = Duration::from_millis(500);

/// Who asks for a change.
#[derive(Clone)]
pub(super) struct Actor {
    /// Apply checks it again. `None` while authentication is disabled, and for what the member does by itself.
    pub identity: Option<Identity>,
    /// For the log.
    pub text: String,
    /// Whether the Kamaji mode makes the change.
    pub kamaji: bool,
}

/// Whether `request` is one of this service.
#[inline]
pub(super) fn is_for_tenants(request: &Request) -> bool {
    matches!(
        request,
        Request::TenantCreate(_)
            | Request::TenantUpdate(_)
            | Request::TenantDelete(_)
            | Request::TenantList(_)
            | Request::TenantBranch(_)
            | Request::TenantFill(_)
    )
}

impl Router {
    /// Answers a request of this service.
    pub(super) async fn administer(self: &Rc<Self>, context: &Context, request: Request) -> Result<Reply, Error> {
        let actor = self.actor(context, self.zero.admit(context, &request).await?);
        let header = Some(self.zero.reader.full_header(0));
        let respond = |tenant| Box::new(v1::TenantResponse { header, tenant: Some(tenant) });
        Ok(match request {
            Request::TenantCreate(it) => {
                Reply::TenantCreate(respond(self.change(&actor, TenantChange::Create(*it)).await?))
            }
            Request::TenantUpdate(it) => {
                Reply::TenantUpdate(respond(self.change(&actor, TenantChange::Update(*it)).await?))
            }
            Request::TenantDelete(it) => {
                Reply::TenantDelete(respond(self.change(&actor, TenantChange::Delete(*it)).await?))
            }
            Request::TenantFill(it) => Reply::TenantFill(respond(self.change(&actor, TenantChange::Fill(*it)).await?)),
            Request::TenantBranch(it) => Reply::TenantBranch(respond(self.branch(actor, *it).await?)),
            Request::TenantList(it) => {
                let tenants = self.tenants.clone();
                let list = self.zero.pool.run(move |_| {
                    // One tenant is worth opening. If that fails because it is gone, it is not listed.
                    let slot = tenants.registry.index().by_name.get(&it.name).cloned();
                    slot.map(|slot| slot.open());
                    Ok(tenants.list(&it))
                });
                Reply::TenantList(Box::new(v1::ListTenantsResponse { header, ..list.await? }))
            }
            _ => return Err(Error::NotInTenant),
        })
    }

    /// Describes the caller of `context`, who was authorized as `identity`.
    pub(super) fn actor(&self, context: &Context, identity: Option<Identity>) -> Actor {
        let user = identity.as_ref().map_or_else(|| self.zero.access.client(context).user, |it| it.user.clone());
        let user = if user.is_empty() { "anonymous".into() } else { text::name(user) };
        Actor { identity, text: format!("{user} at {}", address_text(context.peer)), kamaji: false }
    }

    /// Validates and replicates a change, and returns the tenant.
    pub(super) async fn change(&self, actor: &Actor, mut change: TenantChange) -> Result<v1::Tenant, Error> {
        validate(&mut change)?;
        if let TenantChange::Create(create) = &change {
            self.prepare_format(create).await?;
        }
        let is_visible = !matches!(&change, TenantChange::Fill(part) if !part.finish);
        let unix_secs = machine::unix_secs() as i64;
        let command =
            TenantCommand { actor: actor.text.clone(), unix_secs, kamaji: actor.kamaji, change: Some(change) };
        // The transport bounds the size. A part may be larger than a write, so that every pair fits into one.
        let submitted = self.zero.proposer.batcher.submit(Kind::Tenants, 0, actor.identity.as_ref(), &command, None)?;
        let Reply::TenantUpdate(response) = self.zero.proposer.answer(submitted).await? else {
            return Err(Error::TimedOut);
        };
        if is_visible {
            self.wait_for_members().await;
        }
        response.tenant.ok_or(Error::TimedOut)
    }

    /// Raises the format for the first tenant. That cannot be undone, so it is not done for a call that will fail.
    async fn prepare_format(&self, create: &v1::CreateTenantRequest) -> Result<(), Error> {
        let (zero, shared) = (&self.zero, &self.zero.shared);
        if shared.published.keyspace.format() >= FORMAT_TENANTS {
            return Ok(());
        }
        if !zero.access.auth_enabled() && !create.allow_unprotected {
            return Err(Error::TenantsUnprotected);
        }
        let election = shared.settings.election;
        let known =
            formats::raise_to(FORMAT_TENANTS, &shared.published, &shared.raft, &zero.proposer, election).await?;
        if known < FORMAT_TENANTS { Err(Error::TenantsNotEverywhere) } else { Ok(()) }
    }

    /// Waits briefly until the other members have applied what this one has. One that is down catches up before it
    /// serves again.
    async fn wait_for_members(&self) {
        let (published, raft) = (&self.zero.shared.published, &self.zero.shared.raft);
        let (question, deadline) =
            (PeerRequest::Applied { index: published.applied_index() }, Instant::now() + SPREAD_WAIT);
        let members = published.members.load_full();
        let others = members.members.iter().filter(|member| member.id != published.member_id);
        join_all(others.map(|member| ask_member(raft, member.id, &question, deadline))).await;
    }
}

fn require(holds: bool, what: &str) -> Result<(), Error> {
    if holds { Ok(()) } else { Err(Error::TenantInvalid(what.into())) }
}

fn validate(change: &mut TenantChange) -> Result<(), Error> {
    match change {
        TenantChange::Create(create) => {
            check_name(&create.name)?;
            require(
                create.fill || (create.compact_revision == 0 && !create.replace),
                "compact_revision and replace need fill",
            )?;
            require(create.compact_revision < REVISION_MAX, "the compact revision is too large")?;
            complete(create.settings.get_or_insert_default())
        }
        TenantChange::Update(update) => {
            if !update.new_name.is_empty() {
                check_name(&update.new_name)?;
            }
            update.settings.as_mut().map_or(Ok(()), complete)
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

/// A name must be fit for a host name, a header, a label of a metric and a directory of backups.
pub(super) fn check_name(name: &str) -> Result<(), Error> {
    let is_plain = |byte: &u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let is_valid = name.len() <= NAME_BYTES_MAX
        && name.as_bytes().first().is_some_and(is_plain)
        && name.bytes().all(|byte| is_plain(&byte) || b"-_.".contains(&byte));
    require(
        is_valid,
        "a name has 1 to 128 lower-case letters, digits, '-', '_' and '.', and begins with a letter or a digit",
    )
}

/// Validates `settings` and fills in the defaults. They are stored, so that no later version changes a tenant's limits.
fn complete(settings: &mut v1::TenantSettings) -> Result<(), Error> {
    let names = &mut settings.client_names;
    require(names.len() <= CLIENT_NAMES_MAX, "there are at most 64 client names")?;
    let is_valid =
        |name: &String| (1..=CLIENT_NAME_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control);
    require(names.iter().all(is_valid), "a client name has 1 to 256 bytes and no control characters")?;
    let mut seen = std::collections::BTreeSet::new();
    names.retain(|name| seen.insert(name.clone()));
    require((0..=WEIGHT_MAX).contains(&settings.weight), "the weight is between 1 and 16")?;
    require(
        settings.keep_seconds <= 0 || settings.keep_revisions <= 0,
        "history is kept by time or by revisions, not by both",
    )?;
    require(settings.keep_seconds <= KEEP_SECONDS_MAX, "history is kept for at most 100 years")?;
    let defaults = [
        (&mut settings.quota_bytes, 2 << 30),
        (&mut settings.requests_per_second, -1),
        (&mut settings.max_watchers, 100_000),
        (&mut settings.max_leases, 100_000),
        (&mut settings.max_connections, 2_048),
        (&mut settings.weight, 1),
    ];
    for (limit, default) in defaults {
        *limit = if *limit == 0 { default } else { (*limit).max(-1) };
    }
    Ok(())
}
