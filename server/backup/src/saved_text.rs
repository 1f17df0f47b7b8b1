//! Decodes a text file as editors and shells save it, also on Windows.

use daymark_admin::{ErrorKind, Result};

use crate::error::OrFail;

/// Returns the text in `bytes`, without a byte order mark, and with `\n` at the ends of lines.
///
/// The file may be in UTF-8 or UTF-16. Without a byte order mark, UTF-16 has to begin with a character of ASCII. The
/// error shows nothing of the content, which may be a secret.
pub fn decode(bytes: &[u8]) -> Result<String> {
    let utf16 = |unit: fn([u8; 2]) -> u16| match bytes.as_chunks() {
        (pairs, []) => char::decode_utf16(pairs.iter().copied().map(unit)).collect::<Result<String, _>>().ok(),
        _ => None,
    };
    let text = match bytes {
        [0xff, 0xfe, ..] | [1..0x80, 0, ..] => utf16(u16::from_le_bytes),
        [0xfe, 0xff, ..] | [0, 1..0x80, ..] => utf16(u16::from_be_bytes),
        _ => String::from_utf8(bytes.to_vec()).ok(),
    };
    // UTF-32 and binary data would otherwise pass.
    let text = text
        .filter(|text| !text.contains('\0'))
        .or_fail(ErrorKind::InvalidArgument, "it is not text in UTF-8 or UTF-16")?;
    Ok(text.trim_start_matches('\u{feff}').replace("\r\n", "\n").replace('\r', "\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_encoding_and_line_end_gives_the_same_text() {
        for (mark, end) in ["", "\u{feff}"].into_iter().flat_map(|mark| ["\n", "\r\n", "\r"].map(|end| (mark, end))) {
            let text = format!("{mark}# Zoë 🔑{end}{end}key {end}");
            let utf16 = |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect();
            for bytes in [text.clone().into_bytes(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
                assert_eq!(decode(&bytes).expect("text"), "# Zoë 🔑\n\nkey \n", "{bytes:?}");
            }
        }
        assert_eq!(decode(b"").expect("text"), "");
    }

    #[test]
    fn other_bytes_are_refused() {
        for bytes in [&b"Zo\xeb"[..], b"\xff\xfea\0b", b"\xff\xfe\0\xd8", b"\xff\xfe\0\0a\0\0\0", b"ab\0"] {
            assert!(decode(bytes).is_err(), "{bytes:?}");
        }
    }
}
