//! `daymark undo`: the flags and the output of `daymark_undo`.

mod report;

use anyhow::ensure;
use clap::{ArgGroup, Args, value_parser};
use daymark_undo::times::Second;
use daymark_undo::{Choice, Container, Options, Revisions, Undo};

use super::arguments::RangeArgs;
use super::past;
use super::printer::Format;
use super::session::Session;
use crate::backup::PastFlags;
use crate::times::parse_second;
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
    /// Restore Kubernetes objects even if their encryption key or API version is no longer in use.
    #[arg(long)]
    allow_unreadable: bool,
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

#[derive(Args)]
#[command(group(ArgGroup::new("what").args(["revision", "since", "since_revision"])))]
struct ChoiceFlags {
    /// Take back this revision. Several are written as in 7,10-20. For a split tenant, repeat the flag with the name of
    /// each part, as in big.pods=7,10-20.
    #[arg(long, value_name = "REVISIONS", value_parser = named_revisions)]
    revision: Vec<(Option<String>, Revisions)>,
    /// Take back all changes from this time on: 10m (ago), 14:05, "2026-03-01 14:05" or 2026-03-01T14:05:00Z.
    #[arg(long, value_name = "TIME", value_parser = parse_second)]
    since: Option<Second>,
    /// Take back all changes from this revision on.
    #[arg(long, value_name = "REVISION", value_parser = value_parser!(i64).range(2..))]
    since_revision: Option<i64>,
    /// Keep the changes after this time.
    #[arg(long, value_name = "TIME", value_parser = parse_second, conflicts_with = "revision", requires = "what")]
    until: Option<Second>,
}

fn named_revisions(text: &str) -> Result<(Option<String>, Revisions), &'static str> {
    match text.split_once('=') {
        Some((name, revisions)) => Ok((Some(name.to_owned()), Revisions::parse(revisions)?)),
        None => Ok((None, Revisions::parse(text)?)),
    }
}

impl UndoArgs {
    pub async fn run(&self, session: Session) -> anyhow::Result<()> {
        session.printer.refuse(&[Format::Fields, Format::Protobuf])?;
        ensure!(self.namespace.is_none() || self.keys.is_prefix(), "--namespace needs a prefix: /registry/ --prefix");
        let options = self.options();
        let stores = past::stores(&session, &self.keys).await?;
        let backups = self.past.backups();
        let timelines = options.timelines(&stores, backups.as_ref()).await?;
        let mut undo = Undo::plan(&stores, &timelines, &options).await?;
        if self.check {
            return Report { flags: self, session: &session, undo: &undo }.check();
        }
        let mut result = Ok(());
        if self.apply {
            result = undo.prepare().await?.write().await;
        } else {
            undo.preview().await?;
        }
        let report = Report { flags: self, session: &session, undo: &undo };
        // What has been written is told first, also if the rest has failed.
        let printed = report.print().await;
        if let Err(error) = result {
            errln!("The undo is not complete. The same command goes on where it has stopped. Do not compact before.");
            return Err(error.into());
        }
        if self.apply { report.outcome().and(printed) } else { printed }
    }

    fn options(&self) -> Options {
        let ChoiceFlags { ref revision, since, since_revision, until } = self.choice;
        let mut options = Options::default();
        options.choice = Choice { revision: revision.clone(), since, since_revision, until };
        options.namespace =
            self.namespace.as_ref().map(|name| Container::namespace(&self.keys.start.to_string_lossy(), name));
        options.is_forced = self.force;
        options.ignores_controllers = self.ignore_controllers;
        options.allows_unreadable = self.allow_unreadable;
        options
    }
}
