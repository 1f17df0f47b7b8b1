//! `daymark backup verify`: proves that a backup restores. It runs the code of `daymark backup restore` in a scratch
//! directory, reads the result back, and compares it with the hash that the cluster had. It needs no running cluster.

use std::path::PathBuf;

use clap::Args;

use super::catalog::Catalog;
use super::choice::{Choice, Wanted};
use super::compare::Compared;
use super::encryption::DecryptFlags;
use super::place::Place;
use super::replay::{Checks, Later, TooNew, replay};
use super::s3;
use super::scratch::Scratch;
use super::tenant_restore::{Options, State, Tenants};
use crate::blocking::Background;
use crate::etcd_snapshot::import::Numbering;
use crate::etcd_snapshot::reader::EtcdFile;
use crate::etcd_snapshot::restore::NewMember;

/// The flags of `daymark backup verify`.
#[derive(Args, Clone, Debug)]
pub struct VerifyArgs {
    /// A directory, or s3://BUCKET/PREFIX.
    #[arg(long, value_name = "PLACE")]
    from: String,
    #[command(flatten)]
    choice: Choice,
    /// Verify only this tenant. Default: the cluster with all its tenants.
    #[arg(long, value_name = "NAME")]
    tenant: Option<String>,
    /// Leave this tenant out. May be repeated.
    #[arg(long, value_name = "NAME", conflicts_with = "tenant")]
    without_tenant: Vec<String>,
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
    let (place, catalog, wanted) = match &args.tenant {
        Some(name) => {
            let State { place, wanted, .. } = State::find(&place, name, &args.choice)?;
            let catalog = Catalog::read(&place)?;
            (place, catalog, wanted)
        }
        None => {
            let catalog = Catalog::read(&place)?;
            let wanted = args.choice.find(&place, &catalog)?;
            (place, catalog, wanted)
        }
    };
    let tenants = args.tenant.is_none().then(|| Tenants::find(&place, &catalog, wanted)).transpose()?;
    let (numbering, checks) = (Numbering::RaiseBy(1), Checks::Everything);
    let options =
        Options { numbering: Some(numbering), checks, left_out: &args.without_tenant, allows_incomplete: false };
    let report = |line, compared: &_| outln!("{line} restores; {}", evidence(compared));
    let parent = args.scratch_dir.clone().unwrap_or_else(std::env::temp_dir);
    let restore = |wanted: Wanted, tenants: Option<&Tenants<'_>>| {
        let scratch = Scratch::create(&parent)?;
        let directory = NewMember::scratch(scratch.path())?;
        let mut build = |file: &EtcdFile, later: &Later<'_>| {
            directory.fill_with(file, Some(later), numbering, &|import| {
                tenants.map_or(Ok(()), |tenants| tenants.restore(file, import, &options, &report))
            })
        };
        let compared = replay(&place, &catalog, wanted, checks, directory.path(), &mut build)?;
        outln!("revision {} of series {:08x} restores; {}", wanted.revision, wanted.series, evidence(&compared));
        anyhow::Ok(compared)
    };
    let compared = restore(wanted, tenants.as_ref())?;
    // The backup has a hash for about one revision of each file, so a neighbour may have to serve.
    let has = |revision: &i64| {
        let mut spans = catalog.spans().into_iter().filter(|span| span.series == wanted.series);
        spans.any(|span| (span.from_revision..=span.to_revision).contains(revision))
    };
    match compared.other_summary_revision.filter(|_| compared.summary.is_none()).filter(has) {
        Some(revision) => match restore(Wanted { revision, is_exact: true, time: None, ..wanted }, None) {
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
