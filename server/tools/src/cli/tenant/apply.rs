//! `daymark tenant apply`: makes the tenants of a cluster as a file describes them. It plans all steps first, so a dry run
//! shows exactly those. A run that was stopped can be repeated.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use clap::Args;
use daymark_client::Client;
use daymark_client::tenant::{CreateTenantRequest, FenceState, ListTenantsRequest, Tenant, TenantSettings};
use daymark_core::tenant_settings::with_defaults;
use serde_json::{Value, json};

use super::file::{self, Described};
use super::{settings_of, view};
use crate::cli::output::Form;
use crate::tenant_fill;

#[derive(Args)]
pub struct ApplyArgs {
    /// The file, in YAML or JSON, or - for standard input.
    #[arg(short, long, value_name = "FILE")]
    file: PathBuf,
    /// Only show what would change.
    #[arg(long)]
    dry_run: bool,
    /// Delete the tenants that the file lacks, with their data, except protected ones and those of Kamaji.
    #[arg(long)]
    prune: bool,
    /// Allow tenants although the cluster has no authentication, so that anybody may use and delete all of them.
    #[arg(long)]
    allow_unprotected: bool,
}

/// One change of the cluster.
enum Step {
    Defaults(TenantSettings, TenantSettings),
    Delete(Tenant),
    Update(Tenant, TenantSettings),
    Create(String, TenantSettings),
    /// A tenant that is left as it is, and why.
    Leave(String, &'static str),
}

impl ApplyArgs {
    pub async fn run(&self, root: &Client, form: Form) -> anyhow::Result<()> {
        let mut bytes = Vec::new();
        let read = match self.file.as_os_str() == "-" {
            true => std::io::stdin().read_to_end(&mut bytes),
            false => std::fs::File::open(&self.file).and_then(|mut file| file.read_to_end(&mut bytes)),
        };
        let described = read.map_err(anyhow::Error::from).and_then(|_| file::parse(&bytes));
        let described = described.with_context(|| format!("could not read {}", self.file.display()))?;
        // As of a template whose loop is empty, or a file that was cut.
        ensure!(!self.prune || !described.tenants.is_empty(), "the file has no tenants, so --prune would delete all");
        let mut holders = BTreeMap::new();
        for tenant in &described.tenants {
            for client in &tenant.settings.client_names {
                if let Some(other) = holders.insert(client, &tenant.name) {
                    let name = &tenant.name;
                    errln!(
                        "warning: {other} and {name} have the client name {client:?}, which leads to only one of them"
                    );
                }
            }
        }
        let list = root.tenants().list_with(ListTenantsRequest::default()).await?;
        let present = list.tenants.into_iter().filter_map(|listed| listed.tenant);
        let steps = plan(&described, list.defaults.unwrap_or_default(), present, self.prune);
        if !self.dry_run {
            self.execute(root, &steps).await?;
        }
        let changes = steps.iter().filter(|step| !matches!(step, Step::Leave(..))).count();
        let end = match (changes, self.dry_run) {
            (0, _) => "nothing to change".to_owned(),
            (_, true) => format!("changes: {changes}; none was made, because of --dry-run"),
            (_, false) => format!("changes: {changes}"),
        };
        let text: String = steps.iter().map(Step::line).chain([end]).map(|line| line + "\n").collect();
        form.print(&text, &json!({ "dry_run": self.dry_run, "steps": Vec::from_iter(steps.iter().map(Step::json)) }))
    }

    /// Deletes come last, because a step that fails must not leave the operator without a tenant's data.
    async fn execute(&self, root: &Client, steps: &[Step]) -> anyhow::Result<()> {
        let (tenants, mut changed, mut done) = (root.tenants(), Vec::new(), Vec::new());
        let stopped = |step: &Step, done: &[String]| {
            done.iter().for_each(|line| errln!("done: {line}"));
            format!("stopped at \"{}\"; the command can be repeated", step.line())
        };
        // A client name goes to its next tenant only after it has left the earlier one, or it would not lead there.
        let wanted: Vec<_> = steps.iter().filter_map(Step::settings).flat_map(|new| &new.client_names).collect();
        for step in steps {
            let (Step::Update(tenant, _) | Step::Delete(tenant)) = step else { continue };
            let stays =
                |name: &String| step.settings().map_or(!wanted.contains(&name), |it| it.client_names.contains(name));
            if !settings_of(tenant).client_names.iter().all(stays) {
                let released = tenants.update(&tenant.name, |old| old.client_names.retain(stays)).await;
                released.with_context(|| stopped(step, &done))?;
                done.push(format!("take client names from {}", tenant.name));
            }
        }
        for step in steps {
            let tenant = match step {
                Step::Defaults(_, new) => tenants.set_defaults(new.clone()).await.map(|()| None),
                Step::Update(tenant, new) => tenants.update(&tenant.name, |old| old.clone_from(new)).await.map(Some),
                Step::Create(name, settings) => {
                    let (name, settings, allow_unprotected) =
                        (name.clone(), Some(settings.clone()), self.allow_unprotected);
                    let request = CreateTenantRequest { name, settings, allow_unprotected, ..Default::default() };
                    tenants.create_with(request).await.map(Some)
                }
                Step::Delete(tenant) => tenants.delete_exactly(&tenant.name, tenant.id).await.map(|_| None),
                Step::Leave(..) => continue,
            };
            if let Some((tenant, asked)) = tenant.with_context(|| stopped(step, &done))?.zip(step.settings()) {
                tenant_fill::check_protection(&tenant, asked).with_context(|| stopped(step, &done))?;
                changed.push(tenant);
            }
            done.push(step.line());
        }
        for tenant in &changed {
            for shared in tenant_fill::shared_names(root, tenant).await? {
                errln!("warning: {}", view::shared_name(&tenant.name, &shared));
            }
        }
        Ok(())
    }
}

/// The steps from the `present` tenants and the cluster's `defaults` to those that are `described`.
fn plan(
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
        Some(FenceState::Moved) => Some("it has moved to another cluster"),
        Some(FenceState::Arriving) => Some("it is arriving from another cluster"),
        _ => tenant.filling.then_some("it is being filled"),
    };
    for wanted in &described.tenants {
        let mut settings = with_defaults(&wanted.settings, &new_defaults);
        let Some(tenant) = present.remove(&wanted.name) else {
            steps.push(Step::Create(wanted.name.clone(), settings));
            continue;
        };
        let old = settings_of(&tenant);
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
    for tenant in present.into_values().filter(|tenant| !tenant.kamaji) {
        let protected = settings_of(&tenant).protected.then_some("the file lacks it, but it is protected");
        match (!prunes).then_some("the file lacks it; --prune would delete it").or(in_transit(&tenant)).or(protected) {
            Some(why) => steps.push(Step::Leave(tenant.name, why)),
            None => steps.push(Step::Delete(tenant)),
        }
    }
    steps
}

/// The settings that differ, each with its old and its new value.
fn differences(old: &TenantSettings, new: &TenantSettings) -> Vec<(String, Value, Value)> {
    let (old, new) = (view::settings_json(old), view::settings_json(new));
    let all = new.as_object().into_iter().flatten().map(|(key, new)| (key.clone(), old[key].clone(), new.clone()));
    all.filter(|(_, old, new)| old != new).collect()
}

impl Step {
    /// The settings that a tenant gets.
    fn settings(&self) -> Option<&TenantSettings> {
        if let Self::Update(_, new) | Self::Create(_, new) = self { Some(new) } else { None }
    }

    fn line(&self) -> String {
        let shown = |value: &Value| match value.as_i64() {
            Some(0) => "default".to_owned(),
            Some(..0) => "none".to_owned(),
            _ => value.to_string(),
        };
        let changes = |old: &TenantSettings, new: &TenantSettings| {
            let all = differences(old, new)
                .into_iter()
                .map(|(key, old, new)| format!("{key} {} -> {}", shown(&old), shown(&new)));
            Vec::from_iter(all).join(", ")
        };
        match self {
            Self::Defaults(old, new) => format!("change the defaults: {}", changes(old, new)),
            Self::Delete(tenant) => format!("delete {}", tenant.name),
            Self::Update(tenant, new) => format!("update {}: {}", tenant.name, changes(&settings_of(tenant), new)),
            Self::Create(name, settings) => format!("create {name}; access: {}", view::access(settings)),
            Self::Leave(name, why) => format!("leave {name}: {why}"),
        }
    }

    fn json(&self) -> Value {
        match self {
            Self::Defaults(_, new) => json!({ "action": "defaults", "settings": view::settings_json(new) }),
            Self::Delete(tenant) => json!({ "action": "delete", "name": tenant.name }),
            Self::Update(tenant, new) => {
                json!({ "action": "update", "name": tenant.name, "settings": view::settings_json(new) })
            }
            Self::Create(name, new) => {
                json!({ "action": "create", "name": name, "settings": view::settings_json(new) })
            }
            Self::Leave(name, why) => json!({ "action": "leave", "name": name, "reason": why }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tenant_of_kamaji_keeps_its_user_and_its_compaction() {
        let own = TenantSettings { client_names: vec!["user".into()], keep_seconds: 300, ..Default::default() };
        let settings = Some(with_defaults(&own, &TenantSettings::default()));
        let present = Tenant { name: "plane".into(), kamaji: true, settings, ..Default::default() };
        let described = file::parse(b"tenants: {plane: {weight: 2}}").unwrap();
        let steps = plan(&described, TenantSettings::default(), [present].into_iter(), false);
        assert_eq!(Vec::from_iter(steps.iter().map(Step::line)), ["update plane: weight 1 -> 2"]);
    }
}
