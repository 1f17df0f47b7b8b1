//! Generates the usage text, the completion scripts (`daymark completion`) and the manual page (`daymark man`).
//!
//! The argument `tree` of the functions in this file is clap's description of all sub-commands. Without a sub-command,
//! `daymark` runs a cluster member. The flags of a member are not in `tree`, because clap does not parse them. These
//! flags come from the table in `config/table.rs`.

use clap::builder::PossibleValuesParser;
use clap::{Arg, ArgAction, Command};
use clap_complete::Shell;
use clap_mangen::Man;
use daymark_member::config::flags::Kind;
use daymark_member::config::table::{GROUPS, Handling};

const DESCRIPTION: &str = "Without a command, daymark runs one member of a cluster, with the flags of etcd. Each flag \
can be set by an environment variable instead: ETCD_ and its name, as in ETCD_DATA_DIR. With --config-file, only that \
file counts.\n\nThe commands that connect to a cluster take the flags of etcdctl, and its variables: \
ETCDCTL_ENDPOINTS, ETCDCTL_CACERT and so on.";

/// The sub-commands by topic, in the order of the help.
pub const COMMAND_GROUPS: [(&str, &str); 10] = [
    ("Keys", "put, get, del, txn, lease, watch, bookmark"),
    ("History", "history, undo, compact, compaction, defrag"),
    ("Troubleshooting", "status, health, top, alarm, check"),
    ("Cluster", "member, restart"),
    ("Backup and restore", "backup, snapshot"),
    ("Migration", "migrate, go-back, mirror"),
    ("Access control", "auth, user, role"),
    ("Tenants and sharding", "tenant, fleet, proxy"),
    ("Other", "demo, bench, completion, man, version"),
    ("etcd's tools", "etcdctl, etcdutl"),
];

/// Returns the output of `daymark -h`, which fits a terminal of 80 by 24 characters.
pub fn overview() -> String {
    let groups = COMMAND_GROUPS.map(|(title, names)| format!("  {title:25}{names}\n")).concat();
    format!(
        "Daymark is a replicated key-value store with the API of etcd.

Usage:
  daymark [flags]          Start a member, with etcd's flags
  daymark COMMAND [flags]  Run a command, with etcdctl's connection flags

Commands:
{groups}
Getting started:
  daymark demo --load      Try a three-member cluster on this machine
  daymark COMMAND -h       Show the flags of a command, and examples
  daymark --help           Describe all commands, and all flags of a member
"
    )
}

/// Returns the usage text: the ways to call the program, with one line for each sub-command.
pub fn usage(tree: &Command) -> String {
    let mut text = "Usage:
  daymark [flags]            Start a member
  daymark --config-file f    Start a member with the settings of a YAML file
  daymark -h                 Show a short overview
  daymark help COMMAND       Show the flags of a command, and examples
"
    .to_owned();
    let names = COMMAND_GROUPS.iter().flat_map(|(_, names)| names.split(", "));
    for command in names.filter_map(|name| tree.find_subcommand(name)) {
        let about = command.get_about().map(ToString::to_string).unwrap_or_default();
        text.push_str(&format!("  daymark {:19}{about}\n", command.get_name()));
    }
    text + "  etcdctl ...                Any client of etcd works, too\n"
}

/// Returns the script that completes sub-commands and flags in `shell`.
pub fn completion(tree: Command, shell: Shell) -> String {
    let flags = || member_flags().filter(|flag| flag.get_id() != "version");
    let mut tree = tree
        .args(member_flags())
        .mut_subcommands(|command| if command.get_name() == "check" { command.args(flags()) } else { command });
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut tree, "daymark", &mut script);
    String::from_utf8_lossy(&script).into_owned()
}

/// Returns the manual page in roff. It describes the flags of a member and all sub-commands.
pub fn page(tree: Command) -> anyhow::Result<String> {
    let mut tree = tree.args(member_flags()).long_about(DESCRIPTION).disable_help_subcommand(true);
    tree.build();
    let root = Man::new(tree.clone()).source(format!("Daymark {}", daymark_core::version::VERSION));
    let mut page = roff(|out| root.render_title(out))?;
    page += &body(|out| root.render_name_section(out))?;
    page += ".SH SYNOPSIS\n\\fBdaymark\\fR [\\fIflags of a member\\fR]\n";
    page += ".br\n\\fBdaymark\\fR \\fIcommand\\fR [\\fIflags\\fR]\n";
    page += &body(|out| root.render_description_section(out))?;
    page += &body(|out| root.render_options_section(out))?;
    page += ".SH COMMANDS\n";
    tree.get_subcommands().try_for_each(|command| describe(command, &mut page))?;
    let connection = tree.find_subcommand("health").into_iter().flat_map(Command::get_arguments);
    let connection = Command::new("").args(connection.filter(|flag| is_of_connection(flag)).cloned());
    page += ".SH \"FLAGS OF THE CONNECTION\"\n";
    page += &without_headings(&body(|out| Man::new(connection.disable_help_flag(true)).render_options_section(out))?);
    Ok(page)
}

/// Adds a command and the commands below it. The flags of the connection are described once for all.
fn describe(command: &Command, page: &mut String) -> anyhow::Result<()> {
    let is_shared = |flag: &Arg| is_of_connection(flag) || flag.get_id() == "help";
    let own = command.clone().mut_args(|flag| if is_shared(&flag) { flag.hide(true) } else { flag });
    let man = Man::new(own);
    *page += &format!(".SS \"{}\"\n", command.get_bin_name().unwrap_or(command.get_name()));
    *page += &without_headings(&body(|out| man.render_description_section(out))?);
    *page += &without_headings(&body(|out| man.render_options_section(out))?);
    if !command.has_subcommands() {
        *page += ".PP\n";
        *page += &without_headings(&body(|out| man.render_extra_section(out))?);
    }
    command.get_subcommands().try_for_each(|inner| describe(inner, page))
}

fn is_of_connection(flag: &Arg) -> bool {
    flag.get_help_heading() == Some("Connection")
}

fn roff(render: impl FnOnce(&mut Vec<u8>) -> std::io::Result<()>) -> anyhow::Result<String> {
    let mut text = Vec::new();
    render(&mut text)?;
    Ok(String::from_utf8(text)?)
}

/// Renders one section of the manual page, without the roff preamble that `clap_mangen` puts before each section.
fn body(render: impl FnOnce(&mut Vec<u8>) -> std::io::Result<()>) -> anyhow::Result<String> {
    Ok(roff(render)?.split_inclusive('\n').skip_while(|line| !line.starts_with(".SH")).collect())
}

fn without_headings(section: &str) -> String {
    section.split_inclusive('\n').filter(|line| !line.starts_with(".SH")).collect()
}

/// The flags of a member as clap arguments. They serve only for completion and the manual page, not for parsing.
fn member_flags() -> impl Iterator<Item = Arg> {
    let flags = GROUPS.iter().flat_map(|group| group.flags.iter().map(|flag| (group.title, flag)));
    flags.filter(|(_, flag)| flag.handling != Handling::Silent).map(|(title, flag)| {
        let help = match flag.handling {
            Handling::Accepted(why) => format!("{}. Accepted without effect: {why}", flag.meaning),
            Handling::Refused(why) => format!("{}. Refused: {why}", flag.meaning),
            _ => flag.meaning.to_owned(),
        };
        let argument = Arg::new(flag.name).long(flag.name).help_heading(title);
        let argument = match (flag.kind, flag.default) {
            (Kind::Bool | Kind::Ignored, "true") => {
                return argument.action(ArgAction::SetTrue).help(format!("{help} (default: true)"));
            }
            (Kind::Bool | Kind::Ignored, _) => return argument.action(ArgAction::SetTrue).help(help),
            (_, "") => argument.help(help).value_name("VALUE"),
            (_, default) => argument.help(help).value_name("VALUE").default_value(default),
        };
        match flag.kind {
            Kind::Choice(choices) => {
                argument.value_parser(PossibleValuesParser::new(choices.iter().filter(|choice| !choice.is_empty())))
            }
            _ => argument,
        }
    })
}
