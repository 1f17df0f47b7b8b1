//! `daymark undo`: takes back the changes that some revisions have made to a range, by writing new revisions.
//!
//! ```text
//! flags -> `choice` -> `plan`, with `log`: what each key was before -> `apply` -> `controllers` -> `report`
//! ```
//!
//! The command is an ordinary client, and stores nothing. A key that is as it was before needs no write, so a command
//! that was killed is simply repeated. Each write is guarded by the revision at which the plan has seen its key.

mod apply;
mod choice;
mod controllers;
mod log;
mod objects;
mod plan;
mod report;

use anyhow::{Context, ensure};
use clap::{ArgGroup, Args};

use super::arguments::RangeArgs;
use super::printer::Format;
use super::session::Session;
use super::stores::Store;
use super::timeline::Timeline;
use crate::backup::PastFlags;
use choice::ChoiceFlags;
use controllers::Revived;
use objects::Container;
use plan::{Plan, Request};
use report::Report;

#[derive(Args)]
#[command(group(
    ArgGroup::new("selection").required(true).multiple(true).args(["revision", "since", "since_revision", "namespace"])
))]
pub struct UndoArgs {
    #[command(flatten)]
    keys: RangeArgs,
    #[command(flatten)]
    choice: ChoiceFlags,
    /// Only this Namespace of Kubernetes and its objects. KEY is then the prefix of the API server, as in /registry/.
    /// Without a time or a revision, the last deletion of the Namespace is undone.
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    namespace: Option<String>,
    /// Make the changes. Without this flag, the command only shows what it would do.
    #[arg(long)]
    apply: bool,
    /// Only show what would be done. This is the default.
    #[arg(long, conflicts_with = "apply")]
    dry_run: bool,
    /// After an undo: write nothing, and fail if any key that it should have brought back is missing, replaced or
    /// being deleted.
    #[arg(long, conflicts_with = "apply")]
    check: bool,
    /// Restore owners and their dependents even while kube-controller-manager runs. It may delete them again.
    #[arg(long)]
    ignore_controllers: bool,
    /// Also revert keys that have been changed again since.
    #[arg(long)]
    force: bool,
    /// Show all keys, and not only the first 20 of each kind.
    #[arg(long)]
    full: bool,
    /// Show the data of Kubernetes Secrets.
    #[arg(long)]
    show_secrets: bool,
    #[command(flatten, next_help_heading = "History that is compacted")]
    past: PastFlags,
}

impl UndoArgs {
    pub async fn run(&self, session: Session) -> anyhow::Result<()> {
        session.printer.refuse(&[Format::Fields, Format::Protobuf])?;
        ensure!(self.namespace.is_none() || self.keys.is_prefix(), "--namespace needs a prefix: /registry/ --prefix");
        let namespace =
            self.namespace.as_ref().map(|name| Container::namespace(&self.keys.start.to_string_lossy(), name));
        let stores = Store::all(&session, &self.keys.wire()).await?;
        let mut affected: Vec<_> = stores.iter().filter(|store| store.meets_range()).collect();
        affected.sort_by_key(|store| namespace.as_ref().is_some_and(|namespace| !store.owns(&namespace.key())));
        self.choice.check(&affected, session.tenant().unwrap_or_default())?;
        let mut timelines = Vec::new();
        for store in affected {
            timelines.push(Timeline::open(store, &self.past).await?);
        }
        let request = Request { choice: &self.choice, namespace: namespace.as_ref(), is_forced: self.force };
        let mut plans = request.plan(&timelines).await?;
        if self.check {
            return Report { flags: self, session: &session, plans: &plans }.check();
        }
        Box::pin(self.prepare(&stores, &plans)).await?;
        let result = if self.apply { Box::pin(self.write(&mut plans)).await } else { Ok(()) };
        let report = Report { flags: self, session: &session, plans: &plans };
        // What has been written is told first, also if the rest has failed.
        let printed = report.print().await;
        if let Err(error) = result {
            errln!("The undo is not complete. The same command goes on where it has stopped. Do not compact before.");
            return Err(error);
        }
        if self.apply { report.outcome().and(printed) } else { printed }
    }

    /// Checks all stores before the first one is written.
    async fn prepare(&self, stores: &[Store], plans: &[Plan<'_>]) -> anyhow::Result<()> {
        for plan in plans {
            match apply::check_room(&plan.timeline.store.session, &plan.steps).await {
                Err(error) if !self.apply => errln!("Warning: {error}."),
                room => room?,
            }
        }
        Revived::of(plans).warn_of_orphans(stores, plans).await?;
        if self.apply && !self.ignore_controllers { controllers::wait_for_stop(stores, plans).await } else { Ok(()) }
    }

    async fn write(&self, plans: &mut [Plan<'_>]) -> anyhow::Result<()> {
        for plan in &mut *plans {
            apply::run(&plan.timeline.store.session, &mut plan.steps, self.force).await?;
        }
        controllers::observe(plans).await.context("it is unknown whether the objects have stayed")
    }
}
