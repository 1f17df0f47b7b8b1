//! [`Fence`], which stops the writes of one store for the switch of a migration.
//!
//! Daymark has a fence in its log, which no client can lift, and which ends by itself unless the store is handed over.
//! etcd and Daymark 0.3.0 have only the alarm CORRUPT: nothing else also stops deletes and the expiry of leases. It gets
//! a member id that tells it from damage.

use std::cell::Cell;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use daymark_api::etcdserverpb::{AlarmMember, AlarmType};
use daymark_client::tenant::{self, Departure, FenceAction, FenceRequest, FenceState, Tenant, TenantResponse};
use daymark_client::{Client, ClientError};
use daymark_core::error::{Code, Error as ServerError};
use daymark_core::messages::SWITCH_MEMBER_ID;

use super::{POLL_INTERVAL, Postponed, is_transient};
use crate::client_flags::server_error;
use crate::source;

/// How long a step is repeated whose outcome has to be known, for example during an election.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The longest freeze that a cluster grants.
const HOLD_MAX: Duration = Duration::from_secs(300);

const ALARM: AlarmMember = AlarmMember { member_id: SWITCH_MEMBER_ID, alarm: AlarmType::Corrupt as i32 };

/// The means to stop one store.
pub(super) struct Fence {
    /// A client of the store.
    pub store: Client,
    /// A client outside the tenants of its cluster.
    pub root: Client,
    /// The id of its tenant, or 0 outside the tenants. `None` if only the alarm can stop it.
    id: Cell<Option<u64>>,
    /// Whether the alarm may stop it if it has no fence.
    pub allows_alarm: bool,
    /// What this command has done to the store, until it is undone or final.
    held: Cell<Option<Held>>,
}

#[derive(Copy, Clone)]
enum Held {
    Alarm,
    Freeze { attempt: u64 },
}

/// Where a store goes.
pub(super) struct Destination {
    /// The epoch of the copy, or its cluster id if it has none.
    pub epoch: u64,
    /// For people.
    pub place: String,
}

/// Whether `error` says that the server lacks the call, or that the caller is not root of the cluster.
pub(super) fn is_unavailable_to_caller(error: &ClientError) -> bool {
    let lacks = [Code::Unimplemented as u8, Code::PermissionDenied as u8];
    matches!(error, ClientError::Refused { code, .. } if lacks.contains(&(*code as u8)))
}

/// The state of the fence in the record of a tenant.
pub(super) fn state_of(tenant: &Tenant) -> FenceState {
    tenant.fence.as_ref().map_or(FenceState::Serving, tenant::Fence::state)
}

/// Repeats `call` while it fails for a passing reason, for at most [`SETTLE_TIMEOUT`].
async fn settled<T>(call: impl AsyncFn() -> Result<T, ClientError>) -> anyhow::Result<T> {
    let begun = Instant::now();
    loop {
        match call().await.map_err(anyhow::Error::from) {
            Err(error) if is_transient(&error) && begun.elapsed() < SETTLE_TIMEOUT => {}
            outcome => return outcome,
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

impl Fence {
    /// `id` is that of the store's tenant, 0 outside the tenants, and `None` if the caller cannot learn it.
    pub fn new(store: Client, root: Client, id: Option<u64>) -> Self {
        Self { store, root, id: Cell::new(id), allows_alarm: true, held: Cell::default() }
    }

    /// The record of the store, as of now. Outside the tenants it has only the fence. `None` if there is no fence.
    pub async fn read(&self) -> Result<Option<TenantResponse>, ClientError> {
        let Some(id) = self.id.get() else { return Ok(None) };
        match self.root.tenants().fence(FenceRequest { id, ..Default::default() }).await {
            Err(error) if is_unavailable_to_caller(&error) => Ok(None),
            read => read.map(Some),
        }
    }

    /// The fence of the store if it is in `state`.
    pub async fn in_state(&self, state: FenceState) -> Result<Option<tenant::Fence>, ClientError> {
        Ok(self.read().await?.and_then(|read| read.tenant?.fence).filter(|fence| fence.state() == state))
    }

    /// The alarm CORRUPT of the store, if it has one.
    pub async fn alarm(&self) -> Result<Option<AlarmMember>, ClientError> {
        let alarms = self.store.maintenance().alarm_list().await?.alarms;
        Ok(alarms.into_iter().find(|alarm| alarm.alarm() == AlarmType::Corrupt))
    }

    /// Stops the writes of the store. A freeze ends by itself after `hold`. An alarm that was raised before is kept,
    /// and never ended here: it may be that of a complete migration.
    pub async fn stop(&self, destination: &Destination, hold: Duration) -> anyhow::Result<()> {
        let attempt = rand::random_range(1..=u64::MAX);
        if self.id.get().is_some() {
            self.held.set(Some(Held::Freeze { attempt }));
            let (destination_epoch, hold_millis) = (destination.epoch, hold.min(HOLD_MAX).as_millis() as i64);
            let destination = destination.place.clone();
            let fence = tenant::Fence { attempt, destination_epoch, destination, hold_millis, ..Default::default() };
            let Err(error) = self.send(FenceAction::Freeze, fence, |_| {}).await else { return Ok(()) };
            let refusal = server_error(&error);
            if refusal == Some(ServerError::FenceChanged) {
                self.held.set(None);
                ensure!(self.in_state(FenceState::Moved).await?.is_none(), "another command has moved the old store");
                return Err(anyhow::Error::msg(Postponed("another attempt has frozen the old store")));
            }
            if !is_unavailable_to_caller(&error) && refusal != Some(ServerError::FencesNotEverywhere) {
                return Err(error.into());
            }
            self.held.set(None);
            self.id.set(None);
        }
        ensure!(self.allows_alarm, "the old cluster has no fence: all its members must run, in version 0.4.0 or later");
        if self.alarm().await?.is_none() {
            errln!("stopping the writes of the old cluster; daymark alarm disarm would allow them again");
            self.held.set(Some(Held::Alarm));
            self.store.maintenance().alarm_activate(ALARM).await?;
        }
        Ok(())
    }

    /// Makes the stop final, if the store is still at `revision`, and its settings at `version`. After an error that
    /// is [`Postponed`] it is certain that the store was not handed over. With a `part`, only its keys are.
    pub async fn hand_over(&self, revision: i64, version: i64, part: Option<Departure>) -> anyhow::Result<()> {
        let Some(Held::Freeze { attempt }) = self.held.take() else { return Ok(()) };
        let action = if part.is_some() { FenceAction::Split } else { FenceAction::HandOver };
        let Departure { prefix, name: destination, destination_epoch, .. } = part.unwrap_or_default();
        let fence = tenant::Fence { attempt, revision, destination, destination_epoch, ..Default::default() };
        let complete = |request: &mut FenceRequest| (request.version, request.key) = (version, prefix.clone());
        let handed = settled(async || self.send(action, fence.clone(), complete).await);
        let Err(error) = handed.await else { return Ok(()) };
        let why = match error.downcast_ref().and_then(server_error) {
            Some(ServerError::FenceChanged) => "the switch has taken longer than the old store may stay frozen",
            Some(ServerError::TenantVersion) => "the settings of the tenant have just changed",
            Some(ServerError::TenantNotFound) => return Err(error.context("the old tenant was deleted or replaced")),
            _ => {
                return Err(
                    error.context("it is unknown whether the old store was handed over: run this command again")
                );
            }
        };
        self.held.set(Some(Held::Freeze { attempt }));
        Err(anyhow::Error::msg(Postponed(why)))
    }

    /// Undoes [`Fence::stop`], unless that is final.
    pub async fn release(&self) -> anyhow::Result<()> {
        match self.held.take() {
            None => return Ok(()),
            Some(Held::Alarm) => settled(async || self.store.maintenance().alarm_disarm(ALARM).await)
                .await
                .map(drop)
                .context("the old cluster may still refuse writes: run daymark alarm disarm there")?,
            Some(Held::Freeze { attempt }) => {
                // After a failure, the leader does it.
                let _ = self.send(FenceAction::Thaw, tenant::Fence { attempt, ..Default::default() }, |_| {}).await;
            }
        }
        errln!("the old cluster takes writes again");
        Ok(())
    }

    /// Lets a store serve that is arriving, or has moved. If the other side `is_lost`, it continues far above the
    /// revisions that clients may have seen there. Returns its revision.
    pub async fn open(&self, fence: &tenant::Fence, is_lost: bool) -> anyhow::Result<i64> {
        let action = if fence.state() == FenceState::Moved { FenceAction::TakeBack } else { FenceAction::Open };
        Ok(settled(async || self.send(action, fence.clone(), |it| it.other_is_lost = is_lost).await).await?.revision)
    }

    /// Stops the copy of a move for good, unless it has got beyond `revision`. Returns whether it has been stopped.
    pub async fn give_up(&self, revision: i64, original: &Destination) -> anyhow::Result<bool> {
        let (begun, mut is_first) = (Instant::now(), true);
        loop {
            // A run that was killed may have left its freeze, which ends by itself. It may also still be under way.
            let may_pass = std::mem::take(&mut is_first) || self.in_state(FenceState::Frozen).await?.is_some();
            match self.try_to_give_up(revision, original).await {
                Err(error) if may_pass && error.is::<Postponed>() && begun.elapsed() < SETTLE_TIMEOUT => {}
                outcome => return outcome,
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn try_to_give_up(&self, revision: i64, original: &Destination) -> anyhow::Result<bool> {
        let read = self.read().await?.unwrap_or_default();
        match read.tenant.as_ref().map_or(FenceState::Serving, state_of) {
            FenceState::Arriving => {
                let (destination_epoch, destination) = (original.epoch, original.place.clone());
                let fence =
                    tenant::Fence { attempt: rand::random(), destination_epoch, destination, ..Default::default() };
                return settled(async || self.send(FenceAction::HandOver, fence.clone(), |_| {}).await)
                    .await
                    .map(|_| true);
            }
            FenceState::Moved => {
                let to = read.tenant.and_then(|tenant| tenant.fence).unwrap_or_default();
                ensure!(to.destination_epoch == original.epoch, "the new copy has moved on, to {}", to.destination);
                return Ok(read.revision <= revision);
            }
            FenceState::Serving | FenceState::Frozen => {}
        }
        // Not even for a moment, if clients are known to write there.
        if source::header(&self.store).await?.revision > revision {
            return Ok(false);
        }
        let stopped = async {
            self.stop(original, Duration::ZERO).await?;
            let is_unwritten = source::header(&self.store).await?.revision == revision;
            if is_unwritten {
                self.hand_over(revision, 0, None).await?;
            }
            anyhow::Ok(is_unwritten)
        };
        let stopped = stopped.await;
        self.release().await.and(stopped)
    }

    async fn send(
        &self,
        action: FenceAction,
        fence: tenant::Fence,
        more: impl FnOnce(&mut FenceRequest),
    ) -> Result<TenantResponse, ClientError> {
        let id = self.id.get().ok_or(ClientError::Protocol("the store has no fence"))?;
        let mut request = FenceRequest { id, action: action.into(), fence: Some(fence), ..Default::default() };
        more(&mut request);
        self.root.tenants().fence(request).await
    }
}
