//! Parses YAML, or JSON, into a tree of [`Node`]s. Scalars get their types by the rules of YAML 1.1, as in etcd and
//! Kubernetes. Empty documents, which templates leave behind, are skipped. The caller decides about repeated keys and
//! further documents, because a configuration has to treat them as etcd does.

use daymark_core::values::{lookalike, parse_signed};
use saphyr_parser::{Event, Parser, ScalarStyle, StrInput};

/// The deepest nesting that is read. It bounds the recursion, and is far more than etcd's keys or its Pod need.
const DEPTH_MAX: usize = 16;

/// The first document of a text that is not empty.
pub struct Document {
    pub root: Node,
    /// The line of another document that is not empty. That one is not read.
    pub second_line: Option<usize>,
}

/// A value, and where it stands.
#[derive(Debug)]
pub struct Node {
    pub line: usize,
    pub value: Value,
}

/// A value of a YAML text.
#[derive(Debug)]
pub enum Value {
    Null,
    Bool {
        value: bool,
        written: String,
    },
    /// If it is a whole number, `digits` has it in decimal.
    Number {
        digits: String,
        written: String,
    },
    Text(String),
    List(Vec<Node>),
    Map(Vec<Entry>),
}

/// A key of a mapping, with its line and its value.
#[derive(Debug)]
pub struct Entry {
    pub key: String,
    pub line: usize,
    pub node: Node,
}

impl Value {
    /// Describes the value for an error message.
    pub fn kind(&self) -> String {
        match self {
            Self::Null => "nothing".into(),
            Self::Bool { value, .. } => format!("the truth value {value}"),
            Self::Number { digits, .. } => format!("the number {digits}"),
            Self::Text(text) => format!("the text {text:?}"),
            Self::List(_) => "a list".into(),
            Self::Map(_) => "keys with values".into(),
        }
    }

    /// A scalar other than null as it is written, for a name such as `007` or `no`.
    pub fn written(&self) -> Option<&str> {
        match self {
            Self::Bool { written, .. } | Self::Number { written, .. } | Self::Text(written) => Some(written),
            Self::Null | Self::List(_) | Self::Map(_) => None,
        }
    }
}

/// Parses `text`, and passes its document to `interpret`. An error of either step also names the first character that
/// only resembles a space, quote or dash, because such characters from web pages are a likely cause.
pub fn read<T>(text: &str, interpret: impl FnOnce(Document) -> Result<T, String>) -> Result<T, String> {
    let yaml = json_as_yaml(text);
    let mut events = Events { parser: Parser::new_from_str(&yaml), line: 1 };
    events.document().and_then(interpret).map_err(|why| why + &lookalikes(text))
}

struct Events<'a> {
    parser: Parser<'a, StrInput<'a>>,
    /// The line of the last event or error.
    line: usize,
}

impl<'a> Events<'a> {
    fn document(&mut self) -> Result<Document, String> {
        let Some(first) = self.content()? else {
            return Ok(Document { root: Node { line: 1, value: Value::Null }, second_line: None });
        };
        let root = self.node(first, 0)?;
        let has_second = !matches!(self.content(), Ok(None));
        Ok(Document { root, second_line: has_second.then_some(self.line) })
    }

    /// The first event of the next document that is not empty.
    fn content(&mut self) -> Result<Option<Event<'a>>, String> {
        loop {
            match self.next()? {
                Event::StreamEnd => return Ok(None),
                Event::StreamStart | Event::DocumentStart(_) | Event::DocumentEnd | Event::Nothing => {}
                Event::Scalar(text, ScalarStyle::Plain, _, None) if matches!(typed(&text), Value::Null) => {}
                event => return Ok(Some(event)),
            }
        }
    }

    fn next(&mut self) -> Result<Event<'a>, String> {
        match self.parser.next() {
            None => Ok(Event::StreamEnd),
            Some(Ok((event, span))) => {
                self.line = span.start.line();
                Ok(event)
            }
            Some(Err(error)) => {
                self.line = error.marker().line();
                Err(format!("line {}: this is no YAML: {}", self.line, error.info()))
            }
        }
    }

    fn node(&mut self, event: Event<'a>, depth: usize) -> Result<Node, String> {
        let line = self.line;
        let value = match event {
            _ if depth > DEPTH_MAX => return Err(format!("line {line}: nested more than {DEPTH_MAX} deep")),
            // Only a scalar without quotes or a tag can be anything but text.
            Event::Scalar(text, ScalarStyle::Plain, _, None) => typed(&text),
            Event::Scalar(text, ..) => Value::Text(text.into_owned()),
            Event::SequenceStart(..) => Value::List(self.items(depth + 1)?),
            Event::MappingStart(..) => Value::Map(self.entries(depth + 1)?),
            Event::Alias(_) => return Err(format!("line {line}: aliases (*name) are not read; write the value out")),
            _ => return Err(format!("line {line}: the text ends too early")),
        };
        Ok(Node { line, value })
    }

    fn items(&mut self, depth: usize) -> Result<Vec<Node>, String> {
        let mut items = Vec::new();
        loop {
            match self.next()? {
                Event::SequenceEnd => return Ok(items),
                event => items.push(self.node(event, depth)?),
            }
        }
    }

    fn entries(&mut self, depth: usize) -> Result<Vec<Entry>, String> {
        let mut entries = Vec::new();
        loop {
            let key = match self.next()? {
                Event::MappingEnd => return Ok(entries),
                Event::Scalar(key, ..) => key.into_owned(),
                _ => return Err(format!("line {}: a key must be a word", self.line)),
            };
            let line = self.line;
            let event = self.next()?;
            entries.push(Entry { key, line, node: self.node(event, depth)? });
        }
    }
}

fn typed(text: &str) -> Value {
    let written = text.to_owned();
    match text {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "true" | "True" | "TRUE" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" | "y" | "Y" => {
            Value::Bool { value: true, written }
        }
        "false" | "False" | "FALSE" | "no" | "No" | "NO" | "off" | "Off" | "OFF" | "n" | "N" => {
            Value::Bool { value: false, written }
        }
        _ => match number(text) {
            Some(digits) => Value::Number { digits, written },
            None => Value::Text(written),
        },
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

/// If `text` is JSON, rewrites what the YAML parser would reject or misread, such as escaped surrogate pairs. Line
/// numbers and repeated keys are preserved for error messages. Any other text is returned unchanged.
fn json_as_yaml(text: &str) -> String {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quoted_item_may_continue_without_indentation() {
        read("a:\n  - \"b\n  c\"\n", |_| Ok(())).expect("etcd accepts it");
    }

    #[test]
    fn empty_documents_are_skipped() {
        for (text, line, second_line) in [
            ("a: 1\n---\n", 1, None),
            ("---\n# Source: empty.yaml\n---\na: 1\n...\n---\nnull\n", 4, None),
            ("a: 1\n---\n---\nb: 2\n", 1, Some(4)),
            ("a: 1\n---\n]", 1, Some(3)),
        ] {
            let document = read(text, Ok).expect(text);
            assert!(matches!(document.root.value, Value::Map(_)), "{text}");
            assert_eq!((document.root.line, document.second_line), (line, second_line), "{text}");
        }
    }
}
