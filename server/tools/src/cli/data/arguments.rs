//! Reads arguments as etcdctl does: its variables, its way to write a switch, key ranges, and ids of leases.

use std::ffi::{OsStr, OsString};

use bytes::Bytes;
use clap::{ArgAction, Args, Command};
use daymark_client::KeyRange;
use daymark_core::text;
use daymark_core::values::parse_bool;

use super::session::SessionArgs;
use crate::client_flags;

/// The variables with the key and the end of the range for `watch`. They stand for no flag.
pub(super) const WATCH_VARIABLES: [&str; 2] = ["ETCDCTL_WATCH_KEY", "ETCDCTL_WATCH_RANGE_END"];

/// Prepares the `arguments` of `command`, which begin with its name, for clap. Variables set only the flags that all
/// commands share. Otherwise a forgotten `ETCDCTL_PREFIX` would widen every delete.
pub fn as_etcdctl_reads(
    command: &Command,
    arguments: Vec<OsString>,
    variables: impl IntoIterator<Item = (OsString, OsString)>,
) -> Vec<OsString> {
    let shared = SessionArgs::augment_args(Command::new(""));
    let is_flag = |(name, _): &(OsString, OsString)| !WATCH_VARIABLES.iter().any(|other| name == other);
    let variables = variables.into_iter().filter(is_flag);
    client_flags::with_environment(&shared, with_plain_switches(command, arguments), variables)
}

/// Turns `--prefix=true` into `--prefix`, and lets `--prefix=false` undo it. Go's programs allow that for each switch.
pub(super) fn with_plain_switches(command: &Command, arguments: Vec<OsString>) -> Vec<OsString> {
    let (mut plain, mut arguments) = (Vec::new(), arguments.into_iter());
    while let Some(argument) = arguments.next() {
        let setting = argument.to_str().and_then(|text| text.split_once('='));
        match setting.filter(|(flag, _)| is_switch(command, flag)).map(|(flag, value)| (flag, parse_bool(value))) {
            Some((flag, Some(true))) => plain.push(OsString::from(flag)),
            Some((flag, Some(false))) => plain.retain(|earlier| earlier != flag),
            _ if argument == "--" => plain.extend([argument].into_iter().chain(&mut arguments)),
            _ => plain.push(argument),
        }
    }
    plain
}

fn is_switch(command: &Command, flag: &str) -> bool {
    let switches = command.get_arguments().filter(|known| matches!(known.get_action(), ArgAction::SetTrue));
    switches.filter_map(|known| known.get_long()).any(|long| flag.strip_prefix("--") == Some(long))
        || command.get_subcommands().any(|inner| is_switch(inner, flag))
}

#[derive(Args)]
pub struct RangeArgs {
    /// The key, or the start of the range.
    #[arg(value_name = "KEY")]
    pub start: OsString,
    /// The range ends before this key.
    #[arg(conflicts_with_all = ["prefix", "from_key"])]
    pub range_end: Option<OsString>,
    /// All keys that begin with KEY. With '' as KEY: all keys.
    #[arg(long, conflicts_with = "from_key")]
    prefix: bool,
    /// All keys from KEY on.
    #[arg(long)]
    from_key: bool,
}

impl RangeArgs {
    /// Whether this is more than one key.
    pub fn is_range(&self) -> bool {
        self.range_end.is_some() || self.prefix || self.from_key
    }

    /// Whether the keys are those with the prefix `start`.
    pub fn is_prefix(&self) -> bool {
        self.prefix
    }

    /// The flags, and after them the arguments, that name this range in an advised command.
    pub fn words(&self, flags: &str) -> String {
        let kind = [(self.prefix, " --prefix"), (self.from_key, " --from-key")].into_iter().find(|(is_set, _)| *is_set);
        let (kind, keys) = (kind.map_or("", |(_, flag)| flag), [&self.start].into_iter().chain(&self.range_end));
        let words = keys.clone().map(|key| text::shell_word(bytes(key))).collect::<Vec<_>>().join(" ");
        match keys.into_iter().any(|key| key.as_encoded_bytes().starts_with(b"-")) {
            true => format!("{} -- {words}", format!("{kind} {flags}").trim_start()),
            false => format!("{words}{kind} {flags}"),
        }
    }

    /// The fields `key` and `range_end` of a request.
    pub fn wire(&self) -> (Bytes, Bytes) {
        let start = bytes(&self.start);
        match &self.range_end {
            None if self.prefix => KeyRange::Prefix(start).into_wire(),
            None if self.from_key => KeyRange::From(start).into_wire(),
            end => (start, end.as_deref().map(bytes).unwrap_or_default()),
        }
    }
}

pub fn bytes(argument: &OsStr) -> Bytes {
    Bytes::copy_from_slice(argument.as_encoded_bytes())
}

pub(super) fn lease_id(text: &str) -> Result<i64, String> {
    i64::from_str_radix(text, 16)
        .map_err(|_| "the id of a lease is hexadecimal, as `daymark lease list` shows it".into())
}
