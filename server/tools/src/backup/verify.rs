//! `daymark backup verify`: proves that a backup restores. It runs the code of `daymark backup restore` in a scratch
//! directory, reads the result back, and compares it with the hash that the cluster had. It needs no running cluster.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::Args;

use super::catalog::Catalog;
use super::choice::{Choice, Wanted};
use super::compare::Compared;
use super::encryption::DecryptFlags;
use super::place::Place;
use super::restore::{Checks, TooNew, fill};
use super::s3;
use crate::blocking::Background;
use crate::etcd_snapshot::import::Numbering;
use crate::etcd_snapshot::restore::NewMember;

/// The flags of `daymark backup verify`.
#[derive(Args, Clone, Debug)]
pub struct VerifyArgs {
    /// A directory, or s3://BUCKET/PREFIX.
    #[arg(long, value_name = "PLACE")]
    from: String,
    #[command(flatten)]
    choice: Choice,
    /// Restore into a new directory inside this one, and remove it afterwards. Default: TMPDIR, or else /tmp.
    #[arg(long, value_name = "DIR")]
    scratch_dir: Option<PathBuf>,
    #[command(flatten)]
    store: s3::Flags,
    #[command(flatten)]
    keys: DecryptFlags,
}

/// Runs `daymark backup verify`.
pub fn verify(args: &VerifyArgs, runtime: &Background) -> anyhow::Result<()> {
    let place = Place::open(&args.from, &args.store, runtime)?.decrypting(&args.keys)?;
    let catalog = Catalog::read(&place)?;
    let wanted = args.choice.find(&place, &catalog)?;
    let parent = args.scratch_dir.clone().unwrap_or_else(std::env::temp_dir);
    let restore = |wanted: Wanted| {
        let scratch = Scratch::create(&parent)?;
        let directory = NewMember::scratch(&scratch.0)?;
        let compared = fill(&directory, &place, &catalog, wanted, Numbering::RaiseBy(1), Checks::Everything)?;
        outln!("revision {} of series {:08x} restores; {}", wanted.revision, wanted.series, evidence(&compared));
        anyhow::Ok(compared)
    };
    let compared = restore(wanted)?;
    // The backup has a hash for about one revision of each file, so a neighbour may have to serve.
    let has = |revision: &i64| {
        let mut spans = catalog.spans().into_iter().filter(|span| span.series == wanted.series);
        spans.any(|span| (span.from_revision..=span.to_revision).contains(revision))
    };
    match compared.other_summary_revision.filter(|_| compared.summary.is_none()).filter(has) {
        Some(revision) => match restore(Wanted { revision, is_exact: true, time: None, ..wanted }) {
            Err(error) if !error.is::<TooNew>() => Err(error),
            _ => Ok(()),
        },
        None => Ok(()),
    }
}

/// Says how much of a restored state is known to be right.
fn evidence(Compared { samples, summary, .. }: &Compared) -> String {
    match summary {
        Some(summary) if summary.hash.is_some() => {
            format!("its {} keys have the hash that the cluster had", summary.key_count)
        }
        Some(summary) => {
            format!("it has the cluster's {} keys, of which {samples} were compared; it has no hash", summary.key_count)
        }
        None => format!("the backup has no hash of it; {samples} keys were compared"),
    }
}

/// A directory that only its owner can read, and that is removed when dropped.
struct Scratch(PathBuf);

impl Scratch {
    fn create(parent: &Path) -> anyhow::Result<Self> {
        let path = parent.join(format!("daymark-verify-{:016x}", rand::random::<u64>()));
        let created = DirBuilder::new().mode(0o700).create(&path);
        created.with_context(|| format!("could not create a directory in {}: give --scratch-dir", parent.display()))?;
        Ok(Self(path))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            errln!("warning: could not remove {}, which may hold restored keys: {error}", self.0.display());
        }
    }
}
