//! `daymark go-back`: the flags and the output of the way back to etcd after a take-over.

use std::path::PathBuf;

use clap::{ArgGroup, Args};
use daymark_core::text::shell_word;
use daymark_member::take_over::go_back::{self, Handover, Way};

use super::output;

#[derive(Args)]
#[command(group(ArgGroup::new("way").required(true)))]
pub struct GoBackArgs {
    /// The data directory with which Daymark has run. It keeps its files, and is locked.
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// The --wal-dir with which Daymark has run, if it had one.
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
    /// Go back by snapshot: the directory into which etcd's etcdutl has restored it.
    #[arg(long, value_name = "DIR", group = "way")]
    restored: Option<PathBuf>,
    /// Copy etcd's original files into this new directory. They lack all writes since the take-over.
    #[arg(long, value_name = "DIR", group = "way")]
    originals_to: Option<PathBuf>,
}

impl GoBackArgs {
    pub fn run(&self) -> anyhow::Result<()> {
        let (way, new) = match (&self.restored, &self.originals_to) {
            (Some(new), _) => (Way::Restored(new), new),
            (None, Some(new)) => (Way::Originals(new), new),
            (None, None) => anyhow::bail!("give --restored or --originals-to"),
        };
        let Handover { of_etcd, of_daymark, may_be_later, tenants } =
            go_back::run(&self.data_dir, self.wal_dir.as_deref(), way)?;
        let (old, flag) = (self.data_dir.display(), shell_word(format!("--data-dir={}", new.display())));
        let mut text = format!("Daymark is locked out of {old}, which keeps its files.\n");
        match way {
            Way::Originals(_) => {
                text += &format!(
                    "Copied etcd's original files. They lack all writes since the take-over.\n\
                     When all members have gone back, start etcd with {flag} and without --wal-dir.\n"
                );
            }
            Way::Restored(_) => {
                if tenants > 0 {
                    errln!(
                        "Warning: etcd does not serve the snapshot's {tenants} tenants. Keep the snapshot for them."
                    );
                }
                if let Some(later) = of_daymark.filter(|revision| *revision > of_etcd) {
                    errln!(
                        "Warning: the snapshot has revision {of_etcd}, but Daymark had reached {later}. etcd lacks the \
                         changes in between."
                    );
                } else if may_be_later {
                    errln!(
                        "Warning: Daymark was not stopped cleanly, so it may have writes after the snapshot's revision \
                         {of_etcd}. `daymark snapshot salvage` saves all that it has."
                    );
                }
                text += &format!("When all members have gone back, start etcd with {flag}.\n");
            }
        }
        output::print(&text)
    }
}
