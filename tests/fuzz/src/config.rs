//! A member's settings, from a file or from flags and variables. Accepted settings mean the same when they are written
//! as flags.
//!
//! The first byte of an input says what follows.

use daymark_config::config::flags::{self, Kind, Parsed, RawSettings};
use daymark_config::config::{Config, env, file, table};

use crate::Target;
use crate::input::{tagged, with_file};

pub const TARGET: Target = Target { name: "config", harness, seeds, memory_mib_max: 16 };

const FILE: u8 = 0;
/// Arguments and variables, one a line.
const LINES: u8 = 1;

fn from_lines(text: &str) -> Option<RawSettings> {
    let (variables, arguments): (Vec<_>, Vec<_>) = text.lines().partition(|line| line.starts_with("ETCD_"));
    let Parsed::Start(mut given) = flags::parse(arguments.into_iter().map(str::to_owned)).ok()? else { return None };
    let variables = variables.into_iter().filter_map(|line| line.split_once('='));
    env::merge(&mut given, variables.map(|(name, value)| (name.into(), value.into()))).ok()?;
    Some(given)
}

fn harness(input: &[u8]) -> bool {
    let given = match input.split_first() {
        Some((&FILE, bytes)) => with_file(bytes, file::read).ok().map(|(given, _)| given),
        Some((&LINES, bytes)) => from_lines(&String::from_utf8_lossy(bytes)),
        _ => None,
    };
    let Some(given) = given else { return false };
    // Some settings of a file have no flag.
    for name in given.names().filter(|name| table::find(name).is_some()) {
        match flags::parse([format!("--{name}={}", given.text(name))]).expect("a value that was accepted") {
            Parsed::Start(again) => assert_eq!(again.text(name), given.text(name)),
            Parsed::Help | Parsed::Version => {}
        }
    }
    // The check would read the key files that the input names.
    !given.text("auth-token").contains("key") && Config::from_given(&given).is_ok()
}

/// The default of a setting as a file has it.
fn yaml(flag: &table::Flag) -> String {
    let value = match flag.kind {
        Kind::Bool | Kind::Unsigned | Kind::Unsigned32 | Kind::Signed => flag.default.to_owned(),
        Kind::Duration => "5000000000".into(),
        Kind::List => format!("[{:?}]", flag.default),
        _ => format!("{:?}", flag.default),
    };
    flag.key.rsplit(": ").fold(value, |value, key| format!("{{{key}: {value}}}"))
}

fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for flag in table::settings() {
        seeds.push(tagged(LINES, format!("--{}={}", flag.name, flag.default).as_bytes()));
        seeds.push(tagged(FILE, yaml(flag).as_bytes()));
    }
    // Some settings are not valid alone.
    seeds.retain(|seed| harness(seed));
    let lines = [
        "--name\na\n--initial-cluster=a=https://[::1]:1,b=unix://b\nETCD_HEARTBEAT_INTERVAL=0x1_0\n--peer-auto-tls",
        "--cert-file=a\n--key-file=b\n--trusted-ca-file=c\n--cipher-suites=TLS_AES_128_GCM_SHA256\n--cors=http://a:1",
        "--enable-log-rotation\n--log-outputs=a,stderr\n--log-rotation-config-json={\"maxage\":1,\"compress\":true}",
        "--discovery-token=a\n--discovery-endpoints=https://example.org:1\n--discovery-user=a:b",
        "--enable-distributed-tracing\n--auto-compaction-retention=1h0.5m\n--feature-gates=CompactHashCheck=true",
    ];
    seeds.extend(lines.map(|lines| tagged(LINES, lines.as_bytes())));
    let text = "name: a # b\nsocket-options:\n  reuse-port: yes\nlog-outputs:\n  - stderr\nmax-txn-ops: 1e2\nx: ~\n";
    let utf16: Vec<u8> = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    seeds.extend([tagged(FILE, text.as_bytes()), tagged(FILE, &utf16)]);
    seeds
}
