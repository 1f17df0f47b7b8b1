//! Lets a proxy complete a switch whose command has died between hand-over and opening, when neither copy serves.
//!
//! The proxy needs no rights for that, and is not trusted with the decision. The original shows the random epoch of its
//! copy only once it has handed over, and the copy opens only for that epoch. So the epoch is a *receipt* of the hand-over,
//! which the proxy merely carries. `docs/formats/fleet.md` has the two calls.

use daymark_api::daymark::v1;
use daymark_api::daymark::v1::fence::State;
use daymark_api::daymark::v1::fence_request::Action;
use daymark_core::command::TenantChange;
use daymark_core::error::Error;
use daymark_core::request::Context;
use daymark_state::published::tenancy::{self, departures, fence_state};

use super::admin::{Actor, Admin};

/// Answers a proxy's own call of `Fence`. `id` is the cluster id of a tenant, and `key` its name.
pub(super) async fn answer(
    admin: &Admin,
    context: &Context,
    request: v1::FenceRequest,
) -> Result<v1::TenantResponse, Error> {
    admin.zero.reader.read_barrier(context).await?;
    let slot = str::from_utf8(&request.key).ok().and_then(|it| admin.tenants.registry.index().by_name.get(it).cloned());
    let is_meant =
        |record: &v1::Tenant| tenancy::cluster_id(admin.zero.shared.published.cluster_id, record) == request.id;
    let Some(record) = slot.map(|slot| slot.tenancy.record()).filter(|record| !record.filling && is_meant(record))
    else {
        return if request.action() == Action::Read {
            Ok(v1::TenantResponse::default())
        } else {
            Err(Error::TenantNotFound)
        };
    };
    let (action, given, state) = (request.action(), request.fence.unwrap_or_default(), fence_state(&record));
    match (action, state) {
        (Action::Read, _) => {
            let destination_epoch = receipt(&record, &given.destination).unwrap_or(0);
            let fence = Some(v1::Fence { state: state.into(), destination_epoch, ..Default::default() });
            Ok(v1::TenantResponse { tenant: Some(v1::Tenant { fence, ..Default::default() }), ..Default::default() })
        }
        (Action::Open, State::Arriving) if given.destination_epoch == record.epoch => {
            let actor = Actor { text: "a proxy, with the original's receipt".into(), ..Actor::default() };
            let open = v1::FenceRequest {
                id: record.id,
                action: action.into(),
                fence: record.fence.clone(),
                ..Default::default()
            };
            admin.change(&actor, TenantChange::Fence(open)).await.map(|_| v1::TenantResponse::default())
        }
        (Action::Open, State::Serving) => Ok(v1::TenantResponse::default()),
        (Action::Open, _) => Err(Error::FenceChanged),
        _ => Err(Error::PermissionDenied),
    }
}

/// The epoch of the tenant `copy`, if `original` has handed over to it: as a whole if it has the same name, or a part.
fn receipt(original: &v1::Tenant, copy: &str) -> Option<u64> {
    if copy == original.name {
        return original.fence.as_ref().filter(|it| it.state() == State::Moved).map(|it| it.destination_epoch);
    }
    departures(original).iter().find(|departure| departure.name == copy).map(|it| it.destination_epoch)
}
