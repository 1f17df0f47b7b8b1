//! Reads the settings of a member from the file that `--config-file` names. The file is YAML (or JSON, a subset of
//! YAML) with etcd's keys and value types. The result is a [`RawSettings`], which holds each setting as a string. Flags
//! produce the same type, so `Config` checks a file and flags with the same code. With a file, the member ignores its
//! other flags and its environment.

use std::io::Read;
use std::path::Path;

use saphyr_parser::{Event, Parser, ScalarStyle};

use super::flags::{Kind, RawSettings, Source};
use super::table::{self, Flag};
use super::values::{lookalike, parse_signed};

/// Largest file that is read.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// The deepest nesting that is read. It bounds the recursion of the parser, and is far more than etcd's keys need.
const DEPTH_MAX: usize = 16;
/// The most keys of one mapping, ten times as many as etcd has. Each is compared with all before it.
const KEYS_MAX: usize = 1000;

/// Reads the configuration file at `path`. Returns the settings, and warnings about unknown or duplicate keys.
pub fn read(path: &Path) -> Result<(RawSettings, Vec<String>), String> {
    read_text(path).and_then(|text| parse(&text)).map_err(|why| format!("--config-file {}: {why}", path.display()))
}

/// Reads the first document of any YAML or JSON file. All scalars but null become strings.
pub fn read_as_json(path: &Path) -> Result<serde_json::Value, String> {
    let text = read_text(path)?;
    let text = json_as_yaml(text.strip_prefix('\u{feff}').unwrap_or(&text));
    Ok(document(&text, &mut Vec::new())?.into_json())
}

fn read_text(path: &Path) -> Result<String, String> {
    // The read itself is bounded, because a pipe or a device has no size.
    let (file, mut bytes) = (std::fs::File::open(path), Vec::new());
    file.and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)).map_err(|error| error.to_string())?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(format!("its bytes are more than a configuration has, {FILE_BYTES_MAX}"));
    }
    decode(bytes)
}

/// Decodes UTF-8, or UTF-16 with a byte-order mark, which programs on Windows write.
fn decode(bytes: Vec<u8>) -> Result<String, String> {
    let unit: fn([u8; 2]) -> u16 = match bytes.get(..2) {
        Some([0xff, 0xfe]) => u16::from_le_bytes,
        Some([0xfe, 0xff]) => u16::from_be_bytes,
        _ => {
            return String::from_utf8(bytes).map_err(|error| {
                let (good, rest) = error.as_bytes().split_at(error.utf8_error().valid_up_to());
                let line = good.iter().filter(|byte| **byte == b'\n').count() + 1;
                format!("line {line} is not UTF-8, at the byte {:#04x}: save the file as UTF-8", rest[0])
            });
        }
    };
    let (pairs, rest) = bytes[2..].as_chunks::<2>();
    let units: Vec<u16> = pairs.iter().map(|pair| unit(*pair)).collect();
    match String::from_utf16(&units) {
        Ok(text) if rest.is_empty() => Ok(text),
        _ => Err("it begins like UTF-16 and goes on as something else: save the file as UTF-8".into()),
    }
}

/// Parses the content of a configuration file. Returns the same as [`read`].
pub fn parse(text: &str) -> Result<(RawSettings, Vec<String>), String> {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    let mut reader = Reader { given: RawSettings::new(Source::File), warnings: Vec::new() };
    let read = document(&json_as_yaml(text), &mut reader.warnings).and_then(|document| match document {
        Node::Null => Ok(()),
        Node::Map(entries) => reader.keys("", entries),
        other => Err(format!("a configuration is a list of keys with values, not {}", other.kind())),
    });
    match read {
        Ok(()) => Ok((reader.given, reader.warnings)),
        Err(why) => Err(format!("{why}{}", lookalikes(text))),
    }
}

/// If `text` is JSON, rewrites what the YAML parser would reject or misread, such as escaped surrogate pairs. Line
/// numbers and repeated keys are preserved for error messages. Any other text is returned unchanged.
pub fn json_as_yaml(text: &str) -> String {
    if serde_json::from_str::<serde_json::Value>(text).is_err() {
        return text.to_owned();
    }
    let mut yaml = String::new();
    let mut rest = text;
    loop {
        let (between, quoted) = rest.split_at(rest.find('"').unwrap_or(rest.len()));
        yaml += &between.replace('\t', " ");
        let mut strings = serde_json::Deserializer::from_str(quoted).into_iter::<String>();
        let Some(Ok(string)) = strings.next() else { return yaml };
        yaml.push('"');
        for character in string.chars() {
            match character.is_ascii_alphanumeric() {
                true => yaml.push(character),
                false => yaml += &format!("\\U{:08x}", u32::from(character)),
            }
        }
        yaml.push('"');
        rest = &quoted[strings.byte_offset()..];
    }
}

/// Returns a hint to append to an error if `text` has a character that only resembles a space, quote or dash.
fn lookalikes(text: &str) -> String {
    let found = text.lines().zip(1..).find_map(|(line, number)| {
        let setting = line.split('#').next()?;
        setting.chars().find_map(|character| Some((number, character, lookalike(character)?)))
    });
    found.map_or_else(String::new, |(number, character, name)| {
        format!("; line {number} has {name} (U+{:04X}): type it anew", u32::from(character))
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
    fn keys(&mut self, above: &str, entries: Vec<(String, Node)>) -> Result<(), String> {
        for (key, node) in entries {
            // As in etcd, case does not matter.
            let path = format!("{above}{}", key.to_ascii_lowercase());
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

    fn set(&mut self, path: &str, flag: &'static Flag, node: Node) -> Result<(), String> {
        let must = |what: &str, node: &Node| Err(format!("{path}: must be {what}, not {}", node.kind()));
        let value = match (flag.kind, node) {
            // A key without a value is not set.
            (_, Node::Null) => return Ok(()),
            (Kind::List, Node::List(items)) => texts(path, items)?.join(","),
            (Kind::List, node) => return must("a list, as in [a, b]", &node),
            (Kind::Bool, Node::Bool(value)) => value.to_string(),
            (Kind::Bool, node) => return must("true or false without quotes", &node),
            (Kind::Unsigned | Kind::Unsigned32 | Kind::Signed, Node::Number(digits)) => digits,
            (Kind::Unsigned | Kind::Unsigned32 | Kind::Signed, node) => {
                return must("a whole number without quotes", &node);
            }
            (Kind::Duration, Node::Number(digits)) => match parse_signed(&digits) {
                Ok(nanos) => format!("{nanos}ns"),
                Err(_) => return Err(format!("{path}: {digits} is no whole number of nanoseconds")),
            },
            (Kind::Duration, node) => {
                return must("a whole number of nanoseconds without quotes, as in 600000000000 for 10m", &node);
            }
            // As in etcd, an empty text counts as missing here.
            (kind, Node::Text(text)) if text.is_empty() && kind != Kind::Text => return Ok(()),
            (_, Node::Text(text)) => text,
            // This error must not quote the value.
            _ if matches!(flag.name, "discovery-user" | "discovery-password" | "root-password") => {
                return Err(format!("{path}: write the value in quotes"));
            }
            (_, node) => return must("a text; put it in quotes", &node),
        };
        self.given.set(flag, value.clone()).map_err(|why| format!("{path}: invalid value {value:?}: {why}"))
    }
}

/// A value of a YAML text.
#[derive(Debug, PartialEq)]
enum Node {
    Null,
    Bool(bool),
    /// A number as text. Whole numbers are converted to decimal digits.
    Number(String),
    Text(String),
    List(Vec<Node>),
    Map(Vec<(String, Node)>),
}

impl Node {
    fn kind(&self) -> String {
        match self {
            Self::Null => "nothing".into(),
            Self::Bool(value) => format!("the truth value {value}"),
            Self::Number(digits) => format!("the number {digits}"),
            Self::Text(text) => format!("the text {text:?}"),
            Self::List(_) => "a list".into(),
            Self::Map(_) => "keys with values".into(),
        }
    }

    fn into_json(self) -> serde_json::Value {
        match self {
            Self::Null => serde_json::Value::Null,
            Self::Bool(value) => value.to_string().into(),
            Self::Number(text) | Self::Text(text) => text.into(),
            Self::List(items) => items.into_iter().map(Self::into_json).collect(),
            Self::Map(entries) => entries.into_iter().map(|(key, value)| (key, value.into_json())).collect(),
        }
    }
}

fn map(path: &str, node: Node) -> Result<Vec<(String, Node)>, String> {
    match node {
        Node::Null => Ok(Vec::new()),
        Node::Map(entries) => Ok(entries),
        other => Err(format!("{path}: must be keys with values, not {}", other.kind())),
    }
}

fn texts(path: &str, nodes: Vec<Node>) -> Result<Vec<String>, String> {
    let text = |node| match node {
        Node::Text(text) => Ok(text),
        other => Err(format!("{path}: each item must be a text, not {}", other.kind())),
    };
    nodes.into_iter().map(text).collect()
}

/// Reads the first document of a text. Warns of duplicate keys.
fn document(text: &str, warnings: &mut Vec<String>) -> Result<Node, String> {
    let mut events = Events { parser: Parser::new_from_str(text), line: 0, warnings };
    loop {
        match events.read()? {
            None | Some(Event::StreamEnd) => return Ok(Node::Null),
            Some(Event::StreamStart | Event::DocumentStart(_) | Event::Nothing) => {}
            Some(event) => return node(event, &mut events, 0),
        }
    }
}

struct Events<'a> {
    parser: Parser<'a, saphyr_parser::StrInput<'a>>,
    /// The line of the last event.
    line: usize,
    warnings: &'a mut Vec<String>,
}

impl<'a> Events<'a> {
    fn read(&mut self) -> Result<Option<Event<'a>>, String> {
        match self.parser.next() {
            None => Ok(None),
            Some(Ok((event, span))) => {
                self.line = span.start.line();
                Ok(Some(event))
            }
            Some(Err(error)) => Err(format!("this is no YAML: {error}")),
        }
    }
}

fn node(event: Event<'_>, events: &mut Events<'_>, depth: usize) -> Result<Node, String> {
    if depth > DEPTH_MAX {
        return Err(format!("nested more than {DEPTH_MAX} deep"));
    }
    let cut = || "the text ends too early".to_owned();
    match event {
        Event::Scalar(text, style, _, tag) => Ok(scalar(&text, style == ScalarStyle::Plain && tag.is_none())),
        Event::SequenceStart(..) => {
            let mut items = Vec::new();
            loop {
                match events.read()?.ok_or_else(cut)? {
                    Event::SequenceEnd => return Ok(Node::List(items)),
                    event => items.push(node(event, events, depth + 1)?),
                }
            }
        }
        Event::MappingStart(..) => {
            let mut entries: Vec<(String, Node)> = Vec::new();
            loop {
                let key = match events.read()?.ok_or_else(cut)? {
                    Event::MappingEnd => return Ok(Node::Map(entries)),
                    Event::Scalar(key, ..) => key.into_owned(),
                    _ => return Err("a key must be a word".into()),
                };
                if entries.len() == KEYS_MAX {
                    return Err(format!("more than {KEYS_MAX} keys side by side"));
                }
                if entries.iter().any(|(known, _)| known.eq_ignore_ascii_case(&key)) {
                    let line = events.line;
                    events.warnings.push(format!(
                        "configuration key {key:?} is there twice, again in line {line}: the last one counts"
                    ));
                }
                let event = events.read()?.ok_or_else(cut)?;
                entries.push((key, node(event, events, depth + 1)?));
            }
        }
        Event::Alias(_) => Err("aliases (*name) are not read; write the value out".into()),
        other => Err(format!("unexpected {other:?}")),
    }
}

/// Gives a scalar its type by the rules of YAML 1.1, as etcd's library does. Only a `plain` scalar, without quotes or a
/// tag, can be anything but text.
fn scalar(text: &str, plain: bool) -> Node {
    if !plain {
        return Node::Text(text.to_owned());
    }
    match text {
        "" | "~" | "null" | "Null" | "NULL" => Node::Null,
        "true" | "True" | "TRUE" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" | "y" | "Y" => Node::Bool(true),
        "false" | "False" | "FALSE" | "no" | "No" | "NO" | "off" | "Off" | "OFF" | "n" | "N" => Node::Bool(false),
        _ => number(text).map_or_else(|| Node::Text(text.to_owned()), Node::Number),
    }
}

/// A number in decimal digits: `0x10` is 16 and `1e2` is 100.
fn number(text: &str) -> Option<String> {
    if let Ok(whole) = parse_signed(text) {
        return Some(whole.to_string());
    }
    let starts = text.starts_with(|c: char| c.is_ascii_digit() || "+-.".contains(c));
    let float = text.parse::<f64>().ok().filter(|float| starts && float.is_finite())?;
    // Above 2^53 a float is not exact. The text stays as it is, so that the check of the value refuses it.
    let exact = float.fract() == 0.0 && float.abs() < 9_007_199_254_740_992.0;
    Some(if exact { format!("{float:.0}") } else { text.to_owned() })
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

    /// Notepad and PowerShell can write UTF-16.
    #[test]
    fn a_file_may_be_in_utf_16() {
        let text = "\u{feff}name: städte-𝄞\r\n";
        let little: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
        let utf8 = text.as_bytes().to_vec();
        for bytes in [&little, &big, &utf8] {
            assert_eq!(given(&decode(bytes.clone()).expect("decoded")).text("name"), "städte-𝄞");
        }
        for (bytes, words) in [
            (&b"name: a\n# gr\xfcn\n"[..], "line 2 is not UTF-8, at the byte 0xfc"),
            (&little[..little.len() - 1], "it begins like UTF-16"),
            (b"\xff\xfe\x00\xd8", "it begins like UTF-16"),
        ] {
            let error = decode(bytes.to_vec()).expect_err(words);
            assert!(error.starts_with(words), "{error}");
        }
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
