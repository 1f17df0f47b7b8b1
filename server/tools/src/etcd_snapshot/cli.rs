//! The command line of `daymark snapshot save`, `status` and `restore`. These sub-commands accept the flags of
//! `etcdctl snapshot` and `etcdutl snapshot`. The program's main parser calls [`arguments`] to move the sub-command in
//! front of its flags. The program then calls [`run`] to execute the parsed command.

use std::ffi::OsString;
use std::path::PathBuf;

use anyhow::bail;
use clap::{Args, Command, Subcommand, ValueEnum};
use daymark_core::values;

use super::restore::{RestoreArgs, restore};
use super::save::{self, SaveArgs};
use super::status::status;
use crate::client_flags::{self, ClientFlags, WithoutEffect};

/// The sub-commands of `daymark snapshot`.
#[derive(Subcommand, Clone, Debug)]
#[allow(clippy::large_enum_variant, reason = "a process has one")]
pub enum SnapshotCommand {
    /// Save the state of a running member, of Daymark or etcd, to a file.
    ///
    /// As with etcdctl, environment variables can set the flags: ETCDCTL_ENDPOINTS, ETCDCTL_CACERT and so on.
    Save(SaveArgs),
    /// Verify a snapshot and print a summary.
    Status(StatusArgs),
    /// Create the data directory of one member from a file. For a cluster, repeat it for each member.
    Restore(RestoreArgs),
    /// Make a snapshot from a copied or damaged data directory, and report what may be missing.
    Salvage(super::salvage::SalvageArgs),
}

#[derive(Args, Clone, Debug)]
pub struct StatusArgs {
    /// The file, a pipe, or - for standard input.
    file: PathBuf,
    /// Output format.
    #[arg(short, long, value_enum, default_value = "simple")]
    write_out: Form,
    #[command(flatten)]
    _reach: WithoutEffect<ClientFlags>,
}

/// The output formats of etcd's tools.
#[derive(ValueEnum, Copy, Clone, Debug)]
pub(crate) enum Form {
    Simple,
    Table,
    Json,
    Fields,
    Protobuf,
}

/// Recognises a call of `daymark snapshot` in the command line `given`. Returns the arguments without the word
/// `snapshot` and with the sub-command first, or `None` if `given` is not such a call.
///
/// As with etcd's tools, flags may stand anywhere: `--endpoints 10.0.0.1:2379 snapshot save backup.db`. For `save`, the
/// function also adds the `ETCDCTL_*` environment variables in `variables` as flags.
pub fn arguments(
    given: &[OsString],
    variables: impl IntoIterator<Item = (OsString, OsString)>,
) -> Option<Vec<OsString>> {
    let commands = SnapshotCommand::augment_subcommands(Command::new(""));
    let command = |name: &OsString| commands.get_subcommands().find(|known| known.get_name() == name);
    let starts = |pair: &[OsString]| pair[0] == "snapshot" && command(&pair[1]).is_some();
    // The flags of a member never precede these two words.
    let at = if given.first()? == "snapshot" { 0 } else { given.windows(2).position(starts)? };
    let mut arguments = given.to_vec();
    arguments.remove(at);
    let Some(at) = arguments.iter().position(|argument| command(argument).is_some()) else { return Some(arguments) };
    arguments[..=at].rotate_right(1);
    match command(&arguments[0]) {
        Some(save) if save.get_name() == "save" => Some(client_flags::with_environment(save, arguments, variables)),
        _ => Some(arguments),
    }
}

/// Runs a sub-command. The result goes to stdout, messages go to stderr.
pub fn run(command: SnapshotCommand) -> anyhow::Result<()> {
    match command {
        SnapshotCommand::Save(args) => save::save(&args),
        SnapshotCommand::Restore(args) => restore(&args),
        SnapshotCommand::Salvage(args) => args.run(),
        SnapshotCommand::Status(args) => {
            if matches!(args.write_out, Form::Protobuf) {
                bail!("protobuf not supported as output format");
            }
            let status = status(&args.file)?;
            let text = match args.write_out {
                Form::Simple | Form::Protobuf => status.simple(),
                Form::Table => status.table(),
                Form::Json => status.json(),
                Form::Fields => status.fields(),
            };
            outln!("{text}");
            Ok(())
        }
    }
}

/// Parses a number in Go's notation. clap calls this function for the value of a numeric flag.
pub(super) fn unsigned(text: &str) -> Result<u64, String> {
    values::parse_unsigned(text).map_err(|_| "a number is expected".to_owned())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    #[command(args_override_self = true)]
    struct Cli {
        #[command(subcommand)]
        command: SnapshotCommand,
    }

    fn words(text: &str) -> Vec<OsString> {
        text.split_whitespace().map(OsString::from).collect()
    }

    fn read(text: &str, variables: &[(&str, &str)]) -> Option<Vec<OsString>> {
        arguments(&words(text), variables.iter().map(|(name, value)| (name.into(), value.into())))
    }

    #[test]
    fn flags_may_stand_before_the_command() {
        let expected = Some(words("save --endpoints h:1 file"));
        for form in [
            "snapshot save --endpoints h:1 file",
            "snapshot --endpoints h:1 save file",
            "--endpoints h:1 snapshot save file",
        ] {
            assert_eq!(read(form, &[]), expected, "{form}");
        }
        assert_eq!(read("snapshot restore save", &[]), Some(words("restore save")));
        for of_a_member in ["", "--name snapshot", "--name snapshot --data-dir save", "--data-dir=snapshot"] {
            assert_eq!(read(of_a_member, &[]), None, "{of_a_member}");
        }
    }

    /// If these variables were ignored, the backup could come from the wrong cluster.
    #[test]
    fn a_save_reads_the_variables_of_etcdctl() {
        let variables = [("ETCDCTL_ENDPOINTS", "h:1"), ("ETCDCTL_CACERT", ""), ("ETCDCTL_API", "3"), ("HOME", "/")];
        assert_eq!(read("snapshot save file", &variables), Some(words("save --endpoints=h:1 file")));
        for given in ["snapshot save --endpoints h:2 file", "snapshot save --endpoints=h:2 file"] {
            assert_eq!(read(given, &variables), read(given, &[]), "the flag counts");
        }
        let form = [("ETCDCTL_WRITE_OUT", "json")];
        assert_eq!(read("snapshot save -wtable file", &form), Some(words("save -wtable file")));
        assert_eq!(read("snapshot status file", &form), Some(words("status file")));
    }

    #[test]
    fn the_flags_of_etcds_tools_are_accepted() {
        let reach = "--endpoints=h:1,h:2 --dial-timeout=2s --command-timeout 1m30s --keepalive-time=2s --keepalive-timeout=6s \
                     --insecure-transport=false --insecure-discovery --insecure-skip-tls-verify=true --cacert=c --cert=c --key=k \
                     --user=u:p --password= --auth-jwt-token=t --discovery-srv=d --discovery-srv-name=n --debug --hex=0 \
                     --max-request-bytes=0 --max-recv-bytes=0 -wfields";
        let restore = "--data-dir d --data-dir=e --wal-dir w --name=n --initial-cluster=n=http://h:1 --initial-cluster-token=t \
                       --initial-advertise-peer-urls=http://h:1 --skip-hash-check=true --skip-hash-check=false \
                       --bump-revision=1_000 --mark-compacted=true --initial-memory-map-size=1 --timeout=10s";
        for line in [format!("save f {reach}"), format!("status f {reach}"), format!("restore f {reach} {restore}")] {
            let parsed = Cli::try_parse_from([OsString::new()].into_iter().chain(words(&line)));
            let command = parsed.unwrap_or_else(|error| panic!("{line}: {error}")).command;
            match command {
                SnapshotCommand::Save(args) => {
                    let refused = format!("{:#}", save::save(&args).expect_err("a domain"));
                    assert!(refused.contains("--discovery-srv is not supported"), "{refused}");
                }
                SnapshotCommand::Restore(args) => assert!(!args.skips_checksum(), "the last one counts"),
                _ => {}
            }
        }
        assert!(Cli::try_parse_from(["", "restore", "f", "--skip-hash-check=perhaps"]).is_err());
    }
}
