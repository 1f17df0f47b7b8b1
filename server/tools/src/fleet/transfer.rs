//! Moves a tenant or a part to another cell, and splits a part off a tenant. Both are a migration between two cells; a
//! split copies and hands over only some keys. A tenant has one such *transfer* at a time.
//!
//! ```text
//! directory   intent ------------------------------> result ------------> done
//! source              serves ... frozen, HANDED OVER          deleted, or purged
//! target              filled, follows             opened
//! ```
//!
//! The intent is written first, so a proxy that is refused by the source knows where to try next. The hand-over in the
//! source's log alone decides, and nothing is deleted before a linearizable read of the source has shown how it went.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use daymark_client::kv::GetOptions;
use daymark_client::tenant::{self, Fence, FenceAction, FenceRequest, FenceState, ListTenantsRequest, TenantSettings};
use daymark_client::{Client, ClientError, KeyRange};
use daymark_core::error::Error as ServerError;
use daymark_core::{parts, tenant_settings};
use daymark_proxy::directory::Directory;
use daymark_proxy::records::{Part, Place, Stage, Tenant};
use daymark_state::published::tenancy::{departures, fence_state};
use futures_util::FutureExt;

use super::{Cell, Fleet};
use crate::client_flags::{TargetFlags, server_error};
use crate::migrate::{self, Consent, MigrateArgs, NewPart, NewTenant, delete_if_there};

/// Nobody compacts a part by revision, because Kubernetes knows only those of the home. This is its own interval.
const PART_HISTORY_SECS: i64 = 300;
/// A part exists because it is busy.
const PART_WEIGHT: i64 = 16;
/// The keys of one delete after a split: a few megabytes of Pods, so other writes hardly wait.
const PURGED_KEYS_MAX: i64 = 250;
/// The destination in the fence of a copy that was given up.
const GIVEN_UP: &str = "nowhere: the transfer was given up";
const CANCELED: &str = "`daymark fleet settle` or a drain has taken this transfer back";

/// A move or a split that the directory has the intent of.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Transfer {
    /// The name of the tenant that gives keys, and its place.
    source: (String, Place),
    /// The name of the copy, and its cell.
    target: (String, String),
    /// For a split.
    prefix: Option<String>,
}

/// How a transfer has ended.
#[derive(Copy, Clone, Debug, PartialEq)]
pub enum Outcome {
    /// This command has made the switch. Writes have waited this long.
    Switched(Duration),
    /// An earlier command had made it.
    Completed,
    /// The source serves as before.
    GivenUp,
    /// There was nothing to do.
    Unneeded,
}

impl Transfer {
    fn pending(whole: &str, record: &Tenant) -> Option<Self> {
        if let Some(Part { name, prefix, place, .. }) = record.parts.iter().find(|part| part.stage == Stage::Splitting)
        {
            let (source, target) = ((whole.to_owned(), record.home.clone()), (name.clone(), place.cell.clone()));
            return Some(Self { source, target, prefix: Some(prefix.clone()) });
        }
        record.places(whole).find_map(|(name, place)| {
            let target = (name.to_owned(), place.next.clone()?);
            Some(Self { source: (name.to_owned(), place.clone()), target, prefix: None })
        })
    }

    /// Fails unless the directory still has this intent.
    async fn check_wanted(&self, directory: &Directory, whole: &str) -> anyhow::Result<()> {
        let record = directory.tenant(whole).await?.map(|found| found.record).unwrap_or_default();
        ensure!(!record.canceled && Self::pending(whole, &record).as_ref() == Some(self), "{CANCELED}");
        Ok(())
    }

    /// Whether the record of the source says that it has handed over.
    fn has_switched(&self, source: &tenant::Tenant) -> bool {
        self.switched_at(source).is_some()
    }

    /// The time of that hand-over. Restores go by it, and the command may learn of it days later.
    fn switched_at(&self, source: &tenant::Tenant) -> Option<i64> {
        match self.prefix {
            Some(_) => departures(source).iter().find(|it| it.name == self.target.0).map(|it| it.unix_seconds),
            None => source.fence.as_ref().filter(|it| it.state() == FenceState::Moved).map(|it| it.unix_seconds),
        }
    }

    /// Writes into `record` that the switch was made at the time `unix_secs`.
    fn record_switch(&self, record: &mut Tenant, unix_secs: i64) {
        let ((_, from), (name, to)) = (&self.source, &self.target);
        let Some(prefix) = &self.prefix else {
            let place = record.place_mut(name);
            if place.cell == from.cell {
                place.go_to(to, unix_secs);
                place.left = Some(from.cell.clone());
            }
            return;
        };
        if record.part(name).is_none_or(|part| part.stage == Stage::Splitting) {
            record.parts.retain(|part| part.name != *name);
            let place = Place { cell: to.clone(), store: from.store, ..Place::default() };
            record.parts.push(Part {
                name: name.clone(),
                prefix: prefix.clone(),
                stage: Stage::Purging,
                since: unix_secs,
                place,
            });
        }
    }
}

/// The settings with which a part of a tenant with these begins.
pub(super) fn part_settings(whole: TenantSettings) -> TenantSettings {
    TenantSettings { weight: PART_WEIGHT, keep_seconds: PART_HISTORY_SECS, keep_revisions: 0, ..whole }
}

/// Fails if a transfer of the tenant `whole` is under way.
pub fn check_settled(whole: &str, record: &Tenant) -> anyhow::Result<()> {
    let Some(Transfer { target: (name, cell), prefix, .. }) = Transfer::pending(whole, record) else { return Ok(()) };
    let what = if prefix.is_some() { "split" } else { "move" };
    bail!(
        "the {what} of {name} to {cell} is not complete: wait for its command, repeat it, or run `daymark fleet settle {whole}`"
    )
}

impl Fleet {
    /// Moves the tenant or part `name` to the cell `to`. With `force`, also if clients reach it without a proxy.
    pub async fn move_to(&self, name: &str, to: &str, force: bool) -> anyhow::Result<Outcome> {
        let (whole, record) = self.find(name).await?;
        let is_done = |record: &Tenant| record.place(name).cell == to && record.place(name).next.is_none();
        if is_done(&record) && record.part(name).is_none_or(|part| part.stage != Stage::Splitting) {
            return self.clean_up(&whole).await.map(|()| Outcome::Unneeded);
        }
        let intend = |record: &mut Tenant| {
            ensure!(record.place(name).store != 0, "{name} is still being created: repeat that command");
            ensure!(!is_done(record), "another command has just moved {name}");
            record.place_mut(name).next = Some(to.to_owned());
            Ok(())
        };
        self.transfer(&whole, (name, to), force, &intend).await
    }

    /// Gives the keys of `prefix` to a new part `name` of the tenant `whole`, in the cell `to`. All keys of Kubernetes
    /// begin with `root`. With `force`, also if there are no such keys, if leases would expire, or if clients reach the
    /// tenant without a proxy.
    pub async fn split(
        &self,
        whole: &str,
        (name, prefix): (&str, &str),
        root: &str,
        to: &str,
        force: bool,
    ) -> anyhow::Result<Outcome> {
        ensure!(tenant_settings::is_name(name), "the part would be called {name}, but {}", tenant_settings::NAME_RULE);
        let (found, record) = self.find(whole).await?;
        ensure!(found == whole, "{whole} is a part of {found}, and only whole resources can be split off");
        let contains = |outer: &str, inner: &str| parts::has_key(outer.as_bytes(), inner.as_bytes());
        match record
            .parts
            .iter()
            .find(|part| part.name == name || contains(&part.prefix, prefix) || contains(prefix, &part.prefix))
        {
            Some(part) if part.prefix != prefix => bail!("the part {} has {}", part.name, part.prefix),
            Some(part) if part.stage != Stage::Splitting => {
                let (part, cell) = (&part.name, &part.place.cell);
                ensure!(
                    cell == to,
                    "{part} is a part already, in {cell}: `daymark fleet move {part} --to {to}` moves it"
                );
                return self.clean_up(whole).await.map(|()| Outcome::Unneeded);
            }
            Some(_) => {}
            None => {
                let home = self.cell(&record.home.cell).await?.root.in_tenant(whole)?.as_host();
                migrate::check_splittable(&home).await?;
                if let Some(key) = foreign_leased_key(&home, root).await?.filter(|_| !force) {
                    bail!(
                        "the key {key:?} has a lease and is none of Kubernetes. A split tenant renews no leases, so the \
                         key would expire: move its client to another tenant, or give --force"
                    );
                }
                let options = GetOptions { keys_only: true, limit: 1, ..GetOptions::default() };
                let has_keys =
                    !home.kv().get_with(KeyRange::prefix(format!("{prefix}/")), options).await?.kvs.is_empty();
                ensure!(
                    has_keys || force,
                    "{whole} has no keys below {prefix}/, and a split cannot be undone: check the name and --etcd-prefix, or \
                     give --force"
                );
            }
        }
        let intend = |record: &mut Tenant| {
            ensure!(record.part(name).is_none(), "another command has just split {name} off");
            let place = Place { cell: to.to_owned(), store: record.home.store, ..Place::default() };
            record.parts.push(Part {
                name: name.into(),
                prefix: prefix.into(),
                stage: Stage::Splitting,
                since: 0,
                place,
            });
            Ok(())
        };
        self.transfer(whole, (name, to), force, &intend).await
    }

    /// Ends what a command has left of the tenant or part `name`: completes a transfer whose switch was made, gives up
    /// any other, and deletes old copies.
    pub async fn settle(&self, name: &str) -> anyhow::Result<Outcome> {
        let (whole, _) = self.find(name).await?;
        let (outcome, _) = self.abandon(&whole, None).await?;
        self.clean_up(&whole).await.map(|()| outcome)
    }

    /// Runs the transfer to `target`, a name and a cell, whose intent `intend` writes. It continues an earlier run.
    async fn transfer(
        &self,
        whole: &str,
        target: (&str, &str),
        force: bool,
        intend: &dyn Fn(&mut Tenant) -> anyhow::Result<()>,
    ) -> anyhow::Result<Outcome> {
        let is_own = |transfer: &Transfer| (transfer.target.0.as_str(), transfer.target.1.as_str()) == target;
        let mut outcome = Outcome::GivenUp;
        let earlier = Transfer::pending(whole, &self.find(whole).await?.1).filter(is_own);
        if let Some(earlier) = &earlier {
            errln!("continuing the transfer of {} to {}", target.0, target.1);
            outcome = match self.run(whole, earlier).await {
                Ok(outcome) => outcome,
                // The source may have compacted what the earlier copy lacks.
                Err(error) => {
                    errln!("cannot continue: {error:#}");
                    self.abandon(whole, None).await?.0
                }
            };
        }
        if outcome == Outcome::GivenUp {
            self.clean_up(whole).await?;
            let begin = |record: &mut Tenant| {
                record.canceled = false;
                check_settled(whole, record).and_then(|()| intend(record))
            };
            let intended = async {
                let record = self.find(whole).await?.1;
                check_settled(whole, &record)?;
                self.check_ends(whole, &record, target, force).await?;
                self.edit(whole, begin).await
            };
            let record = match intended.await {
                Ok(record) => record,
                Err(error) => {
                    // The intent of a killed run may arrive after this one has begun.
                    let pending = Transfer::pending(whole, &self.find(whole).await?.1);
                    let is_late = earlier.is_none() && pending.as_ref().is_some_and(is_own);
                    return if is_late {
                        Box::pin(self.transfer(whole, target, force, intend)).await
                    } else {
                        Err(error)
                    };
                }
            };
            let transfer = Transfer::pending(whole, &record).context("the directory has lost the intent")?;
            outcome = match self.run(whole, &transfer).await {
                Ok(outcome) => outcome,
                Err(error) => match self.abandon(whole, None).await {
                    Ok((Outcome::Completed, _)) => Outcome::Completed,
                    Ok((Outcome::Unneeded, _)) => {
                        // The copy may be younger than that command. Under an intent it can be deleted safely.
                        let canceled = |record: &mut Tenant| begin(record).map(|()| record.canceled = true);
                        if self.edit(whole, canceled).await.is_ok() {
                            self.abandon(whole, None).await?;
                        }
                        return Err(
                            error.context("another command has ended this transfer; see `daymark fleet status`")
                        );
                    }
                    Ok(_) => return Err(error.context("nothing has changed")),
                    Err(_) => {
                        return Err(
                            error.context(format!("repeat this command, or run `daymark fleet settle {whole}`"))
                        );
                    }
                },
            };
        }
        self.clean_up(whole).await.context("the switch is made, but the old copy is left: repeat this command")?;
        Ok(outcome)
    }

    /// Fails if a transfer to `target` must not begin.
    async fn check_ends(
        &self,
        whole: &str,
        record: &Tenant,
        (name, to): (&str, &str),
        force: bool,
    ) -> anyhow::Result<()> {
        self.cell(to).await?.check_members().await.with_context(|| format!("the cell {to}"))?;
        let is_closed = self.directory.cell(to).await?.is_some_and(|cell| cell.record.closed);
        ensure!(!is_closed, "the cell {to} is drained: `daymark fleet undrain {to}` opens it");
        let (name, place) = (if record.part(name).is_some() { name } else { whole }, record.place(name));
        let cell = self.cell(&place.cell).await?;
        cell.expect(name, place).await?;
        if let Err(error) = crate::source::header(&cell.root.in_tenant(name)?.as_host()).await {
            let is_locked = server_error(&error) == Some(ServerError::UserNameEmpty);
            ensure!(
                !is_locked,
                "{name} has users, so only root of its cell can read it: enable authentication in the cells"
            );
            return Err(error).with_context(|| format!("the cell {}", cell.name));
        }
        let request = ListTenantsRequest { name: name.to_owned(), all_members: true, ..Default::default() };
        let listed = cell.root.tenants().list_with(request).await?.tenants;
        let connections: i64 = listed.iter().filter_map(|listed| listed.usage.as_ref()).map(|it| it.connections).sum();
        ensure!(
            connections == 0 || force,
            "{name} has clients that reach {} without a proxy and would lose their keys (connections: {connections}): \
             lead them to a proxy, or give --force",
            cell.name
        );
        Ok(())
    }

    /// Copies, follows and switches, and writes the result into the directory.
    async fn run(&self, whole: &str, transfer: &Transfer) -> anyhow::Result<Outcome> {
        let ((source, place), (target, to)) = (&transfer.source, &transfer.target);
        let (old, new) = (self.cell(&place.cell).await?, self.cell(to).await?);
        if transfer.has_switched(&old.expect(source, place).await?) {
            return self.abandon(whole, None).await.map(|(outcome, _)| outcome);
        }
        transfer.check_wanted(&self.directory, whole).await?;
        let allow_unprotected = new.allow_unprotected;
        let (from, to) = (old.flags.with_tenant(Some(source)), TargetFlags::new(new.endpoints, target));
        let part = transfer.prefix.clone().map(|prefix| NewPart { whole: whole.to_owned(), prefix: prefix.into() });
        let intent = (self.directory.client.clone(), whole.to_owned(), transfer.clone());
        let pause = tokio::task::spawn_blocking(move || {
            let settings = |original| if part.is_some() { part_settings(original) } else { original };
            let consent = move || {
                let (client, whole, transfer) = intent.clone();
                async move { transfer.check_wanted(&Directory { client }, &whole).await }.boxed_local()
            };
            let (in_fleet, part) = (Some(&consent as &Consent), part.as_ref());
            let new = NewTenant { settings: &settings, allow_unprotected, exists: false, in_fleet, part };
            MigrateArgs::switch_in_fleet(from, to, new)
        });
        let outcome = pause.await??.map_or(Outcome::Completed, Outcome::Switched);
        let unix_secs =
            transfer.switched_at(&old.expect(source, place).await?).context("the source has not handed over")?;
        let switch = |record: &mut Tenant| {
            transfer.record_switch(record, unix_secs);
            record.canceled &= record.is_changing();
            Ok(())
        };
        self.edit(whole, switch).await.map(|_| outcome)
    }

    /// Ends the transfer of the tenant `whole` without copying further: completes it if the source has handed over, and
    /// otherwise makes sure that it never will. The command that runs it may still be alive. Nothing is asked of the
    /// cell `lost`. Returns the record then.
    pub(super) async fn abandon(&self, whole: &str, lost: Option<&str>) -> anyhow::Result<(Outcome, Tenant)> {
        let is_concerned = |it: &Transfer| lost.is_none_or(|lost| it.source.1.cell == lost || it.target.1 == lost);
        let concerned = |record: &Tenant| Transfer::pending(whole, record).filter(is_concerned);
        let cancel = |record: &mut Tenant| {
            record.canceled |= concerned(record).is_some();
            Ok(())
        };
        let record = self.edit(whole, cancel).await?;
        let Some(transfer) = concerned(&record) else { return Ok((Outcome::Unneeded, record)) };
        let ((name, place), (target, to)) = (&transfer.source, &transfer.target);
        let new = if lost == Some(to) { None } else { Some(self.cell(to).await?) };
        let copies = async || match &new {
            Some(cell) => cell.copies(target, place.store).await,
            None => Ok(Vec::new()),
        };
        let switched_at;
        if lost == Some(&place.cell) {
            // The source cannot say any more. A copy that was opened can, and the switch was soon after its creation.
            switched_at =
                copies().await?.iter().find(|copy| super::is_resident(copy)).map(|it| it.created_unix_seconds);
        } else {
            let old = self.cell(&place.cell).await?;
            let mut source = old.expect(name, place).await?;
            if !transfer.has_switched(&source) {
                // A hand-over names the version of the source, and its command looks at the directory and the copy after
                // it has read that. So it either fails on the version, or finds itself canceled.
                for (cell, copy) in
                    new.iter().zip(copies().await?.iter().find(|it| fence_state(it) == FenceState::Arriving))
                {
                    let fence = Fence { attempt: 1, destination: GIVEN_UP.into(), ..Fence::default() };
                    cell.step(copy, FenceAction::HandOver, fence).await?;
                }
                old.root.tenants().update(name, |_| {}).await?;
                source = old.expect(name, place).await?;
            }
            switched_at = transfer.switched_at(&source);
            if let Some(freeze) = source.fence.clone().filter(|_| switched_at.is_none()) {
                old.step(&source, FenceAction::Thaw, freeze).await?;
            }
        }
        for (cell, copy) in new.iter().cycle().zip(copies().await?) {
            let fence = copy.fence.clone().unwrap_or_default();
            match (switched_at, fence.state()) {
                (Some(_), FenceState::Arriving) => cell.step(&copy, FenceAction::Open, fence).await?,
                (Some(_), FenceState::Moved) if fence.destination == GIVEN_UP => {
                    cell.step(&copy, FenceAction::TakeBack, fence).await?;
                }
                (Some(_), _) => {}
                // With the source, it may be the only copy that is left.
                (None, _) if lost.is_some() && !copy.filling => errln!(
                    "note: {to} has a copy of {target}; `daymark tenant adopt {target} --cell {to}` lets it serve"
                ),
                // Its command has got further since the first look.
                (None, FenceState::Arriving) => return Box::pin(self.abandon(whole, lost)).await,
                (None, _) if super::is_resident(&copy) => {
                    let source = self.cell(&place.cell).await?.expect(name, place).await?;
                    ensure!(
                        transfer.has_switched(&source),
                        "both {} and {to} serve {target}: compare them",
                        place.cell
                    );
                    return Box::pin(self.abandon(whole, lost)).await;
                }
                (None, _) => drop(delete_if_there(&cell.root, &copy).await?),
            }
        }
        let record = self.edit(whole, |record| {
            match switched_at {
                Some(unix_secs) => transfer.record_switch(record, unix_secs),
                None if !record.canceled || Transfer::pending(whole, record).as_ref() != Some(&transfer) => {}
                None if transfer.prefix.is_some() => record.parts.retain(|part| part.name != *target),
                None => record.place_mut(name).next = None,
            }
            record.canceled &= record.is_changing();
            Ok(())
        });
        Ok((switched_at.map_or(Outcome::GivenUp, |_| Outcome::Completed), record.await?))
    }

    /// Deletes what complete transfers of the tenant `whole` have left behind.
    pub(super) async fn clean_up(&self, whole: &str) -> anyhow::Result<()> {
        let record = self.find(whole).await?.1;
        for (name, place) in record.places(whole) {
            let Some(left) = &place.left else { continue };
            let (old, new) = (self.cell(left).await?, self.cell(&place.cell).await?);
            let remains = old.find(name).await?.and_then(|listed| listed.tenant);
            if let Some(remains) = remains.filter(|remains| fence_state(remains) == FenceState::Moved) {
                new.expect(name, place).await.context("the old copy is kept")?;
                delete_if_there(&old.root, &remains).await?;
            }
            let forget = |record: &mut Tenant| {
                record.place_mut(name).left.take_if(|cell| cell == left);
                Ok(())
            };
            self.edit(whole, forget).await?;
        }
        for part in record.parts.iter().filter(|part| part.stage == Stage::Purging) {
            self.cell(&part.place.cell)
                .await?
                .expect(&part.name, &part.place)
                .await
                .context("the old keys are kept")?;
            let home = self.cell(&record.home.cell).await?;
            home.purge(&home.expect(whole, &record.home).await?, &part.prefix).await?;
            let finish = |record: &mut Tenant| {
                record.parts.iter_mut().filter(|it| it.name == part.name).for_each(|it| it.stage = Stage::Done);
                Ok(())
            };
            self.edit(whole, finish).await?;
        }
        Ok(())
    }
}

/// A key with a lease that does not begin with `root`. kube-apiserver renews no lease, but others do.
async fn foreign_leased_key(home: &Client, root: &str) -> Result<Option<String>, ClientError> {
    for lease in home.lease().list().await?.leases {
        let keys = home.lease().time_to_live(lease.id, true).await?.keys;
        if let Some(key) = keys.iter().find(|key| !key.starts_with(root.as_bytes())) {
            return Ok(Some(String::from_utf8_lossy(key).into_owned()));
        }
    }
    Ok(None)
}

impl Cell {
    /// The tenants `name` that a transfer of the tenant with the cluster id `store` has made here, complete or not. What
    /// that tenant has left here when it moved away is none of them.
    async fn copies(&self, name: &str, store: u64) -> anyhow::Result<Vec<tenant::Tenant>> {
        let request = ListTenantsRequest { name: name.to_owned(), ..Default::default() };
        let named =
            self.root.tenants().list_with(request).await?.tenants.into_iter().filter_map(|listed| listed.tenant);
        let has_left = |it: &Fence| it.state() == FenceState::Moved && it.destination != GIVEN_UP;
        let is_copy = |it: &tenant::Tenant| {
            it.origin.is_some() && it.cluster_id == store && !it.fence.as_ref().is_some_and(has_left)
        };
        Ok(named.filter(is_copy).collect())
    }

    /// Takes one step of the fence of `tenant`. If another command has been faster, the next read shows that.
    async fn step(&self, tenant: &tenant::Tenant, action: FenceAction, fence: Fence) -> Result<(), ClientError> {
        let request = FenceRequest { id: tenant.id, action: action.into(), fence: Some(fence), ..Default::default() };
        match self.root.tenants().fence(request).await {
            Err(error)
                if action == FenceAction::HandOver
                    && matches!(
                        server_error(&error),
                        Some(ServerError::FenceChanged | ServerError::TenantNotFound)
                    ) =>
            {
                Ok(())
            }
            stepped => stepped.map(drop),
        }
    }

    /// Deletes the keys of `prefix` in `home`, from which they were split off.
    async fn purge(&self, home: &tenant::Tenant, prefix: &str) -> anyhow::Result<()> {
        let delete = async |key: Bytes, range_end: Bytes| {
            let request =
                FenceRequest { id: home.id, action: FenceAction::Purge.into(), key, range_end, ..Default::default() };
            self.root.tenants().fence(request).await
        };
        let (kv, (mut start, end)) =
            (self.root.in_tenant(&home.name)?.as_host().kv(), KeyRange::prefix(format!("{prefix}/")).into_wire());
        loop {
            let options = GetOptions { keys_only: true, limit: PURGED_KEYS_MAX, ..GetOptions::default() };
            let page = kv.get_with(KeyRange::Between(start.clone(), end.clone()), options).await?;
            let Some(last) = page.kvs.last() else { break };
            let next = Bytes::from([&last.key[..], &[0]].concat());
            delete(std::mem::replace(&mut start, next.clone()), next).await?;
        }
        Ok(delete(prefix.to_owned().into(), Bytes::new()).await.map(drop)?)
    }
}
