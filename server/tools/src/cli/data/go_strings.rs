//! Strings in Go's notation. etcdctl prints them with `-w fields`, and reads them in the lines of `txn` and `watch -i`.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use anyhow::{Context, bail};
use daymark_core::text::is_hidden;

/// The letters that stand for a character after a backslash.
const SHORT_ESCAPES: [(char, char); 9] = [
    ('a', '\x07'),
    ('b', '\x08'),
    ('f', '\x0c'),
    ('n', '\n'),
    ('r', '\r'),
    ('t', '\t'),
    ('v', '\x0b'),
    ('\\', '\\'),
    ('"', '"'),
];

/// Writes bytes as Go's `%q` does. The result has no hidden characters.
pub fn quote(bytes: &[u8]) -> String {
    let mut text = String::from('"');
    for chunk in bytes.utf8_chunks() {
        for letter in chunk.valid().chars() {
            match (SHORT_ESCAPES.iter().find(|(_, meant)| *meant == letter), u32::from(letter)) {
                (Some((short, _)), _) => text.extend(['\\', *short]),
                _ if !is_hidden(letter) => text.push(letter),
                (_, code @ ..0x80) => text += &format!("\\x{code:02x}"),
                (_, code @ ..0x1_0000) => text += &format!("\\u{code:04x}"),
                (_, code) => text += &format!("\\U{code:08x}"),
            }
        }
        text.extend(chunk.invalid().iter().map(|byte| format!("\\x{byte:02x}")));
    }
    text + "\""
}

/// Reads the string in double quotes or backticks at the start of `text`. Returns its bytes and the rest of `text`.
pub fn unquote(text: &str) -> Option<(Vec<u8>, &str)> {
    if let Some(raw) = text.strip_prefix('`') {
        return raw.split_once('`').map(|(string, rest)| (string.into(), rest));
    }
    let (mut bytes, mut rest) = (Vec::new(), text.strip_prefix('"')?);
    loop {
        let (plain, special) = rest.split_at(rest.find(['"', '\\'])?);
        bytes.extend(plain.as_bytes());
        let Some(escape) = special.strip_prefix('\\') else { return Some((bytes, &special[1..])) };
        let kind = escape.chars().next()?;
        let (digits, radix) = match kind {
            'x' => (1..3, 16),
            'u' => (1..5, 16),
            'U' => (1..9, 16),
            '0'..='7' => (0..3, 8),
            _ => {
                bytes.push(SHORT_ESCAPES.iter().find(|(short, _)| *short == kind)?.1 as u8);
                rest = &escape[1..];
                continue;
            }
        };
        let number = escape.get(digits.clone()).filter(|number| !number.starts_with('+'))?;
        let code = u32::from_str_radix(number, radix).ok()?;
        match kind {
            'u' | 'U' => bytes.extend(char::from_u32(code)?.encode_utf8(&mut [0; 4]).as_bytes()),
            _ => bytes.push(u8::try_from(code).ok()?),
        }
        rest = &escape[digits.end..];
    }
}

/// Splits a line into arguments. Each is a string in double quotes, text in single quotes, or a word.
pub fn words(line: &str) -> anyhow::Result<Vec<OsString>> {
    let is_blank = |letter: char| letter.is_ascii_whitespace();
    let (mut words, mut rest) = (Vec::new(), line);
    loop {
        rest = rest.trim_start_matches(is_blank);
        let (word, after) = match rest.chars().next() {
            None => return Ok(words),
            Some('"') => unquote(rest).context("a double quote is not closed, or has an unknown escape")?,
            Some('\'') => match rest[1..].split_once('\'') {
                Some((word, after)) => (word.into(), after),
                None => bail!("a single quote is not closed"),
            },
            Some(_) => {
                let (word, after) = rest.split_once(is_blank).unwrap_or((rest, ""));
                (word.into(), after)
            }
        };
        words.push(OsString::from_vec(word));
        rest = after;
    }
}

#[cfg(test)]
mod tests {
    use daymark_test_support::cases;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(cases!())]

        #[test]
        fn quoted_bytes_are_read_back(text: String, bytes: Vec<u8>) {
            let bytes = [text.as_bytes(), &bytes].concat();
            let quoted = quote(&bytes) + " rest";
            prop_assert_eq!(unquote(&quoted), Some((bytes, " rest")));
        }

        #[test]
        fn no_line_panics(line in r#"["'\\xuU07aé ]{0,12}"#) {
            let _ = words(&line);
        }
    }
}
