//! The command line of `daymark`. The program either runs a sub-command or runs as a member of a cluster. `main` passes
//! its arguments to [`read`], which decides between the two. clap parses the sub-commands, and the module
//! `config::flags` parses the flags of a member.
//!
//! To add a sub-command, add a variant to [`Command`] and an arm to [`Command::run`], list it in a group in `manual`,
//! and add a row to `examples`. The help, the shell completion and the manual page are generated from these. A
//! sub-command with the connection flags, [`ClientFlags`], also reads etcdctl's `ETCDCTL_*` environment variables.

mod bench;
mod bookmark;
mod check;
mod connection;
mod data;
mod demo;
mod ensure;
mod etcdctl;
mod etcdutl;
mod examples;
mod fleet;
mod founding;
mod go_back;
mod health;
mod maintenance;
mod manual;
mod member_changes;
mod members;
mod mirror;
pub mod output;
mod proxy;
mod prune_voters;
mod replicas;
mod restart;
mod snapshot;
mod status;
mod tenant;
mod top;

use std::cell::LazyCell;
use std::ffi::OsString;
use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Args, FromArgMatches, Subcommand};
use daymark_core::values::lookalike;
use daymark_core::version;
use daymark_member::config::flags::{self, ParseError, Parsed, RawSettings};

use crate::backup;
use crate::client_flags::{self, ClientFlags};
use crate::etcd_snapshot;
use crate::migrate;

/// The commands that run for hours or without end. They ignore `ETCDCTL_COMMAND_TIMEOUT`, which operators export for
/// single requests of etcdctl: that timeout would stop a continuous backup, or interrupt a migration during the switch
/// to the new cluster.
const LONG_RUNNING: [&[&str]; 12] = [
    &["bookmark", "watch"],
    &["proxy"],
    &["fleet", "move"],
    &["fleet", "split"],
    &["fleet", "drain"],
    &["fleet", "balance"],
    &["bench"],
    &["backup", "run"],
    &["backup", "restore"],
    &["migrate"],
    &["mirror"],
    &["tenant", "move"],
];

/// A sub-command with its arguments.
#[derive(Subcommand)]
#[allow(clippy::large_enum_variant, reason = "a process has one")]
pub enum Command {
    /// Run a three-member cluster with the web console on this machine, until Ctrl-C.
    Demo(demo::DemoArgs),
    #[command(flatten)]
    Data(data::Command),
    /// Show the members, diagnose problems and suggest fixes.
    Status(status::StatusArgs),
    /// Check whether members are healthy, and exit with 1 if not. Needs no password.
    Health(health::HealthArgs),
    /// Show the load by prefix, client and user, and slow requests and watchers.
    Top(top::TopArgs),
    /// List, add, remove, promote or update members.
    Member(members::MemberArgs),
    /// List or disarm alarms.
    Alarm(maintenance::AlarmArgs),
    /// Discard the history before a revision.
    Compact(maintenance::CompactArgs),
    /// Reclaim the disk space of compacted history now.
    Defrag(maintenance::DefragArgs),
    /// Check the settings of a member without starting it.
    Check(check::CheckArgs),
    /// Perform a rolling restart, one member at a time.
    Restart(restart::RestartArgs),
    /// Manage bookmarks: durable watches that a consumer resumes by name.
    Bookmark(bookmark::BookmarkArgs),
    /// Manage tenants: isolated stores with their own keys, users and limits.
    Tenant(tenant::TenantArgs),
    /// Shard tenants across several clusters (cells) behind one address.
    Fleet(fleet::FleetArgs),
    /// Run the proxy that routes a fleet's clients to their tenants.
    Proxy(proxy::ProxyArgs),
    /// Save, inspect and restore snapshots in etcd's format.
    #[command(subcommand)]
    Snapshot(etcd_snapshot::cli::SnapshotCommand),
    /// Run continuous backups and point-in-time recovery.
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Migrate a live cluster from etcd to Daymark or back, keeping every revision.
    Migrate(migrate::MigrateArgs),
    /// Give a stopped member back to etcd after a take-over.
    GoBack(go_back::GoBackArgs),
    /// Continuously replicate a prefix to another cluster.
    Mirror(mirror::MirrorArgs),
    /// Benchmark a Daymark or etcd cluster.
    Bench(bench::BenchArgs),
    /// Print a shell completion script.
    Completion { shell: clap_complete::Shell },
    /// Print the manual page, in roff.
    Man,
    /// Show versions.
    Version,
    /// Run an etcdctl command, with the same output and exit codes.
    Etcdctl(etcdctl::EtcdctlArgs),
    /// Run an etcdutl command.
    Etcdutl(etcdutl::EtcdutlArgs),
}

impl Command {
    /// Runs the command and returns the exit code of the process. The result goes to stdout, and an error to stderr.
    pub fn run(self) -> ExitCode {
        let done = |()| ExitCode::SUCCESS;
        let outcome = match self {
            Self::Demo(arguments) => arguments.run().map(done),
            Self::Data(command) => command.run(data::Dialect::Daymark).map(done),
            Self::Status(arguments) => arguments.run(),
            Self::Health(arguments) => arguments.run(),
            Self::Top(arguments) => arguments.run(),
            Self::Member(arguments) => arguments.run(),
            Self::Alarm(arguments) => arguments.run(),
            Self::Compact(arguments) => arguments.run(),
            Self::Defrag(arguments) => arguments.run(),
            Self::Check(arguments) => arguments.run(),
            Self::Restart(arguments) => arguments.run(),
            Self::Bookmark(arguments) => arguments.run(),
            Self::Tenant(arguments) => arguments.run().map(done),
            Self::Fleet(arguments) => arguments.run(),
            Self::Proxy(arguments) => arguments.run().map(done),
            Self::Snapshot(command) => snapshot::run(command).map(done),
            Self::Backup(command) => command.run().map(done),
            Self::Migrate(arguments) => arguments.run().map(done),
            Self::GoBack(arguments) => arguments.run().map(done),
            Self::Mirror(arguments) => arguments.run().map(done),
            Self::Bench(arguments) => Ok(arguments.run()),
            Self::Completion { shell } => output::print(&manual::completion(tree(), shell)).map(done),
            Self::Man => manual::page(tree()).and_then(|page| output::print(&page)).map(done),
            Self::Version => output::print(&version::text()).map(done),
            Self::Etcdctl(arguments) => Ok(arguments.run()),
            Self::Etcdutl(arguments) => arguments.run(),
        };
        outcome.unwrap_or_else(|error| {
            errln!("Error: {error:#}");
            ExitCode::FAILURE
        })
    }
}

/// What a command line asks for.
pub enum Invocation {
    /// Run a member with these flags.
    Member(RawSettings),
    /// Run this sub-command.
    Command(Box<Command>),
    /// Exit with this code. The help or an error has already been printed.
    Exit(ExitCode),
}

/// Parses a command line. `given` holds the arguments without the program's name, and `variables` is the environment.
/// Prints the help or a usage error if the arguments call for one.
pub fn read(given: &[OsString], variables: impl IntoIterator<Item = (OsString, OsString)>) -> Invocation {
    // A member does without it. Building it would make megabytes of the sub-commands' code resident.
    let mut tree = LazyCell::new(tree);
    let arguments = match command_first(|| &tree, given) {
        Some(arguments) if arguments == ["help"] => return help(),
        Some(arguments) if arguments[0] == "etcdctl" => {
            let arguments = etcdctl::EtcdctlArgs::new(&arguments[1..], variables);
            return Invocation::Command(Box::new(Command::Etcdctl(arguments)));
        }
        Some(arguments) if arguments[0] == "etcdutl" => {
            // Under this name, too, `snapshot save` reads etcdctl's variables.
            let saving = etcd_snapshot::cli::arguments(&arguments[1..], variables)
                .filter(|words| words.first().is_some_and(|word| word == "save"));
            let arguments = saving.map_or(arguments[1..].to_vec(), |words| [vec!["snapshot".into()], words].concat());
            let arguments = etcdutl::EtcdutlArgs { arguments };
            return Invocation::Command(Box::new(Command::Etcdutl(arguments)));
        }
        Some(arguments) if arguments[0] != "snapshot" => with_environment(&tree, arguments, variables),
        _ => match etcd_snapshot::cli::arguments(given, variables) {
            Some(arguments) => [vec!["snapshot".into()], arguments].concat(),
            None => return member(given),
        },
    };
    let matches = tree.try_get_matches_from_mut([OsString::from("daymark")].into_iter().chain(arguments));
    match matches.and_then(|matches| Command::from_arg_matches(&matches)) {
        Ok(command) => Invocation::Command(Box::new(command)),
        Err(error) => {
            if error.kind() == ErrorKind::InvalidUtf8 {
                // clap does not name the position. The argument itself may be a password.
                for (position, _) in (1..).zip(given).filter(|(_, given)| given.to_str().is_none()) {
                    errln!("argument {position} is not UTF-8");
                }
            }
            // A closed pipe, as after `| head`, is no failure.
            let _ = error.print();
            Invocation::Exit(ExitCode::from(if error.use_stderr() { 2 } else { 0 }))
        }
    }
}

/// Builds clap's description of all sub-commands. The flags of a member are not in it, because they follow the rules of
/// Go's flag package.
fn tree() -> clap::Command {
    let root = Command::augment_subcommands(clap::Command::new("daymark"));
    let root = root.about("a replicated key-value store with the API of etcd").long_about(None);
    let root = root.args_override_self(true).subcommand_required(true).mut_subcommands(|command| {
        if !connects(&command) {
            return command;
        }
        let command = command
            .after_help("As with etcdctl, variables can set the flags: ETCDCTL_ENDPOINTS, ETCDCTL_CACERT and so on. For --tenant it \
             is DAYMARK_TENANT.");
        // The flags of the connection may stand before and after a sub-command.
        match command.has_subcommands() {
            true => {
                command.mut_args(|argument| if argument.is_positional() { argument } else { argument.global(true) })
            }
            false => command,
        }
    });
    examples::add(root, "")
}

/// Whether a command has [`ClientFlags`] that take effect.
fn connects(command: &clap::Command) -> bool {
    command.get_arguments().any(|argument| argument.get_id() == "auth_jwt_token" && !argument.is_hide_set())
}

/// Reorders the arguments so that the name of the sub-command comes first. Returns `None` if they name no sub-command.
/// As with etcdctl, connection flags may precede the name.
fn command_first<'a>(tree: impl FnOnce() -> &'a clap::Command, given: &[OsString]) -> Option<Vec<OsString>> {
    let known = ClientFlags::augment_args(clap::Command::new(""));
    let mut at = 0;
    while let Some(flag) = given.get(at)?.to_string_lossy().strip_prefix('-') {
        let name = flag.split('=').next()?;
        let takes_next = match known.get_arguments().find(|known| known.get_long() == name.strip_prefix('-')) {
            Some(known) => !known.is_require_equals_set(),
            None if name == "w" || name == "-write-out" => true,
            None if ["wsimple", "wjson", "wfields", "wprotobuf", "wtable"].contains(&name) => false,
            None => return None,
        };
        at += if takes_next && name == flag { 2 } else { 1 };
    }
    // The flags go right behind the names, so that later flags override them, and a `--` does not make them values.
    let mut command = tree();
    let is_name = |word: &&OsString| command.find_subcommand(word).map(|inner| command = inner).is_some();
    let end = at + given[at..].iter().take_while(is_name).count().max(usize::from(given[at] == "help"));
    (end > at).then(|| [&given[at..end], &given[..at], &given[end..]].concat())
}

/// Turns `ETCDCTL_*` variables into flags of the outermost sub-command in `arguments` that connects to a cluster.
fn with_environment(
    tree: &clap::Command,
    mut arguments: Vec<OsString>,
    variables: impl IntoIterator<Item = (OsString, OsString)>,
) -> Vec<OsString> {
    let mut command = tree;
    for depth in 0..arguments.len() {
        let Some(inner) = command.find_subcommand(&arguments[depth]) else { break };
        if connects(inner) {
            // Flags may stand between the names.
            let innermost = arguments[depth + 1..].iter().find(|word| inner.find_subcommand(word).is_some());
            let path: Vec<_> = arguments[..=depth].iter().chain(innermost).cloned().collect();
            let is_long_running =
                LONG_RUNNING.iter().any(|names| path.get(..names.len()).is_some_and(|it| it == *names));
            let variables =
                variables.into_iter().filter(|(variable, _)| match client_flags::flag_of(variable).as_deref() {
                    Some("command-timeout") => !is_long_running,
                    // These commands take their tenant as an argument, or serve all.
                    Some("tenant") => !["tenant", "fleet", "proxy"].contains(&inner.get_name()),
                    _ => true,
                });
            let rest = arguments.split_off(depth);
            arguments.extend(match depth == 0 && data::Command::has_subcommand(inner.get_name()) {
                true => data::arguments::as_etcdctl_reads(inner, rest, variables),
                false => client_flags::with_environment(inner, rest, variables),
            });
            break;
        }
        command = inner;
    }
    arguments
}

/// Reads the flags of a member.
fn member(given: &[OsString]) -> Invocation {
    let alternative = match given.first().and_then(|first| first.to_str()) {
        Some("grpc-proxy") => Some("read replicas (`daymark member add --replica`)"),
        Some("gateway") => Some("any TCP load balancer"),
        _ => None,
    };
    if let Some(alternative) = alternative {
        errln!("Daymark has no {}: run it with etcd's own binary, or use {alternative}", given[0].display());
        return Invocation::Exit(ExitCode::FAILURE);
    }
    // The error names the position, not the text, which may be a password.
    let text = |(position, argument): (usize, &OsString)| {
        argument.clone().into_string().map_err(|_| ParseError::Flag(format!("argument {position} is not UTF-8")))
    };
    match (1..).zip(given).map(text).collect::<Result<Vec<_>, _>>().and_then(flags::parse) {
        Ok(Parsed::Start(given)) => Invocation::Member(given),
        Ok(Parsed::Help) if given.iter().any(|argument| argument == "-h") => {
            Invocation::Exit(output::exit_code(output::print(&manual::overview()).is_ok()))
        }
        Ok(Parsed::Help) => help(),
        Ok(Parsed::Version) => Invocation::Command(Box::new(Command::Version)),
        Err(ParseError::Flag(message)) => {
            errln!("{message}; see daymark --help for the flags");
            Invocation::Exit(ExitCode::from(2))
        }
        Err(ParseError::Positional(argument)) => {
            let is_first = given.first().is_some_and(|first| *first == *argument);
            let form = match (argument.chars().next().and_then(lookalike), similar_command(&argument)) {
                (Some(name), _) => format!("it begins with {name}: type --"),
                _ if is_first && argument == "endpoint" => {
                    "see `daymark status`, `daymark health` and `daymark etcdctl endpoint`".into()
                }
                _ if is_first && ["lock", "elect", "move-leader"].contains(&argument.as_str()) => {
                    format!("did you mean `daymark etcdctl {argument}`?")
                }
                (None, Some(command)) if is_first => format!("did you mean `daymark {command}`?"),
                _ => "flags begin with dashes and take values as --name=value".into(),
            };
            errln!("'{argument}' is not a valid flag; {form}\n  daymark -h lists the commands");
            // etcd returns the same exit code.
            Invocation::Exit(ExitCode::FAILURE)
        }
    }
}

fn help() -> Invocation {
    let printed = output::print(&(manual::usage(&tree()) + &flags::help()));
    Invocation::Exit(output::exit_code(printed.is_ok()))
}

/// The command whose name is most like a mistyped word.
fn similar_command(word: &str) -> Option<String> {
    match tree().try_get_matches_from(["daymark", word]).err()?.get(ContextKind::SuggestedSubcommand)? {
        // clap puts the best match last.
        ContextValue::Strings(names) => names.last().cloned(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<OsString> {
        text.split_whitespace().map(OsString::from).collect()
    }

    #[test]
    fn help_shows_what_restore_and_migrate_accept() {
        let help =
            |name| tree().try_get_matches_from(words(&format!("daymark {name} --help"))).unwrap_err().to_string();
        let restore = help("backup restore");
        assert!(
            restore.contains("gs://") && restore.contains("az://") && restore.contains("Not accepted"),
            "{restore}"
        );
        assert!(help("migrate").contains("--snapshot etcd.db"));
    }

    #[test]
    fn the_tree_is_consistent() {
        tree().debug_assert();
    }

    #[test]
    fn every_command_is_in_one_group() {
        let tree = tree();
        let mut names: Vec<_> = tree.get_subcommands().map(clap::Command::get_name).collect();
        let mut grouped: Vec<_> = manual::COMMAND_GROUPS.iter().flat_map(|(_, names)| names.split(", ")).collect();
        names.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, names);
    }

    #[test]
    fn every_command_has_a_summary_and_an_example() {
        fn check(parent: &clap::Command, path: &str) {
            for command in parent.get_subcommands().filter(|command| !command.is_hide_set()) {
                let path = format!("{path} {}", command.get_name());
                assert!(command.get_about().is_some(), "{path} has no summary");
                let examples = command.get_after_help().map(ToString::to_string).unwrap_or_default();
                assert!(examples.contains(&format!("\n  {path}")), "{path} has no example");
                check(command, &path);
            }
        }
        check(&tree(), "daymark");
    }

    #[test]
    fn every_example_parses() {
        let rejected: Vec<_> =
            examples::arguments().filter(|example| !matches!(read(example, []), Invocation::Command(_))).collect();
        assert!(rejected.is_empty(), "{rejected:?}");
    }

    #[test]
    fn flags_of_the_connection_may_precede_the_command() {
        let tree = tree();
        let first = |line| command_first(|| &tree, &words(line));
        assert_eq!(first("--endpoints h:1 -w json health"), Some(words("health --endpoints h:1 -w json")));
        assert_eq!(first("--user=a --debug bookmark list"), Some(words("bookmark list --user=a --debug")));
        assert_eq!(first("-wjson put -wfields -- -a -b"), Some(words("put -wjson -wfields -- -a -b")));
        for of_a_member in ["", "--name health", "--discovery-srv health", "--max-request-bytes 5 --name man"] {
            assert_eq!(first(of_a_member), None, "{of_a_member}");
        }
    }

    #[test]
    fn long_running_commands_ignore_the_timeout_variable() {
        let completed = |line: &str| {
            let variables = [("ETCDCTL_COMMAND_TIMEOUT", "5s"), ("ETCDCTL_USER", "a")];
            let variables = variables.map(|(name, value)| (OsString::from(name), OsString::from(value)));
            with_environment(&tree(), words(line), variables)
        };
        for name in ["backup run", "migrate", "mirror"] {
            assert_eq!(completed(name), words(&format!("{name} --user=a")));
            let with_flag = completed(&format!("{name} --command-timeout=1h"));
            assert_eq!(with_flag, words(&format!("{name} --user=a --command-timeout=1h")));
        }
        assert_eq!(completed("tenant move"), words("tenant --user=a move"));
        assert_eq!(completed("bookmark -w json watch a"), words("bookmark --user=a -w json watch a"));
        for name in ["status", "bookmark"] {
            assert_eq!(completed(name), words(&format!("{name} --command-timeout=5s --user=a")));
        }
    }
}
