//! `daymark backup restore`: creates the data directory of one member, with the state at a given time or revision. One
//! tenant can also be restored to a snapshot file, or into a running cluster or fleet.

use std::path::{Path, PathBuf};

use anyhow::{anyhow, ensure};
use clap::Args;
use daymark_admin::fleet::whole::Restored;
use daymark_admin::snapshot::PieceWriter;
use daymark_backup::snapshot::save_to;
use daymark_backup::{ErrorKind, FleetRestore, Numbering, Restore, RestoredTenant, TenantOptions};

use super::flags::{ChoiceFlags, DecryptFlags, StoreFlags};
use crate::blocking::Background;
use crate::client_flags::{ClientFlags, boolean, is_on_command_line};
use crate::etcd_snapshot::output;
use crate::etcd_snapshot::restore::MemberFlags;
use crate::tenant_fill;

/// The flags of `daymark backup restore`.
#[derive(Args, Clone, Debug)]
#[command(mut_arg("command_timeout", |flag| flag.help("Not accepted: a restore has no time limit")))]
pub struct RestoreArgs {
    /// Backups in a directory, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX; or one snapshot as a
    /// file, a pipe, or - for standard input. With --fleet, {cell} in it stands for the cell in which --tenant was at
    /// that time.
    #[arg(long, value_name = "PLACE")]
    from: String,
    #[command(flatten)]
    choice: ChoiceFlags,
    #[command(flatten)]
    member: MemberFlags,
    /// Keep the revision and the history. Clients that have seen later revisions then miss events in silence.
    #[arg(long, conflicts_with = "bump_revision")]
    keep_revision: bool,
    /// Raise the revision by this number, as etcdutl does. Default: by at least 1000000000.
    #[arg(long, value_name = "REVISIONS", value_parser = clap::value_parser!(i64).range(1..))]
    bump_revision: Option<i64>,
    /// Accept a single snapshot without a checksum, or a state that differs from the hash that the cluster had.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    skip_hash_check: Option<bool>,
    #[command(flatten)]
    store: StoreFlags,
    #[command(flatten)]
    keys: DecryptFlags,
    /// Leave this tenant out of the restored cluster, for example because its files are damaged. May be repeated.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["selected_tenant", "to_snapshot", "into_tenant"])]
    without_tenant: Vec<String>,
    /// Restore even if the users or some tenants are older than was asked for, or missing. Each gets a warning.
    #[arg(long)]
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
    ensure!(args.reach.command_timeout().is_none(), "a restore has no --command-timeout");
    let has_target =
        args.into_tenant.is_some() || args.to_snapshot.is_some() || args.member.member().data_dir.is_some();
    ensure!(
        has_target || is_on_command_line("name") || !is_on_command_line("endpoints"),
        "give --into-tenant NAME to restore into the cluster at --endpoints, or --data-dir to create a data directory"
    );
    let mut restore = Restore::new(args.store.source(&args.from, &args.keys, args.scratch_dir.as_deref(), runtime)?);
    restore.choice = args.choice.into();
    restore.without_tenants.clone_from(&args.without_tenant);
    restore.tenant = args.reach.tenant().map(str::to_owned);
    restore.numbering = args.keep_revision.then_some(Numbering::Keep).or(args.bump_revision.map(Numbering::RaiseBy));
    restore.skip_hash_check = args.skip_hash_check == Some(true);
    restore.allow_incomplete = args.allow_incomplete;
    if args.reach.is_fleet() {
        return args
            .restore_in_fleet(restore, runtime)
            .map_err(|error| tenant_fill::explain(&args.reach.for_directory(), error));
    }
    match (&args.to_snapshot, &args.into_tenant) {
        (Some(path), _) => write_snapshot(path, |write| restore.into_snapshot(write).map(|()| false)),
        (None, Some(name)) => args.restore_online(restore, name, runtime),
        (None, None) => Ok(restore.into_directory(&args.member.member())?),
    }
}

/// `fill` returns whether it has joined the parts of a split tenant.
fn write_snapshot(
    path: &Path,
    fill: impl FnOnce(&mut PieceWriter) -> daymark_backup::Result<bool>,
) -> anyhow::Result<()> {
    let is_joined = save_to(output::open(path)?, fill)?;
    let content =
        if is_joined { "all parts, at a raised revision" } else { "the revision and the history of the backup" };
    errln!("wrote the snapshot {}; it has {content}", path.display());
    Ok(())
}

impl RestoreArgs {
    fn tenant_options(&self) -> TenantOptions {
        let mut options = TenantOptions::default();
        options.replace = self.replace;
        options.allow_unprotected = self.allow_unprotected;
        options.without_client_names = self.without_client_names;
        options.progress = tenant_fill::progress();
        options
    }

    fn restore_online(&self, restore: Restore, name: &str, runtime: &Background) -> anyhow::Result<()> {
        let root = runtime.wait(async { self.reach.with_tenant(None).client() })?;
        let restored = restore.into_tenant(&root, name, &self.tenant_options()).map_err(|error| match error.kind() {
            ErrorKind::ClientNameTaken => anyhow!("{error}, or restore it with --without-client-names"),
            _ => tenant_fill::explain(&self.reach, error.into()),
        });
        let RestoredTenant { tenant, revision, has_replaced, has_saved_settings, .. } = restored?;
        errln!("restored revision {revision} into the tenant {name}");
        let names = tenant.settings.map(|settings| settings.client_names).unwrap_or_default();
        match (has_replaced, has_saved_settings) {
            (true, _) => {}
            (false, false) => {
                errln!("it has the default settings and no client names: give them with daymark tenant update")
            }
            (false, true) if names.is_empty() => errln!("it has the settings of the backup, and no client names"),
            (false, true) => errln!("it has the settings of the backup, with the client names {names:?}"),
        }
        Ok(())
    }

    fn restore_in_fleet(&self, restore: Restore, runtime: &Background) -> anyhow::Result<()> {
        ensure!(restore.tenant.is_some(), "--fleet restores one --tenant; a cell is restored as any cluster is");
        let fleet = runtime.wait(crate::fleet::connect(&self.reach))?;
        let restore = FleetRestore::new(restore, &fleet)?;
        match (&self.to_snapshot, &self.into_tenant) {
            (Some(path), _) => write_snapshot(path, |write| restore.into_snapshot(write)),
            (None, Some(name)) => {
                let restored = restore.into_tenant(name, self.reach.cell(), &self.tenant_options())?;
                for Restored { tenant, revision, cell, .. } in restored {
                    errln!("restored revision {revision} into the tenant {}, in the cell {}", tenant.name, cell.name);
                    if !self.replace && tenant.settings.is_some_and(|settings| settings.open) {
                        errln!("note: {} is open, so every client that names it has access", tenant.name);
                    }
                }
                Ok(())
            }
            (None, None) => Ok(restore.into_directory(&self.member.member())?),
        }
    }
}
