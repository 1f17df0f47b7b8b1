//! Reads the settings of a member from the file that `--config-file` names. The file is YAML (or JSON, a subset of
//! YAML) with etcd's keys and value types. The result is a [`RawSettings`], which holds each setting as a string. Flags
//! produce the same type, so `Config` checks a file and flags with the same code. With a file, the member ignores its
//! other flags and its environment.

use std::path::Path;

use super::flags::{Kind, RawSettings, Source};
use super::table::{self, Flag};
use super::values::parse_signed;
use crate::saved::text;
use crate::saved::yaml::{self, Document, Entry, Node, Value};

/// Largest file that is read.
const FILE_MIB_MAX: u64 = 1;
/// The most keys of one mapping, ten times as many as etcd has. Each is compared with all before it.
const KEYS_MAX: usize = 1000;

/// Reads the configuration file at `path`. Returns the settings, and warnings about unknown or duplicate keys.
pub fn read(path: &Path) -> Result<(RawSettings, Vec<String>), String> {
    read_text(path).and_then(|text| parse(&text)).map_err(|why| format!("--config-file {}: {why}", path.display()))
}

/// Passes the first document of any YAML or JSON file to `interpret`. All scalars but null become strings.
pub fn read_as_json<T>(
    path: &Path,
    interpret: impl FnOnce(serde_json::Value) -> Result<T, String>,
) -> Result<T, String> {
    yaml::read(&read_text(path)?, |document| interpret(into_json(document.root)))
}

fn into_json(node: Node) -> serde_json::Value {
    match node.value {
        Value::Null => serde_json::Value::Null,
        Value::Bool { value, .. } => value.to_string().into(),
        Value::Number { digits: text, .. } | Value::Text(text) => text.into(),
        Value::List(items) => items.into_iter().map(into_json).collect(),
        Value::Map(entries) => entries.into_iter().map(|entry| (entry.key, into_json(entry.node))).collect(),
    }
}

fn read_text(path: &Path) -> Result<String, String> {
    text::read_file(path, FILE_MIB_MAX).map_err(|error| error.to_string())
}

/// Parses the content of a configuration file. Returns the same as [`read`].
pub fn parse(text: &str) -> Result<(RawSettings, Vec<String>), String> {
    yaml::read(text, |Document { root, second_line }| {
        let mut reader = Reader { given: RawSettings::new(Source::File), warnings: Vec::new() };
        match root.value {
            Value::Null => {}
            Value::Map(entries) => reader.keys("", entries)?,
            other => return Err(format!("a configuration is a list of keys with values, not {}", other.kind())),
        }
        let ignored =
            |line| format!("the configuration is ignored from line {line} on, where a second document begins");
        reader.warnings.extend(second_line.map(ignored));
        Ok((reader.given, reader.warnings))
    })
}

/// Keys of etcd that have no effect here.
pub const WITHOUT_EFFECT: [&str; 3] = [
    "client-transport-security: skip-client-san-verification",
    "discovery-config: client: max-request-bytes",
    "discovery-config: client: max-recv-bytes",
];

struct Reader {
    given: RawSettings,
    warnings: Vec<String>,
}

impl Reader {
    /// Reads the entries of one mapping. `above` is the path of keys to the mapping, such as
    /// `discovery-config: client: `.
    fn keys(&mut self, above: &str, entries: Vec<Entry>) -> Result<(), String> {
        if entries.len() > KEYS_MAX {
            return Err(format!("more than {KEYS_MAX} keys side by side"));
        }
        let mut known = Vec::new();
        for Entry { key, line, node: Node { value: node, .. } } in entries {
            // As in etcd, case does not matter.
            let path = format!("{above}{}", key.to_ascii_lowercase());
            if known.contains(&path) {
                self.warnings.push(format!(
                    "configuration key {key:?} is there twice, again in line {line}: the last one counts"
                ));
            }
            known.push(path.clone());
            let below = format!("{path}: ");
            if let Some(flag) = table::settings().find(|flag| flag.key == path) {
                match self.set(&path, flag, node) {
                    Err(why) if flag.is_retired() => {
                        self.warnings.push(format!("ignoring the configuration key {why}"))
                    }
                    result => result?,
                }
            } else if table::settings().any(|flag| flag.key.starts_with(&below)) {
                self.keys(&below, map(&path, node)?)?;
            } else if !WITHOUT_EFFECT.contains(&&*path) {
                // etcd ignores it silently, but it may be a typing error.
                let key = table::find_setting(&path).map(|flag| flag.key).filter(|key| !key.is_empty());
                let why = key.map_or("there is none of that name".to_owned(), |key| format!("its place is {key}"));
                self.warnings.push(format!("configuration key {path:?} is ignored: {why}"));
            }
        }
        Ok(())
    }

    fn set(&mut self, path: &str, flag: &'static Flag, node: Value) -> Result<(), String> {
        let must = |what: &str, node: &Value| Err(format!("{path}: must be {what}, not {}", node.kind()));
        let value = match (flag.kind, node) {
            // A key without a value is not set.
            (_, Value::Null) => return Ok(()),
            (Kind::List, Value::List(items)) => texts(path, items)?.join(","),
            (Kind::List, node) => return must("a list, as in [a, b]", &node),
            (Kind::Bool, Value::Bool { value, .. }) => value.to_string(),
            (Kind::Bool, node) => return must("true or false without quotes", &node),
            (Kind::Unsigned | Kind::Unsigned32 | Kind::Signed, Value::Number { digits, .. }) => digits,
            (Kind::Unsigned | Kind::Unsigned32 | Kind::Signed, node) => {
                return must("a whole number without quotes", &node);
            }
            (Kind::Duration, Value::Number { digits, .. }) => match parse_signed(&digits) {
                Ok(nanos) => format!("{nanos}ns"),
                Err(_) => return Err(format!("{path}: {digits} is no whole number of nanoseconds")),
            },
            (Kind::Duration, node) => {
                return must("a whole number of nanoseconds without quotes, as in 600000000000 for 10m", &node);
            }
            // As in etcd, an empty text counts as missing here.
            (kind, Value::Text(text)) if text.is_empty() && kind != Kind::Text => return Ok(()),
            (_, Value::Text(text)) => text,
            // This error must not quote the value.
            _ if matches!(flag.name, "discovery-user" | "discovery-password" | "root-password") => {
                return Err(format!("{path}: write the value in quotes"));
            }
            (_, node) => return must("a text; put it in quotes", &node),
        };
        self.given.set(flag, value.clone()).map_err(|why| format!("{path}: invalid value {value:?}: {why}"))
    }
}

fn map(path: &str, node: Value) -> Result<Vec<Entry>, String> {
    match node {
        Value::Null => Ok(Vec::new()),
        Value::Map(entries) => Ok(entries),
        other => Err(format!("{path}: must be keys with values, not {}", other.kind())),
    }
}

fn texts(path: &str, nodes: Vec<Node>) -> Result<Vec<String>, String> {
    let text = |node: Node| match node.value {
        Value::Text(text) => Ok(text),
        other => Err(format!("{path}: each item must be a text, not {}", other.kind())),
    };
    nodes.into_iter().map(text).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn given(text: &str) -> RawSettings {
        let (given, warnings) = parse(text).unwrap_or_else(|error| panic!("{text}: {error}"));
        assert!(warnings.is_empty(), "{warnings:?}");
        given
    }

    /// The form of etcd's own sample, with every kind of value.
    #[test]
    fn keys_are_etcds() {
        let given = given(
            "# comment\nname: 'm1'\ndata-dir: \"/x\"\nwal-dir:\nsnapshot-count: 10000\nheartbeat-interval: 100\n\
             quota-backend-bytes: 0\nlisten-client-urls: http://127.0.0.1:1,http://127.0.0.1:2\ncors:\npre-vote: yes\n\
             watch-progress-notify-interval: 60000000000\nauto-compaction-retention: \"1\"\nlog-outputs: [stderr, f]\n\
             socket-options:\n  reuse-port: true\nclient-transport-security:\n  cert-file: a\n  client-cert-auth: true\n  \
             allowed-hostname:\n    - x\n    - z\n  allowed-cn: [c]\npeer-transport-security:\n  auto-tls: false\n  \
             skip-client-san-verification: true\ncipher-suites:\nfeature-gates: PriorityRequest=true\nenable-pprof: off\n\
             discovery-srv: example.org\n",
        );
        for (name, value) in [
            ("name", "m1"),
            ("data-dir", "/x"),
            ("wal-dir", ""),
            ("snapshot-count", "10000"),
            ("heartbeat-interval", "100"),
            ("listen-client-urls", "http://127.0.0.1:1,http://127.0.0.1:2"),
            ("cors", "*"),
            ("pre-vote", "true"),
            ("watch-progress-notify-interval", "60000000000ns"),
            ("auto-compaction-retention", "1"),
            ("log-outputs", "stderr,f"),
            ("socket-reuse-port", "true"),
            ("cert-file", "a"),
            ("client-cert-auth", "true"),
            ("client-cert-allowed-hostname", "x,z"),
            ("client-cert-allowed-cn", "c"),
            ("peer-auto-tls", "false"),
            ("peer-skip-client-san-verification", "true"),
            ("feature-gates", "PriorityRequest=true"),
            ("enable-pprof", "false"),
            ("discovery-srv", "example.org"),
        ] {
            assert_eq!(given.text(name), value, "{name}");
        }
        assert!(!given.has("wal-dir") && !given.has("cors"), "a key without a value is not set");
    }

    #[test]
    fn json_is_yaml_and_an_empty_file_sets_nothing() {
        assert_eq!(given("{\"name\": \"a\", \"max-txn-ops\": 7}").text("max-txn-ops"), "7");
        assert_eq!(given("").names().count(), 0);
        assert_eq!(given("---\n# nothing\n").names().count(), 0);
        assert_eq!(given("NAME: a\n").text("name"), "a", "case does not matter, as in etcd");
        for (number, value) in [("0x10", "16"), ("017", "15"), ("1_000", "1000"), ("1e2", "100"), ("+5", "5")] {
            assert_eq!(given(&format!("election-timeout: {number}\n")).text("election-timeout"), value, "{number}");
        }
    }

    #[test]
    fn a_duplicate_key_causes_a_warning() {
        let (given, warnings) = parse("name: a\nsocket-options:\n  reuse-port: true\n\nName: b\n").expect("parsed");
        assert_eq!(given.text("name"), "b", "as in etcd the last one wins");
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        assert!(warnings[0].starts_with("configuration key \"Name\" is there twice, again in line 5"), "{warnings:?}");
    }

    #[test]
    fn only_the_first_document_with_content_counts() {
        assert_eq!(given("---\n# Source: a template\n---\nname: a\n---\n").text("name"), "a");
        let (given, warnings) = parse("name: a\n---\nname: b\n").expect("parsed");
        assert_eq!(given.text("name"), "a", "as in etcd");
        assert!(warnings[0].contains("ignored from line 3 on"), "{warnings:?}");
    }

    /// Such characters come from web pages.
    #[test]
    fn a_lookalike_character_is_named_with_its_line() {
        for (text, words) in [
            ("# a – b\nname:\u{a0}node-1\ndata-dir: x\n", "; line 2 has a no-break space (U+00A0)"),
            ("max-txn-ops: “7”\n", "; line 1 has a typographic quote (U+201C)"),
        ] {
            let error = parse(text).map(|_| ()).expect_err(text);
            assert!(error.contains(words), "{error}");
        }
        let error = parse("# a – b\n[a\n").map(|_| ()).expect_err("no YAML");
        assert!(!error.contains("line 1 has"), "{error}");
    }

    #[test]
    fn values_of_another_type_are_refused_with_their_key() {
        for (text, words) in [
            (
                "heartbeat-interval: 100ms",
                "heartbeat-interval: must be a whole number without quotes, not the text \"100ms\"",
            ),
            ("watch-progress-notify-interval: 10m", "must be a whole number of nanoseconds"),
            ("watch-progress-notify-interval: 1.5", "no whole number of nanoseconds"),
            ("pre-vote: \"true\"", "pre-vote: must be true or false without quotes"),
            ("pre-vote: 1", "pre-vote: must be true or false"),
            ("pre-vote: tRUE", "pre-vote: must be true or false"),
            ("election-timeout: .5", "election-timeout: invalid value \".5\": parse error"),
            ("quota-backend-bytes: \"5\"", "must be a whole number"),
            ("auto-compaction-retention: 1", "auto-compaction-retention: must be a text; put it in quotes"),
            ("log-outputs: stderr", "log-outputs: must be a list"),
            ("log-outputs: [1]", "each item must be a text"),
            ("client-transport-security: x", "client-transport-security: must be keys with values"),
            ("peer-transport-security:\n  allowed-cn: a", "peer-transport-security: allowed-cn: must be a list"),
            ("listen-client-urls: nonsense", "listen-client-urls: invalid value \"nonsense\": URL scheme must be"),
            ("feature-gates: X=true", "unrecognized feature gate: X"),
            ("heartbeat-interval: 99999999999999999999", "value out of range"),
            ("[a", "this is no YAML"),
            ("a", "a configuration is a list of keys with values, not the text \"a\""),
            ("name: &x a\ndata-dir: *x", "aliases (*name) are not read"),
            ("? [a]\n: b", "a key must be a word"),
        ] {
            let error = parse(text).map(|_| ()).expect_err(text);
            assert!(error.contains(words), "{text}: {error}");
        }
        let deep = "{\"name\": ".to_owned() + &"[".repeat(40) + &"]".repeat(40) + "}";
        assert!(parse(&deep).map(|_| ()).expect_err("deep").contains("nested"));
    }

    #[test]
    fn an_unknown_key_causes_a_warning_with_its_place() {
        let text = "nonsense: 1\ncert-file: a\nsocket-reuse-port: true\npeer-cert-file: b\nversion: true\n\
                    experimental-memory-mlock: true\n\
                    experimental-peer-skip-client-san-verification: true\n";
        let (given, warnings) = parse(text).expect("parsed");
        assert_eq!(given.names().count(), 0);
        for (warning, words) in warnings.iter().zip([
            "\"nonsense\" is ignored: there is none of that name",
            "\"cert-file\" is ignored: its place is client-transport-security: cert-file",
            "its place is socket-options: reuse-port",
            "its place is peer-transport-security: cert-file",
            "\"version\" is ignored",
            "\"experimental-memory-mlock\" is ignored",
            "its place is peer-transport-security: skip-client-san-verification",
        ]) {
            assert!(warning.contains(words), "{warning}");
        }
        assert_eq!(warnings.len(), 7);
    }

    #[test]
    fn discovery_has_nested_keys() {
        let given = given(
            "discovery-config:\n  token: t\n  client:\n    endpoints: [http://a:1, b:2]\n    dial-timeout: 1000000000\n    \
             max-request-bytes: 5\n    Secure:\n      cacert: ca\n      insecure-transport: false\n    auth:\n      \
             username: u\n      password: p\n",
        );
        for (name, value) in [
            ("discovery-token", "t"),
            ("discovery-endpoints", "http://a:1,b:2"),
            ("discovery-dial-timeout", "1000000000ns"),
            ("discovery-request-timeout", "5s"),
            ("discovery-cacert", "ca"),
            ("discovery-insecure-transport", "false"),
            ("discovery-user", "u"),
            ("discovery-password", "p"),
        ] {
            assert_eq!(given.text(name), value, "{name}");
        }
        let (_, warnings) = parse("discovery-token: t\ndiscovery-config:\n  secure:\n    cert: c\n").expect("parsed");
        assert!(warnings[0].contains("its place is discovery-config: token"), "{warnings:?}");
        assert!(warnings[1].contains("\"discovery-config: secure\" is ignored"), "{warnings:?}");
        let error = parse("discovery-config:\n  client:\n    endpoints: a:1\n").map(|_| ()).expect_err("no list");
        assert!(error.contains("discovery-config: client: endpoints: must be a list"), "{error}");
    }
}
