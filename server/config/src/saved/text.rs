//! Decodes a text file as editors and shells save it, also on Windows.
//!
//! The text is in UTF-8, unless it begins with the byte order mark of UTF-16. No error shows any of the content, which
//! may be a secret.

use std::io::{self, BufRead, Read};
use std::path::Path;

use encoding_rs::{Decoder, DecoderResult, UTF_8};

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
    let text: String = Lines::new(&bytes[..]).collect::<io::Result<_>>()?;
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
}

/// Returns the lines of `input` as they arrive, for standard input. In UTF-8, what follows a line stays unread.
pub fn lines(input: impl BufRead) -> impl Iterator<Item = io::Result<String>> {
    Lines::new(input).map(|line| Ok(line?.lines().collect()))
}

/// The decoded lines of an input, each with its line end. There are none after an error.
struct Lines<R> {
    input: R,
    decoder: Decoder,
    /// What is decoded, and has not been returned yet.
    text: String,
    /// The number of the line with which `text` begins.
    number: usize,
    has_ended: bool,
}

impl<R: BufRead> Lines<R> {
    fn new(input: R) -> Self {
        Self { input, decoder: UTF_8.new_decoder(), text: String::new(), number: 1, has_ended: false }
    }

    /// Decodes the input up to its next byte 10. In UTF-16, that may be half of any character.
    fn decode_more(&mut self) -> io::Result<()> {
        let mut bytes = Vec::new();
        self.input.read_until(b'\n', &mut bytes)?;
        self.has_ended = !bytes.ends_with(b"\n");
        let room = self.decoder.max_utf8_buffer_length_without_replacement(bytes.len());
        self.text.reserve(room.ok_or(io::ErrorKind::OutOfMemory)?);
        let (result, _) = self.decoder.decode_to_string_without_replacement(&bytes, &mut self.text, self.has_ended);
        if result != DecoderResult::InputEmpty {
            let line = self.number + self.text.matches('\n').count();
            let encoding = self.decoder.encoding().name();
            return Err(invalid(format!("line {line} is not valid {encoding}; save the file as UTF-8")));
        }
        // UTF-16 without a byte order mark, UTF-32 and binary data would otherwise pass.
        if self.text.contains('\0') {
            return Err(invalid("it contains a NUL byte; save the file as UTF-8, or as UTF-16 with a byte order mark"));
        }
        Ok(())
    }
}

impl<R: BufRead> Iterator for Lines<R> {
    type Item = io::Result<String>;

    fn next(&mut self) -> Option<Self::Item> {
        while !self.has_ended && !self.text.contains('\n') {
            if let Err(error) = self.decode_more() {
                self.has_ended = true;
                self.text.clear();
                return Some(Err(error));
            }
        }
        let line = self.text.split_inclusive('\n').next()?.to_owned();
        self.text.drain(..line.len());
        self.number += 1;
        Some(Ok(line))
    }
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
        for end in ["\n", "\r\n", "\r"] {
            let text = format!("# Zoë 🔑\u{a0a}\u{fffd}{end}{end}key {end}");
            for bytes in encodings(&format!("{MARK}{text}")).into_iter().chain([text.into_bytes()]) {
                assert_eq!(read(&bytes[..], 1).expect("text"), "# Zoë 🔑\u{a0a}\u{fffd}\n\nkey \n", "{bytes:?}");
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
            (&b"a\nZo\xeb"[..], "line 2 is not valid UTF-8"),
            (b"\xef\xbb", "line 1 is not valid UTF-8"),
            (b"\xff\xfea\0\n\0b", "line 2 is not valid UTF-16LE"),
            (b"\xfe\xff\xd8\0\0\n", "line 1 is not valid UTF-16BE"),
            (b"a\0\n\0", "UTF-16 with a byte order mark"),
            (b"\0a\0\n", "UTF-16 with a byte order mark"),
            (b"\xff\xfe\0\0a\0\0\0", "NUL"),
        ] {
            let last_line = lines(bytes).last().expect("an error");
            for result in [read(bytes, 1), last_line] {
                assert!(result.expect_err(words).to_string().contains(words), "{bytes:?}");
            }
        }
        assert!(read(io::repeat(b'\n'), 1).expect_err("endless").to_string().contains("exceeds 1 MiB"));
    }
}
