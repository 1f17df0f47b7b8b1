//! Values as people read them: Kubernetes objects, indented JSON, text or a hex dump, and the difference between two
//! values. The caller escapes the lines.

use std::time::{Duration, Instant};

use daymark_core::text;
use daymark_diagnostics::kubernetes::{self, Stored, View};
use similar::{Algorithm, ChangeTag};

/// The unchanged lines around each change.
const CONTEXT_LINES: usize = 2;
/// After this time, a comparison settles for a difference that is not the shortest.
const COMPARISON_TIME_MAX: Duration = Duration::from_secs(1);
const INDENT_LEVELS_MAX: usize = 40;

fn view(shows_secrets: bool) -> View {
    View { shows_secrets, ..View::default() }
}

/// A Kubernetes object as YAML without a final line feed, or `None` for any other value. It is safe for a terminal.
pub fn kubernetes_text(value: &[u8], shows_secrets: bool) -> Option<String> {
    let object = match kubernetes::decode(value)? {
        Stored::Object(object) => object,
        encrypted => return Some(format!("# {encrypted}")),
    };
    let mut yaml = format!("# {object}\n");
    yaml.extend(object.damage.map(|damage| format!("# {damage}\n")));
    if object.is_secret() && !shows_secrets {
        yaml += "# --show-secrets shows the data.\n";
    }
    Some(yaml + object.yaml(view(shows_secrets)).trim_end_matches('\n'))
}

/// The lines of a value, in the first form that fits it.
pub fn lines(value: &[u8], shows_secrets: bool) -> Vec<String> {
    if let Some(yaml) = kubernetes_text(value, shows_secrets) {
        return yaml.lines().map(str::to_owned).collect();
    }
    match str::from_utf8(value) {
        Ok("") => Vec::new(),
        Ok(json) if json.starts_with(['{', '[']) && serde_json::from_str::<serde::de::IgnoredAny>(json).is_ok() => {
            json_lines(json)
        }
        Ok(text) if !text.contains('\0') => text.split('\n').map(str::to_owned).collect(),
        _ => value.chunks(16).map(hex_line).collect(),
    }
}

/// The result of [`lines`] or [`difference`] as indented text, in colours. These have no effect in a pipe, nor with
/// NO_COLOR.
pub fn styled(lines: Vec<String>) -> String {
    let style = |line: String| match (line.chars().next(), console::style(text::line(line.replace('\t', "    ")))) {
        (Some('-'), line) => line.red(),
        (Some('+'), line) => line.green(),
        (Some('~'), line) => line.yellow(),
        (_, line) => line,
    };
    lines.into_iter().map(|line| format!("  {}\n", style(line))).collect()
}

fn hex_line(bytes: &[u8]) -> String {
    let hex: String = bytes.iter().map(|byte| format!("{byte:02x} ")).collect();
    let letters: String =
        bytes.iter().map(|byte| if byte.is_ascii_graphic() { char::from(*byte) } else { '.' }).collect();
    format!("{hex:48} {letters}")
}

/// Indents valid JSON. Parsing it would round large numbers and reorder the members.
fn json_lines(json: &str) -> Vec<String> {
    let (mut lines, mut line, mut depth) = (Vec::new(), String::new(), 0_usize);
    let (mut is_in_string, mut is_escaped, mut previous) = (false, false, ' ');
    for letter in json.chars() {
        if is_in_string {
            is_in_string = is_escaped || letter != '"';
            is_escaped = !is_escaped && letter == '\\';
        } else if letter.is_ascii_whitespace() {
            continue;
        } else {
            let (has_opened, closes) = (matches!(previous, '{' | '['), matches!(letter, '}' | ']'));
            depth = depth + usize::from(has_opened) - usize::from(closes);
            if previous == ',' || has_opened != closes {
                lines.push(std::mem::replace(&mut line, "  ".repeat(depth.min(INDENT_LEVELS_MAX))));
            } else if previous == ':' {
                line.push(' ');
            }
            (is_in_string, previous) = (letter == '"', letter);
        }
        line.push(letter);
    }
    lines.push(line);
    lines
}

/// What has changed: the fields of a Kubernetes object, or else lines. Each line begins with `-`, `+`, `~` or a space.
pub fn difference(before: &[u8], after: &[u8], shows_secrets: bool) -> Vec<String> {
    if before == after {
        return vec!["  (the same value)".into()];
    }
    let mut changes = Vec::new();
    if let [Some(Stored::Object(before)), Some(Stored::Object(after))] = [before, after].map(kubernetes::decode) {
        let differences = kubernetes::differences(&before, &after, view(shows_secrets));
        changes.extend(differences.changes.iter().map(ToString::to_string));
        changes.extend(differences.has_more.then(|| "  (and more; see --full)".to_owned()));
        changes.extend(before.damage.or(after.damage).map(|damage| format!("  ({damage})")));
    } else {
        let [old, new] = [before, after].map(|value| lines(value, shows_secrets));
        let deadline = Some(Instant::now() + COMPARISON_TIME_MAX);
        let operations = similar::capture_diff_slices_deadline(Algorithm::Myers, &old, &new, deadline);
        for group in similar::group_diff_ops(operations, CONTEXT_LINES) {
            changes.extend((!changes.is_empty()).then(|| "  ...".to_owned()));
            for change in group.iter().flat_map(|operation| operation.iter_changes(&old, &new)) {
                changes.push(match change.tag() {
                    ChangeTag::Equal => format!("  {}", change.value()),
                    // A space at the end may be all that has changed.
                    sign => format!("{sign} {}", with_visible_end(&change.value())),
                });
            }
        }
    }
    if changes.is_empty() {
        changes
            .push("  (only what is not shown has changed, such as spacing, managedFields or encrypted bytes)".into());
    }
    changes
}

fn with_visible_end(line: &str) -> String {
    line.strip_suffix(' ').map_or_else(|| line.to_owned(), |start| format!("{start}{}", text::name(" ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_is_indented_and_not_rewritten() {
        let json = br#"{"b": [1e400, {}, "\\", "\",{"],"a":12345678901234567890123}"#;
        let expected = r#"{|  "b": [|    1e400,|    {},|    "\\",|    "\",{"|  ],|  "a": 12345678901234567890123|}"#;
        assert_eq!(lines(json, false).join("|"), expected);
    }

    #[test]
    fn a_difference_has_the_changed_lines_and_their_neighbours() {
        let changed = difference(b"a\nb\nc\nd\ne\nf\ng\nh", b"A\nb\nc\nd\ne\nf\ng\nh ", false);
        assert_eq!(changed.join("|"), r"- a|+ A|  b|  c|  ...|  f|  g|- h|+ h\x20");
        assert!(difference(b"[1]", b"[ 1 ]", false)[0].contains("spacing"));
        assert!(difference(b"\xff", b"\xfe", false)[1].starts_with("+ fe "));
    }
}
