//! Refuses requests that would treat the home or a part of a split tenant as the whole tenant, unless the caller has
//! declared its [`Awareness`] of parts. A command that knows nothing of splits thus cannot damage one.
//!
//! The member that receives a request decides, and not apply, because all versions must apply a command alike.

use std::sync::Arc;

use daymark_api::daymark::v1;
use daymark_api::daymark::v1::fence_request::Action;
use daymark_api::etcdserverpb::request_op::Request as Op;
use daymark_core::command::TenantChange;
use daymark_core::error::Error;
use daymark_core::request::{Awareness, Context, Request};
use daymark_core::rpc::Rpc;
use daymark_core::tenant_settings::with_access_of;
use daymark_core::{messages, parts};
use daymark_state::apply::registry::Registry;
use daymark_state::published::fence::FenceState;
use daymark_state::published::tenancy::{Tenancy, fence_state, is_split, is_unfinished, settings};

/// The existing tenant that `change` modifies or removes.
pub(super) fn subject(registry: &Registry, change: &TenantChange) -> Option<Arc<v1::Tenant>> {
    let named = |name: &str| registry.index().by_name.get(name).map(|slot| slot.tenancy.record());
    let with_id = |id| registry.get(id).map(|slot| slot.tenancy.record());
    match change {
        TenantChange::Create(create) => named(&create.name).filter(|_| create.replace),
        TenantChange::Update(update) => named(&update.name),
        TenantChange::Delete(delete) if delete.id == 0 => named(&delete.name),
        TenantChange::Delete(delete) => with_id(delete.id),
        // The tenant to be replaced may have been split since the restore began.
        TenantChange::Fill(fill) => named(&with_id(fill.id).filter(|new| fill.finish && new.replaces)?.name),
        TenantChange::Fence(request) => with_id(request.id),
    }
}

/// Fails if `change` would separate its [`subject`] from the rest of a split tenant.
pub(super) fn check_change(aware: Awareness, subject: &v1::Tenant, change: &TenantChange) -> Result<(), Error> {
    let old = settings(subject);
    let concerns_all_parts = match change {
        TenantChange::Create(_) | TenantChange::Delete(_) | TenantChange::Fill(_) => true,
        TenantChange::Update(update) => {
            !update.new_name.is_empty() || update.settings.as_ref().is_some_and(|new| with_access_of(old, new) != *old)
        }
        TenantChange::Fence(request) => request.action() == Action::HandOver,
    };
    let serves = !is_unfinished(subject) && fence_state(subject) != FenceState::Moved;
    if concerns_all_parts && serves && is_split(subject) && !aware.parts { Err(Error::TenantSplit) } else { Ok(()) }
}

/// Fails if a branch of `original` would be incomplete or outdated.
pub(super) fn check_branch(aware: Awareness, original: &v1::Tenant) -> Result<(), Error> {
    match fence_state(original) {
        _ if is_split(original) && !aware.parts => Err(Error::TenantSplit),
        FenceState::Moved if !aware.remains => Err(Error::Moved),
        FenceState::Arriving => Err(Error::Arriving),
        FenceState::Serving | FenceState::Frozen | FenceState::Moved => Ok(()),
    }
}

/// Fails if `request` needs keys or tables that `tenancy` does not have, because of a split.
pub(super) fn check_request(context: &Context, tenancy: &Tenancy, request: &Request) -> Result<(), Error> {
    // The host may ask each store for the times of its own revisions.
    let needs_whole =
        parts::needs_whole_tenant(request.rpc()) && !(context.caller.is_host && request.rpc() == Rpc::Times);
    let mut is_elsewhere = needs_whole && is_split(&tenancy.record());
    if tenancy.splits() > 0 {
        parts::visit_ranges(request, &mut |range| is_elsewhere |= tenancy.check_range(range).is_err());
    }
    // A proxy sends a part only its own keys.
    if context.caller.route.as_ref().is_none_or(|route| route.forwarded_to.is_none())
        && puts_outside_part(tenancy, request)
    {
        return context.caller.check_split_off().or(Err(Error::TenantSplit));
    }
    if is_elsewhere { context.caller.check_split_off() } else { Ok(()) }
}

/// Whether `request` would give a part a key that neither a proxy nor a snapshot of the whole tenant looks for there.
fn puts_outside_part(tenancy: &Tenancy, request: &Request) -> bool {
    let is_outside = |key: &[u8]| {
        let record = tenancy.record();
        let layout = record.layout.as_ref().filter(|layout| !layout.whole.is_empty() && !is_unfinished(&record));
        layout.is_some_and(|layout| !parts::has_key(&layout.prefix, key))
    };
    match request {
        Request::Put(put) => is_outside(&put.key),
        Request::Txn(txn) => messages::all_ops(txn).any(|op| matches!(op, Op::RequestPut(put) if is_outside(&put.key))),
        _ => false,
    }
}
