//! Makes the tenants of a cluster match a description. [`plan`] finds and validates all steps without changing
//! anything, so it is also the dry run. [`Plan::execute`] takes the steps, and can be repeated after an interruption.
//! A step fails if what it was planned from has changed.

use std::collections::{BTreeMap, BTreeSet};

use daymark_api::daymark::v1::{TenantResponse, UpdateTenantRequest};
use daymark_client::Client;
use daymark_client::ClientError;
use daymark_client::tenant::{
    CreateTenantRequest, FenceState, ListTenantsRequest, ListedTenant, SharedName, Tenant, TenantSettings,
};
use daymark_core::error::Error as ServerError;
use daymark_core::tenant_settings::{self, with_access_of, with_defaults};
use daymark_proxy::directory::Contents;
use daymark_state::published::tenancy;
use prost::Message;

use super::checks::shared_names;
use crate::{Context, Error, ErrorKind, Progress, Result, server_error};

/// The tenants that a cluster is to have.
#[derive(Debug, Default, PartialEq)]
pub struct Described {
    /// `None` leaves the defaults of the cluster as they are.
    pub defaults: Option<TenantSettings>,
    /// In the order of their creation.
    pub tenants: Vec<DescribedTenant>,
}

/// One wanted tenant. A limit that it does not give is 0.
#[derive(Debug, Default, PartialEq)]
pub struct DescribedTenant {
    pub name: String,
    pub settings: TenantSettings,
    /// Whether it says `suspended`. A description that does not must not end a suspension.
    pub says_suspended: bool,
}

/// What [`plan`] may do.
#[derive(Copy, Clone, Debug, Default)]
#[non_exhaustive]
pub struct Options {
    /// Delete the tenants that are not described, except protected ones, parts, those of Kamaji, and those
    /// that were moved here.
    pub prune: bool,
    /// Create tenants although the cluster's authentication is off.
    pub allow_unprotected: bool,
}

/// One change of the cluster. It is exhaustive, so that a dry run cannot leave out a new kind.
#[derive(Clone, Debug)]
pub enum Step {
    /// The old and the new defaults.
    Defaults(TenantSettings, TenantSettings),
    Delete(Tenant),
    Update(Tenant, TenantSettings),
    Create(String, TenantSettings),
    /// A tenant that is left as it is.
    Leave(String, Reason),
}

/// Why a tenant is left as it is.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Reason {
    Moved,
    Arriving,
    Filling,
    /// It is not described, but cannot be pruned.
    Protected,
    /// It is not described, but a fleet has moved it here, so the description of another cell may have it.
    MovedByFleet,
    /// It is not described, but a move has brought it from another cluster, whose description may have it.
    MovedHere,
    /// It is not described, and pruning is off.
    NotDescribed,
}

/// What planning and execution report.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Event {
    /// Two described tenants have the same client name, which leads to only one of them.
    DuplicateClientName { client_name: String, tenants: [String; 2] },
    /// A tenant already uses all that its new limit allows, so it will refuse some writes.
    LimitReached { tenant: String, setting: &'static str, used: i64, limit: i64 },
    /// The step with this index in [`Plan::steps`] is done.
    Done(usize),
    /// A client name of a changed tenant leads elsewhere.
    Shared { tenant: String, name: SharedName },
}

/// Validated steps.
#[derive(Debug)]
pub struct Plan {
    steps: Vec<Step>,
    options: Options,
}

/// Plans the steps to `described`, and fails if the cluster would refuse one. `root` is a client of the cluster's root.
pub async fn plan(root: &Client, described: &Described, options: Options, progress: &Progress<Event>) -> Result<Plan> {
    // As of a template whose loop is empty, or a file that was cut.
    require!(
        !options.prune || !described.tenants.is_empty(),
        InvalidArgument,
        "no tenant is described, so pruning would delete all"
    );
    check_description(described, progress)?;
    let list = root.tenants().list_with(ListTenantsRequest::default()).await?;
    let present = list.tenants.iter().filter_map(|listed| listed.tenant.clone());
    let steps = steps(described, list.defaults.clone().unwrap_or_default(), present, options.prune);
    let users = BTreeSet::from_iter(root.auth().user_list().await?);
    let creates = steps.iter().any(|step| matches!(step, Step::Create(..)));
    let may_create = !creates || options.allow_unprotected || allows_tenants(root).await?;
    let by_id =
        BTreeMap::from_iter(list.tenants.iter().filter_map(|listed| Some((listed.tenant.as_ref()?.id, listed))));
    for step in &steps {
        if let Some((name, refusal)) = step.refusal(&users, may_create) {
            let refused = ClientError::Refused { code: (refusal.code() as i32).into(), message: refusal.to_string() };
            return Err(refused).with_context(|| format!("nothing was changed, because of the tenant {name}"));
        }
        if let Step::Update(tenant, new) = step {
            limits_reached(by_id[&tenant.id], new).for_each(|event| progress.report(event));
        }
    }
    Ok(Plan { steps, options })
}

/// Asks with a request that has no name, and thus creates nothing.
async fn allows_tenants(root: &Client) -> Result<bool> {
    match root.tenants().create_with(CreateTenantRequest::default()).await {
        Err(error @ ClientError::Refused { .. }) => Ok(server_error(&error) != Some(ServerError::TenantsUnprotected)),
        other => Ok(other.map(|_| true)?),
    }
}

fn check_description(described: &Described, progress: &Progress<Event>) -> Result<()> {
    let mut names = BTreeSet::new();
    let mut holders = BTreeMap::new();
    for DescribedTenant { name, settings, .. } in &described.tenants {
        require!(tenant_settings::is_name(name), InvalidArgument, "{name:?}: {}", tenant_settings::NAME_RULE);
        require!(names.insert(name), InvalidArgument, "the tenant {name} is described twice");
        tenant_settings::check(&mut settings.clone())
            .map_err(|rule| Error::new(ErrorKind::InvalidArgument, rule).context(name))?;
        for client in &settings.client_names {
            if let Some(other) = holders.insert(client, name) {
                let tenants = [other.clone(), name.clone()];
                progress.report(Event::DuplicateClientName { client_name: client.clone(), tenants });
            }
        }
    }
    Ok(())
}

/// An [`Event::LimitReached`] for each limit that the `new` settings change to no more than `listed` uses.
pub fn limits_reached(listed: &ListedTenant, new: &TenantSettings) -> impl Iterator<Item = Event> + use<> {
    let Tenant { name, settings, .. } = listed.tenant.clone().unwrap_or_default();
    let old = settings.unwrap_or_default();
    let usage = listed.usage.clone().unwrap_or_default();
    let limits = [
        ("quota_bytes", usage.bytes, old.quota_bytes, new.quota_bytes),
        ("max_leases", usage.leases, old.max_leases, new.max_leases),
    ];
    let reached = limits.into_iter().filter(|(_, used, old, new)| old != new && (1..=*used).contains(new));
    reached.map(move |(setting, used, _, limit)| Event::LimitReached { tenant: name.clone(), setting, used, limit })
}

impl Plan {
    /// If the cluster is the `cell` of a fleet: leaves the tenants alone that have come from another cell or gone to one.
    /// After a restore, only the `directory` knows that.
    pub fn respect_fleet(&mut self, directory: &Contents, cell: &str) {
        let home = |name: &String| directory.tenants.get(name).map(|known| &known.record.home);
        for step in &mut self.steps {
            *step = match &*step {
                Step::Delete(Tenant { name, .. })
                    if home(name).is_some_and(|it| it.cell == cell && !it.stays.is_empty()) =>
                {
                    Step::Leave(name.clone(), Reason::MovedByFleet)
                }
                Step::Create(name, _)
                    if home(name).is_some_and(|it| {
                        !["", cell].contains(&&*it.cell) && it.stays.iter().any(|stay| stay.cell == cell)
                    }) =>
                {
                    Step::Leave(name.clone(), Reason::Moved)
                }
                _ => continue,
            };
        }
    }

    /// The steps in order. Deletes come last, so that a step that fails costs no tenant its data.
    pub fn steps(&self) -> &[Step] {
        &self.steps
    }

    /// Takes the steps, up to the first one that fails.
    pub async fn execute(&self, root: &Client, progress: &Progress<Event>) -> Result<()> {
        let mut leaving = BTreeMap::<_, Vec<_>>::new();
        for (index, step) in self.steps.iter().enumerate() {
            let (Step::Update(tenant, _) | Step::Delete(tenant)) = step else { continue };
            for client in step.old_names().iter().filter(|client| !step.new_names().contains(client)) {
                leaving.entry(client).or_default().push((index, tenant));
            }
        }
        let mut writer = ConditionalWriter { root, updated: BTreeMap::new() };
        let mut changed = Vec::new();
        for (index, step) in self.steps.iter().enumerate() {
            let mut released = Vec::new();
            // A client name leads to its next tenant only if it has left the earlier one first.
            let taken = async {
                for client in step.new_names() {
                    for (later, holder) in leaving.remove(client).unwrap_or_default() {
                        if later > index {
                            writer.update(holder, |old| old.client_names.retain(|name| name != client)).await?;
                            released.push((holder, client));
                        }
                    }
                }
                self.take(&mut writer, step).await
            };
            match taken.await {
                Ok(tenant) => changed.extend(tenant),
                Err(mut error) => {
                    for (holder, client) in released {
                        if writer.update(holder, |old| old.client_names.push(client.clone())).await.is_err() {
                            error =
                                error.context(format!("{} has already lost the client name {client:?}", holder.name));
                        }
                    }
                    return Err(error);
                }
            }
            progress.report(Event::Done(index));
        }
        for tenant in changed {
            for name in shared_names(root, &tenant).await? {
                progress.report(Event::Shared { tenant: tenant.name.clone(), name });
            }
        }
        Ok(())
    }

    /// Returns the tenant that `step` has created or updated.
    async fn take(&self, writer: &mut ConditionalWriter<'_>, step: &Step) -> Result<Option<Tenant>> {
        let tenants = writer.root.tenants();
        let tenant = match step {
            Step::Defaults(old, new) => return writer.set_defaults(old, new).await.map(|()| None),
            Step::Delete(tenant) => return writer.delete(tenant).await.map(|()| None),
            Step::Leave(..) => return Ok(None),
            Step::Update(tenant, new) => writer.update(tenant, |old| old.clone_from(new)).await?,
            Step::Create(name, new) => {
                let request = CreateTenantRequest {
                    name: name.clone(),
                    settings: Some(new.clone()),
                    allow_unprotected: self.options.allow_unprotected,
                    ..Default::default()
                };
                tenants.create_with(request).await?
            }
        };
        Ok(Some(tenant))
    }
}

/// Changes only what is still as the plan has seen it. The cluster compares the version for an update, and the id for
/// a delete. Everything else is read again just before the call.
struct ConditionalWriter<'a> {
    root: &'a Client,
    /// The records that this run has written, by id.
    updated: BTreeMap<u64, Tenant>,
}

impl ConditionalWriter<'_> {
    fn expected<'a>(&'a self, planned: &'a Tenant) -> &'a Tenant {
        self.updated.get(&planned.id).unwrap_or(planned)
    }

    async fn current(&self, planned: &Tenant) -> Result<Tenant> {
        let found = self.root.tenants().get(&planned.name).await?.and_then(|listed| listed.tenant);
        found.filter(|it| it.id == planned.id).ok_or_else(|| outdated(planned))
    }

    async fn update(&mut self, planned: &Tenant, change: impl FnOnce(&mut TenantSettings)) -> Result<Tenant> {
        let mut settings = tenancy::settings(self.expected(planned)).clone();
        change(&mut settings);
        let mut current = self.current(planned).await?;
        // Another run with the same description may have taken this step.
        if *tenancy::settings(&current) != settings {
            if current != *self.expected(planned) {
                return Err(outdated(planned));
            }
            let Tenant { name, version, .. } = current;
            let request = UpdateTenantRequest { name, version, settings: Some(settings), ..Default::default() };
            current = match self.root.raw().write("/daymark.v1.Tenants/Update", request.encode_to_vec().into()).await {
                Err(error) if server_error(&error) == Some(ServerError::TenantVersion) => {
                    return Err(outdated(planned));
                }
                response => TenantResponse::decode(response?)?.tenant.ok_or(ClientError::Protocol("no tenant"))?,
            };
        }
        self.updated.insert(planned.id, current.clone());
        Ok(current)
    }

    async fn delete(&self, planned: &Tenant) -> Result<()> {
        if self.current(planned).await? != *self.expected(planned) {
            return Err(outdated(planned));
        }
        Ok(self.root.tenants().delete_exactly(&planned.name, planned.id).await.map(drop)?)
    }

    async fn set_defaults(&self, old: &TenantSettings, new: &TenantSettings) -> Result<()> {
        let list = self.root.tenants().list_with(ListTenantsRequest { limit: 1, ..Default::default() }).await?;
        let current = list.defaults.unwrap_or_default();
        require!([old, new].contains(&&current), Conflict, "somebody else has changed the defaults meanwhile");
        Ok(self.root.tenants().set_defaults(new.clone()).await?)
    }
}

fn outdated(planned: &Tenant) -> Error {
    Error::new(ErrorKind::Conflict, format!("somebody else has changed the tenant {} meanwhile", planned.name))
}

impl Step {
    fn old_names(&self) -> &[String] {
        if let Self::Update(old, _) | Self::Delete(old) = self { &tenancy::settings(old).client_names } else { &[] }
    }

    fn new_names(&self) -> &[String] {
        if let Self::Update(_, new) | Self::Create(_, new) = self { &new.client_names } else { &[] }
    }

    /// The tenant and the error with which a cluster with these `users` would refuse this step.
    fn refusal(&self, users: &BTreeSet<String>, may_create: bool) -> Option<(&str, ServerError)> {
        let gains_user = self.new_names().iter().any(|name| users.contains(name) && !self.old_names().contains(name));
        let changes_access = |old: &TenantSettings, new| with_access_of(old, new) != *old;
        Some(match self {
            Self::Create(name, _) if !may_create => (name.as_str(), ServerError::TenantsUnprotected),
            Self::Create(name, _) | Self::Update(Tenant { name, .. }, _) if gains_user => {
                (name.as_str(), ServerError::ClientNameIsUser)
            }
            Self::Delete(old) if tenancy::is_split(old) => (old.name.as_str(), ServerError::TenantSplit),
            Self::Update(old, new) if tenancy::is_split(old) && changes_access(tenancy::settings(old), new) => {
                (old.name.as_str(), ServerError::TenantSplit)
            }
            _ => return None,
        })
    }
}

/// The steps from the `present` tenants and the cluster's `defaults` to those that are `described`.
fn steps(
    described: &Described,
    defaults: TenantSettings,
    present: impl Iterator<Item = Tenant>,
    prunes: bool,
) -> Vec<Step> {
    // Of two tenants with one name, the one that serves comes first.
    let mut present: BTreeMap<_, _> =
        Vec::from_iter(present).into_iter().rev().map(|it| (it.name.clone(), it)).collect();
    let new_defaults = described.defaults.clone().unwrap_or_else(|| defaults.clone());
    let mut steps = Vec::from_iter((new_defaults != defaults).then(|| Step::Defaults(defaults, new_defaults.clone())));
    let in_transit = |tenant: &Tenant| match tenant.fence.as_ref().map(|fence| fence.state()) {
        Some(FenceState::Moved) => Some(Reason::Moved),
        Some(FenceState::Arriving) => Some(Reason::Arriving),
        _ => tenant.filling.then_some(Reason::Filling),
    };
    for wanted in &described.tenants {
        let mut settings = with_defaults(&wanted.settings, &new_defaults);
        let Some(tenant) = present.remove(&wanted.name) else {
            steps.push(Step::Create(wanted.name.clone(), settings));
            continue;
        };
        let old = tenancy::settings(&tenant).clone();
        settings.suspended = if wanted.says_suspended { settings.suspended } else { old.suspended };
        // Kamaji binds its own user, and relies on the compaction that the tenant was made with.
        if tenant.kamaji {
            settings.client_names.clone_from(&old.client_names);
            if (settings.keep_seconds, settings.keep_revisions) == (0, 0) {
                (settings.keep_seconds, settings.keep_revisions) = (old.keep_seconds, old.keep_revisions);
            }
        }
        // Their order means nothing.
        let has_all =
            |one: &TenantSettings, of: &TenantSettings| of.client_names.iter().all(|it| one.client_names.contains(it));
        if has_all(&old, &settings) && has_all(&settings, &old) {
            settings.client_names.clone_from(&old.client_names);
        }
        match in_transit(&tenant) {
            Some(why) => steps.push(Step::Leave(tenant.name, why)),
            None if settings != old => steps.push(Step::Update(tenant, settings)),
            None => {}
        }
    }
    // Kamaji owns its tenants, and a part belongs to its home.
    for tenant in present.into_values().filter(|tenant| !tenant.kamaji && !tenancy::is_part(tenant)) {
        let protected = tenancy::settings(&tenant).protected.then_some(Reason::Protected);
        let moved = tenant.origin.as_ref().map(|it| if it.in_fleet { Reason::MovedByFleet } else { Reason::MovedHere });
        match (!prunes).then_some(Reason::NotDescribed).or(in_transit(&tenant)).or(protected).or(moved) {
            Some(why) => steps.push(Step::Leave(tenant.name, why)),
            None => steps.push(Step::Delete(tenant)),
        }
    }
    steps
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pruning_spares_a_tenant_that_the_fleet_has_moved_here() {
        let mut moved = Tenant { name: "blue".into(), settings: Some(TenantSettings::default()), ..Default::default() };
        moved.origin.get_or_insert_default().in_fleet = true;
        let described = Described { defaults: None, tenants: Vec::new() };
        let steps = steps(&described, TenantSettings::default(), [moved].into_iter(), true);
        assert!(matches!(steps[..], [Step::Leave(_, Reason::MovedByFleet)]), "{steps:?}");
    }

    #[test]
    fn a_tenant_of_kamaji_keeps_its_user_and_its_compaction() {
        let own = TenantSettings { client_names: vec!["user".into()], keep_seconds: 300, ..Default::default() };
        let own = with_defaults(&own, &TenantSettings::default());
        let present = Tenant { name: "plane".into(), kamaji: true, settings: Some(own.clone()), ..Default::default() };
        let settings = TenantSettings { weight: 2, ..Default::default() };
        let tenants = vec![DescribedTenant { name: "plane".into(), settings, says_suspended: false }];
        let steps = steps(&Described { defaults: None, tenants }, Default::default(), [present].into_iter(), false);
        let [Step::Update(_, new)] = &steps[..] else { panic!("{steps:?}") };
        assert_eq!(*new, TenantSettings { weight: 2, ..own });
    }
}
