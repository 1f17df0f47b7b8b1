//! The flags, output and remedies of `daymark migrate` and `daymark tenant move`, which both run a [`Migration`].

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, anyhow, ensure};
use clap::Args;
use daymark_admin::snapshot::{Checksum, EtcdFile};
use daymark_admin::transfer::{Completion, Event, Migration, NewTenant, Outcome, Seed};
use daymark_admin::{Access, Error, ErrorKind, Progress, Remedy, tenants};
use daymark_backup::snapshot::{receive, save_to};
use daymark_client::Client;
use daymark_core::error::Error as ServerError;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::blocking::Background;
use crate::client_flags::{ClientFlags, TargetFlags};
use crate::etcd_snapshot::progress::Progress as Bar;
use crate::etcd_snapshot::save::NEEDS_ROOT;
use crate::etcd_snapshot::{output, progress};
use crate::shadow::ShadowFlags;
use crate::tenant_fill;

/// The flags of `daymark migrate`.
#[derive(Args, Clone, Debug)]
pub struct MigrateArgs {
    /// Save a snapshot here, and wait for a new cluster that is restored from it. Without it, continue a migration.
    #[arg(long, value_name = "FILE")]
    snapshot: Option<PathBuf>,
    #[command(flatten)]
    switch: SwitchFlags,
    #[command(flatten, next_help_heading = "Shadow")]
    shadow: Option<ShadowFlags>,
    #[command(flatten, next_help_heading = "New cluster")]
    target: TargetFlags,
    #[command(flatten, next_help_heading = "Old cluster")]
    source: ClientFlags,
}

/// The flags for the end of a migration.
#[derive(Args, Clone, Debug)]
pub struct SwitchFlags {
    /// Switch as soon as the new cluster has caught up. Default: when the line "switch" is typed.
    #[arg(long = "switch")]
    at_once: bool,
    /// A shell command that points clients at the new cluster. It runs right after the switch. Not allowed with --take-back.
    #[arg(long, value_name = "COMMAND")]
    then: Option<String>,
    /// Undo the switch: stop the new side, if no client has written to it, and let the old one serve again.
    #[arg(long, conflicts_with = "at_once")]
    take_back: bool,
    /// With --take-back: the new side is lost for good, with its writes. The old one continues at a far higher revision.
    #[arg(long, requires = "take_back")]
    new_is_lost: bool,
}

impl MigrateArgs {
    /// Runs the migration, and returns after the switch. Progress goes to stderr, and the final result to stdout.
    ///
    /// If `--command-timeout` expires, the migration ends without cleaning up, as after Ctrl-C. The timeout does not
    /// interrupt the command of `--then`, because the clients must move to the new cluster by then.
    pub fn run(&self) -> anyhow::Result<()> {
        let runtime = Background::start()?;
        let seed = self.snapshot.as_ref().map_or(Seed::Existing, |path| self.saving_to(path, &runtime));
        let Some(shadow) = self.shadow.as_ref().filter(|shadow| shadow.is_wanted) else {
            return self.run_with(seed, &runtime);
        };
        shadow.run(self.migration(seed)?, self.source.command_timeout(), &runtime, |error| self.explain(error, false))
    }

    /// The arguments of `daymark tenant move`. `target` must name a tenant.
    pub fn of_tenant(source: ClientFlags, target: TargetFlags, switch: SwitchFlags) -> Self {
        Self { snapshot: None, switch, shadow: None, target, source }
    }

    /// As [`run`](Self::run), but creates the `new` tenant from the snapshot instead of waiting for a restore.
    pub fn move_into(&self, new: NewTenant) -> anyhow::Result<()> {
        self.run_with(Seed::Tenant(new), &Background::start()?)
    }

    fn run_with(&self, seed: Seed, runtime: &Background) -> anyhow::Result<()> {
        ensure!(
            !self.switch.take_back || self.switch.then.is_none(),
            "nothing was changed: --then is for pointing clients at the new cluster, which --take-back stops. Leave it \
             out, and run your rollback command after this one has succeeded"
        );
        let migration = self.migration(seed)?;
        let explain = |error| self.explain(error, matches!(migration.seed, Seed::Tenant(_)));
        if self.switch.take_back {
            let taken = runtime.wait(self.source.within_timeout(migration.take_back(self.switch.new_is_lost)));
            let revision = taken.context("not taken back; run this command again")?.map_err(explain)?;
            outln!("taken back: the old store serves again, at revision {revision}; point clients at it");
            return Ok(());
        }
        let ended = runtime.wait(self.source.within_timeout(migration.run())).context(
            "not switched; if the switch had begun, run this command again, or an old etcd refuses writes until daymark \
             alarm disarm",
        )?;
        // It renews the leases while the command of --then runs.
        let completion = ended.map_err(explain)?;
        let Completion { outcome, revision, .. } = &completion;
        let end = if self.source.tenant().is_some() { "delete the old tenant" } else { "stop the old one" };
        let next = format!("point clients at the new cluster, and {end}");
        match outcome {
            Outcome::Switched(pause) => {
                outln!("switched at revision {revision} after {:.2} s: {next}", pause.as_secs_f64());
            }
            _ => outln!("the move is complete; it has switched at revision {revision}: {next}"),
        }
        self.switch.then.as_deref().map_or(Ok(()), run_command)
    }

    fn migration(&self, seed: Seed) -> anyhow::Result<Migration> {
        let (config, caller) = self.source.settings()?;
        let target = Access::of(self.target.settings(&config)?, self.target.caller(caller));
        let flags = if matches!(seed, Seed::Tenant(_)) { "--switch" } else { "--switch and no --snapshot" };
        let mut migration = Migration::new(Access::of(config, caller), target, seed);
        let signal = Arc::new(Notify::new());
        migration.cutover = (!self.switch.at_once).then(|| signal.clone());
        let display = Mutex::new(TransferDisplay::default());
        migration.progress = Progress::new(move |event| match event {
            Event::Ready => ask_for_switch(signal.clone(), flags),
            event => display.lock().show(event),
        });
        Ok(migration)
    }

    fn saving_to(&self, path: &Path, runtime: &Background) -> Seed {
        let advice = next_steps(path, self.target.tenant());
        let path = path.to_owned();
        let runtime = runtime.clone();
        let save = move |client: Client, endpoint: String| {
            let output = output::open(&path)?;
            ensure!(output.dir().is_some(), "--snapshot needs a file");
            save_to(output, |write| runtime.wait(receive(&client, &endpoint, write, &progress::display())))?;
            let (file, _) = EtcdFile::open(&path, Checksum::Ignored)?;
            errln!("{advice}");
            Ok(file)
        };
        Seed::Snapshot(Arc::new(move |client, endpoint| {
            let save = save.clone();
            Box::pin(async move {
                let saved = tokio::task::spawn_blocking(move || save(client, endpoint)).await?;
                saved.map_err(|error| Error::new(ErrorKind::Io, format!("{error:#}")))
            })
        }))
    }

    /// Adds the remedy, in the flags of `daymark tenant move` if the command `is_move`.
    fn explain(&self, error: Error, is_move: bool) -> anyhow::Error {
        let remedy = match (error.kind(), error.remedy()) {
            (_, Some(Remedy::Rerun)) if self.switch.take_back || is_move => "run this command again",
            (_, Some(Remedy::Rerun)) => "run this command again without --snapshot",
            (_, Some(Remedy::DoNotResume)) => "start again without --resume",
            (_, Some(Remedy::Rename)) => "or choose another name with --to-tenant",
            (_, Some(Remedy::RenameOrResume)) => {
                "choose another name with --to-tenant. If an earlier move has filled it and has not switched, --resume \
                 continues that. If it is what this store has left there, delete it first"
            }
            (_, Some(Remedy::DeclareLost)) => {
                "if its copy is lost for good, --take-back --new-is-lost lets the old store serve again"
            }
            (_, Some(Remedy::RaiseQuota)) => "repeat the command with a higher --quota-bytes",
            (_, Some(Remedy::RaiseMaxLeases)) => "repeat the command with a higher --max-leases",
            (ErrorKind::Diverged, _) if is_move => {
                "the new cluster cannot follow: delete the new tenant, which has not served, and start again"
            }
            (ErrorKind::Diverged, _) => {
                "the new cluster cannot follow: remove its data, and start again with --snapshot"
            }
            _ if self.shadow.is_some()
                && self.snapshot.is_some()
                && error.server_error() == Some(ServerError::Moved) =>
            {
                "to continue with the copy of an earlier shadow, omit --snapshot"
            }
            (ErrorKind::TenantSplit, _) => "`daymark tenant save NAME FILE --fleet` exports the whole tenant",
            _ if is_move => return tenant_fill::explain(&self.source, error.into()),
            _ => {
                let explained = error.client_error().map(|cause| self.source.explain(cause.clone(), NEEDS_ROOT));
                let remedy = explained.filter(|explained| explained.chain().count() > 1);
                return remedy.map_or_else(|| anyhow!("{error}"), |remedy| anyhow!("{error}; {remedy}"));
            }
        };
        anyhow!("{error}; {remedy}")
    }
}

/// Shows the events of one transfer on stderr.
#[derive(Default)]
pub(crate) struct TransferDisplay {
    download: Option<Bar>,
    fill: Option<Progress<tenants::Event>>,
}

impl TransferDisplay {
    pub fn show(&mut self, event: Event) {
        match event {
            Event::Downloading { bytes, remaining_bytes } if remaining_bytes > 0 => {
                self.download.get_or_insert_with(|| Bar::begin("saving", bytes + remaining_bytes)).add(bytes);
            }
            Event::Downloading { .. } => self.download = None,
            Event::Filling(event) => self.fill.get_or_insert_with(tenant_fill::progress).report(event),
            event => {
                *self = Self::default();
                errln!("{event}");
            }
        }
    }
}

/// Gives the `signal` once the line "switch" is typed.
fn ask_for_switch(signal: Arc<Notify>, flags: &'static str) {
    errln!("ready: type switch to stop the writes of the old cluster and end the migration");
    std::thread::spawn(move || {
        if std::io::stdin().lines().map_while(Result::ok).any(|line| line.trim() == "switch") {
            signal.notify_one();
        } else {
            errln!("standard input has ended; to switch, start again with {flags}");
        }
    });
}

fn next_steps(snapshot: &Path, tenant: Option<&str>) -> String {
    let file = daymark_core::text::shell_word(snapshot.as_os_str().as_encoded_bytes());
    if let Some(name) = tenant {
        return format!(
            "saved {file}. Leave this running. In the new cluster, run\n\n  daymark tenant restore {name} {file}\n\nKeep \
             clients away from that tenant. Waiting for the new cluster."
        );
    }
    format!(
        "saved {file}. Leave this running. For each new member, run\n\n  daymark snapshot restore {file} --data-dir DIR --name NAME \
         --initial-advertise-peer-urls URL --initial-cluster MEMBERS\n\nor the same with etcdutl, and start it. Keep clients \
         away from it. Waiting for the new cluster."
    )
}

fn run_command(command: &str) -> anyhow::Result<()> {
    let status = std::process::Command::new("sh").args(["-c", command]).status().context("could not run sh")?;
    ensure!(status.success(), "the switch is complete, but the command of --then has failed ({status})");
    Ok(())
}
