//! `daymark undo`: takes back the changes that some revisions have made to a range, by writing new revisions.
//!
//! ```text
//! flags -> `choice`: the revisions -> `plan`: what each of their keys was before, and is now -> `apply` -> `report`
//! ```
//!
//! The command is an ordinary client, and stores nothing. A key that is as it was before needs no write, so a command
//! that was killed is simply repeated. Each write is guarded by the revision at which the plan has seen its key.

mod apply;
mod choice;
mod plan;
mod report;

use anyhow::{bail, ensure};
use clap::Args;

use super::arguments::RangeArgs;
use super::printer::Format;
use super::session::Session;
use crate::backup::past::PastFlags;
use choice::{ChoiceFlags, Namespace};
use report::Report;

#[derive(Args)]
pub struct UndoArgs {
    #[command(flatten)]
    keys: RangeArgs,
    #[command(flatten)]
    choice: ChoiceFlags,
    /// Only this Namespace of Kubernetes and its objects. KEY is then the prefix of the API server, as in /registry/.
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    namespace: Option<String>,
    /// Write. Without this, the command only shows what it would do.
    #[arg(long)]
    apply: bool,
    /// Also put back the keys that somebody has changed afterwards.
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
        let range = self.keys.wire();
        session.check_one_part(&range.0, &range.1)?;
        ensure!(self.namespace.is_none() || self.keys.is_prefix(), "--namespace needs a prefix: /registry/ --prefix");
        let namespace = self.namespace.as_ref().map(|name| Namespace::new(&self.keys.start, name));
        let mut sources = plan::Sources::new(&session, &range, &self.past).await?;
        let chosen = self.choice.revisions(&mut sources).await?;
        let mut steps = plan::make(&mut sources, &chosen, namespace.as_ref(), self.force).await?;
        match apply::check_room(&session, &steps).await {
            Err(error) if !self.apply => errln!("Warning: {error}."),
            room => room?,
        }
        let result = if self.apply { apply::run(&session, &mut steps, self.force).await } else { Ok(()) };
        let report = Report { flags: self, session: &session, chosen: &chosen, steps: &steps };
        // What has been written is told first, also if the rest has failed.
        let printed = report.print().await;
        if let Err(error) = result {
            errln!("The undo is not complete. The same command goes on where it has stopped. Do not compact before.");
            return Err(error);
        }
        printed?;
        match report.left_for_user() {
            left @ 1.. if self.apply => bail!("not all keys are back: {left} are left as they are, see above"),
            _ => Ok(()),
        }
    }
}
