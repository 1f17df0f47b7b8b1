//! `daymark tenant apply`: reads a file that describes the tenants of a cluster, and shows the steps towards it.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::Context;
use clap::Args;
use daymark_admin::Progress;
use daymark_admin::tenants::apply::{self, Event, Options, Reason, Step};
use daymark_client::Client;
use daymark_client::tenant::TenantSettings;
use daymark_core::tenant_settings::{with_access_of, with_defaults};
use daymark_member::saved;
use serde_json::{Value, json};

use super::{file, settings_of, view};
use crate::cli::output::Form;
use crate::client_flags::ClientFlags;

/// Over 2 KiB for each of 100,000 tenants.
const FILE_MIB_MAX: u64 = 256;

#[derive(Args)]
pub struct ApplyArgs {
    /// The file, in YAML or JSON, or - for standard input.
    #[arg(short, long, value_name = "FILE")]
    file: PathBuf,
    /// Only show what would change.
    #[arg(long)]
    dry_run: bool,
    /// Delete unlisted tenants and their data. Keeps protected and Kamaji tenants, parts, and those that were moved here.
    #[arg(long)]
    prune: bool,
    /// Allow tenants although the cluster has no authentication, so that anybody may use and delete all of them.
    #[arg(long)]
    allow_unprotected: bool,
}

impl ApplyArgs {
    pub async fn run(&self, root: &Client, reach: &ClientFlags, form: Form) -> anyhow::Result<()> {
        let text = match self.file.as_os_str() == "-" {
            true => saved::text::read(std::io::stdin(), FILE_MIB_MAX),
            false => saved::text::read_file(&self.file, FILE_MIB_MAX),
        };
        let described =
            text.map_err(anyhow::Error::from).and_then(|text| file::parse(&text).map_err(anyhow::Error::msg));
        let described = described.with_context(|| format!("could not read {}", self.file.display()))?;
        let mut options = Options::default();
        options.prune = self.prune;
        options.allow_unprotected = self.allow_unprotected;
        let done = Arc::new(AtomicUsize::new(0));
        let counted = done.clone();
        let progress = Progress::new(move |event| match event {
            Event::Done(index) => counted.store(index + 1, Ordering::Relaxed),
            event => warn(event),
        });
        let mut plan = apply::plan(root, &described, options, &progress).await?;
        if let Some(cell) = reach.cell() {
            plan.respect_fleet(&crate::fleet::connect(reach).await?.directory.read(false).await?, cell);
        }
        let steps = plan.steps();
        if !self.dry_run {
            plan.execute(root, &progress).await.with_context(|| {
                let (done, left) = steps.split_at(done.load(Ordering::Relaxed));
                done.iter().for_each(|step| errln!("done: {}", line(step)));
                let step = left.first().map_or("check the client names".to_owned(), line);
                format!("stopped at \"{step}\"; the command can be repeated")
            })?;
        }
        let changes = steps.iter().filter(|step| !matches!(step, Step::Leave(..))).count();
        let end = match (changes, self.dry_run) {
            (0, _) => "nothing to change".to_owned(),
            (_, true) => format!("changes: {changes}; none was made, because of --dry-run"),
            (_, false) => format!("changes: {changes}"),
        };
        let text: String = steps.iter().map(line).chain([end]).map(|line| line + "\n").collect();
        form.print(&text, &json!({ "dry_run": self.dry_run, "steps": Vec::from_iter(steps.iter().map(json)) }))
    }
}

/// Prints `event` if it deserves a warning.
pub(super) fn warn(event: Event) {
    match event {
        Event::DuplicateClientName { client_name, tenants: [one, other] } => {
            errln!("warning: {one} and {other} have the client name {client_name:?}, which leads to only one of them");
        }
        Event::LimitReached { tenant, setting, used, limit } => {
            errln!("warning: {tenant} already uses {used}, so with {setting} {limit} it refuses writes that need more");
        }
        Event::Shared { tenant, name } => errln!("warning: {}", view::shared_name(&tenant, &name)),
        _ => {}
    }
}

fn reason(reason: Reason) -> &'static str {
    match reason {
        Reason::Moved => "it has moved to another cluster",
        Reason::Arriving => "it is arriving from another cluster",
        Reason::Filling => "it is being filled",
        Reason::Protected => "the file lacks it, but it is protected",
        Reason::MovedByFleet => "the file lacks it, but the fleet has moved it here",
        Reason::MovedHere => "the file lacks it, but it was moved here; `daymark tenant delete` deletes it",
        Reason::NotDescribed => "the file lacks it; --prune would delete it",
    }
}

/// The settings that differ, each with its old and its new value.
fn differences(old: &TenantSettings, new: &TenantSettings) -> Vec<(String, Value, Value)> {
    let (old, new) = (view::settings_json(old), view::settings_json(new));
    let all = new.as_object().into_iter().flatten().map(|(key, new)| (key.clone(), old[key].clone(), new.clone()));
    all.filter(|(_, old, new)| old != new).collect()
}

fn line(step: &Step) -> String {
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
    match step {
        Step::Defaults(old, new) => format!("change the defaults: {}", changes(old, new)),
        Step::Delete(tenant) => format!("delete {}", tenant.name),
        Step::Update(tenant, new) => format!("update {}: {}", tenant.name, changes(&settings_of(tenant), new)),
        Step::Create(name, settings) => {
            let built_in = with_defaults(&TenantSettings::default(), &TenantSettings::default());
            let plain = TenantSettings { suspended: false, protected: false, ..with_access_of(&built_in, settings) };
            let others =
                differences(&plain, settings).into_iter().map(|(key, _, new)| format!("; {key} {}", shown(&new)));
            format!("create {name}; access: {}{}", view::access(settings), String::from_iter(others))
        }
        Step::Leave(name, why) => format!("leave {name}: {}", reason(*why)),
    }
}

fn json(step: &Step) -> Value {
    match step {
        Step::Defaults(_, new) => json!({ "action": "defaults", "settings": view::settings_json(new) }),
        Step::Delete(tenant) => json!({ "action": "delete", "name": tenant.name }),
        Step::Update(tenant, new) => {
            json!({ "action": "update", "name": tenant.name, "settings": view::settings_json(new) })
        }
        Step::Create(name, new) => {
            json!({ "action": "create", "name": name, "settings": view::settings_json(new) })
        }
        Step::Leave(name, why) => json!({ "action": "leave", "name": name, "reason": reason(*why) }),
    }
}
