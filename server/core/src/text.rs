//! Keeps text from elsewhere from acting on whoever reads it. Keys, values, names and a server's messages may hold a
//! terminal's escape sequences, characters that reverse the direction of writing, or a shell's syntax.
//!
//! | for | use |
//! |---|---|
//! | a name or a key inside a line | [`name`] |
//! | a cell of a table, which may hold escaped names | [`line()`] |
//! | a value, a message or a whole page of output | [`lines`] |
//! | a JSON document | [`json`] |
//! | an argument of a command that somebody may paste | [`shell_word`] |

use std::fmt::Write;

use unicode_properties::{GeneralCategoryGroup, UnicodeGeneralCategory};

/// Whether a character is invisible or changes how others are shown: Unicode's categories C and Z, except the space.
pub fn is_hidden(character: char) -> bool {
    if character.is_ascii() {
        return character.is_ascii_control();
    }
    matches!(character.general_category_group(), GeneralCategoryGroup::Other | GeneralCategoryGroup::Separator)
}

/// Writes a name or a key on one line, in the console's notation: `\xNN` for each byte that is hidden or not UTF-8, and
/// `\\` for a backslash. A space at either end counts as hidden. So different names give different texts.
pub fn name(bytes: impl AsRef<[u8]>) -> String {
    let mut text = escape(bytes.as_ref(), is_hidden, r"\\");
    if text.ends_with(' ') {
        text.replace_range(text.len() - 1.., r"\x20");
    }
    if text.starts_with(' ') {
        text.replace_range(..1, r"\x20");
    }
    text
}

/// Like [`name`], but keeps line feeds, tabs, spaces and backslashes. It changes nothing that is already escaped.
pub fn lines(bytes: impl AsRef<[u8]>) -> String {
    escape(bytes.as_ref(), |character| !matches!(character, '\n' | '\t') && is_hidden(character), r"\")
}

/// Like [`lines`], but also escapes line feeds and tabs.
pub fn line(bytes: impl AsRef<[u8]>) -> String {
    escape(bytes.as_ref(), is_hidden, r"\")
}

fn escape(bytes: &[u8], is_escaped: impl Fn(char) -> bool, backslash: &str) -> String {
    let mut text = String::with_capacity(bytes.len());
    let push_hex = |text: &mut String, bytes: &[u8]| {
        // Writing to a string cannot fail.
        let _ = bytes.iter().try_for_each(|byte| write!(text, "\\x{byte:02x}"));
    };
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\\' => text.push_str(backslash),
                _ if is_escaped(character) => push_hex(&mut text, character.encode_utf8(&mut [0; 4]).as_bytes()),
                _ => text.push(character),
            }
        }
        push_hex(&mut text, chunk.invalid());
    }
    text
}

/// Writes the hidden characters in the strings of a JSON document as `\uNNNN`. A parser reads the same values.
pub fn json(document: &str) -> String {
    let mut text = String::with_capacity(document.len());
    for character in document.chars() {
        // Valid JSON has a character below the space only between tokens.
        if character > ' ' && is_hidden(character) {
            // Writing to a string cannot fail.
            let _ = character.encode_utf16(&mut [0; 2]).iter().try_for_each(|unit| write!(text, "\\u{unit:04x}"));
        } else {
            text.push(character);
        }
    }
    text
}

/// Quotes bytes so that a shell passes them as one argument. The result has no hidden character and no backtick, so it
/// can stand in a command between backticks. Put `--` before an argument that begins with a dash.
///
/// Hidden characters need the form `$'…'`. A shell without that form passes a wrong argument, but runs nothing. No
/// argument can hold a zero byte, and shells would cut it there and so name something else. It stays visible as `\x00`.
pub fn shell_word(bytes: impl AsRef<[u8]>) -> String {
    let bytes = bytes.as_ref();
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"_-./:,+@".contains(byte);
    // zsh expands a word that begins with `=`.
    if bytes.first().is_some_and(is_plain) && bytes.iter().all(|byte| is_plain(byte) || *byte == b'=') {
        return String::from_utf8_lossy(bytes).into_owned();
    }
    match str::from_utf8(bytes) {
        Ok(text) if !text.contains(is_hidden) && !text.contains(['`', '\\']) && !text.contains("  ") => {
            format!("'{}'", text.replace('\'', r"'\''"))
        }
        _ => {
            let quote = |byte: &u8| match byte {
                0 => r"\\x00".to_owned(),
                _ if is_plain(byte) => char::from(*byte).to_string(),
                _ => format!("\\{byte:03o}"),
            };
            format!("$'{}'", bytes.iter().map(quote).collect::<String>())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_show_what_is_hidden() {
        let cases: [(&[u8], &str); 8] = [
            (b"/a b/c", "/a b/c"),
            ("Zoe\u{308} 東京".as_bytes(), "Zoe\u{308} 東京"),
            (b"m\x1b[31m\r\n\t\x7f", r"m\x1b[31m\x0d\x0a\x09\x7f"),
            ("\u{202e}\u{2066}\u{9b}\u{200b}".as_bytes(), r"\xe2\x80\xae\xe2\x81\xa6\xc2\x9b\xe2\x80\x8b"),
            (b"\xff\xc3", r"\xff\xc3"),
            (br"\x1b", r"\\x1b"),
            (b" a ", r"\x20a\x20"),
            (b" ", r"\x20"),
        ];
        for (bytes, shown) in cases {
            assert_eq!(name(bytes), shown);
            assert_eq!(lines(shown), shown);
        }
        assert_eq!(lines("a\\\n\tb\r\x1b "), "a\\\n\tb\\x0d\\x1b ");
    }

    #[test]
    fn json_keeps_its_values() {
        let value = serde_json::json!({ "a\u{202e}": "\x1b\x7f\u{9b}\u{e0041} ü" });
        let text = json(&format!("{value:#}"));
        assert!(!text.contains(|character| character != '\n' && is_hidden(character)), "{text:?}");
        assert_eq!(serde_json::from_str::<serde_json::Value>(&text).unwrap(), value);
    }

    #[test]
    fn a_shell_reads_a_word_back() {
        assert_eq!(shell_word("a=http://h:1/b"), "a=http://h:1/b");
        assert_eq!(shell_word("a; b"), "'a; b'");
        let words: [&[u8]; 10] =
            [b"", b"a; echo b", b"it's", b"$(echo)", b"`echo`'", b"~", b"a  b", b"a\nb\x1b1", b"\xff\\", b"*{a,b}!"];
        for word in words {
            let quoted = shell_word(word);
            assert!(!quoted.contains(is_hidden) && !quoted.contains('`'), "{quoted:?}");
            let script = format!("set -- {quoted}; printf %s \"$#:$1\"");
            let output = std::process::Command::new("bash").args(["-c", &script]).output().unwrap();
            assert_eq!(output.stdout, [b"1:", word].concat(), "{quoted}");
        }
    }
}
