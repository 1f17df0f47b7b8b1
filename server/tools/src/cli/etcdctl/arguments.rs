//! Reads a command line by the rules of cobra, the parser of etcdctl, and gives each mistake in it etcdctl's exit code.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, Args, Command};

use crate::cli::data::arguments::as_etcdctl_reads;
use crate::cli::data::exit::Exit;
use crate::cli::data::session::SessionArgs;

/// Returns the full names of the command, such as `member list`, and the arguments for clap, with the flags that
/// `variables` set.
pub fn prepare(tree: &Command, given: Vec<OsString>, variables: Vec<(OsString, OsString)>) -> (String, Vec<OsString>) {
    let (commands, rest) = split(tree, given);
    let names: Vec<_> = commands.iter().map(|command| command.get_name()).collect();
    let mut arguments: Vec<_> = names.iter().map(OsString::from).collect();
    let asks_for_help = names.contains(&"help");
    arguments.extend(rest.into_iter().filter(|word| !asks_for_help || !is_flag(word)));
    if !asks_for_help && commands.last().is_none_or(|last| last.has_subcommands()) {
        // Without a command, etcdctl prints its help and succeeds. clap finds an unknown one before this flag.
        arguments.push("--help".into());
    }
    let connects = |command: &&Command| command.get_arguments().any(|it| it.get_id() == "user" && !it.is_hide_set());
    if let Some(depth) = commands.iter().position(connects) {
        let own = arguments.split_off(depth);
        arguments.extend(as_etcdctl_reads(commands[depth], own, variables));
    }
    (names.join(" "), arguments)
}

fn is_flag(word: &OsString) -> bool {
    word.len() > 1 && word.as_encoded_bytes().starts_with(b"-")
}

/// Separates the commands, outermost first, from the other arguments. Flags may stand anywhere, and a name may be cut
/// short while it stays unique. Each flag is joined with its value, which may begin with a dash.
fn split(tree: &Command, given: Vec<OsString>) -> (Vec<&Command>, Vec<OsString>) {
    let mut shared = SessionArgs::augment_args(Command::new(""));
    shared.build();
    let (mut commands, mut rest) = (Vec::new(), Vec::new());
    let (mut words, mut may_be_name) = (given.into_iter(), true);
    while let Some(mut word) = words.next() {
        let command = commands.last().copied().unwrap_or(tree);
        if word == "--" {
            rest.extend([word].into_iter().chain(&mut words));
        } else if is_flag(&word) {
            let flag = find_flag(command, &word).or_else(|| find_flag(&shared, &word));
            if flag.is_some_and(|flag| flag.get_action().takes_values() && !flag.is_require_equals_set())
                && let Some(value) = words.next()
            {
                word.push("=");
                word.push(value);
            }
            rest.push(word);
        } else if may_be_name && let Some(inner) = find_command(command, &word) {
            commands.push(inner);
        } else {
            may_be_name = false;
            rest.push(word);
        }
    }
    (commands, rest)
}

/// The flag that `word` names without giving it a value.
fn find_flag<'a>(command: &'a Command, word: &OsString) -> Option<&'a Arg> {
    command.get_arguments().find(|flag| {
        flag.get_long().is_some_and(|long| *word == *format!("--{long}"))
            || flag.get_short().is_some_and(|short| *word == *format!("-{short}"))
    })
}

fn find_command<'a>(command: &'a Command, word: &OsString) -> Option<&'a Command> {
    let start = word.to_str().filter(|start| !start.is_empty())?;
    let mut matching = command.get_subcommands().filter(|inner| inner.get_name().starts_with(start));
    command.find_subcommand(start).or_else(|| matching.next().filter(|_| matching.next().is_none()))
}

/// Prints the help or the mistake that clap has found in the command `names`, and returns etcdctl's exit code.
pub fn report(error: &clap::Error, names: &str) -> ExitCode {
    // A closed pipe, as after `| head`, is no failure.
    let _ = error.print();
    if !error.use_stderr() {
        return ExitCode::SUCCESS;
    }
    let context = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => text.as_str(),
        _ => "",
    };
    let (argument, value) = (context(ContextKind::InvalidArg), context(ContextKind::InvalidValue));
    let is_flag = argument.starts_with('-');
    // cobra itself refuses unknown flags and values of the wrong type. Each command checks the rest.
    let exit = match error.kind() {
        ErrorKind::InvalidSubcommand | ErrorKind::MissingSubcommand => Exit::Error,
        ErrorKind::InvalidValue if is_flag && !value.is_empty() => Exit::BadFeature,
        ErrorKind::ValueValidation if argument.starts_with("--lease") => Exit::BadArguments,
        ErrorKind::ValueValidation if names == "compaction" => Exit::Error,
        ErrorKind::ArgumentConflict => Exit::BadArguments,
        _ if is_flag => Exit::Error,
        _ => Exit::BadArguments,
    };
    ExitCode::from(exit as u8)
}
