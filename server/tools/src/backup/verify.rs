//! `daymark backup verify`: proves that a backup restores. It needs no running cluster.

use std::path::PathBuf;

use clap::Args;
use daymark_backup::Restore;

use super::flags::{ChoiceFlags, DecryptFlags, StoreFlags};
use crate::blocking::Background;

/// The flags of `daymark backup verify`.
#[derive(Args, Clone, Debug)]
pub struct VerifyArgs {
    /// A directory, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX.
    #[arg(long, value_name = "PLACE")]
    from: String,
    #[command(flatten)]
    choice: ChoiceFlags,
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
    store: StoreFlags,
    #[command(flatten)]
    keys: DecryptFlags,
}

/// Runs `daymark backup verify`.
pub fn verify(args: &VerifyArgs, runtime: &Background) -> anyhow::Result<()> {
    let mut restore = Restore::new(args.store.source(&args.from, &args.keys, args.scratch_dir.as_deref(), runtime)?);
    restore.choice = args.choice.into();
    restore.without_tenants.clone_from(&args.without_tenant);
    restore.tenant.clone_from(&args.tenant);
    Ok(restore.verify()?)
}
