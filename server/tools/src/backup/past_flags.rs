//! The flags with which `daymark history` and `daymark undo` read compacted history from backups or a snapshot.

use std::path::PathBuf;

use clap::Args;
use daymark_admin::{Error, ErrorKind};
use daymark_core::text;
use daymark_undo::Backups;

use super::flags::{DecryptFlags, StoreFlags, series_id};
use crate::blocking::Background;

/// The flags of a command that may read the past from a backup.
#[derive(Args, Clone, Debug)]
pub struct PastFlags {
    /// Read compacted history from a snapshot file, or from the backups in a directory or at
    /// an s3://, gs:// or az:// URL. With
    /// --fleet, {cell} stands for each cell that the tenant has been in.
    #[arg(long, value_name = "PLACE")]
    from: Option<String>,
    /// Look only at this series, as daymark backup list names it.
    #[arg(long, value_name = "NAME", requires = "from", value_parser = series_id)]
    series: Option<u32>,
    /// Use the backup even if it cannot be compared with this store, as with a snapshot or a nightly backup.
    #[arg(long, requires = "from")]
    trust_backup: bool,
    /// A full backup is fetched into this directory. Default: TMPDIR, or else /tmp.
    #[arg(long, value_name = "DIR", requires = "from")]
    scratch_dir: Option<PathBuf>,
    #[command(flatten)]
    store: StoreFlags,
    #[command(flatten)]
    keys: DecryptFlags,
}

impl PastFlags {
    /// The flags that choose the backup, each after a space, for an advised command.
    pub fn words(&self) -> String {
        let from = self.from.as_ref().map(|place| format!(" --from {}", text::shell_word(place)));
        let series = self.series.map(|series| format!(" --series {series:08x}"));
        [from, series, self.trust_backup.then(|| " --trust-backup".into())].into_iter().flatten().collect()
    }

    /// Whether there is a backup to read.
    pub fn is_given(&self) -> bool {
        self.from.is_some()
    }

    /// The backups at `--from`.
    pub fn backups(&self) -> Option<Backups> {
        let Self { from, store, keys, scratch_dir, series, trust_backup } = self.clone();
        let from = from?;
        let locate = move || {
            let location = store.source(&from, &keys, scratch_dir.as_deref(), &Background::start()?);
            location.map_err(|error| Error::new(ErrorKind::InvalidArgument, format!("{error:#}")))
        };
        Some(Backups { locate: Box::new(locate), series, is_trusted: trust_backup })
    }
}
