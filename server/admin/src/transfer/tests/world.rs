//! [`World`]: a fleet directory and three cells in memory. The server's own functions decide every fence request.

use daymark_client::ClientError;
use daymark_client::tenant::{Fence, FenceAction, FenceRequest, FenceState, Tenant, TenantLayout, TenantResponse};
use daymark_core::error::Error as ServerError;
use daymark_proxy::directory::Stored;
use daymark_proxy::records::{Place, Tenant as Record};
use daymark_state::apply::state::fence;
use daymark_state::published::tenancy::{departures, is_part};

use crate::transfer::state::{Address, Store, Transfer};
use crate::{Error, Result};

pub const CELLS: [&str; 3] = ["a", "b", "c"];
pub const HOME: &str = "big";
pub const PART: &str = "big.pods";
pub const PREFIX: &str = "/pods";
/// The names that serve the two groups of keys after a split.
const GROUPS: [&str; 2] = [HOME, PART];
const CLUSTER_ID: u64 = 7_000_000;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Violation {
    TwoWriters,
    /// A store serves without an acknowledged write.
    LostWrite,
    LastCopyDeleted,
    /// A store serves in a cell where no proxy looks for it.
    NoRoute,
    Unsettled,
}

/// One copy of the tenant or of its part.
#[derive(Clone, Debug)]
pub struct Replica {
    pub cell: String,
    pub store: Store,
    /// How many writes it has of each group of keys.
    pub writes: [u32; 2],
}

impl Replica {
    fn serves(&self, group: usize) -> bool {
        let tenant = &self.store.tenant;
        self.store.is_resident()
            && if is_part(tenant) { group == 1 } else { group == 0 || departures(tenant).is_empty() }
    }
}

#[derive(Debug)]
pub struct World {
    pub directory: Option<Stored<Record>>,
    pub replicas: Vec<Replica>,
    pub lost: Option<&'static str>,
    acknowledged: [u32; 2],
    last_id: u64,
}

/// `error` as a client receives it.
fn refusal(error: ServerError) -> Error {
    ClientError::Refused { code: (error.code() as i32).into(), message: error.to_string() }.into()
}

impl World {
    /// The tenant serves in the first cell.
    pub fn new(is_fleet: bool) -> Self {
        let home = Place { cell: CELLS[0].into(), store: CLUSTER_ID, ..Place::default() };
        let directory = is_fleet.then(|| Stored { record: Record { home, ..Record::default() }, revision: 1 });
        let tenant = Tenant { id: 1, epoch: 1, version: 1, name: HOME.into(), ..Tenant::default() };
        let store =
            Store { tenant, is_tenant: true, has_fence: true, cluster_id: CLUSTER_ID, revision: 2, ..Store::default() };
        let replicas = vec![Replica { cell: CELLS[0].into(), store, writes: [1; 2] }];
        Self { directory, replicas, lost: None, acknowledged: [1; 2], last_id: 1 }
    }

    fn reach(&self, cell: &str) -> Result<()> {
        require!(self.lost != Some(cell), Unavailable, "the cell is lost");
        Ok(())
    }

    pub fn named(&self, at: &Address) -> Result<Option<&Replica>> {
        self.reach(&at.cell)?;
        Ok(self.replicas.iter().find(|it| it.cell == at.cell && it.store.tenant.name == at.name))
    }

    pub fn get(&mut self, id: u64) -> Result<&mut Replica> {
        let index = self.replicas.iter().position(|it| it.store.tenant.id == id);
        let index = index.ok_or_else(|| refusal(ServerError::TenantNotFound))?;
        self.reach(&self.replicas[index].cell)?;
        Ok(&mut self.replicas[index])
    }

    pub fn fence(&mut self, request: &FenceRequest) -> Result<TenantResponse> {
        let Store { tenant, revision, .. } = &mut self.get(request.id)?.store;
        fence::check_version(tenant, request).map_err(refusal)?;
        if request.action() != FenceAction::Split {
            tenant.fence = fence::step(tenant.fence.as_ref(), request, *revision, 1).map_err(refusal)?;
        } else if let Some(split) = fence::split(tenant, request, *revision, 1).map_err(refusal)? {
            *tenant = split;
        }
        Ok(TenantResponse { header: None, tenant: Some(tenant.clone()), revision: *revision })
    }

    /// Creates an unfilled copy of `source`, in the place of an earlier unfilled one.
    pub fn create(&mut self, at: &Address, source: &Store) -> Result<u64> {
        match self.named(at)?.map(|it| &it.store.tenant) {
            Some(&Tenant { filling: true, id, .. }) => self.delete(id)?,
            Some(_) => return Err(refusal(ServerError::TenantExists)),
            None => {}
        }
        self.last_id += 1;
        let part = TenantLayout { whole: HOME.into(), prefix: PREFIX.into(), departures: Vec::new() };
        let tenant = Tenant {
            id: self.last_id,
            epoch: self.last_id,
            version: 1,
            name: at.name.clone(),
            filling: true,
            cluster_id: CLUSTER_ID,
            origin: Some(source.as_origin(self.directory.is_some())),
            layout: if at.name == PART { Some(part) } else { source.tenant.layout.clone() },
            ..Tenant::default()
        };
        let store = Store { tenant, revision: 0, is_claimed: false, ..source.clone() };
        self.replicas.push(Replica { cell: at.cell.clone(), store, writes: [0; 2] });
        Ok(self.last_id)
    }

    /// Creates an unfinished replacement. Like any creation, that removes an unfilled copy.
    pub fn claim(&mut self, at: &Address) -> Result<()> {
        match self.named(at)?.map(|it| &it.store.tenant) {
            Some(&Tenant { filling: true, id, .. }) => self.delete(id),
            Some(&Tenant { id, .. }) => self.get(id).map(|it| it.store.is_claimed = true),
            None => Ok(()),
        }
    }

    /// Deletes the arriving copies whose original is gone, as a migration advises when it meets one.
    pub fn delete_orphans(&mut self) {
        let stores: Vec<_> = self.replicas.iter().map(|it| it.store.clone()).collect();
        let has_original = |copy: &Store| stores.iter().any(|original| copy.is_copy_of(original));
        self.replicas.retain(|it| it.store.state() != FenceState::Arriving || has_original(&it.store));
    }

    pub fn finish_filling(&mut self, id: u64) -> Result<()> {
        let tenant = &mut self.get(id)?.store.tenant;
        tenant.filling = false;
        tenant.fence = Some(Fence { state: FenceState::Arriving.into(), ..Fence::default() });
        Ok(())
    }

    /// Gives the arriving copy `id` the revisions of `source` that it lacks.
    pub fn append(&mut self, id: u64, source: &Replica) -> Result<()> {
        let copy = self.get(id)?;
        require!(copy.store.state() == FenceState::Arriving, Canceled, "the copy is not arriving");
        let is_part = is_part(&copy.store.tenant);
        require!(is_part || copy.store.tenant.layout == source.store.tenant.layout, Diverged, "the source was split");
        if copy.store.revision < source.store.revision {
            copy.store.revision = source.store.revision;
            copy.writes = [if is_part { 0 } else { source.writes[0] }, source.writes[1]];
        }
        Ok(())
    }

    pub fn delete(&mut self, id: u64) -> Result<()> {
        self.get(id)?;
        self.replicas.retain(|it| it.store.tenant.id != id);
        Ok(())
    }

    /// A client writes a key of `group` wherever that is accepted.
    pub fn write(&mut self, group: usize) {
        let accepts = |it: &&mut Replica| it.serves(group) && it.store.state() == FenceState::Serving;
        if let Some(replica) = self.replicas.iter_mut().find(accepts).filter(|it| self.lost != Some(it.cell.as_str())) {
            replica.writes[group] += 1;
            replica.store.revision += 1;
            self.acknowledged[group] += 1;
        }
    }

    /// The leaders end all freezes.
    pub fn expire_freezes(&mut self) {
        let frozen = self.replicas.iter().map(|it| &it.store).filter(|it| it.state() == FenceState::Frozen);
        let thaws: Vec<_> =
            frozen.filter_map(|it| Some(it.request(FenceAction::Thaw, it.tenant.fence.clone()?))).collect();
        thaws.iter().for_each(|thaw| drop(self.fence(thaw)));
    }

    /// A proxy carries the receipt of a handover to the copy.
    pub fn carry_receipt(&mut self) -> Option<()> {
        let transfer = Transfer::pending(HOME, &self.directory.as_ref()?.record)?;
        let (epoch, _) = transfer.receipt(&self.named(&transfer.source).ok()??.store)?;
        let copy = self.named(&transfer.target).ok()?.filter(|it| it.store.tenant.epoch == epoch)?;
        self.fence(&copy.store.request(FenceAction::Open, Fence::default())).ok().map(drop)
    }

    /// The invariants. A lost cell keeps its data, so its loss alone violates none.
    pub fn check(&self) -> Result<(), Violation> {
        for (group, name) in GROUPS.into_iter().enumerate() {
            let is_complete = |it: &Replica| it.writes[group] == self.acknowledged[group];
            let is_routed = |it: &Replica| {
                let Some(Stored { record, .. }) = self.directory.as_ref().filter(|_| self.lost.is_none()) else {
                    return true;
                };
                let place = record.place(if is_part(&it.store.tenant) { name } else { HOME });
                place.cell == it.cell || place.next.as_ref() == Some(&it.cell)
            };
            let mut writers = self.replicas.iter().filter(|it| it.serves(group));
            match (writers.next(), writers.next()) {
                (_, Some(_)) => return Err(Violation::TwoWriters),
                (Some(writer), _) if !is_complete(writer) => return Err(Violation::LostWrite),
                (Some(writer), _) if !is_routed(writer) => return Err(Violation::NoRoute),
                (None, _) if !self.replicas.iter().any(is_complete) => return Err(Violation::LastCopyDeleted),
                _ => {}
            }
        }
        Ok(())
    }

    /// Whether no transfer is pending, and all keys are served where the directory says, unless that cell is lost.
    pub fn is_settled(&self) -> bool {
        let record = self.directory.as_ref().map(|stored| &stored.record);
        let is_served = |(group, name)| {
            let cell = record.map(|record| record.place(name).cell.as_str());
            let is_there = |it: &Replica| it.serves(group) && cell.is_none_or(|cell| cell == it.cell);
            (cell.is_some() && cell == self.lost) || self.replicas.iter().any(is_there)
        };
        record.is_none_or(|record| !record.is_changing()) && GROUPS.into_iter().enumerate().all(is_served)
    }
}
