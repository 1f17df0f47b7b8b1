//! Each feature end to end, with real processes of the unoptimised program. The system tests examine the same features
//! in depth, and with the default timeouts.
//!
//! These tests must pass on a heavily loaded machine. Start members with [`members`], and wait for conditions rather
//! than for a time.

mod backups;
mod bench;
mod bookmarks;
mod client;
mod clusters;
mod data_directory;
mod fleet;
mod headers;
mod http;
mod keys;
mod manual;
mod migration;
mod operation;
mod security;
mod shadow;
mod status;
mod tenants;
mod undo;

use daymark_api::mvccpb::KeyValue;
use daymark_tests::{
    caller::Caller,
    cluster::{Builder, Cluster},
};

/// Members and commands with timeouts that a busy machine does not exceed. The election timeout also determines the
/// timeout of requests inside a member.
fn members(size: usize) -> Builder {
    Cluster::builder(size)
        .in_memory()
        .flags(&["--election-timeout=10000", "--heartbeat-interval=500", "--bcrypt-cost=4"])
        .command_flags(&["--dial-timeout=1m", "--command-timeout=4m"])
}

/// Runs a command that must succeed at the first member, and returns its standard output.
#[track_caller]
fn ok(cluster: &Cluster, line: &str) -> String {
    cluster.ask(0, line).expect(0, &[]).stdout
}

async fn connect(cluster: &Cluster, place: usize) -> Caller {
    Caller::connect(&cluster.endpoint(place)).await
}

/// Formats key-value pairs as `key=value`.
fn texts(pairs: &[KeyValue]) -> Vec<String> {
    pairs.iter().map(|pair| format!("{}={}", pair.key.escape_ascii(), pair.value.escape_ascii())).collect()
}
