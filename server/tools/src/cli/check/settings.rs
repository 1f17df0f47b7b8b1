//! The part of `daymark check` that describes the settings of a member. [`effective`] lists the value that the member
//! would use for each setting and where the value comes from. [`ignored`] lists the given settings that have no effect.

use std::ffi::OsString;

use daymark_core::values::{Url, duration_text};
use daymark_member::config::env::{CONFIG_FILE, environment_name};
use daymark_member::config::flags::{RawSettings, Source};
use daymark_member::config::table::{self, Flag, Handling};
use daymark_member::config::{AutoCompaction, Config};
use daymark_member::member;
use serde::Serialize;

/// The text that replaces a password in the output.
const HIDDEN: &str = "(hidden)";

/// One setting with the value that the member would use.
#[derive(Serialize)]
pub struct Setting {
    /// The name of the flag, without the leading dashes.
    pub name: &'static str,
    pub value: String,
    /// Where the value comes from: `flag`, `variable`, `file` or `default`.
    pub source: &'static str,
}

/// A flag or environment variable that is given but has no effect.
#[derive(Serialize)]
pub struct Ignored {
    /// The flag with its dashes, or the name of the variable.
    pub name: String,
    /// Why it has no effect.
    pub why: String,
}

/// Lists all settings that have an effect, including those left at their defaults. `given` holds the values from flags,
/// environment variables or the configuration file. `config` is built from `given`. `flags` are the names of the flags
/// on the command line.
pub fn effective(given: &RawSettings, flags: &[&str], config: &Config) -> Vec<Setting> {
    let counts = |flag: &&Flag| match flag.handling {
        Handling::Used => !flag.name.starts_with("experimental-") && !["version", "config-file"].contains(&flag.name),
        Handling::Gate(_) => given.has(flag.name),
        _ => false,
    };
    let setting = |flag: &'static Flag| {
        let old = format!("experimental-{}", flag.name);
        let source = match [flag.name, &old].into_iter().find(|name| given.has(name)) {
            None => "default",
            Some(_) if given.source() == Source::File => "file",
            Some(name) if flags.contains(&name) => "flag",
            Some(_) => "variable",
        };
        Setting { name: flag.name, value: value(flag.name, given.text(flag.name), config), source }
    };
    table::all().filter(counts).map(setting).collect()
}

/// Formats the value of the setting `name` as the member interprets it, with passwords hidden. `text` is the raw value.
fn value(name: &str, text: &str, config: &Config) -> String {
    let urls = |urls: &[Url]| urls.iter().map(Url::to_string).collect::<Vec<_>>().join(",");
    match name {
        "discovery-password" | "root-password" if !text.is_empty() => HIDDEN.into(),
        "discovery-user" => text.split_once(':').map_or(text.into(), |(user, _)| format!("{user}:{HIDDEN}")),
        "data-dir" => config.data_dir.display().to_string(),
        "wal-dir" => member::wal_dir(config).display().to_string(),
        "advertise-client-urls" => urls(&config.advertise_client),
        "initial-advertise-peer-urls" => urls(&config.advertise_peer),
        "initial-cluster" if config.discovery.is_some() => "(by discovery)".into(),
        "initial-cluster" => {
            let founders = config.initial_cluster.iter();
            let founders = founders.flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")));
            founders.collect::<Vec<_>>().join(",")
        }
        "heartbeat-interval" => duration_text(config.heartbeat),
        "election-timeout" => duration_text(config.election),
        "quota-backend-bytes" => config.quota_backend_bytes.map_or("no quota".into(), |bytes| bytes.to_string()),
        "auto-compaction-retention" => match config.auto_compaction {
            AutoCompaction::Off => "off".into(),
            AutoCompaction::Periodic(time) => duration_text(time),
            AutoCompaction::Revision(count) => format!("{count} revisions"),
        },
        "watch-progress-notify-interval" => duration_text(config.watch_progress_interval),
        "warning-unary-request-duration" => duration_text(config.warning_unary_request),
        "bcrypt-cost" => config.bcrypt_cost.to_string(),
        "daymark-memory-budget-bytes" => member::memory_budget(config).to_string(),
        "daymark-cores" => member::cores(config).to_string(),
        "daymark-net-threads" => member::net_threads(config).to_string(),
        _ => text.into(),
    }
}

/// Lists the given settings that have no effect. Daymark accepts some settings only for compatibility with etcd. A
/// setting with the prefix `experimental-` is ignored if it is also given without the prefix. With a configuration
/// file, all other flags and environment variables are ignored. `flags` are the names of the flags on the command line,
/// and `variables` is the environment.
pub fn ignored(given: &RawSettings, flags: &[&str], variables: &[(OsString, OsString)]) -> Vec<Ignored> {
    let mut ignored = Vec::new();
    for flag in table::all() {
        let mut add = |name: String, why: &str| ignored.push(Ignored { name, why: why.into() });
        let variable = environment_name(flag.name);
        if given.source() == Source::File && variable != CONFIG_FILE && !flag.counts_beside_file() {
            let why = "only the file counts beside --config-file";
            if flags.contains(&flag.name) {
                add(format!("--{}", flag.name), why);
            }
            if variables.iter().any(|(name, _)| *name == *variable) {
                add(variable, why);
            }
        }
        let is_replaced = flag.name.strip_prefix("experimental-").is_some_and(|name| given.has(name));
        match flag.handling {
            _ if !given.has(flag.name) => {}
            Handling::Accepted(why) => add(format!("--{}", flag.name), why),
            Handling::Silent => add(format!("--{}", flag.name), "etcd ignores it, too"),
            Handling::Used if is_replaced => add(format!("--{}", flag.name), "its new name is given, too"),
            _ => {}
        }
    }
    ignored
}

/// Returns a copy of `text` in which `(hidden)` replaces the `user:password` part of each URL.
pub fn without_passwords(text: &str) -> String {
    let mut parts = text.split("://");
    let mut clean = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let url_end = part.find([' ', '"']).unwrap_or(part.len());
        clean += &match part[..url_end].rfind('@') {
            Some(at) => format!("://{HIDDEN}{}", &part[at..]),
            None => format!("://{part}"),
        };
    }
    clean
}
