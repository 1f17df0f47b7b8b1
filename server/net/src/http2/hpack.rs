//! HPACK, the compression of HTTP/2 headers (RFC 7541). Each connection has a [`Decoder`], which turns the header
//! blocks of requests into names and values. The code that builds responses encodes their headers with [`put_field`].
//! That function uses only HPACK's static table, so its output can be computed once and sent on any connection.

use std::collections::VecDeque;

use super::frame::TABLE_BYTES_DEFAULT;
use super::head::HEADER_LIST_BYTES_MAX;
use super::huffman;

/// What each table entry counts in addition to its name and value (RFC 7541, 4.1).
const ENTRY_OVERHEAD: usize = 32;
/// A block whose decoded fields are larger ends the connection, not only its request. Otherwise a small block could
/// cost much CPU time: a field of two bytes can refer to a name of four kilobytes, which the decoder copies.
const DECODED_BYTES_MAX: usize = 4 * HEADER_LIST_BYTES_MAX;
/// The HPACK instruction that sets the size of the dynamic table to zero. The server begins its first header block on
/// each connection with this instruction. A size of zero satisfies any limit that the client has set for the table.
pub(super) const TABLE_SIZE_ZERO: u8 = 0x20;

/// The error for a malformed header block, with a description of the fault. The connection must be closed, because the
/// content of the dynamic table is now unknown.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct BadBlock(pub &'static str);

/// Decodes the header blocks of one connection. The blocks must be decoded in the order of their arrival, because each
/// block may change the dynamic table, a list of recent fields to which later blocks refer.
pub struct Decoder {
    table: Table,
    /// The largest table that the client may choose.
    bytes_max: usize,
    /// Buffers for decompressed names and values.
    name: Vec<u8>,
    value: Vec<u8>,
}

impl Default for Decoder {
    fn default() -> Self {
        let table = Table { bytes_max: TABLE_BYTES_DEFAULT, ..Table::default() };
        Self { table, bytes_max: TABLE_BYTES_DEFAULT, name: Vec::new(), value: Vec::new() }
    }
}

impl Decoder {
    /// A number that grows whenever the dynamic table changes. While it stays, equal blocks have equal fields.
    pub fn table_version(&self) -> u64 {
        self.table.version
    }

    /// Calls `field` with the name and value of each field in `block`. Returns true if the whole block was decoded.
    /// Returns false if decoding stopped early because the total size of the decoded fields exceeds
    /// `DECODED_BYTES_MAX`; the connection must then be closed.
    pub fn decode(&mut self, block: &[u8], mut field: impl FnMut(&[u8], &[u8])) -> Result<bool, BadBlock> {
        let (mut rest, mut has_fields, mut size) = (block, false, 0);
        while let Some(first) = rest.first().copied() {
            if size > DECODED_BYTES_MAX {
                return Ok(false);
            }
            if first & 0x80 != 0 {
                let (name, value) = self.table.entry(take_integer(&mut rest, 7)?)?;
                size += name.len() + value.len() + ENTRY_OVERHEAD;
                field(name, value);
            } else if first & 0xe0 == 0x20 {
                if has_fields {
                    return Err(BadBlock("size update after a field"));
                }
                self.table.resize(take_integer(&mut rest, 5)?, self.bytes_max)?;
                continue;
            } else {
                let is_kept = first & 0x40 != 0;
                let index = take_integer(&mut rest, if is_kept { 6 } else { 4 })?;
                self.name.clear();
                match index {
                    0 => take_string(&mut rest, &mut self.name)?,
                    index => self.name.extend_from_slice(self.table.entry(index)?.0),
                }
                self.value.clear();
                take_string(&mut rest, &mut self.value)?;
                size += self.name.len() + self.value.len() + ENTRY_OVERHEAD;
                field(&self.name, &self.value);
                if is_kept {
                    self.table.insert(&self.name, &self.value);
                }
            }
            has_fields = true;
        }
        // One long value must not take memory for as long as the connection is open.
        for scratch in [&mut self.name, &mut self.value] {
            if scratch.capacity() > TABLE_BYTES_DEFAULT {
                *scratch = Vec::new();
            }
        }
        Ok(true)
    }
}

/// The dynamic table: fields that the client refers to by a number, the newest first.
///
/// Invariant: `bytes`, the sum of the sizes of all entries, is at most `bytes_max`.
#[derive(Default)]
struct Table {
    entries: VecDeque<Entry>,
    bytes: usize,
    bytes_max: usize,
    version: u64,
}

struct Entry {
    text: Box<[u8]>,
    name_len: usize,
}

impl Entry {
    fn size(&self) -> usize {
        self.text.len() + ENTRY_OVERHEAD
    }
}

impl Table {
    fn entry(&self, index: usize) -> Result<(&[u8], &[u8]), BadBlock> {
        if let Some((name, value)) = index.checked_sub(1).and_then(|index| STATIC.get(index)) {
            return Ok((name.as_bytes(), value.as_bytes()));
        }
        let entry = index.checked_sub(STATIC.len() + 1).and_then(|index| self.entries.get(index));
        entry.map(|entry| entry.text.split_at(entry.name_len)).ok_or(BadBlock("no such entry"))
    }

    fn insert(&mut self, name: &[u8], value: &[u8]) {
        let entry = Entry { text: [name, value].concat().into(), name_len: name.len() };
        let size = entry.size();
        // An entry that is too large only empties the table (RFC 7541, 4.4).
        self.shrink(self.bytes_max.saturating_sub(size));
        if size <= self.bytes_max {
            self.bytes += size;
            self.entries.push_front(entry);
        }
    }

    fn resize(&mut self, bytes: usize, bytes_max: usize) -> Result<(), BadBlock> {
        if bytes > bytes_max {
            return Err(BadBlock("table larger than allowed"));
        }
        self.bytes_max = bytes;
        self.shrink(bytes);
        Ok(())
    }

    /// Evicts the oldest entries until the others take at most `bytes`.
    fn shrink(&mut self, bytes: usize) {
        // Each change of the table comes through here.
        self.version += 1;
        while self.bytes > bytes {
            let entry = self.entries.pop_back().expect("entries take the bytes");
            self.bytes -= entry.size();
        }
    }
}

/// Takes an integer with a prefix of that many bits (RFC 7541, 5.1). It is refused if it has more than four further
/// bytes.
fn take_integer(rest: &mut &[u8], prefix_bits: u32) -> Result<usize, BadBlock> {
    let cut_off = BadBlock("integer is cut off");
    let mask = (1_u8 << prefix_bits) - 1;
    let (first, mut left) = rest.split_first().ok_or(cut_off)?;
    let mut value = usize::from(first & mask);
    if value == usize::from(mask) {
        let mut shift = 0;
        loop {
            let (byte, after) = left.split_first().ok_or(cut_off)?;
            left = after;
            value += usize::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                break;
            }
            shift += 7;
            if shift > 21 {
                return Err(BadBlock("integer is too large"));
            }
        }
    }
    *rest = left;
    Ok(value)
}

/// Takes a string and appends it to `out` (RFC 7541, 5.2).
fn take_string(rest: &mut &[u8], out: &mut Vec<u8>) -> Result<(), BadBlock> {
    let is_compressed = rest.first().is_some_and(|first| first & 0x80 != 0);
    let length = take_integer(rest, 7)?;
    let (text, left) = rest.split_at_checked(length).ok_or(BadBlock("string is cut off"))?;
    *rest = left;
    if !is_compressed {
        out.extend_from_slice(text);
    } else if !huffman::decode(text, out) {
        return Err(BadBlock("invalid Huffman code"));
    }
    Ok(())
}

/// Appends an integer with a prefix of that many bits; `first` holds the bits above the prefix.
fn put_integer(out: &mut Vec<u8>, first: u8, prefix_bits: u32, value: usize) {
    let mask = (1_usize << prefix_bits) - 1;
    if value < mask {
        return out.push(first | value as u8);
    }
    out.push(first | mask as u8);
    let mut left = value - mask;
    while left >= 0x80 {
        out.push(left as u8 | 0x80);
        left >>= 7;
    }
    out.push(left as u8);
}

/// Appends one encoded header field to the header block `out`. The encoding does not use or change the dynamic table.
pub fn put_field(out: &mut Vec<u8>, name: &str, value: &[u8]) {
    if let Some(place) = STATIC.iter().position(|entry| entry.0 == name && entry.1.as_bytes() == value) {
        return put_integer(out, 0x80, 7, place + 1);
    }
    match STATIC.iter().position(|entry| entry.0 == name) {
        Some(place) => put_integer(out, 0, 4, place + 1),
        None => {
            out.push(0);
            put_integer(out, 0, 7, name.len());
            out.extend_from_slice(name.as_bytes());
        }
    }
    put_integer(out, 0, 7, value.len());
    out.extend_from_slice(value);
}

/// The static table (RFC 7541, appendix A).
#[rustfmt::skip] // A table reads by its rows.
const STATIC: [(&str, &str); 61] = [
    (":authority", ""), (":method", "GET"), (":method", "POST"), (":path", "/"), (":path", "/index.html"),
    (":scheme", "http"), (":scheme", "https"), (":status", "200"), (":status", "204"), (":status", "206"),
    (":status", "304"), (":status", "400"), (":status", "404"), (":status", "500"), ("accept-charset", ""),
    ("accept-encoding", "gzip, deflate"), ("accept-language", ""), ("accept-ranges", ""), ("accept", ""),
    ("access-control-allow-origin", ""), ("age", ""), ("allow", ""), ("authorization", ""), ("cache-control", ""),
    ("content-disposition", ""), ("content-encoding", ""), ("content-language", ""), ("content-length", ""),
    ("content-location", ""), ("content-range", ""), ("content-type", ""), ("cookie", ""), ("date", ""), ("etag", ""),
    ("expect", ""), ("expires", ""), ("from", ""), ("host", ""), ("if-match", ""), ("if-modified-since", ""),
    ("if-none-match", ""), ("if-range", ""), ("if-unmodified-since", ""), ("last-modified", ""), ("link", ""),
    ("location", ""), ("max-forwards", ""), ("proxy-authenticate", ""), ("proxy-authorization", ""), ("range", ""),
    ("referer", ""), ("refresh", ""), ("retry-after", ""), ("server", ""), ("set-cookie", ""),
    ("strict-transport-security", ""), ("transfer-encoding", ""), ("user-agent", ""), ("vary", ""), ("via", ""),
    ("www-authenticate", ""),
];

#[cfg(test)]
mod tests {
    use super::*;

    type Fields = Vec<(String, String)>;

    fn decode(decoder: &mut Decoder, block: &[u8]) -> Result<Fields, BadBlock> {
        let mut fields = Vec::new();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        decoder.decode(block, |name, value| fields.push((text(name), text(value))))?;
        Ok(fields)
    }

    fn bytes(hex: &str) -> Vec<u8> {
        let digits: Vec<u8> = hex.bytes().filter(|byte| !byte.is_ascii_whitespace()).collect();
        let byte = |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).expect("digits"), 16).expect("digits");
        digits.chunks(2).map(byte).collect()
    }

    fn fields(pairs: &[(&str, &str)]) -> Fields {
        pairs.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect()
    }

    /// RFC 7541, C.1.
    #[test]
    fn integers_are_those_of_the_standard() {
        for (prefix, value, wanted) in [(5, 10, "0a"), (5, 1337, "1f9a0a"), (8, 42, "2a")] {
            let mut out = Vec::new();
            put_integer(&mut out, 0, prefix, value);
            assert_eq!(out, bytes(wanted));
            if prefix < 8 {
                assert_eq!(take_integer(&mut &out[..], prefix), Ok(value));
            }
        }
        for value in [0, 30, 31, 32, 126, 127, 128, 255, 16_384, (1 << 28) - 1] {
            for prefix in [4, 5, 6, 7] {
                let mut out = Vec::new();
                put_integer(&mut out, 0, prefix, value);
                let mut rest = &out[..];
                assert_eq!((take_integer(&mut rest, prefix), rest.len()), (Ok(value), 0), "{value} in {prefix} bits");
            }
        }
        for bad in ["", "1f", "1fff", "1fffffffffff00", "1f8080808000"] {
            assert!(take_integer(&mut &bytes(bad)[..], 5).is_err(), "{bad}");
        }
    }

    /// RFC 7541, C.2.
    #[test]
    fn single_fields_of_the_standard() {
        for (block, field, size) in [
            ("400a 6375 7374 6f6d 2d6b 6579 0d63 7573 746f 6d2d 6865 6164 6572", ("custom-key", "custom-header"), 55),
            ("040c 2f73 616d 706c 652f 7061 7468", (":path", "/sample/path"), 0),
            ("1008 7061 7373 776f 7264 0673 6563 7265 74", ("password", "secret"), 0),
            ("82", (":method", "GET"), 0),
        ] {
            let mut decoder = Decoder::default();
            assert_eq!(decode(&mut decoder, &bytes(block)), Ok(fields(&[field])));
            assert_eq!(decoder.table.bytes, size);
        }
    }

    /// RFC 7541, C.3 and C.4: the same three requests, plain and compressed.
    #[test]
    fn requests_of_the_standard() {
        let plain = [
            "8286 8441 0f77 7777 2e65 7861 6d70 6c65 2e63 6f6d",
            "8286 84be 5808 6e6f 2d63 6163 6865",
            "8287 85bf 400a 6375 7374 6f6d 2d6b 6579 0c63 7573 746f 6d2d 7661 6c75 65",
        ];
        let compressed = [
            "8286 8441 8cf1 e3c2 e5f2 3a6b a0ab 90f4 ff",
            "8286 84be 5886 a8eb 1064 9cbf",
            "8287 85bf 4088 25a8 49e9 5ba9 7d7f 8925 a849 e95b b8e8 b4bf",
        ];
        let get = |scheme, path| vec![(":method", "GET"), (":scheme", scheme), (":path", path)];
        let host = (":authority", "www.example.com");
        let wanted = [
            ([get("http", "/"), vec![host]].concat(), 57),
            ([get("http", "/"), vec![host, ("cache-control", "no-cache")]].concat(), 110),
            ([get("https", "/index.html"), vec![host, ("custom-key", "custom-value")]].concat(), 164),
        ];
        for blocks in [plain, compressed] {
            let mut decoder = Decoder::default();
            for (block, (pairs, size)) in blocks.iter().zip(&wanted) {
                assert_eq!(decode(&mut decoder, &bytes(block)), Ok(fields(pairs)));
                assert_eq!(decoder.table.bytes, *size);
            }
        }
    }

    /// RFC 7541, C.5 and C.6: responses with a table of 256 bytes, which evicts entries.
    #[test]
    fn responses_of_the_standard() {
        let plain = [
            "4803 3330 3258 0770 7269 7661 7465 611d 4d6f 6e2c 2032 3120 4f63 7420 3230 3133 2032 303a 3133 3a32 3120
             474d 546e 1768 7474 7073 3a2f 2f77 7777 2e65 7861 6d70 6c65 2e63 6f6d",
            "4803 3330 37c1 c0bf",
            "88c1 611d 4d6f 6e2c 2032 3120 4f63 7420 3230 3133 2032 303a 3133 3a32 3220 474d 54c0 5a04 677a 6970 7738
             666f 6f3d 4153 444a 4b48 514b 425a 584f 5157 454f 5049 5541 5851 5745 4f49 553b 206d 6178 2d61 6765 3d33
             3630 303b 2076 6572 7369 6f6e 3d31",
        ];
        let compressed = [
            "4882 6402 5885 aec3 771a 4b61 96d0 7abe 9410 54d4 44a8 2005 9504 0b81 66e0 82a6 2d1b ff6e 919d 29ad 1718
             63c7 8f0b 97c8 e9ae 82ae 43d3",
            "4883 640e ffc1 c0bf",
            "88c1 6196 d07a be94 1054 d444 a820 0595 040b 8166 e084 a62d 1bff c05a 839b d9ab 77ad 94e7 821d d7f2 e6c7
             b335 dfdf cd5b 3960 d5af 2708 7f36 72c1 ab27 0fb5 291f 9587 3160 65c0 03ed 4ee5 b106 3d50 07",
        ];
        let location = ("location", "https://www.example.com");
        let (first, later) = (("date", "Mon, 21 Oct 2013 20:13:21 GMT"), ("date", "Mon, 21 Oct 2013 20:13:22 GMT"));
        let cookie = ("set-cookie", "foo=ASDJKHQKBZXOQWEOPIUAXQWEOIU; max-age=3600; version=1");
        let wanted = [
            (vec![(":status", "302"), ("cache-control", "private"), first, location], 222),
            (vec![(":status", "307"), ("cache-control", "private"), first, location], 222),
            (
                vec![
                    (":status", "200"),
                    ("cache-control", "private"),
                    later,
                    location,
                    ("content-encoding", "gzip"),
                    cookie,
                ],
                215,
            ),
        ];
        for blocks in [plain, compressed] {
            let mut decoder = Decoder::default();
            decoder.table.bytes_max = 256;
            for (block, (pairs, size)) in blocks.iter().zip(&wanted) {
                assert_eq!(decode(&mut decoder, &bytes(block)), Ok(fields(pairs)));
                assert_eq!(decoder.table.bytes, *size);
            }
        }
    }

    #[test]
    fn tables_grow_no_larger_than_allowed() {
        let mut decoder = Decoder::default();
        // The size updates are: 4097 bytes; one after a field; zero and then 4096 bytes.
        assert_eq!(decode(&mut decoder, &bytes("3fe21f")), Err(BadBlock("table larger than allowed")));
        assert_eq!(decode(&mut decoder, &bytes("8220")), Err(BadBlock("size update after a field")));
        assert_eq!(decode(&mut decoder, &bytes("203fe11f82")), Ok(fields(&[(":method", "GET")])));
        for number in 0..1000 {
            let mut block = vec![0x40, 1, b'n', 100];
            block.extend(format!("{number:0100}").bytes());
            decode(&mut decoder, &block).expect("good");
            assert!(decoder.table.bytes <= 4096 && decoder.table.entries.len() <= 30);
        }
        assert!(decode(&mut decoder, &[0x80 | 62]).is_ok());
        // An entry that is larger than the table empties it.
        let mut block = vec![0x40, 1, b'n'];
        put_integer(&mut block, 0, 7, 5000);
        block.extend([b'v'; 5000]);
        decode(&mut decoder, &block).expect("good");
        assert_eq!((decoder.table.bytes, decoder.table.entries.len()), (0, 0));
        for block in ["80", "be", "ff00", "40", "4001", "400161", "40016105", "4081ff", "7f"] {
            assert!(decode(&mut decoder, &bytes(block)).is_err(), "{block}");
        }
    }
}
