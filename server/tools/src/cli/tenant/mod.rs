//! `daymark tenant`: creates, changes, copies, saves, restores, moves and deletes tenants, as root of a cluster.
//! A tenant is an etcd of its own inside the cluster. See `docs/guides/tenants.md`.

mod apply;
mod file;
mod fleet;
mod settings;
mod view;

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use clap::{Args, Subcommand, ValueEnum};
use daymark_admin::source::{HANDED_OVER, SWITCH_ALARM};
use daymark_admin::tenants::Profile;
use daymark_admin::transfer::{self, NewTenant};
use daymark_backup::Numbering;
use daymark_client::Client;
use daymark_client::tenant::{
    CreateTenantRequest, FenceState, ListTenantsRequest, ListedTenant, Order, Tenant, TenantSettings, TenantUsage,
};
use serde_json::json;
use tokio::task::spawn_blocking;

use self::apply::ApplyArgs;
use self::settings::SettingsFlags;
use super::output::Form;
use crate::blocking::Background;
use crate::client_flags::{ClientFlags, TargetFlags, new_client};
use crate::etcd_snapshot::reader::{Checksum, EtcdFile};
use crate::etcd_snapshot::{input, save};
use crate::migrate::{MigrateArgs, SwitchFlags};
use crate::tenant_fill::{self, Destination};

#[derive(Args)]
#[command(mut_arg("selected_tenant", |flag| flag.hide(true)))]
pub struct TenantArgs {
    #[command(subcommand)]
    command: Command,
    /// Output format.
    #[arg(short, long, value_enum, default_value = "simple", global = true)]
    write_out: Form,
    #[command(flatten, next_help_heading = "Connection")]
    reach: ClientFlags,
}

#[derive(Subcommand)]
enum Command {
    /// Create an empty tenant.
    Create {
        /// Lower-case letters, digits, '-', '_' and '.'.
        name: String,
        /// With --fleet: further tenants with the same settings.
        #[arg(value_name = "NAME")]
        more: Vec<String>,
        #[command(flatten)]
        new: NewFlags,
    },
    /// Create and update tenants and their defaults to match a file.
    Apply(ApplyArgs),
    /// Show or change the cluster's defaults for limits and history. They change no existing tenant.
    #[command(mut_arg("client_name", |flag| flag.hide(true)), mut_arg("open", |flag| flag.hide(true)))]
    #[command(mut_arg("protected", |flag| flag.hide(true)))]
    Defaults(SettingsFlags),
    /// Show the tenants, and what they use.
    List {
        /// The order. All but name begin with the greatest.
        #[arg(long, value_enum, default_value = "name")]
        sort: Sort,
        /// Show at most this many.
        #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(i64).range(1..))]
        limit: Option<i64>,
    },
    /// Show the settings of a tenant, and what it uses.
    Show { name: String },
    /// Change a tenant's quota, rate limits or other settings.
    Update {
        name: String,
        /// Clients whose certificate has this common name no longer reach the tenant. May be repeated.
        #[arg(long, value_name = "NAME")]
        remove_client_name: Vec<String>,
        #[command(flatten)]
        settings: SettingsFlags,
    },
    /// Reject a tenant's requests and pause the expiry of its leases.
    Suspend { name: String },
    /// Resume a suspended tenant.
    Resume { name: String },
    /// Rename a tenant. Its client certificates keep working.
    Rename { name: String, new_name: String },
    /// Delete a tenant with all its data.
    Delete {
        name: String,
        /// Delete only what an interrupted restore, move or branch has left under this name.
        #[arg(long)]
        unfinished: bool,
    },
    /// Copy the keys, leases and users of a tenant into a new one. It gets the same settings, but no client names.
    Branch {
        name: String,
        new_name: String,
        /// Copy the keys of this revision, which must not be compacted. Default: the current one.
        #[arg(long, value_parser = clap::value_parser!(i64).range(1..))]
        revision: Option<i64>,
        #[command(flatten)]
        settings: SettingsFlags,
    },
    /// Save a tenant to a snapshot file, which etcd can restore, too.
    Save {
        name: String,
        /// The output: a file, which is replaced, a pipe, or - for standard output.
        file: PathBuf,
    },
    /// Create a tenant from a snapshot of etcd or of a tenant, while the cluster serves.
    Restore(RestoreArgs),
    /// Move a running tenant to another cluster, or a running etcd into a tenant, with every revision.
    Move(Box<MoveArgs>),
    /// Activate this copy of a tenant after the other cluster of its move was permanently lost.
    Adopt { name: String },
}

#[derive(ValueEnum, Copy, Clone)]
enum Sort {
    Name,
    /// By bytes.
    Largest,
    /// By recent requests a second.
    Busiest,
    /// By watchers that are behind, then by the bytes that bookmarks hold.
    Lagging,
    /// By the share of the quota that is used.
    Fullest,
}

/// The flags of a command that may create the first tenant of a cluster.
#[derive(Args)]
struct NewFlags {
    /// Allow tenants although the cluster has no authentication, so that anybody may use and delete all of them.
    #[arg(long)]
    allow_unprotected: bool,
    /// With --fleet: a new tenant goes to the emptiest cell of this pool, unless --cell names one.
    #[arg(long, value_name = "NAME")]
    pool: Option<String>,
    #[command(flatten)]
    settings: SettingsFlags,
}

#[derive(Args)]
struct RestoreArgs {
    name: String,
    /// The file, a pipe, or - for standard input.
    file: PathBuf,
    /// Take the place and the settings of the tenant with this name, which serves until then. Its data is deleted.
    /// With --fleet, this joins the parts of a split tenant.
    #[arg(long)]
    replace: bool,
    /// Raise the revision by so much and mark all earlier ones as compacted, so that running clients read again. If
    /// the name has had a tenant, the cluster does that by itself.
    #[arg(long, value_name = "REVISIONS", value_parser = clap::value_parser!(i64).range(1..))]
    bump_revision: Option<i64>,
    /// Accept a file without a checksum, such as member/snap/db of a stopped etcd.
    #[arg(long)]
    skip_hash_check: bool,
    /// Accept a snapshot that was saved after a migration had handed its source over, and so lacks all later writes.
    #[arg(long)]
    allow_incomplete: bool,
    #[command(flatten)]
    new: NewFlags,
}

#[derive(Args)]
#[command(mut_arg("to_tenant", |flag| flag.help("The name of the tenant there. Default: NAME")))]
struct MoveArgs {
    name: String,
    /// --endpoints is an etcd, or a Daymark without tenants. All its data becomes the tenant NAME.
    #[arg(long)]
    from_cluster: bool,
    /// Continue a stopped move whose copy was created in data below format 5. Other moves continue without this flag.
    #[arg(long)]
    resume: bool,
    #[command(flatten)]
    switch: SwitchFlags,
    #[command(flatten)]
    new: NewFlags,
    #[command(flatten, next_help_heading = "New cluster")]
    target: TargetFlags,
}

/// The cluster, as its root sees it.
struct Cluster {
    runtime: Background,
    root: Client,
    endpoints: Vec<String>,
}

impl TenantArgs {
    /// Runs the sub-command. The result goes to stdout, and progress to stderr.
    pub fn run(&self) -> anyhow::Result<()> {
        ensure!(self.reach.tenant().is_none(), "`daymark tenant` works outside the tenants: leave out --tenant");
        if self.reach.is_fleet() {
            let runtime = Background::start()?;
            let done = runtime.wait(self.reach.within_timeout(self.execute_in_fleet(&runtime)));
            return done?.map_err(|error| tenant_fill::explain(&self.reach.for_directory(), error));
        }
        if let Command::Create { new, .. } | Command::Restore(RestoreArgs { new, .. }) = &self.command {
            let has_more = matches!(&self.command, Command::Create { more, .. } if !more.is_empty());
            ensure!(new.pool.is_none() && !has_more, "--pool and several names need --fleet");
        }
        if let Command::Move(arguments) = &self.command {
            return arguments.run(&self.reach);
        }
        let (runtime, (config, caller)) = (Background::start()?, self.reach.settings()?);
        let done = runtime.wait(self.reach.within_timeout(async {
            let (runtime, endpoints) = (runtime.clone(), config.endpoints.clone());
            let root = new_client(config, caller)?;
            self.reach.check_answer(&root).await?;
            self.execute(&Cluster { runtime, endpoints, root }).await
        }));
        done?.map_err(|error| tenant_fill::explain(&self.reach, error))
    }

    async fn execute(&self, cluster: &Cluster) -> anyhow::Result<()> {
        let tenants = cluster.root.tenants();
        if matches!(self.command, Command::Create { .. } | Command::Restore(_) | Command::Apply(_)) {
            cluster.warn_if_directory().await;
        }
        let revision_before = match &self.command {
            Command::Update { name, .. } | Command::Rename { name, .. } => {
                cluster.usage(name).await.map(|it| it.revision)
            }
            Command::Create { .. } => Some(1),
            _ => None,
        };
        let (text, tenant) = match &self.command {
            Command::Create { name, new, .. } => {
                let (settings, allow_unprotected) = (Some(new.settings()), new.allow_unprotected);
                let request =
                    CreateTenantRequest { name: name.clone(), settings, allow_unprotected, ..Default::default() };
                let tenant = tenants.create_with(request).await?;
                (format!("created tenant {name}; access: {}", view::access(&settings_of(&tenant))), tenant)
            }
            Command::List { sort, limit } => return self.list(cluster, *sort, limit.unwrap_or(0)).await,
            Command::Apply(arguments) => return arguments.run(&cluster.root, &self.reach, self.write_out).await,
            Command::Defaults(flags) => return self.defaults(cluster, flags).await,
            Command::Show { name } => {
                let listed = cluster.find(name).await?;
                let request = ListTenantsRequest { name: name.clone(), all_members: true, ..Default::default() };
                let list = tenants.list_with(request).await?;
                let listed = list.tenants.into_iter().next().unwrap_or(listed);
                let text = view::details(&listed) + &view::missing(&list.members_missing);
                return self.write_out.print(&text, &view::json(&listed));
            }
            Command::Adopt { name } => {
                let revision =
                    transfer::adopt(&cluster.root, &cluster.find(name).await?.tenant.unwrap_or_default()).await?;
                let tenant = cluster.find(name).await?.tenant.unwrap_or_default();
                (format!("tenant {name} serves, at revision {revision}; running clients list again"), tenant)
            }
            Command::Update { name, remove_client_name, settings } => {
                let change = cluster.change_of(name, remove_client_name, settings).await?;
                (format!("updated tenant {name}"), tenants.update(name, change).await?)
            }
            Command::Suspend { name } => {
                cluster.find(name).await?;
                (format!("suspended tenant {name}"), tenants.update(name, |it| it.suspended = true).await?)
            }
            Command::Resume { name } => {
                cluster.find(name).await?;
                (format!("resumed tenant {name}"), tenants.update(name, |it| it.suspended = false).await?)
            }
            Command::Rename { name, new_name } => {
                cluster.find(name).await?;
                (format!("renamed tenant {name} to {new_name}"), tenants.rename(name, new_name).await?)
            }
            Command::Delete { name, unfinished } => {
                let what = if *unfinished { "the unfinished tenant" } else { "tenant" };
                let is_stray = !unfinished && self.is_stray(cluster, name).await?;
                (format!("deleted {what} {name}"), cluster.delete(name, *unfinished, is_stray).await?)
            }
            Command::Branch { name, new_name, revision, settings } => {
                let inherited = Profile::of_listed(&cluster.find(name).await?).for_copy();
                let settings = Some(settings.applied_to(inherited.settings));
                let tenant = tenants.branch(name, new_name, revision.unwrap_or(0), settings).await?;
                let at = revision.map(|revision| format!(" at revision {revision}")).unwrap_or_default();
                let access = view::access(&settings_of(&tenant));
                (format!("created tenant {new_name} from {name}{at}; access: {access}"), tenant)
            }
            Command::Save { name, file } => {
                let tenant = cluster.find(name).await?.tenant.unwrap_or_default();
                let text = format!("saved tenant {name} at {}", file.display());
                let Cluster { runtime, root, endpoints } = cluster;
                if !save::save_tenant(runtime, root, endpoints, name, file, self.reach.reads_moved_copy()).await? {
                    errln!("{text}");
                    return Ok(());
                }
                (text, tenant)
            }
            Command::Restore(arguments) => {
                let (tenant, revision) = arguments.run(cluster).await?;
                let access = view::access(&settings_of(&tenant));
                (format!("restored tenant {} at revision {revision}; access: {access}", tenant.name), tenant)
            }
            Command::Move(_) => unreachable!("it has its own clients"),
        };
        let has_moved = tenant.fence.as_ref().is_some_and(|fence| fence.state() == FenceState::Moved);
        if has_moved && !matches!(self.command, Command::Delete { .. }) {
            errln!(
                "warning: {0} has moved away and does not serve here; if it is lost there, run `daymark tenant adopt {0}`",
                tenant.name
            );
        }
        if let Some(before) = revision_before
            && let Some(TenantUsage { compact_revision, .. }) = cluster.usage(&tenant.name).await
            && compact_revision > before
        {
            errln!(
                "note: one of its names has had other revisions, so it continues at {compact_revision}, and running \
                 clients list again"
            );
        }
        let gets_names =
            matches!(self.command, Command::Create { .. } | Command::Update { .. } | Command::Branch { .. });
        let shared_names =
            if gets_names { tenant_fill::shared_names(&cluster.root, &tenant).await? } else { Vec::new() };
        let notes = shared_names.iter().map(|shared| view::shared_name(&tenant.name, shared));
        let text: String = [text].into_iter().chain(notes).map(|line| line + "\n").collect();
        self.write_out.print(&text, &view::json(&ListedTenant { tenant: Some(tenant), usage: None, shared_names }))
    }

    async fn defaults(&self, cluster: &Cluster, flags: &SettingsFlags) -> anyhow::Result<()> {
        let list = cluster.root.tenants().list_with(ListTenantsRequest { limit: 1, ..Default::default() }).await?;
        let defaults = flags.applied_to(list.defaults.unwrap_or_default());
        if !flags.is_empty() {
            cluster.root.tenants().set_defaults(defaults.clone()).await?;
        }
        let mut json =
            view::settings_json(&daymark_core::tenant_settings::with_defaults(&Default::default(), &defaults));
        json.as_object_mut().into_iter().for_each(|all| all.retain(|_, value| value.is_i64()));
        let row = |(key, value): (&String, &serde_json::Value)| match value.as_i64() {
            Some(0) => None,
            Some(..0) => Some([key.clone(), "none".to_owned()]),
            _ => Some([key.clone(), value.to_string()]),
        };
        let rows: Vec<_> = json.as_object().into_iter().flatten().filter_map(row).collect();
        self.write_out.print(&super::output::table(&rows), &json)
    }

    async fn list(&self, cluster: &Cluster, sort: Sort, limit: i64) -> anyhow::Result<()> {
        let list = cluster.root.tenants().list_with(sort.request(limit)).await?;
        let tenants: Vec<_> = list.tenants.iter().map(view::json).collect();
        let json = json!({ "tenants": tenants, "count": list.count, "bytes": list.bytes, "quota_bytes": list.quota_bytes,
 "members_missing": list.members_missing });
        self.write_out.print(&view::table(&list), &json)
    }
}

impl Sort {
    fn request(self, limit: i64) -> ListTenantsRequest {
        let order = match self {
            Self::Name => Order::Name,
            Self::Largest => Order::Largest,
            Self::Busiest => Order::Busiest,
            Self::Lagging => Order::Lagging,
            Self::Fullest => Order::Fullest,
        };
        ListTenantsRequest { order: order.into(), limit, all_members: true, ..Default::default() }
    }
}

impl Cluster {
    async fn find(&self, name: &str) -> anyhow::Result<ListedTenant> {
        let found = self.root.tenants().get(name).await?;
        found.with_context(|| format!("no tenant has the name {name:?}; `daymark tenant list` shows all"))
    }

    /// For notes after a change, which is complete even if this call fails.
    async fn usage(&self, name: &str) -> Option<TenantUsage> {
        self.find(name).await.ok()?.usage
    }

    /// What `daymark tenant update` does to the settings of the tenant `name`.
    async fn change_of<'a>(
        &self,
        name: &str,
        removed: &'a [String],
        flags: &'a SettingsFlags,
    ) -> anyhow::Result<impl Fn(&mut TenantSettings) + use<'a>> {
        ensure!(!flags.is_empty() || !removed.is_empty(), "no setting is given; see `daymark tenant update --help`");
        // After a typing error, the operator would believe that a certificate is locked out.
        let listed = self.find(name).await?;
        let old = Profile::of_listed(&listed).settings;
        let known = &old.client_names;
        if let Some(unknown) = removed.iter().find(|client| !known.contains(client)) {
            bail!("{unknown:?} is no client name of {name}, which has {known:?}");
        }
        let list = self.root.tenants().list_with(ListTenantsRequest { limit: 1, ..Default::default() }).await?;
        let flags = flags.with_history_of(&list.defaults.unwrap_or_default());
        daymark_admin::tenants::apply::limits_reached(&listed, &flags.applied_to(old)).for_each(apply::warn);
        Ok(move |settings: &mut TenantSettings| {
            settings.client_names.retain(|client| !removed.contains(client));
            *settings = flags.applied_to(settings.clone());
        })
    }

    async fn delete(&self, name: &str, is_unfinished: bool, is_stray: bool) -> anyhow::Result<Tenant> {
        let tenants = if is_stray { self.root.aware_of_parts().tenants() } else { self.root.tenants() };
        let mut found = self.find(name).await?.tenant;
        if is_unfinished {
            let named = tenants.list_with(ListTenantsRequest { name: name.to_owned(), ..Default::default() }).await?;
            let is_arriving =
                |tenant: &Tenant| tenant.fence.as_ref().is_some_and(|it| it.state() == FenceState::Arriving);
            found =
                named.tenants.into_iter().filter_map(|listed| listed.tenant).rfind(|it| it.filling || is_arriving(it));
        }
        let id = found.with_context(|| format!("the tenant {name} is complete, so nothing was deleted"))?.id;
        Ok(tenants.delete_exactly(name, id).await?)
    }

    async fn warn_if_over_quota(&self, tenant: &Tenant) {
        let name = &tenant.name;
        let usage = self.usage(name).await.unwrap_or_default();
        if (1..=usage.bytes).contains(&settings_of(tenant).quota_bytes) {
            let size = view::size(usage.bytes);
            errln!(
                "warning: its {size} exceed its quota; raise that with `daymark tenant update {name} --quota-bytes`"
            );
        }
    }
}

impl NewFlags {
    fn settings(&self) -> TenantSettings {
        self.settings.applied_to(TenantSettings::default())
    }
}

impl RestoreArgs {
    fn numbering(&self) -> Numbering {
        self.bump_revision.map_or(Numbering::Keep, Numbering::RaiseBy)
    }

    /// `exists` says whether a tenant has the name now.
    fn check_flags(&self, exists: bool) -> anyhow::Result<()> {
        let name = &self.name;
        ensure!(
            self.replace || !exists,
            "the tenant {name} exists; choose another name, or give --replace to delete its data"
        );
        ensure!(
            !exists || self.new.settings.is_empty(),
            "the settings of {name} stay with --replace; change them with `daymark tenant update`"
        );
        Ok(())
    }

    async fn open(&self) -> anyhow::Result<Arc<EtcdFile>> {
        let checksum = if self.skip_hash_check { Checksum::Ignored } else { Checksum::Required };
        let path = self.file.clone();
        let (file, _) = spawn_blocking(move || input::open(&path, &std::env::temp_dir(), checksum)).await??;
        ensure!(
            file.tenants()?.is_empty(),
            "{} has a whole cluster with tenants, which one tenant cannot hold; take one out of it with `daymark backup \
             restore --from FILE --tenant NAME --into-tenant NAME`",
            self.file.display()
        );
        ensure!(
            self.allow_incomplete || !file.alarms()?.contains(&SWITCH_ALARM),
            "{HANDED_OVER}: use a snapshot of that cluster, or accept this one with --allow-incomplete"
        );
        Ok(Arc::new(file))
    }

    /// Returns the restored tenant and its revision.
    async fn run(&self, cluster: &Cluster) -> anyhow::Result<(Tenant, i64)> {
        let existing = cluster.root.tenants().get(&self.name).await?.and_then(|listed| listed.tenant);
        let replace = existing.is_some_and(|tenant| !tenant.filling);
        self.check_flags(replace)?;
        let destination = Destination {
            name: self.name.clone(),
            profile: Profile::new(self.new.settings()),
            replace,
            allow_unprotected: self.new.allow_unprotected,
            ..Destination::default()
        };
        let (tenant, revision) =
            tenant_fill::fill(&cluster.root, &destination, self.open().await?, self.numbering()).await?;
        cluster.warn_if_over_quota(&tenant).await;
        Ok((tenant, revision))
    }
}

impl MoveArgs {
    fn run(&self, reach: &ClientFlags) -> anyhow::Result<()> {
        let source = reach.with_tenant((!self.from_cluster).then_some(&self.name));
        let target = self.target.with_tenant(self.target.tenant().or(Some(&self.name)));
        let flags = self.new.settings.clone();
        let mut new = NewTenant::default();
        new.settings = Arc::new(move |original| flags.applied_to(original));
        new.allow_unprotected = self.new.allow_unprotected;
        new.exists = self.resume;
        MigrateArgs::of_tenant(source, target, self.switch.clone()).move_into(new)
    }
}

fn settings_of(tenant: &Tenant) -> TenantSettings {
    tenant.settings.clone().unwrap_or_default()
}
