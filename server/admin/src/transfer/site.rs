//! [`Site`], the clients of one side of a transfer.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use daymark_api::etcdserverpb::{AlarmMember, AlarmType, ResponseHeader, StatusResponse};
use daymark_client::kv::GetOptions;
use daymark_client::tenant::{
    CreateTenantRequest, FenceAction, FenceRequest, ListTenantsRequest, ListedTenant, Tenant,
};
use daymark_client::{Client, ClientError, Config, KeyRange, Refusal};
use daymark_core::error::Code;
use daymark_diagnostics::health::status_errors::StatusError;
use daymark_state::apply::state::auth::StoredAuth;
use prost::Message;

use super::driver::Reply;
use super::state::{Step, Store};
use super::{Event, POLL_INTERVAL};
use crate::cluster::Connection;
use crate::snapshot::{self, Checksum, EtcdFile, TemporaryFile};
use crate::{Access, Progress, Result, source};

/// The keys of one delete after a split: a few megabytes of Pods, so other writes hardly wait.
const PURGED_KEYS_MAX: i64 = 250;

/// A tenant or a whole cluster, which need not exist yet.
#[derive(Clone)]
pub struct Site {
    /// A client of the store.
    pub store: Client,
    /// A client outside the tenants of its cluster.
    pub root: Client,
    pub in_fleet: bool,
    /// Whether the caller has to be root of its cluster.
    pub needs_root: bool,
    /// Whether it is the source of a shadow, whose Raft log must get no entry.
    pub is_read_only: bool,
    access: Access,
    place: String,
}

/// Whether `error` says that the server lacks the call, or that the caller is not root of the cluster.
pub fn is_unavailable_to_caller(error: &ClientError) -> bool {
    let lacks = [Code::Unimplemented as u8, Code::PermissionDenied as u8];
    matches!(error, ClientError::Refused { code, .. } if lacks.contains(&(*code as u8)))
}

fn connect(access: &Access, in_fleet: bool) -> Result<Client> {
    let config = Config { backoff_max: POLL_INTERVAL, ..access.config.clone() };
    let client = source::connect(config, access.caller())?.as_host().aware_of_remains();
    Ok(if in_fleet { client.aware_of_parts() } else { client })
}

fn corruption(alarms: &[AlarmMember]) -> Option<u64> {
    alarms.iter().find(|alarm| alarm.alarm() == AlarmType::Corrupt).map(|alarm| alarm.member_id)
}

impl Site {
    pub fn new(access: Access, in_fleet: bool) -> Result<Self> {
        let mut place = access.config.endpoints.join(",");
        place.truncate(place.floor_char_boundary(512));
        if let Some(name) = &access.tenant {
            place = format!("the tenant {name} at {place}");
        }
        let store = connect(&access, in_fleet)?;
        let root = connect(&access.outside(), in_fleet)?;
        Ok(Self { store, root, in_fleet, needs_root: in_fleet, is_read_only: false, access, place })
    }

    /// Reaches its members one by one.
    pub fn connection(&self, timeout: Duration) -> Connection {
        Connection::new(if self.needs_root { self.access.outside() } else { self.access.clone() }, timeout)
    }

    /// A client of the store that calls only `endpoint`.
    pub fn store_at(&self, endpoint: &str) -> Result<Client> {
        connect(&self.access.at(&[endpoint.to_owned()]), self.in_fleet)
    }

    /// The name of its tenant. It is empty for a whole cluster.
    pub fn name(&self) -> &str {
        self.access.tenant.as_deref().unwrap_or_default()
    }

    /// A client of the store for each member, because transactions keep their order only on one connection. A member
    /// that responds and has reached `header` comes first.
    pub async fn members(&self, header: &ResponseHeader) -> Result<VecDeque<Client>> {
        let mut endpoints = self.access.config.endpoints.clone();
        let first = source::member_with(&self.store, &endpoints, header).await.ok();
        endpoints.sort_by_key(|endpoint| Some(endpoint) != first.as_ref());
        endpoints.iter().map(|endpoint| self.store_at(endpoint)).collect()
    }

    /// Returns `None` if the tenant does not exist.
    pub async fn observe(&self) -> Result<Option<Store>> {
        let mut store =
            Store { is_tenant: self.access.tenant.is_some(), place: self.place.clone(), ..Store::default() };
        if !store.is_tenant {
            match self.root.tenants().fence(FenceRequest::default()).await {
                Err(error) if is_unavailable_to_caller(&error) => {}
                read => store = Store { tenant: read?.tenant.unwrap_or_default(), has_fence: true, ..store },
            }
            return self.complete(store).await.map(Some);
        }
        // The empty name would list all tenants.
        if self.name().is_empty() {
            return Ok(None);
        }
        let request = ListTenantsRequest { name: self.name().to_owned(), ..Default::default() };
        let named = match self.root.tenants().list_with(request).await {
            // A tenant's own root may move it, but cannot read its record.
            Err(error @ ClientError::Refused { .. })
                if !self.needs_root && !error.is_retryable() && !error.outcome_unknown() =>
            {
                return self.complete(store).await.map(Some);
            }
            listed => listed?.tenants,
        };
        store.is_claimed = named.len() > 1;
        let listed = named.into_iter().min_by_key(|listed| listed.tenant.as_ref().is_none_or(|it| it.filling));
        let Some(ListedTenant { tenant: Some(tenant), usage, .. }) = listed else { return Ok(None) };
        require!(usage.is_some() || tenant.filling, Conflict, "{} has just changed", self.place);
        let usage = usage.unwrap_or_default();
        let alarm = corruption(&usage.alarms);
        Ok(Some(Store {
            tenant,
            has_fence: true,
            cluster_id: usage.cluster_id,
            revision: usage.revision,
            alarm,
            ..store
        }))
    }

    /// Adds what etcd's API tells about `store`.
    async fn complete(&self, store: Store) -> Result<Store> {
        if let Some(revision) = store.moved().map(|fence| fence.revision) {
            // A store that has moved refuses reads, but still answers this call.
            let header = self.store.cluster().member_list(false).await?.header.unwrap_or_default();
            return Ok(Store { cluster_id: header.cluster_id, revision, ..store });
        }
        let header = source::header(&self.store).await?;
        let alarm = corruption(&self.alarms().await?);
        Ok(Store { cluster_id: header.cluster_id, revision: header.revision, alarm, ..store })
    }

    /// The active alarms. etcd lists them through its log, so a read-only site settles for what one member knows.
    pub async fn alarms(&self) -> Result<Vec<AlarmMember>> {
        if !self.is_read_only {
            return Ok(self.store.maintenance().alarm_list().await?.alarms);
        }
        let status = self.store.raw().read("/etcdserverpb.Maintenance/Status", Bytes::new()).await?;
        let alarm = |text: &String| match StatusError::decode(text) {
            StatusError::Alarm { member_id, name } => {
                Some(AlarmMember { member_id, alarm: AlarmType::from_str_name(name)?.into() })
            }
            _ => None,
        };
        Ok(StatusResponse::decode(status)?.errors.iter().filter_map(alarm).collect())
    }

    /// The current entry of the tenant that was observed as `known`. It is empty if that has no readable record.
    pub async fn listed(&self, known: &Tenant) -> Result<ListedTenant> {
        if known.id == 0 {
            return Ok(ListedTenant::default());
        }
        match self.root.tenants().get(self.name()).await? {
            Some(listed) if listed.tenant.as_ref().is_some_and(|tenant| tenant.id == known.id) => Ok(listed),
            _ => fail!(Canceled, "{} was deleted, renamed or replaced", self.place),
        }
    }

    /// Executes a step that concerns only this side, whose state was `seen`.
    pub async fn execute(&self, step: &Step, seen: Result<&Store>, progress: &Progress<Event>) -> Result<Reply> {
        let tenants = self.root.tenants();
        let place = self.place.clone();
        require!(!self.is_read_only, Internal, "a shadow must not change {place}");
        match step {
            Step::Freeze(_, request) | Step::HandOver(_, request) | Step::Open(_, request) | Step::Abandon(request) => {
                return Ok(Reply::Fence(Box::new(tenants.fence(request.clone()).await?)));
            }
            Step::Thaw(_, request) => {
                if tenants.fence(request.clone()).await?.tenant.is_some_and(|tenant| tenant.fence.is_none()) {
                    progress.report(Event::Released { place });
                }
            }
            Step::RaiseAlarm(_) => {
                progress.report(Event::RaisingAlarm { place });
                self.store.maintenance().alarm_activate(source::SWITCH_ALARM).await?;
            }
            Step::DisarmAlarm(_) => {
                self.store.maintenance().alarm_disarm(source::SWITCH_ALARM).await?;
                progress.report(Event::Released { place });
            }
            Step::Claim => {
                let name = self.name().to_owned();
                tenants
                    .create_with(CreateTenantRequest { name, fill: true, replace: true, ..Default::default() })
                    .await?;
            }
            Step::Invalidate => drop(tenants.update(self.name(), |_| {}).await?),
            Step::Delete(_) => {
                progress.report(Event::DeletingCopy { place });
                tenants.delete_exactly(self.name(), seen?.tenant.id).await?;
            }
            Step::DeleteUnfilled => {
                // A late delete could hit the copy after it was completed and opened. A create replaces it only while
                // it is unfilled, and nobody will complete the replacement.
                let Tenant { name, origin, .. } = seen?.tenant.clone();
                let request = CreateTenantRequest { name, origin, fill: true, ..Default::default() };
                let replacement = tenants.create_with(request).await?;
                tenants.delete_exactly(self.name(), replacement.id).await?;
            }
            _ => fail!(Internal, "{step:?} is no step of one store"),
        }
        Ok(Reply::Done)
    }

    /// Deletes the keys of `prefix` in the tenant `id`, from which they were split off.
    pub async fn purge(&self, id: u64, prefix: &str) -> Result<()> {
        let tenants = self.root.tenants();
        let delete = |key: Bytes, range_end: Bytes| {
            tenants.fence(FenceRequest { id, action: FenceAction::Purge.into(), key, range_end, ..Default::default() })
        };
        let (mut start, end) = KeyRange::prefix(format!("{prefix}/")).into_wire();
        loop {
            let options = GetOptions { keys_only: true, limit: PURGED_KEYS_MAX, ..GetOptions::default() };
            let page = self.store.kv().get_with(KeyRange::Between(start.clone(), end.clone()), options).await?;
            let Some(last) = page.kvs.last() else { break };
            let next = Bytes::from([&last.key[..], &[0]].concat());
            delete(std::mem::replace(&mut start, next.clone()), next).await?;
        }
        delete(prefix.to_owned().into(), Bytes::new()).await?;
        Ok(())
    }

    /// The endpoint of a member that has the store's current revision.
    pub async fn current_member(&self) -> Result<String> {
        let Some(Store { cluster_id, revision, .. }) = self.observe().await? else {
            fail!(NotFound, "{} was deleted", self.place);
        };
        let header = ResponseHeader { cluster_id, revision, ..Default::default() };
        source::member_with(&self.store, &self.access.config.endpoints, &header).await
    }

    /// Downloads a current snapshot into a temporary file.
    pub async fn download(&self, progress: &Progress<Event>) -> Result<EtcdFile> {
        let file = TemporaryFile::create(&std::env::temp_dir())?;
        let write = |piece: &[u8], remaining_bytes| {
            progress.report(Event::Downloading { bytes: piece.len() as u64, remaining_bytes });
            file.write(piece)
        };
        snapshot::receive(&self.store, &self.current_member().await?, write).await?;
        Ok(file.open(Checksum::Ignored)?.0)
    }

    /// The ids of its leases, and the names of its bookmarks. `None` for a whole cluster that has moved, which lists
    /// nothing.
    pub async fn leases_and_bookmarks(&self) -> Result<Option<(BTreeSet<i64>, BTreeSet<String>)>> {
        let listed = async {
            let leases = self.store.lease().list().await?.leases.iter().map(|lease| lease.id).collect();
            let bookmarks = match self.store.bookmarks().list().await {
                Err(error) if error.refusal() == Some(Refusal::Unimplemented) => Vec::new(),
                listed => listed?,
            };
            Ok::<_, ClientError>((leases, bookmarks.into_iter().map(|bookmark| bookmark.name).collect()))
        };
        match listed.await {
            Err(error) if error.refusal() == Some(Refusal::Moved) => Ok(None),
            listed => Ok(Some(listed?)),
        }
    }

    /// Reads the users and roles from a snapshot, because no other call shows passwords.
    pub async fn read_auth(&self, progress: &Progress<Event>) -> Result<StoredAuth> {
        let auth = self.store.auth();
        let is_empty = match auth.user_list().await {
            // A whole cluster that has moved lists nothing, but still has a status and snapshots.
            Err(error) if error.refusal() == Some(Refusal::Moved) => auth.status().await?.auth_revision <= 1,
            users => users?.is_empty() && auth.role_list().await?.is_empty(),
        };
        if is_empty {
            return Ok(crate::tenants::no_users());
        }
        Ok(self.download(progress).await?.auth()?)
    }
}
