//! `daymark backup restore`: creates the data directory of one member, with the state at a given time or revision. The
//! input is what `daymark backup run` has written: full backups, which are snapshots, and files of changes, which hold
//! watch events. One tenant can also be restored to a snapshot file, or into a running cluster.
//!
//! `replay.rs` chooses a full backup and the files of changes that follow it. The code of `daymark snapshot restore`
//! then builds the directory from them. By default the restored cluster continues at a much higher revision, and all
//! earlier revisions count as compacted. A client that resumes a watch then gets an error instead of missing events.

pub(crate) mod choice;
mod compare;
mod in_fleet;
pub(crate) mod moment;
pub(crate) mod replay;
pub(crate) mod scratch;
mod settings;
pub(crate) mod tenants;
pub(crate) mod users;
mod verify;

use std::collections::BTreeSet;

use daymark_admin::snapshot::{Checksum, EtcdFile, Numbering, PieceWriter, TemporaryFile};
use daymark_admin::source::{HANDED_OVER, SWITCH_ALARM};
use daymark_admin::tenants::{Destination, Profile, check_not_moved, fill};
use daymark_admin::{ErrorKind, Progress, Result, fail, require};
use daymark_client::Client;
use daymark_client::tenant::{Departure, FenceState, Tenant};
use daymark_state::published::tenancy::fence_state;

pub use self::choice::Choice;
use self::choice::{ALLOW_INCOMPLETE, Wanted};
pub use self::in_fleet::FleetRestore;
use self::moment::Moment;
use self::replay::{Checks, Later, REVISION_GAP, raised, replay};
use self::scratch::Scratch;
use self::tenants::{CHOOSE_ONE, Options, State, revisions_of_names};
use crate::error::OrFail;
use crate::event::Event;
use crate::location::Location;
use crate::snapshot::directory::NewMember;
use crate::snapshot::tenants::TenantImport;

/// What is restored. The methods choose where it goes.
#[derive(Clone)]
pub struct Restore {
    from: Location,
    target: Target,
    /// Whether the cluster to which the tenant has moved is known to have no backup of it.
    accepts_moved: bool,
    /// Only this tenant of the backups. Default: the cluster with all its tenants.
    pub tenant: Option<String>,
    /// The time or the revision. A single snapshot offers no choice.
    pub choice: Choice,
    /// The revision at which the result continues. Default: far above all revisions in the backups.
    pub numbering: Option<Numbering>,
    /// Accept a single snapshot without a checksum, or a state that differs from the hash that the cluster had.
    pub skip_hash_check: bool,
    /// The tenants that the restore of a whole cluster leaves out.
    pub without_tenants: Vec<String>,
    /// Restore even if the users or some tenants are older than was asked for, or missing.
    pub allow_incomplete: bool,
}

/// Where the state goes. This decides whose revisions it has to stay above.
#[derive(Clone, PartialEq)]
enum Target {
    Directory,
    Snapshot,
    Tenant(String),
}

/// How a state becomes a tenant of a running cluster.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct TenantOptions {
    /// Delete an existing tenant with that name, once the restored one takes its place and its settings.
    pub replace: bool,
    /// Allow the first tenant although authentication is off outside the tenants.
    pub allow_unprotected: bool,
    /// Give a new tenant the settings of the backup, but not its client names.
    pub without_client_names: bool,
    /// Receives the events of the upload to the cluster.
    pub progress: Progress<daymark_admin::tenants::Event>,
}

/// The result of [`Restore::into_tenant`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RestoredTenant {
    /// Its record in the cluster.
    pub tenant: Tenant,
    /// The revision at which it continues.
    pub revision: i64,
    /// Whether it has replaced a tenant, whose settings it then has.
    pub has_replaced: bool,
    /// Whether its settings come from the backup.
    pub has_saved_settings: bool,
}

impl Restore {
    /// A restore of the newest state in `from`.
    pub fn new(from: Location) -> Self {
        Self {
            from,
            target: Target::Directory,
            accepts_moved: false,
            tenant: None,
            choice: Choice::default(),
            numbering: None,
            skip_hash_check: false,
            without_tenants: Vec::new(),
            allow_incomplete: false,
        }
    }

    /// Creates the data directory of `member`. A single tenant becomes a cluster of its own.
    pub fn into_directory(mut self, member: &NewMember) -> Result<()> {
        self.begin(Target::Directory)?;
        let directory = member.directory(&self.from.progress)?;
        if self.tenant.is_some() {
            let (file, numbering, saved) = self.exported()?;
            self.check_whole(saved.as_ref())?;
            return directory.fill(&file, numbering);
        }
        if let Some(input) = self.from.snapshot() {
            require!(
                self.without_tenants.is_empty(),
                InvalidArgument,
                "--without-tenant needs a continuous backup: delete it afterwards"
            );
            let file = directory.open(&input, self.skip_hash_check)?;
            self.check_not_switched(file.alarms()?.contains(&SWITCH_ALARM))?;
            return directory.fill(&file, self.numbering.unwrap_or(Numbering::RaiseBy(REVISION_GAP)));
        }
        let place = self.from.place()?;
        let Moment { catalog, wanted, tenants } = Moment::find(&place, &self.choice)?;
        let numbering = self.numbering.unwrap_or(raised(catalog.newest_revision()));
        let options = Options { numbering: self.numbering, checks: self.checks(), left_out: &self.without_tenants };
        let report = |name, Wanted { series, revision, .. }: Wanted, _| {
            place.progress.report(Event::TenantRestored { name, series, revision })
        };
        let mut build = |file: &EtcdFile, later: &Later<'_>| {
            directory
                .fill_with(file, Some(later), numbering, &|import| tenants.restore(file, import, &options, &report))
        };
        replay(&place, &catalog, wanted, self.checks(), directory.path(), &mut build).map(drop)
    }

    /// Writes a snapshot with the revision and the history of the backup. After a failure, discard what was written.
    pub fn into_snapshot(mut self, write: &mut PieceWriter<'_>) -> Result<()> {
        self.begin(Target::Snapshot)?;
        self.check_whole(self.export(write)?.1.as_ref())
    }

    /// Makes the chosen state the tenant `name` of a running cluster. `root` is a client of that cluster's root.
    pub fn into_tenant(mut self, root: &Client, name: &str, options: &TenantOptions) -> Result<RestoredTenant> {
        self.begin(Target::Tenant(name.to_owned()))?;
        let runtime = &self.from.runtime;
        let TenantOptions { replace, allow_unprotected, without_client_names, ref progress } = *options;
        // Before the long work.
        let existing = runtime.block_on(root.tenants().get(name))?;
        let serves = existing.and_then(|listed| listed.tenant).is_some_and(|tenant| !tenant.filling);
        require!(replace || !serves, AlreadyExists, "the tenant {name} exists: give --replace, or another name");
        self.choice.ignores_settings = serves;
        let (file, numbering, saved) = self.exported()?;
        self.check_whole(saved.as_ref())?;
        let mut destination =
            Destination { name: name.to_owned(), replace, allow_unprotected, ..Destination::default() };
        let saved = saved.filter(|_| !serves);
        if let Some(saved) = &saved {
            let profile = Profile { layout: None, ..Profile::of(saved) };
            destination.profile = if saved.name == name { profile } else { profile.for_copy() };
        }
        if without_client_names {
            destination.profile.settings.client_names.clear();
        }
        let (tenant, revision) = runtime.block_on(fill(root, &destination, file.into(), numbering, progress))?;
        Ok(RestoredTenant { tenant, revision, has_replaced: serves, has_saved_settings: saved.is_some() })
    }

    fn begin(&mut self, target: Target) -> Result<()> {
        self.settle_choice()?;
        self.target = target;
        if let Some(name) = &self.tenant {
            self.from.progress.report(Event::OnlyTenant { name: name.clone() });
        }
        Ok(())
    }

    fn settle_choice(&mut self) -> Result<()> {
        self.choice.allows_incomplete = self.allow_incomplete;
        require!(
            !self.from.is_snapshot() || !self.choice.is_given(),
            InvalidArgument,
            "a single snapshot has no --time, --revision or --series"
        );
        Ok(())
    }

    /// The parts that had left the `saved` tenant in the chosen state.
    fn departures(&self, saved: Option<&Tenant>) -> Vec<Departure> {
        let all = saved.into_iter().flat_map(daymark_state::published::tenancy::departures);
        all.filter(|it| self.choice.revision.is_none_or(|revision| revision > it.revision)).cloned().collect()
    }

    /// Fails if `saved` is only the home of a split tenant.
    fn check_whole(&self, saved: Option<&Tenant>) -> Result<()> {
        let parts = Vec::from_iter(self.departures(saved).into_iter().map(|departure| departure.name)).join(", ");
        require!(
            parts.is_empty(),
            TenantSplit,
            "the tenant was split, and this restore would lack {parts}: give --fleet, with {{cell}} in --from"
        );
        Ok(())
    }

    /// Fails if `state` is what a move has left behind, and thus older than the time that was asked for.
    fn check_current(&self, state: &State) -> Result<()> {
        let is_wanted = self.accepts_moved || self.choice.revision.is_some();
        self.check_not_switched(state.is_switched && !is_wanted)?;
        let remains = state.tenant.as_ref().filter(|saved| !is_wanted && fence_state(saved) == FenceState::Moved);
        let Some(Err(moved)) = remains.map(check_not_moved) else { return Ok(()) };
        let Wanted { series, revision, .. } = state.wanted;
        fail!(
            TenantMoved,
            "{moved}, so these backups lack its later changes: use those of that cluster. --series {series:08x} \
             --revision {revision} restores the last state before the move"
        )
    }

    fn check_not_switched(&self, is_switched: bool) -> Result<()> {
        require!(
            !is_switched || self.allow_incomplete,
            TenantMoved,
            "{HANDED_OVER}: use the backups of that cluster; {ALLOW_INCOMPLETE}"
        );
        Ok(())
    }

    fn checks(&self) -> Checks {
        if self.skip_hash_check { Checks::Nothing } else { Checks::Hash }
    }

    /// The chosen state as a temporary snapshot, the numbering with which it is to be restored, and its tenant.
    fn exported(&self) -> Result<(EtcdFile, Numbering, Option<Tenant>)> {
        let copy = TemporaryFile::create(&self.from.scratch_dir)?;
        let (default, tenant) = self.export(&mut |piece, _| copy.write(piece))?;
        Ok((copy.open(Checksum::Required)?.0, self.numbering.unwrap_or(default), tenant))
    }

    /// Restores one keyspace into a scratch directory, and writes it as a snapshot: the chosen tenant, or else a
    /// cluster without tenants. Returns the default numbering for a restore of that snapshot, and the tenant's record.
    fn export(&self, write: &mut PieceWriter<'_>) -> Result<(Numbering, Option<Tenant>)> {
        let progress = &self.from.progress;
        let scratch = Scratch::create(&self.from.scratch_dir, progress)?;
        let mut import = TenantImport::new(&scratch.path().join("db"), progress);
        let Some(input) = self.from.snapshot() else {
            let place = self.from.place()?;
            let is_for_tenant = matches!(self.target, Target::Tenant(_));
            let choice = Choice { ignores_settings: self.choice.ignores_settings || !is_for_tenant, ..self.choice };
            let mut state = match self.tenant.as_deref() {
                Some(name) => State::find(&place, name, &choice)?,
                None => {
                    let Moment { catalog, wanted, tenants } = Moment::find(&place, &self.choice)?;
                    require!(!tenants.has_any(), FailedPrecondition, "{CHOOSE_ONE}");
                    State::new(place.clone(), catalog, wanted, None)
                }
            };
            self.check_current(&state)?;
            state.wanted.is_for_tenant = is_for_tenant;
            state.import(&mut import, 1, Numbering::Keep, self.checks())?;
            progress.report(Event::StateFound { series: state.wanted.series, revision: import.revision(1)? });
            if let Some(tenant) = state.tenant.as_mut().filter(|_| !choice.ignores_settings) {
                users::close_if_unprotected(&mut import, 1, tenant, state.auth_version_of_settings, progress)?;
            }
            import.export(1, write)?;
            let mut newest = state.catalog.newest_revision();
            if self.numbering.is_none() && self.target != Target::Snapshot {
                let used = revisions_of_names(&place, Some(newest))?;
                let into = if let Target::Tenant(name) = &self.target { Some(name) } else { None };
                let names = self.tenant.iter().chain(into);
                newest = names.filter_map(|name| used.get(name).copied()).fold(newest, i64::max);
            }
            return Ok((raised(newest), state.tenant));
        };
        let checksum = if self.skip_hash_check { Checksum::Ignored } else { Checksum::Required };
        let (file, _) = input.open(scratch.path(), checksum, progress)?;
        let tenants = file.tenants()?;
        let id = match self.tenant.as_deref() {
            Some(name) => {
                let tenant = tenants.iter().find(|tenant| tenant.name == name);
                let id =
                    tenant.or_fail_with(ErrorKind::NotFound, || format!("the snapshot has no tenant {name:?}"))?.id;
                import.copy(&file, &BTreeSet::from([id])).map(|()| id)?
            }
            None => {
                require!(tenants.is_empty(), FailedPrecondition, "{CHOOSE_ONE}");
                import.import(1, &file, None, Numbering::Keep).map(|()| 1)?
            }
        };
        let tenant = tenants.into_iter().find(|tenant| tenant.id == id);
        let has_moved = tenant.as_ref().is_some_and(|tenant| fence_state(tenant) == FenceState::Moved);
        self.check_not_switched(has_moved || import.tables(id)?.1.contains(&SWITCH_ALARM))?;
        import.export(id, write)?;
        Ok((Numbering::RaiseBy(REVISION_GAP), tenant))
    }
}
