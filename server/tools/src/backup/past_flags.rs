//! The flags with which `daymark history` and `daymark undo` read compacted history from backups or a snapshot.

use std::path::{Path, PathBuf};

use anyhow::ensure;
use clap::Args;
use daymark_core::text;

use super::past::Recording;
use super::place::Place;
use super::{encryption, s3};
use crate::blocking::Background;

/// In `--from`.
const CELL: &str = "{cell}";

/// The flags of a command that may read the past from a backup.
#[derive(Args, Clone, Debug)]
pub struct PastFlags {
    /// Read compacted history from a snapshot file, or from the backups in a directory or s3://BUCKET/PREFIX. With
    /// --fleet, {cell} stands for each cell that the tenant has been in.
    #[arg(long, value_name = "PLACE")]
    from: Option<String>,
    /// Look only at this series, as daymark backup list names it.
    #[arg(long, value_name = "NAME", requires = "from", value_parser = super::choice::series_id)]
    series: Option<u32>,
    /// Use the backup even if it cannot be compared with this store, as with a snapshot or a nightly backup.
    #[arg(long, requires = "from")]
    pub trust_backup: bool,
    /// A full backup is fetched into this directory. Default: TMPDIR, or else /tmp.
    #[arg(long, value_name = "DIR", requires = "from")]
    scratch_dir: Option<PathBuf>,
    #[command(flatten)]
    store: s3::Flags,
    #[command(flatten)]
    keys: encryption::DecryptFlags,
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

    /// What `--from` has of `tenant`, or of the store outside the tenants, oldest first. In a fleet, the tenant has been
    /// in these `cells`. This blocks.
    pub fn open(&self, tenant: Option<&str>, cells: &[String]) -> anyhow::Result<Vec<Recording>> {
        let Some(from) = &self.from else { return Ok(Vec::new()) };
        if !from.contains(CELL) {
            return self.open_one(from, tenant);
        }
        ensure!(!cells.is_empty(), "{CELL} in --from needs --fleet or --cell");
        let mut all = Vec::new();
        for cell in cells {
            match self.open_one(&from.replace(CELL, cell), tenant) {
                Ok(found) => all.extend(found),
                // Those of an earlier stay may have expired. If they are needed, the caller finds a gap.
                Err(error) if cells.len() > 1 => errln!("Warning: the backups of {cell} are left out: {error:#}"),
                Err(error) => return Err(error),
            }
        }
        all.sort_by_key(|recording| *recording.revisions.start());
        Ok(all)
    }

    fn open_one(&self, from: &str, tenant: Option<&str>) -> anyhow::Result<Vec<Recording>> {
        let scratch_parent = self.scratch_dir.clone().unwrap_or_else(std::env::temp_dir);
        if from == "-" || Path::new(from).metadata().is_ok_and(|found| !found.is_dir()) {
            ensure!(self.series.is_none(), "a single snapshot has no --series");
            return Ok(vec![Recording::of_snapshot(Path::new(from), tenant, &scratch_parent)?]);
        }
        let place = Place::open(from, &self.store, &Background::start()?)?.decrypting(&self.keys)?;
        Recording::all_in(place, tenant, self.series, &scratch_parent)
    }
}
