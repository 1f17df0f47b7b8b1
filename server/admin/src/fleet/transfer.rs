//! Moves a tenant or a part to another cell, and splits a part off a tenant. This file checks the preconditions, and
//! connects the [state machine](crate::transfer) to the directory and the cells.

use daymark_client::kv::GetOptions;
use daymark_client::tenant::ListTenantsRequest;
use daymark_client::{Client, ClientError, KeyRange};
use daymark_core::error::Error as ServerError;
use daymark_core::{parts, tenant_settings};
use daymark_proxy::directory::Stored;
use daymark_proxy::records::{Stage, Tenant};

use super::{Event, Fleet};
pub use crate::transfer::Outcome;
use crate::transfer::driver::{Clusters, Reply, drive};
pub use crate::transfer::machine::check_settled;
use crate::transfer::session::Session;
use crate::transfer::site::Site;
use crate::transfer::state::{Address, Goal, Intent, Observed, Side, Step, Store, Transfer};
use crate::transfer::{NewTenant, Seed, check_splittable, machine};
use crate::{Context, ErrorKind, Result, server_error};

impl Fleet {
    /// Moves the tenant or part `name` to the cell `to`, or resumes that move. With `force`, it moves even if some
    /// clients bypass the proxies, or some proxies do not reach that cell.
    pub async fn move_to(&self, name: &str, to: &str, force: bool) -> Result<Outcome> {
        let (whole, _) = self.find(name).await?;
        self.reach(&whole, Goal::Place { name: name.into(), to: to.into(), prefix: None }, force).await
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
    ) -> Result<Outcome> {
        require!(
            tenant_settings::is_name(name),
            InvalidArgument,
            "the part would be called {name}, but {}",
            tenant_settings::NAME_RULE
        );
        let (found, record) = self.find(whole).await?;
        require!(
            found == whole,
            InvalidArgument,
            "{whole} is a part of {found}, and only whole resources can be split off"
        );
        let contains = |outer: &str, inner: &str| parts::has_key(outer.as_bytes(), inner.as_bytes());
        match record
            .parts
            .iter()
            .find(|part| part.name == name || contains(&part.prefix, prefix) || contains(prefix, &part.prefix))
        {
            Some(part) if part.prefix != prefix => {
                fail!(FailedPrecondition, "the part {} has {}", part.name, part.prefix)
            }
            Some(part) if part.stage != Stage::Splitting => {
                let (part, cell) = (&part.name, &part.place.cell);
                require!(
                    cell == to,
                    AlreadyExists,
                    "{part} is a part already, in {cell}: `daymark fleet move {part} --to {to}` moves it"
                );
                return self.move_to(part, to, force).await;
            }
            Some(_) => {}
            None => {
                let home = self.cell(&record.home.cell).await?.root.in_tenant(whole)?.as_host();
                check_splittable(&home).await?;
                if let Some(key) = foreign_leased_key(&home, root).await?.filter(|_| !force) {
                    fail!(
                        FailedPrecondition,
                        "the key {key:?} has a lease and is none of Kubernetes. A split tenant renews no leases, so the \
                         key would expire: move its client to another tenant, or give --force"
                    );
                }
                let options = GetOptions { keys_only: true, limit: 1, ..GetOptions::default() };
                let has_keys =
                    !home.kv().get_with(KeyRange::prefix(format!("{prefix}/")), options).await?.kvs.is_empty();
                require!(
                    has_keys || force,
                    FailedPrecondition,
                    "{whole} has no keys below {prefix}/, and a split cannot be undone: check the name and --etcd-prefix, or \
                     give --force"
                );
            }
        }
        self.reach(whole, Goal::Place { name: name.into(), to: to.into(), prefix: Some(prefix.into()) }, force).await
    }

    /// Finishes an interrupted transfer of the tenant or part `name` if it has cut over, and otherwise rolls it back. The
    /// command that began it may still be running.
    pub async fn settle(&self, name: &str) -> Result<Outcome> {
        let (whole, _) = self.find(name).await?;
        self.reach(&whole, Goal::Settle, false).await
    }

    /// Settles a transfer of the tenant `whole` from or to the cell `lost`.
    pub(super) async fn settle_without(&self, whole: &str, lost: &str) -> Result<()> {
        let pending = Transfer::pending(whole, &self.find(whole).await?.1);
        if self.reach(whole, Goal::Lose(lost.into()), false).await? == Outcome::GivenUp
            && let Some(Address { name, cell }) = pending.map(|it| it.target).filter(|target| target.cell != lost)
            && self.cell(&cell).await?.find(&name).await?.is_some()
        {
            self.progress.report(Event::CopyKept { name, cell });
        }
        Ok(())
    }

    async fn reach(&self, whole: &str, goal: Goal, force: bool) -> Result<Outcome> {
        let intent = Intent::Fleet { whole: whole.to_owned(), goal: goal.clone() };
        let tenant = whole.to_owned();
        let progress = self.progress.nested(move |event| Event::Transfer { tenant: tenant.clone(), event });
        let session = Session::new(intent.clone(), Seed::Existing, progress.clone());
        let mut cells = Cells { fleet: self, whole, goal, force, session, connected: [None, None] };
        Ok(Box::pin(drive(&mut cells, &intent, machine::next, &progress)).await?.0)
    }
}

/// Fails if a transfer to `target` must not begin.
async fn check_ends(fleet: &Fleet, whole: &str, record: &Tenant, (name, to): (&str, &str), force: bool) -> Result<()> {
    let target = fleet.cell(to).await?;
    target.check_members(&fleet.progress).await.with_context(|| format!("the cell {to}"))?;
    require!(
        !target.serves(name).await?,
        AlreadyExists,
        "the cell {to} has a tenant {name} already: rename or delete that one"
    );
    let is_closed = fleet.directory.cell(to).await?.is_some_and(|cell| cell.record.closed);
    require!(!is_closed, FailedPrecondition, "the cell {to} is drained: `daymark fleet undrain {to}` opens it");
    let (name, place) = (if record.part(name).is_some() { name } else { whole }, record.place(name));
    let cell = fleet.cell(&place.cell).await?;
    cell.expect(name, place).await?;
    if let Err(error) = crate::source::header(&cell.root.in_tenant(name)?.as_host()).await {
        let is_locked = server_error(&error) == Some(ServerError::UserNameEmpty);
        require!(
            !is_locked,
            FailedPrecondition,
            "{name} has users, so only root of its cell can read it: enable authentication in the cells"
        );
        return Err(error).with_context(|| format!("the cell {}", cell.name));
    }
    let request = ListTenantsRequest { name: name.to_owned(), all_members: true, ..Default::default() };
    let listed = cell.root.tenants().list_with(request).await?.tenants;
    let connections: i64 = listed.iter().filter_map(|listed| listed.usage.as_ref()).map(|it| it.connections).sum();
    require!(
        connections == 0 || force,
        FailedPrecondition,
        "{name} has clients that reach {} without a proxy and would lose their keys (connections: {connections}): \
         lead them to a proxy, or give --force",
        cell.name
    );
    target.check_proxies(&cell, force).await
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

/// The directory and the cells, for the transfers of one tenant.
struct Cells<'a> {
    fleet: &'a Fleet,
    whole: &'a str,
    goal: Goal,
    force: bool,
    session: Session,
    /// Where the sites of `session` are.
    connected: [Option<Address>; 2],
}

impl Clusters for Cells<'_> {
    async fn read_record(&mut self) -> Result<Option<Stored<Tenant>>> {
        Ok(self.fleet.directory.tenant(self.whole).await?)
    }

    async fn read_store(&mut self, side: Side, of: Option<&Transfer>) -> Result<Option<Store>> {
        let Some(address) = of.map(|transfer| transfer.address(side)) else { return Ok(None) };
        if self.connected[side as usize].as_ref() != Some(address) {
            let cell = self.fleet.cell(&address.cell).await?;
            self.session.sites[side as usize] = Some(Site::new(cell.access.in_tenant(&address.name), true)?);
            self.connected[side as usize] = Some(address.clone());
            if side == Side::Target {
                self.session.seed =
                    Seed::Tenant(NewTenant { allow_unprotected: cell.allow_unprotected, ..NewTenant::default() });
            }
        }
        self.session.site(side)?.observe().await.with_context(|| format!("the cell {}", address.cell))
    }

    async fn execute(&mut self, step: &Step, seen: &Observed) -> Result<Reply> {
        let Self { fleet, whole, force, .. } = *self;
        match (step, &seen.record, &seen.transfer, &self.goal) {
            (Step::Check, Some(old), _, Goal::Place { name, to, .. }) => {
                check_ends(fleet, whole, &old.record, (name, to), force).await?;
            }
            (Step::Record(_, new), Some(old), ..) => {
                self.session.stop_copying();
                let is_stored = fleet.directory.replace(whole, old.revision, Some(&old.record), Some(new)).await?;
                require!(is_stored, Conflict, "another command has just changed {whole}");
            }
            (Step::Purge, _, Some(Transfer { prefix: Some(prefix), .. }), _) => {
                self.session.site(Side::Source)?.purge(seen.store(Side::Source)?.tenant.id, prefix).await?;
            }
            (Step::Prepare, _, Some(Transfer { source, target, .. }), _) => {
                let reply = self.session.execute(step, seen).await?;
                // The copy may have taken long, and a resumed transfer has not checked this at all.
                return match fleet
                    .cell(&target.cell)
                    .await?
                    .check_proxies(&fleet.cell(&source.cell).await?, force)
                    .await
                {
                    // The copy is intact. A conflict postpones the cutover, whereas any other error rolls it back.
                    Err(error) if error.is_retryable() => Err(error.with_kind(ErrorKind::Conflict)),
                    checked => checked.map(|()| reply),
                };
            }
            _ => return self.session.execute(step, seen).await,
        }
        Ok(Reply::Done)
    }
}
