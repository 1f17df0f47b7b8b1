//! Decodes a text file as editors and shells save it, also on Windows.
//!
//! A file may be in UTF-8 or UTF-16. Without a byte order mark, UTF-16 has to begin with an ASCII character. No error
//! shows any of the content, which may be a secret.

use std::io::{self, BufRead, Read};
use std::path::Path;

/// The byte order mark.
pub const MARK: &str = "\u{feff}";

/// Returns the text of the file at `path`, as [`read`] does.
pub fn read_file(path: &Path, mib_max: u64) -> io::Result<String> {
    read(std::fs::File::open(path)?, mib_max)
}

/// Returns the text in `input`, without a byte order mark, and with `\n` at the ends of lines. The read itself is
/// limited to `mib_max` MiB, because a pipe or a device has no size.
pub fn read(input: impl Read, mib_max: u64) -> io::Result<String> {
    let mut bytes = Vec::new();
    input.take((mib_max << 20) + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > mib_max << 20 {
        return Err(invalid(format!("the file exceeds {mib_max} MiB")));
    }
    decode(bytes)
}

/// Returns the lines of `input` as they arrive, for standard input. In UTF-8, what follows a line stays unread.
pub fn lines(mut input: impl BufRead) -> impl Iterator<Item = io::Result<String>> {
    let mut decoded = Vec::new().into_iter();
    let mut next = move || -> io::Result<Option<String>> {
        // In UTF-16 a byte of 10 does not end a line, so that is decoded as a whole.
        if decoded.len() == 0 && utf16_unit(input.fill_buf()?).is_some() {
            let mut bytes = Vec::new();
            input.read_to_end(&mut bytes)?;
            decoded = Vec::from_iter(decode(bytes)?.lines().map(str::to_owned)).into_iter();
        }
        let line = decoded.next().map(Ok).or_else(|| input.by_ref().lines().next()).transpose()?;
        Ok(line.map(|line| line.trim_start_matches(MARK).to_owned()))
    };
    std::iter::from_fn(move || next().transpose())
}

/// The byte order, if `bytes` begin like UTF-16.
fn utf16_unit(bytes: &[u8]) -> Option<fn([u8; 2]) -> u16> {
    match bytes {
        [0xff, 0xfe, ..] | [1..0x80, 0, ..] => Some(u16::from_le_bytes),
        [0xfe, 0xff, ..] | [0, 1..0x80, ..] => Some(u16::from_be_bytes),
        _ => None,
    }
}

fn decode(bytes: Vec<u8>) -> io::Result<String> {
    let text = match utf16_unit(&bytes) {
        Some(unit) => {
            let (pairs, rest) = bytes.as_chunks();
            let text = char::decode_utf16(pairs.iter().copied().map(unit)).collect::<Result<String, _>>().ok();
            text.filter(|_| rest.is_empty()).ok_or_else(|| invalid("it is not valid UTF-16; save the file as UTF-8"))?
        }
        None => String::from_utf8(bytes).map_err(|error| {
            let valid = &error.as_bytes()[..error.utf8_error().valid_up_to()];
            let line = valid.split(|byte| *byte == b'\n').count();
            invalid(format!("line {line} is not UTF-8; save the file as UTF-8"))
        })?,
    };
    // UTF-32 and binary data would otherwise pass.
    if text.contains('\0') {
        return Err(invalid("it contains a NUL byte; save the file as UTF-8"));
    }
    Ok(text.trim_start_matches(MARK).replace("\r\n", "\n").replace('\r', "\n"))
}

fn invalid(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encodings(text: &str) -> [Vec<u8>; 3] {
        let utf16 = |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect();
        [text.as_bytes().to_vec(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)]
    }

    #[test]
    fn each_encoding_and_line_end_gives_the_same_text() {
        for (mark, end) in ["", MARK].into_iter().flat_map(|mark| ["\n", "\r\n", "\r"].map(|end| (mark, end))) {
            for bytes in encodings(&format!("{mark}# Zoë 🔑{end}{end}key {end}")) {
                assert_eq!(read(&bytes[..], 1).expect("text"), "# Zoë 🔑\n\nkey \n", "{bytes:?}");
            }
        }
        assert_eq!(read(io::empty(), 1).expect("text"), "");
    }

    #[test]
    fn lines_are_read_in_each_encoding() {
        for bytes in encodings("\u{feff}a \u{10a}\r\n\r\nb") {
            assert_eq!(lines(&bytes[..]).collect::<io::Result<Vec<_>>>().expect("text"), ["a \u{10a}", "", "b"]);
        }
        let mut input = &b"password\n\xff\xfe"[..];
        assert_eq!(lines(&mut input).next().expect("a line").expect("text"), "password");
        assert_eq!(input, b"\xff\xfe", "a value may follow the password");
    }

    #[test]
    fn other_bytes_are_refused() {
        for (bytes, words) in [
            (&b"a\nZo\xeb"[..], "line 2 is not UTF-8"),
            (b"\xff\xfea\0b", "not valid UTF-16"),
            (b"\xff\xfe\0\xd8", "not valid UTF-16"),
            (b"\xff\xfe\0\0a\0\0\0", "NUL"),
            (b"ab\0", "NUL"),
        ] {
            assert!(read(bytes, 1).expect_err(words).to_string().contains(words), "{bytes:?}");
        }
        assert!(read(io::repeat(b'\n'), 1).expect_err("endless").to_string().contains("exceeds 1 MiB"));
    }
}
