//! What a migration does about tenants.
//!
//! If the new side is a tenant, nobody restores a cluster: [`Arrival`] fills the tenant from the snapshot while its
//! cluster serves. If the old side is a tenant, nothing differs, because its alarms are its own: the fence stops only
//! that tenant. The old side must not be a whole cluster with tenants, whose changes the migration would not see.

use anyhow::{Context, bail, ensure};
use daymark_client::tenant::{ListTenantsRequest, TenantSettings};
use daymark_client::{Client, ClientError};

use crate::blocking::Background;
use crate::etcd_snapshot::import::Numbering;
use crate::etcd_snapshot::reader::EtcdFile;
use crate::tenant_fill::{self, Destination};

/// What `daymark tenant move` decides about the tenant in the new cluster.
pub struct NewTenant<'a> {
    /// Makes its settings from those of the old tenant, or from the defaults.
    pub settings: &'a dyn Fn(TenantSettings) -> TenantSettings,
    /// Whether the new cluster may have tenants although its authentication is off.
    pub allow_unprotected: bool,
    /// Whether an earlier run has filled it.
    pub exists: bool,
}

/// A tenant on its way into the new cluster.
pub(super) struct Arrival {
    /// A client of the new cluster's root.
    root: Client,
    destination: Destination,
    /// The rate that it gets at the switch. Until then it has none, or it might never catch up.
    requests_per_second: i64,
}

impl Arrival {
    /// Checks that the tenant `name` can move into the cluster of `root`. `old` is a client of the old cluster's root
    /// and the name of the old tenant, if the old side is one.
    pub async fn plan(
        root: Client,
        name: &str,
        new: &NewTenant<'_>,
        old: Option<(Client, &str)>,
    ) -> anyhow::Result<Self> {
        let found = root.tenants().get(name).await.context("the new cluster")?.and_then(|listed| listed.tenant);
        match (found.is_some_and(|tenant| !tenant.filling), new.exists) {
            (true, false) => bail!(
                "the new cluster has a tenant {name} already: continue its move with --resume, delete it there, or \
                 choose another name with --to-tenant"
            ),
            (false, true) => bail!("the new cluster has no complete tenant {name}: start again without --resume"),
            _ => {}
        }
        let original = match old {
            Some((root, name)) => settings_in(&root, name).await?,
            None => TenantSettings::default(),
        };
        let mut settings = (new.settings)(original);
        let requests_per_second = std::mem::replace(&mut settings.requests_per_second, -1);
        let (name, allow_unprotected) = (name.to_owned(), new.allow_unprotected);
        let destination = Destination { name, settings, replace: false, allow_unprotected };
        Ok(Self { root, destination, requests_per_second })
    }

    /// Creates the tenant from a snapshot of the old side.
    pub async fn fill(&self, runtime: &Background, file: EtcdFile) -> anyhow::Result<()> {
        let (runtime, root, destination) = (runtime.clone(), self.root.clone(), self.destination.clone());
        let fill = move || tenant_fill::fill(&runtime, &root, &destination, &file, None, Numbering::Keep);
        let (tenant, revision) = tokio::task::spawn_blocking(fill).await?.context("the new cluster")?;
        errln!("created tenant {} at revision {revision}; keep clients away from it until the switch", tenant.name);
        Ok(())
    }

    /// Gives the tenant its rate. The switch is complete, so a failure must not keep the clients from moving.
    pub async fn finish(&self) {
        let (name, rate) = (&self.destination.name, self.requests_per_second);
        if rate > 0
            && let Err(error) = self.root.tenants().update(name, |settings| settings.requests_per_second = rate).await
        {
            errln!(
                "warning: {error}; run `daymark tenant update {name} --requests-per-second {rate}` in the new cluster"
            );
        }
    }
}

/// The settings of the old tenant. Its own root may move it, but cannot read them.
async fn settings_in(root: &Client, name: &str) -> anyhow::Result<TenantSettings> {
    let found = match root.tenants().get(name).await {
        Err(error @ ClientError::Refused { .. }) => {
            errln!("warning: the new tenant gets default settings, because the old ones cannot be read: {error}");
            return Ok(TenantSettings::default());
        }
        found => found.context("the old cluster")?,
    };
    let settings = found.and_then(|listed| listed.tenant?.settings).context("the old tenant has just been deleted")?;
    ensure!(!settings.suspended, "the tenant {name} is suspended: resume it, or copy it with `daymark tenant save`");
    Ok(settings)
}

/// Fails if `old` is a whole cluster with tenants.
pub(super) async fn check_none(old: &Client) -> anyhow::Result<()> {
    let count = match old.tenants().list_with(ListTenantsRequest { limit: 1, ..Default::default() }).await {
        // etcd lacks the call, and a tenant refuses it.
        Err(error @ ClientError::Refused { .. }) if is_final(&error) => 0,
        listed => listed?.count,
    };
    ensure!(
        count == 0,
        "the old cluster has {count} tenants, whose changes this migration would lose: first move each with `daymark \
         tenant move`, and delete it there"
    );
    Ok(())
}

fn is_final(error: &ClientError) -> bool {
    let text = error.to_string();
    text.ends_with("(Unimplemented)") || text.ends_with("(PermissionDenied)")
}
