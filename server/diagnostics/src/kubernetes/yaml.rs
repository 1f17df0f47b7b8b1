//! Writes JSON values as YAML in the layout of `kubectl`. The output has no hidden character except line feeds.

use daymark_core::text;
use serde_json::Value;

/// The indentation from which on a value stands on one line. Deep indentation would multiply the size of the output.
const INDENT_MAX: usize = 64;
/// How many times its own size the indentation may add to a text. A text that needs more stands on one line.
const BLOCK_GROWTH_MAX: usize = 4;

pub(super) fn document(value: &Value) -> String {
    let mut out = String::new();
    write(&mut out, value, 0);
    out
}

/// Continues the last line of `out` with a value, and ends with a line feed. Further lines get `indent`.
fn write(out: &mut String, value: &Value, indent: usize) {
    let begin_line = |out: &mut String| {
        if out.ends_with('\n') {
            out.extend(std::iter::repeat_n(' ', indent));
        }
    };
    match value {
        Value::Object(fields) if is_nested(value, indent) => {
            for (name, value) in fields {
                begin_line(out);
                let inner = if value.is_array() { indent } else { indent + 2 };
                out.push_str(&string(name));
                out.push_str(if is_nested(value, inner) { ":\n" } else { ": " });
                write(out, value, inner);
            }
        }
        Value::Array(items) if is_nested(value, indent) => {
            for item in items {
                begin_line(out);
                out.push_str("- ");
                write(out, item, indent + 2);
            }
        }
        Value::String(lines) if is_block(lines, indent) => {
            out.push_str(if lines.ends_with('\n') { "|\n" } else { "|-\n" });
            for line in lines.lines() {
                if !line.is_empty() {
                    begin_line(out);
                }
                out.extend([line, "\n"]);
            }
        }
        _ => out.extend([inline(value).as_str(), "\n"]),
    }
}

fn is_nested(value: &Value, indent: usize) -> bool {
    let has_entries = value.as_object().is_some_and(|it| !it.is_empty()) || value.get(0).is_some();
    has_entries && indent < INDENT_MAX
}

/// Whether a text has several lines, and can be read back if they are written as they are.
fn is_block(lines: &str, indent: usize) -> bool {
    let breaks = lines.matches('\n').count();
    breaks > 0
        && breaks * indent <= BLOCK_GROWTH_MAX * lines.len()
        && !lines.starts_with([' ', '\n'])
        && !lines.ends_with("\n\n")
        && !lines.contains(|character| character != '\n' && text::is_hidden(character))
}

/// A value on one line.
pub(super) fn inline(value: &Value) -> String {
    value.as_str().map_or_else(|| text::json(&value.to_string()), string)
}

/// A text without quotes, if YAML cannot take it for anything else.
fn string(value: &str) -> String {
    const WORDS: [&str; 11] = ["y", "n", "yes", "no", "on", "off", "true", "false", "null", ".inf", ".nan"];
    // Numbers in any base, dates and times. An address such as 10.0.0.1 is none.
    let is_numeric = value.starts_with(|it: char| it.is_ascii_digit() || it == '.')
        && value.matches('.').count() < 2
        && value.len() < 36
        && value.chars().all(|it| it.is_ascii_hexdigit() || "_.:+- xoTZ".contains(it));
    let is_plain = value.trim_start_matches('-').starts_with(|it: char| it.is_alphabetic() || "/_($".contains(it))
        || value.starts_with(|it: char| it.is_ascii_digit() || it == '.') && !is_numeric;
    let is_safe = !value.ends_with([' ', ':'])
        && !value.contains(": ")
        && !value.contains(" #")
        && !value.contains(text::is_hidden)
        && !WORDS.iter().any(|word| word.eq_ignore_ascii_case(value));
    if is_plain && is_safe { value.to_owned() } else { text::json(&Value::from(value).to_string()) }
}
