//! `daymark etcdctl`, which is also the program under the name `etcdctl`: the commands, flags, variables, output and exit
//! codes of etcdctl 3.7.
//!
//! The commands for keys, leases, users and roles are those of [`data`], and the snapshots those of `daymark snapshot`.
//! The other commands are here, because Daymark's own commands of the same names have another output.
//! `docs/reference/etcdctl.md` lists the differences, and `tests/system/tests/commands/etcdctl.rs` runs both programs beside each other.

mod arguments;
mod concurrency;
mod endpoints;
mod maintenance;
mod members;
mod rows;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{Args, FromArgMatches, Subcommand};
use daymark_core::version::ETCD_VERSION;

use super::data::exit::{Exit, Failure};
use super::data::session::{NEEDS_ROOT, SessionArgs};
use super::data::{self, Connected, Dialect};
use super::output;
use crate::client_flags::WithoutEffect;
use crate::etcd_snapshot::cli::SnapshotCommand;

/// The commands of etcdctl that are left out, each with its replacement.
const LEFT_OUT: [(&str, &str); 2] = [
    ("make-mirror", "`daymark mirror` keeps a copy of a prefix in another cluster"),
    ("check", "`daymark bench` loads a cluster and measures it"),
];

#[derive(Args)]
pub struct EtcdctlArgs {
    /// A command of etcdctl with its flags. `daymark etcdctl --help` lists the commands.
    arguments: Vec<OsString>,
    #[arg(skip)]
    variables: Vec<(OsString, OsString)>,
}

#[derive(Subcommand)]
enum Command {
    #[command(flatten)]
    Data(Box<data::Command>),
    /// List, add, remove, update or promote members.
    Member(Connected<members::MemberArgs>),
    /// Show the health, the status or the hash of each endpoint.
    Endpoint(Connected<endpoints::EndpointArgs>),
    /// List or disarm alarms.
    Alarm(Connected<maintenance::AlarmArgs>),
    /// Reclaim the disk space of compacted history at each endpoint.
    Defrag(Connected<endpoints::DefragArgs>),
    /// Hand the leadership to another voter. The leader must be among the endpoints.
    MoveLeader(Connected<maintenance::MoveLeaderArgs>),
    /// Check, begin or cancel the downgrade of a cluster of etcd.
    Downgrade(Connected<maintenance::DowngradeArgs>),
    /// Save, inspect and restore snapshots in etcd's format.
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// Hold a lock while a program runs, or until Ctrl-C.
    Lock(Connected<concurrency::LockArgs>),
    /// Lead an election until Ctrl-C, or print its leaders.
    Elect(Connected<concurrency::ElectArgs>),
    /// Print a shell completion script.
    Completion {
        shell: clap_complete::Shell,
        #[command(flatten)]
        _shared: WithoutEffect<SessionArgs>,
    },
    /// Show the flags that all commands share.
    Options(WithoutEffect<SessionArgs>),
    /// Show the version of etcdctl that this program follows.
    Version(WithoutEffect<SessionArgs>),
}

impl EtcdctlArgs {
    /// `arguments` are those after the word `etcdctl`, and `variables` is the environment.
    pub fn new(arguments: &[OsString], variables: impl IntoIterator<Item = (OsString, OsString)>) -> Self {
        Self { arguments: arguments.to_vec(), variables: variables.into_iter().collect() }
    }

    /// Runs the command, and returns etcdctl's exit code. The result goes to stdout, and an error to stderr.
    pub fn run(self) -> ExitCode {
        let mut tree = tree();
        let (names, arguments) = arguments::prepare(&tree, self.arguments, self.variables);
        if let Some((name, instead)) = LEFT_OUT.iter().find(|(name, _)| *name == names) {
            errln!("Error: Daymark's etcdctl has no {name}; {instead}");
            return ExitCode::FAILURE;
        }
        let matches = tree.try_get_matches_from_mut([OsString::from("etcdctl")].into_iter().chain(arguments));
        let outcome = match matches.and_then(|matches| Command::from_arg_matches(&matches)) {
            Ok(command) => command.run(),
            Err(error) => return arguments::report(&error, &names),
        };
        let Err(error) = outcome else { return ExitCode::SUCCESS };
        let code = error.downcast_ref::<Failure>().map(|failure| failure.code);
        match names.strip_prefix("lease ") {
            Some(verb @ ("grant" | "revoke")) if code == Some(1) => errln!("Error: failed to {verb} lease ({error:#})"),
            _ => errln!("Error: {error:#}"),
        }
        ExitCode::from(match (names.as_str(), code) {
            ("lease list" | "lease timetolive" | "lease keep-alive", None | Some(1)) => Exit::BadConnection as u8,
            (_, Some(code)) => code,
            // Every error of a call has a code, so this one is in the lines.
            ("txn", None) => Exit::InvalidInput as u8,
            ("snapshot save", None) => Exit::Interrupted as u8,
            (_, None) => Exit::Error as u8,
        })
    }
}

impl Command {
    fn run(self) -> anyhow::Result<()> {
        const QUEUE: &str = "this needs permission to read and write the keys that begin with the name and a slash";
        let dialect = Dialect::Etcdctl;
        match self {
            Self::Data(command) => command.run(dialect),
            Self::Member(Connected { own, session }) => session.run(dialect, NEEDS_ROOT, &|it| Box::pin(own.run(it))),
            Self::Endpoint(Connected { own, session }) => session.run(dialect, NEEDS_ROOT, &|it| Box::pin(own.run(it))),
            Self::Alarm(Connected { own, session }) => session.run(dialect, NEEDS_ROOT, &|it| Box::pin(own.run(it))),
            Self::Defrag(Connected { own, session }) => session.run(dialect, NEEDS_ROOT, &|it| Box::pin(own.run(it))),
            Self::MoveLeader(Connected { own, session }) => {
                session.run(dialect, NEEDS_ROOT, &|it| Box::pin(own.run(it)))
            }
            Self::Downgrade(Connected { own, session }) => {
                session.run(dialect, NEEDS_ROOT, &|it| Box::pin(own.run(it)))
            }
            Self::Snapshot(command) => {
                // `daymark snapshot save` would choose among several endpoints.
                if let SnapshotCommand::Save(save) = &command
                    && !save.reach.is_fleet()
                {
                    save.reach.check_one_member()?;
                    maintenance::wait_for_listener(&save.reach)?;
                }
                super::snapshot::run(command)
            }
            Self::Lock(Connected { own, session }) => session.run(dialect, QUEUE, &|it| Box::pin(own.run(it))),
            Self::Elect(Connected { own, session }) => session.run(dialect, QUEUE, &|it| Box::pin(own.run(it))),
            Self::Completion { shell, .. } => {
                let mut script = Vec::new();
                clap_complete::generate(shell, &mut tree(), "etcdctl", &mut script);
                output::print(&String::from_utf8_lossy(&script))
            }
            Self::Options(_) => {
                let shared = SessionArgs::augment_args(clap::Command::new("etcdctl")).help_template("{all-args}");
                output::print(&shared.disable_help_flag(true).render_help().to_string())
            }
            Self::Version(_) => {
                let (api, _patch) = ETCD_VERSION.rsplit_once('.').unwrap_or_default();
                output::print(&format!("etcdctl version: {ETCD_VERSION}\nAPI version: {api}\n"))
            }
        }
    }
}

/// Builds clap's description of etcdctl's commands.
fn tree() -> clap::Command {
    let all = Command::augment_subcommands(clap::Command::new(""));
    let commands = all.get_subcommands().filter(|command| command.get_name() != "history").map(|command| {
        // The flags of a command may stand behind the name of its sub-command.
        let is_group = command.has_subcommands();
        command.clone().mut_args(|flag| if is_group { flag.global(true) } else { flag })
    });
    let left_out = LEFT_OUT.map(|(name, _)| clap::Command::new(name).hide(true));
    let mut root = WithoutEffect::<SessionArgs>::augment_args(clap::Command::new("etcdctl"))
        .about("Daymark as etcdctl: a client of Daymark and etcd, with the commands and the output of etcd's own")
        .after_help("`etcdctl options` shows the flags of all commands. Variables such as ETCDCTL_ENDPOINTS set them.")
        .args_override_self(true)
        .subcommand_required(true)
        .subcommands(commands)
        .subcommands(left_out);
    root.build();
    root
}
