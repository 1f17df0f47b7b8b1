//! `daymark etcdutl`, which is also this program under the name `etcdutl`: the commands of etcd's offline tool that
//! installers and runbooks call. Those that create or change a data directory work on Daymark's format.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{bail, ensure};
use clap::{Args, CommandFactory, Parser, Subcommand};
use daymark_backup::snapshot::open_database;
use daymark_core::version::{ETCD_VERSION, VERSION};
use daymark_etcd_files::History;
use daymark_member::bootstrap::identity::refuse_unusable;
use daymark_storage::disk::{Disk, RealDisk};
use daymark_storage::mvcc::Keyspace;
use daymark_storage::snapshot;

use super::output;
use crate::etcd_snapshot::cli::{Form, SnapshotCommand};
use crate::etcd_snapshot::input;
use crate::etcd_snapshot::reader::Checksum;
use crate::etcd_snapshot::status::bordered_table;

#[derive(Args)]
pub struct EtcdutlArgs {
    /// A command of etcdutl with its flags. `daymark etcdutl --help` lists the commands.
    pub(super) arguments: Vec<OsString>,
}

/// Daymark as etcdutl: works on snapshot files, and on the data directory of a stopped member.
#[derive(Parser)]
#[command(name = "etcdutl", args_override_self = true)]
struct Etcdutl {
    #[command(subcommand)]
    command: Command,
    /// Output format.
    #[arg(short, long, global = true, value_enum, default_value = "simple")]
    write_out: Form,
    /// Without effect: no command waits for a lock.
    #[arg(long, global = true)]
    timeout: Option<String>,
}

#[derive(Subcommand)]
#[allow(clippy::large_enum_variant, reason = "a process has one")]
enum Command {
    /// Check a snapshot file, or restore it into a data directory of Daymark.
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// Print etcd's hash of the keys and their history in a snapshot file.
    Hashkv {
        file: PathBuf,
        /// The last revision to hash. Default: the latest.
        #[arg(long, default_value = "0", value_parser = clap::value_parser!(i64).range(0..))]
        rev: i64,
    },
    /// Reclaim the disk space of compacted history in the data directory of a stopped member.
    Defrag {
        #[arg(long)]
        data_dir: PathBuf,
    },
    #[command(hide = true)]
    Migrate {
        #[arg(allow_hyphen_values = true)]
        _arguments: Vec<OsString>,
    },
    /// Print a shell completion script.
    Completion { shell: clap_complete::Shell },
    /// Show the version of etcdutl that this program follows, and Daymark's own.
    Version,
}

impl EtcdutlArgs {
    /// Runs the command. As with etcdutl, a usage error has the exit code 1.
    pub fn run(self) -> anyhow::Result<ExitCode> {
        let parsed = match Etcdutl::try_parse_from([OsString::from("etcdutl")].into_iter().chain(self.arguments)) {
            Ok(parsed) => parsed,
            Err(error) => return Ok(output::exit_code(error.print().is_ok() && !error.use_stderr())),
        };
        match parsed.command {
            Command::Snapshot(command) => super::snapshot::run(command)?,
            Command::Hashkv { file, rev } => print_hash(hash(&file, rev)?, parsed.write_out)?,
            Command::Defrag { data_dir } => defragment(&data_dir)?,
            Command::Migrate { .. } => bail!("Daymark's etcdutl has no migrate; a member upgrades its data by itself"),
            Command::Completion { shell } => {
                let mut script = Vec::new();
                clap_complete::generate(shell, &mut Etcdutl::command(), "etcdutl", &mut script);
                output::print(&String::from_utf8_lossy(&script))?;
            }
            Command::Version => {
                let (api, _patch) = ETCD_VERSION.rsplit_once('.').unwrap_or_default();
                output::print(&format!(
                    "etcdutl version: {ETCD_VERSION}\nAPI version: {api}\nDaymark Version: {VERSION}\n"
                ))?;
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Returns the hash, its revision and the compact revision. As in etcd, the hash covers the changes after the compact
/// revision, and those earlier ones that are still current at `revision`.
fn hash(path: &Path, revision: i64) -> anyhow::Result<[i64; 3]> {
    let (file, _) = input::open(path, &std::env::temp_dir(), Checksum::IfPresent)?;
    let compact = file.compact_revision()?;
    let latest = file.revision()?;
    let revision = if revision == 0 { latest } else { revision };
    ensure!(revision >= compact, "mvcc: required revision has been compacted");
    ensure!(revision <= latest, "mvcc: required revision is a future revision");
    Ok([History::read(&file, 0)?.hash(revision, compact).into(), revision, compact])
}

fn print_hash(figures: [i64; 3], form: Form) -> anyhow::Result<()> {
    let [hash, revision, compact] = figures;
    let row = figures.map(|figure| figure.to_string()).to_vec();
    let text = match form {
        Form::Simple => row.join(", "),
        Form::Table => bordered_table(&["HASH", "HASH REVISION", "COMPACT REVISION"], &[row]),
        Form::Json => format!(r#"{{"hash":{hash},"hashRevision":{revision},"compactRevision":{compact}}}"#),
        Form::Fields => format!("\"Hash\" : {hash}\n\"Hash revision\" : {revision}\n\"Compact revision\" : {compact}"),
        Form::Protobuf => bail!("protobuf not supported as output format"),
    };
    output::print(&(text + "\n"))
}

fn defragment(data_dir: &Path) -> anyhow::Result<()> {
    let disk = RealDisk::new();
    let member = data_dir.join("member");
    ensure!(snapshot::exists(&disk, &member)?, "{} is no data directory of Daymark", data_dir.display());
    refuse_unusable(&disk, data_dir)?;
    let _lock = disk.lock(data_dir)?;
    let (keyspace, _writer) = Keyspace::open(open_database(&snapshot::recover(&disk, &member)?.dir)?)?;
    keyspace.reclaim()?;
    Ok(keyspace.flush()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tree_is_consistent() {
        Etcdutl::command().debug_assert();
    }
}
