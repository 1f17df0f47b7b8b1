//! `daymark snapshot restore`: creates the data directory of one member from an etcd snapshot file.

use std::path::PathBuf;

use anyhow::ensure;
use clap::Args;
use daymark_backup::Numbering;
use daymark_backup::snapshot::NewMember;

use super::cli::{Form, unsigned};
use super::{input, progress};
use crate::client_flags::{ClientFlags, WithoutEffect, boolean};

#[derive(Args, Clone, Debug)]
pub struct RestoreArgs {
    /// The file, a pipe, or - for standard input. For member/snap/db of a stopped etcd add --skip-hash-check.
    file: PathBuf,
    #[command(flatten)]
    member: MemberFlags,
    /// Accept a file without a checksum.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    skip_hash_check: Option<bool>,
    /// Raise the revision by more than was written since the backup: 1000000000 is always enough. Needs --mark-compacted.
    #[arg(long, default_value = "0", value_name = "REVISIONS", value_parser = unsigned)]
    bump_revision: u64,
    /// Mark all revisions up to the raised one as compacted, so that watchers notice and read again.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    mark_compacted: Option<bool>,
    /// Without effect. Accepted for scripts that use etcdutl.
    #[arg(long, hide = true)]
    initial_memory_map_size: Option<String>,
    /// Without effect: nothing is printed in any form.
    #[arg(short, long, hide = true, value_enum, default_value = "simple")]
    write_out: Form,
    #[command(flatten)]
    _reach: WithoutEffect<ClientFlags>,
}

/// The flags of the member that is restored.
#[derive(Args, Clone, Debug)]
pub struct MemberFlags {
    /// The new data directory. It must be empty or missing. Default: name.etcd
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// Directory of the log. Default: inside --data-dir.
    #[arg(long)]
    wal_dir: Option<PathBuf>,
    /// Name of the member.
    #[arg(long, default_value = "default")]
    name: String,
    /// All members of the new cluster: name=peer-url, separated by commas. The same for each member.
    #[arg(long, default_value = "default=http://localhost:2380")]
    initial_cluster: String,
    /// Distinguishes the new cluster from others with the same members.
    #[arg(long, default_value = "etcd-cluster")]
    initial_cluster_token: String,
    /// Peer URLs of this member, as in --initial-cluster.
    #[arg(long, default_value = "http://localhost:2380")]
    initial_advertise_peer_urls: String,
}

/// The warning before a restore that sets the revision back.
const GOES_BACK: &str = "\
warning: the revision goes back to that of the backup. Clients that go on and have seen later ones, as Kubernetes has, miss
events and are not told. Unless nothing was written since the backup or all clients start anew, use daymark backup restore,
which raises the revision, or restore with --bump-revision 1000000000 --mark-compacted, the same for each member.";

/// Runs `daymark snapshot restore`.
pub fn restore(args: &RestoreArgs) -> anyhow::Result<()> {
    let bumps = args.bump_revision > 0;
    ensure!(bumps == (args.mark_compacted == Some(true)), "--mark-compacted required if --bump-revision > 0");
    let numbering = if bumps { Numbering::RaiseBy(i64::try_from(args.bump_revision)?) } else { Numbering::Keep };
    ensure!(
        !args.file.is_dir(),
        "{} is a directory: `daymark snapshot salvage` makes a file of one",
        args.file.display()
    );
    let directory = args.member.member().directory(&progress::display())?;
    let file = directory.open(&input::named(&args.file)?, args.skips_checksum())?;
    if !bumps {
        errln!("{GOES_BACK}");
    }
    Ok(directory.fill(&file, numbering)?)
}

impl RestoreArgs {
    /// Whether `--skip-hash-check` is given.
    pub(super) fn skips_checksum(&self) -> bool {
        self.skip_hash_check == Some(true)
    }
}

impl MemberFlags {
    /// The member that the flags describe.
    pub fn member(&self) -> NewMember {
        let mut member = NewMember::default();
        member.data_dir.clone_from(&self.data_dir);
        member.wal_dir.clone_from(&self.wal_dir);
        member.name.clone_from(&self.name);
        member.initial_cluster.clone_from(&self.initial_cluster);
        member.initial_cluster_token.clone_from(&self.initial_cluster_token);
        member.initial_advertise_peer_urls.clone_from(&self.initial_advertise_peer_urls);
        member
    }
}
