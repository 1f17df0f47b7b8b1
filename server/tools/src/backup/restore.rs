//! `daymark backup restore`: creates the data directory of one member, with the state at a given time or revision. The
//! input is what `daymark backup run` has written: full backups, which are snapshots, and files of changes, which hold
//! watch events. One tenant can also be restored to a snapshot file, or into a running cluster.
//!
//! `replay.rs` chooses a full backup and the files of changes that follow it. The code of `daymark snapshot restore`
//! then builds the directory from them. By default the restored cluster continues at a much higher revision, and all
//! earlier revisions count as compacted. A client that resumes a watch then gets an error instead of missing events.

mod in_fleet;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use clap::Args;
use daymark_admin::ErrorKind;
use daymark_admin::tenants::Profile;
use daymark_client::tenant::{Departure, Tenant};

use super::catalog::Catalog;
use super::choice::Choice;
use super::place::Place;
use super::replay::{Checks, Later, REVISION_GAP, raised, replay};
use super::s3;
use super::scratch::Scratch;
use super::tenant_restore::{CHOOSE_ONE, Options, State, Tenants, revisions_of_names};
use crate::blocking::Background;
use crate::client_flags::{ClientFlags, boolean};
use crate::etcd_snapshot::import::Numbering;
use crate::etcd_snapshot::input::{self, TemporaryFile};
use crate::etcd_snapshot::output::Output;
use crate::etcd_snapshot::reader::{Checksum, EtcdFile};
use crate::etcd_snapshot::restore::NewMember;
use crate::etcd_snapshot::save::{PieceWriter, save_to};
use crate::etcd_snapshot::tenants::TenantImport;
use crate::tenant_fill::{self, Destination};

/// The flags of `daymark backup restore`.
#[derive(Args, Clone, Debug)]
pub struct RestoreArgs {
    /// A directory or s3://BUCKET/PREFIX with backups; or one snapshot as a file, a pipe, or - for standard input.
    /// With --fleet, {cell} in it stands for the cell in which --tenant was at that time.
    #[arg(long, value_name = "PLACE")]
    from: String,
    #[command(flatten)]
    choice: Choice,
    #[command(flatten)]
    member: NewMember,
    /// Keep the revision and the history. Clients that have seen later revisions then miss events in silence.
    #[arg(long, conflicts_with_all = ["bump_revision", "mark_compacted"])]
    keep_revision: bool,
    /// Raise the revision by this number, as etcdutl does. Default: by at least 1000000000.
    #[arg(long, value_name = "REVISIONS", value_parser = clap::value_parser!(i64).range(1..))]
    bump_revision: Option<i64>,
    /// Without effect: a raised revision always counts as compacted.
    #[arg(long, hide = true, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    mark_compacted: Option<bool>,
    /// Accept a single snapshot without a checksum, or a state that differs from the hash that the cluster had.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    skip_hash_check: Option<bool>,
    #[command(flatten)]
    store: s3::Flags,
    #[command(flatten)]
    keys: super::encryption::DecryptFlags,
    /// Leave this tenant out of the restored cluster, for example because its files are damaged. May be repeated.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["selected_tenant", "to_snapshot", "into_tenant"])]
    without_tenant: Vec<String>,
    /// Restore the cluster even if some tenants are older than was asked for, or missing. Each gets a warning.
    #[arg(long, conflicts_with_all = ["selected_tenant", "to_snapshot", "into_tenant"])]
    allow_incomplete: bool,
    /// Write a snapshot in place of a data directory, usually of one --tenant: a file, a pipe, or - for standard
    /// output.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["data_dir", "into_tenant", "bump_revision", "keep_revision"])]
    to_snapshot: Option<PathBuf>,
    /// Make the state, usually of one --tenant, a tenant with this name in the running cluster at --endpoints.
    #[arg(long, value_name = "NAME", conflicts_with = "data_dir")]
    into_tenant: Option<String>,
    /// With --into-tenant: a tenant of that name is deleted once the restored one takes its place and its settings.
    #[arg(long, requires = "into_tenant")]
    replace: bool,
    /// With --into-tenant: allow the first tenant although authentication is off outside the tenants.
    #[arg(long, requires = "into_tenant")]
    allow_unprotected: bool,
    /// With --into-tenant: a new tenant gets the settings of the backup, but not its client names.
    #[arg(long, requires = "into_tenant")]
    without_client_names: bool,
    /// One tenant is first restored into a new directory inside this one. Default: TMPDIR, or else /tmp.
    #[arg(long, value_name = "DIR")]
    scratch_dir: Option<PathBuf>,
    #[command(flatten, next_help_heading = "One tenant of the backup, and the cluster of --into-tenant")]
    reach: ClientFlags,
}

/// Runs `daymark backup restore`.
pub fn restore(args: &RestoreArgs, runtime: &Background) -> anyhow::Result<()> {
    if args.keep_revision {
        errln!("warning: with --keep-revision, clients that have seen later revisions miss events and are not told");
    }
    ensure!(!args.is_snapshot() || !args.choice.is_given(), "a single snapshot has no --time, --revision or --series");
    ensure!(args.reach.command_timeout().is_none(), "a restore has no --command-timeout");
    if args.reach.is_fleet() {
        return in_fleet::restore(args, runtime);
    }
    // The name may come from a variable.
    if let Some(name) = args.reach.tenant() {
        errln!("restoring only the tenant {name}");
    }
    if let Some(path) = &args.to_snapshot {
        save_to(Output::open(path)?, |write| args.check_whole(args.export(runtime, write)?.1.as_ref()))?;
        errln!("wrote the snapshot {}; it has the revision and the history of the backup", path.display());
        return Ok(());
    }
    if let Some(name) = &args.into_tenant {
        return args.restore_online(name, runtime);
    }
    let directory = args.member.directory()?;
    if args.reach.tenant().is_some() {
        let (file, numbering, saved) = args.exported(runtime)?;
        args.check_whole(saved.as_ref())?;
        return directory.fill(&file, None, numbering);
    }
    if args.is_snapshot() {
        ensure!(args.without_tenant.is_empty(), "--without-tenant needs a continuous backup: delete it afterwards");
        let file = directory.open(Path::new(&args.from), args.skips_checks())?;
        return directory.fill(&file, None, args.numbering().unwrap_or(Numbering::RaiseBy(REVISION_GAP)));
    }
    let place = args.place(runtime)?;
    let catalog = Catalog::read(&place)?;
    let wanted = args.choice.find(&place, &catalog)?;
    let tenants = Tenants::find(&place, &catalog, wanted)?;
    let numbering = args.numbering().unwrap_or(raised(catalog.newest_revision()));
    let options = Options {
        numbering: args.numbering(),
        checks: args.checks(),
        left_out: &args.without_tenant,
        allows_incomplete: args.allow_incomplete,
    };
    let mut build = |file: &EtcdFile, later: &Later<'_>| {
        let report = |line, _: &_| errln!("{line}");
        directory.fill_with(file, Some(later), numbering, &|import| tenants.restore(file, import, &options, &report))
    };
    replay(&place, &catalog, wanted, args.checks(), directory.path(), &mut build).map(drop)
}

impl RestoreArgs {
    /// Whether `--from` is one snapshot.
    fn is_snapshot(&self) -> bool {
        self.from == "-" || Path::new(&self.from).metadata().is_ok_and(|found| !found.is_dir())
    }

    fn place(&self, runtime: &Background) -> anyhow::Result<Place> {
        Place::open(&self.from, &self.store, runtime)?.decrypting(&self.keys)
    }

    /// The numbering that the flags ask for.
    fn numbering(&self) -> Option<Numbering> {
        self.keep_revision.then_some(Numbering::Keep).or(self.bump_revision.map(Numbering::RaiseBy))
    }

    /// The parts that had left the `saved` tenant in the chosen state.
    fn departures(&self, saved: Option<&Tenant>) -> Vec<Departure> {
        let all = saved.into_iter().flat_map(daymark_state::published::tenancy::departures);
        all.filter(|it| self.choice.revision.is_none_or(|revision| revision > it.revision)).cloned().collect()
    }

    /// Fails if `saved` is only the home of a split tenant.
    fn check_whole(&self, saved: Option<&Tenant>) -> anyhow::Result<()> {
        let parts = Vec::from_iter(self.departures(saved).into_iter().map(|departure| departure.name)).join(", ");
        ensure!(
            parts.is_empty(),
            "the tenant was split, and this restore would lack {parts}: give --fleet, with {{cell}} in --from"
        );
        Ok(())
    }

    fn skips_checks(&self) -> bool {
        self.skip_hash_check == Some(true)
    }

    fn checks(&self) -> Checks {
        if self.skips_checks() { Checks::Nothing } else { Checks::Hash }
    }

    fn scratch_parent(&self) -> PathBuf {
        self.scratch_dir.clone().unwrap_or_else(std::env::temp_dir)
    }

    /// Makes the chosen state the tenant `name` of a running cluster.
    fn restore_online(&self, name: &str, runtime: &Background) -> anyhow::Result<()> {
        let root = runtime.wait(async { self.reach.with_tenant(None).client() })?;
        let explain = |error| tenant_fill::explain(&self.reach, error);
        // Before the long work.
        let existing = runtime.wait(root.tenants().get(name)).map_err(|error| explain(error.into()))?;
        let serves = existing.and_then(|listed| listed.tenant).is_some_and(|tenant| !tenant.filling);
        ensure!(self.replace || !serves, "the tenant {name} exists: give --replace, or another name");
        let (file, numbering, saved) = self.exported(runtime)?;
        self.check_whole(saved.as_ref())?;
        let (replace, allow_unprotected) = (self.replace, self.allow_unprotected);
        let mut destination =
            Destination { name: name.to_owned(), replace, allow_unprotected, ..Destination::default() };
        let saved = saved.filter(|_| !serves);
        if let Some(saved) = &saved {
            let profile = Profile { layout: None, ..Profile::of(saved) };
            destination.profile = if saved.name == name { profile } else { profile.for_copy() };
        }
        if self.without_client_names {
            destination.profile.settings.client_names.clear();
        }
        let filled = runtime.wait(tenant_fill::fill(&root, &destination, file.into(), numbering));
        let (tenant, revision) = filled.map_err(|error| match error.kind() {
            ErrorKind::ClientNameTaken => anyhow::anyhow!("{error}, or restore it with --without-client-names"),
            _ => explain(error.into()),
        })?;
        errln!("restored revision {revision} into the tenant {name}");
        let names = tenant.settings.map(|settings| settings.client_names).unwrap_or_default();
        match (serves, saved) {
            (true, _) => {}
            (false, None) => {
                errln!("it has the default settings and no client names: give them with daymark tenant update")
            }
            (false, Some(_)) if names.is_empty() => errln!("it has the settings of the backup, and no client names"),
            (false, Some(_)) => errln!("it has the settings of the backup, with the client names {names:?}"),
        }
        Ok(())
    }

    /// The chosen state as a temporary snapshot, the numbering with which it is to be restored, and its tenant.
    fn exported(&self, runtime: &Background) -> anyhow::Result<(EtcdFile, Numbering, Option<Tenant>)> {
        let copy = TemporaryFile::create(&self.scratch_parent())?;
        let (default, tenant) = self.export(runtime, &mut |piece, _| copy.write(piece))?;
        Ok((copy.open(Checksum::Required)?.0, self.numbering().unwrap_or(default), tenant))
    }

    /// Restores one keyspace into a scratch directory, and writes it as a snapshot: the tenant of `--tenant`, or else a
    /// cluster without tenants. Returns the default numbering for a restore of that snapshot, and the tenant's record.
    fn export(&self, runtime: &Background, write: &mut PieceWriter<'_>) -> anyhow::Result<(Numbering, Option<Tenant>)> {
        let scratch = Scratch::create(&self.scratch_parent())?;
        let mut import = TenantImport::new(&scratch.path().join("db"));
        if !self.is_snapshot() {
            let place = self.place(runtime)?;
            let state = match self.reach.tenant() {
                Some(name) => State::find(&place, name, &self.choice)?,
                None => State::of_plain_cluster(place.clone(), &self.choice)?,
            };
            state.import(&mut import, 1, Numbering::Keep, self.checks())?;
            errln!("found revision {} of series {:08x}", import.revision(1)?, state.wanted.series);
            import.export(1, write)?;
            let mut newest = state.catalog.newest_revision();
            if self.numbering().is_none() && self.to_snapshot.is_none() {
                let used = revisions_of_names(&place, Some(newest))?;
                let names = self.reach.tenant().into_iter().chain(self.into_tenant.as_deref());
                newest = names.filter_map(|name| used.get(name).copied()).fold(newest, i64::max);
            }
            return Ok((raised(newest), state.tenant));
        }
        let checksum = if self.skips_checks() { Checksum::Ignored } else { Checksum::Required };
        let (file, _) = input::open(Path::new(&self.from), scratch.path(), checksum)?;
        let tenants = file.tenants()?;
        let id = match self.reach.tenant() {
            Some(name) => {
                let tenant = tenants.iter().find(|tenant| tenant.name == name);
                let id = tenant.with_context(|| format!("the snapshot has no tenant {name:?}"))?.id;
                import.copy(&file, &BTreeSet::from([id])).map(|()| id)?
            }
            None => {
                ensure!(tenants.is_empty(), "{CHOOSE_ONE}");
                import.import(1, &file, None, Numbering::Keep).map(|()| 1)?
            }
        };
        import.export(id, write)?;
        Ok((Numbering::RaiseBy(REVISION_GAP), tenants.into_iter().find(|tenant| tenant.id == id)))
    }
}
