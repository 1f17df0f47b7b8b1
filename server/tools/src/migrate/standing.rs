//! Finds out where an earlier run of the same migration has got to, and takes a complete one back. Nothing here advises
//! to delete a store that may have the only copy of a write.

use anyhow::{Context, bail, ensure};
use daymark_client::tenant::{self, FenceState, MoveOrigin, Tenant};
use daymark_client::{Client, ClientError};
use daymark_core::messages::SWITCH_MEMBER_ID;

use super::fence::{Destination, Fence, is_unavailable_to_caller, state_of};
use super::tenants;
use crate::source;

/// One side of a migration.
pub(super) struct Side<'a> {
    pub fence: Fence,
    /// The name of its tenant.
    pub name: Option<&'a str>,
    /// The record of that tenant, if it is complete and the caller may read it.
    pub tenant: Option<Tenant>,
    /// Whether it is known that there is no such tenant.
    is_missing: bool,
    /// For people.
    pub place: String,
}

impl<'a> Side<'a> {
    /// `root` is a client of the same cluster outside the tenants. Only a tenant is asked anything, so a new cluster need
    /// not run yet.
    pub async fn find(
        store: Client,
        root: Client,
        name: Option<&'a str>,
        endpoints: &[String],
    ) -> Result<Self, ClientError> {
        let (mut place, mut tenant, mut is_missing) = (endpoints.join(","), None, false);
        place.truncate(place.floor_char_boundary(512));
        if let Some(name) = name {
            place = format!("the tenant {name} at {place}");
            match tenants::find(&root, name).await {
                // A tenant's own root may move it, but cannot read its record.
                Err(error @ ClientError::Refused { .. })
                    if is_unavailable_to_caller(&error) || !error.outcome_unknown() => {}
                found => {
                    tenant = found?.and_then(|listed| listed.tenant);
                    is_missing = tenant.is_none();
                }
            }
        }
        let id = if name.is_some() { tenant.as_ref().map(|tenant| tenant.id) } else { Some(0) };
        Ok(Self { fence: Fence::new(store, root, id), name, tenant, is_missing, place })
    }

    /// The same side, after its tenant was made.
    pub fn with_tenant(self, tenant: Tenant) -> Self {
        let fence = Fence::new(self.fence.store, self.fence.root, Some(tenant.id));
        Self { fence, tenant: Some(tenant), is_missing: false, ..self }
    }

    /// The store as the destination of a move.
    pub async fn as_destination(&self) -> Result<Destination, ClientError> {
        let epoch = match self.tenant.as_ref().map_or(0, |tenant| tenant.epoch) {
            0 => self.cluster_id().await?,
            epoch => epoch,
        };
        Ok(Destination { epoch, place: self.place.clone() })
    }

    /// The store as the origin of a copy.
    pub async fn as_origin(&self) -> Result<MoveOrigin, ClientError> {
        let (cluster_id, epoch) = (self.cluster_id().await?, self.tenant.as_ref().map_or(0, |tenant| tenant.epoch));
        Ok(MoveOrigin {
            cluster_id,
            is_tenant: self.name.is_some(),
            epoch,
            source: self.place.clone(),
            in_fleet: false,
        })
    }

    /// A store that has moved still answers this call.
    async fn cluster_id(&self) -> Result<u64, ClientError> {
        let members = self.fence.store.cluster().member_list(false).await?;
        Ok(members.header.ok_or(ClientError::Protocol("an answer without a header"))?.cluster_id)
    }

    fn state(&self) -> FenceState {
        self.tenant.as_ref().map_or(FenceState::Serving, state_of)
    }

    /// Whether this is the store to which `fence` has handed its own.
    async fn is_destination_of(&self, fence: &tenant::Fence) -> Result<bool, ClientError> {
        // A tenant that the operator has restored did not exist when the move began, and is recorded by its cluster id.
        let epoch = self.tenant.as_ref().map_or(0, |tenant| tenant.epoch);
        Ok(!self.is_missing && [epoch, self.cluster_id().await?].contains(&fence.destination_epoch))
    }
}

/// If an earlier run has made the switch, completes it and returns its revision, where that is known.
pub(super) async fn complete_earlier_switch(
    old: &Side<'_>,
    new: &Side<'_>,
    is_new_awaited: bool,
) -> anyhow::Result<Option<i64>> {
    let came_from_there = new.tenant.as_ref().and_then(|tenant| tenant.origin.as_ref()).is_some();
    if old.is_missing && came_from_there {
        let (name, place) = (new.name.unwrap_or_default(), &new.place);
        ensure!(
            new.state() != FenceState::Arriving,
            "the old cluster has no tenant of this name, and the copy has not been opened. If the old one was renamed, give \
             its new name, and the copy's with --to-tenant. If it is lost for good, `daymark tenant \
             adopt {name}` in the new cluster lets the copy serve, with the data that has arrived"
        );
        bail!("the old cluster has no such tenant, and a move has made {place}: there is nothing left to do");
    }
    ensure!(
        !old.is_missing,
        "the old cluster has no tenant {}; `daymark tenant list` shows all",
        old.name.unwrap_or_default()
    );
    ensure!(old.state() != FenceState::Arriving, "{} is the unfinished copy of another move", old.place);
    if let Some(fence) = old.fence.in_state(FenceState::Moved).await.context("the old cluster")? {
        ensure!(
            !is_new_awaited && new.is_destination_of(&fence).await.context("the new cluster")?,
            "the old store has moved at revision {}, to {}, and serves no more; if that copy is lost for good, --take-back \
             --new-is-lost lets it serve again",
            fence.revision,
            fence.destination
        );
        return match new.fence.read().await.context("the new cluster")?.and_then(|read| read.tenant?.fence) {
            Some(its) if its.state() == FenceState::Arriving => {
                new.fence.open(&its, false).await.map(|_| Some(fence.revision))
            }
            Some(its) if its.state() == FenceState::Moved => {
                bail!(
                    "the move was complete at revision {}, and the new copy has moved on, to {}",
                    fence.revision,
                    its.destination
                )
            }
            _ => Ok(Some(fence.revision)),
        };
    }
    // With the alarm, only the new side shows that there was a switch: it has been opened, or has got further.
    if is_new_awaited || new.is_missing || new.state() == FenceState::Arriving || old.fence.alarm().await?.is_none() {
        return Ok(None);
    }
    let (origin, revision) = (old.as_origin().await?, source::header(&old.fence.store).await?.revision);
    let is_opened = new.tenant.as_ref().is_some_and(|tenant| tenants::is_copy_of(tenant, &origin));
    ensure!(
        is_opened
            || came_from_there
            || source::header(&new.fence.store).await.context("the new cluster")?.revision <= revision,
        "the old cluster was stopped at revision {revision}, and the new one has later ones: if this migration has switched \
         before, it is complete, and only the new cluster has the writes since then"
    );
    Ok(is_opened.then_some(revision))
}

/// Lets the old store serve again after the switch. Unless the new one `is_lost`, it is stopped first, and must not have
/// taken a write. Returns the revision at which the old store continues.
pub(super) async fn take_back(old: &Side<'_>, new: Option<&Side<'_>>) -> anyhow::Result<i64> {
    ensure!(!old.is_missing, "the old cluster has no tenant {}", old.name.unwrap_or_default());
    let moved = old.fence.in_state(FenceState::Moved).await.context("the old cluster")?;
    // Any other such alarm reports damage.
    let alarm = old.fence.alarm().await.context("the old cluster")?.filter(|it| it.member_id == SWITCH_MEMBER_ID);
    ensure!(moved.is_some() || alarm.is_some(), "the old store has not been moved, so there is nothing to take back");
    let revision = match &moved {
        Some(fence) => fence.revision,
        None => source::header(&old.fence.store).await?.revision,
    };
    if let Some(new) = new {
        let is_copy = match &moved {
            Some(fence) => new.is_destination_of(fence).await.context("the new cluster")?,
            None => match new.tenant.as_ref().filter(|tenant| tenant.origin.is_some()) {
                Some(tenant) => tenants::is_copy_of(tenant, &old.as_origin().await?),
                None => !new.is_missing && source::header(&new.fence.store).await?.revision >= revision,
            },
        };
        let to = moved.as_ref().map(|fence| format!(", which went to {}", fence.destination)).unwrap_or_default();
        ensure!(
            is_copy,
            "{} is not the copy of the old store{to}; if that is lost for good, add --new-is-lost",
            new.place
        );
        ensure!(
            new.fence.give_up(revision, &old.as_destination().await?).await.context("the new cluster")?,
            "the new store has taken writes since the switch, has ended a lease, or had to skip revisions. The old one \
             lacks these: move it back with the two sides swapped"
        );
    }
    match (moved, alarm) {
        (Some(fence), _) => old.fence.open(&fence, new.is_none()).await,
        (None, alarm) => {
            old.fence.store.maintenance().alarm_disarm(alarm.unwrap_or_default()).await?;
            if new.is_none() {
                errln!(
                    "warning: this cluster cannot raise its revision, so restart the clients that have reached the new one"
                );
            }
            Ok(revision)
        }
    }
}
