//! HPACK. The parts of an input are the header blocks of one connection. Decoded fields stay within their bound, and
//! survive our encoder.

use daymark_net::internals::{Decoder, put_field};

use crate::Target;
use crate::input::{join, parts};

pub const TARGET: Target = Target { name: "hpack", harness, seeds, memory_mib_max: 4 };

/// The decoder stops after the field that exceeds 256 KiB. That field comes from the table or from the block.
const DECODED_BYTES_MAX: usize = (256 << 10) + 4096 + 2 * crate::INPUT_BYTES_MAX;

pub(crate) type Fields = Vec<(Vec<u8>, Vec<u8>)>;

/// The fields of a block; `None` if it is refused.
pub(crate) fn decode(decoder: &mut Decoder, block: &[u8]) -> Option<Fields> {
    let mut fields = Fields::new();
    let is_whole = decoder.decode(block, |name, value| fields.push((name.to_vec(), value.to_vec())));
    let bytes: usize = fields.iter().map(|(name, value)| name.len() + value.len() + 32).sum();
    assert!(bytes <= DECODED_BYTES_MAX, "{bytes} bytes of fields");
    (is_whole == Ok(true)).then_some(fields)
}

pub(crate) fn encode(fields: &[(&str, &str)]) -> Vec<u8> {
    let mut block = Vec::new();
    fields.iter().for_each(|(name, value)| put_field(&mut block, name, value.as_bytes()));
    block
}

fn harness(input: &[u8]) -> bool {
    let mut decoder = Decoder::default();
    for block in parts(input) {
        let version = decoder.table_version();
        let Some(fields) = decode(&mut decoder, block) else { return false };
        // A connection relies on this when it reuses the fields of the block before.
        if decoder.table_version() == version {
            assert_eq!(decode(&mut decoder, block).as_ref(), Some(&fields));
        }
        for (name, value) in fields.into_iter().take(16) {
            let Ok(text) = str::from_utf8(&name) else { continue };
            let mut again = Vec::new();
            put_field(&mut again, text, &value);
            assert_eq!(decode(&mut Decoder::default(), &again), Some(vec![(name, value)]));
        }
    }
    true
}

/// The first two requests of RFC 7541, C.4. Our encoder uses neither Huffman codes nor the dynamic table.
pub(crate) const COMPRESSED: [&[u8]; 2] = [
    b"\x82\x86\x84\x41\x8c\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff",
    b"\x82\x86\x84\xbe\x58\x86\xa8\xeb\x10\x64\x9c\xbf",
];

fn seeds() -> Vec<Vec<u8>> {
    let long = "x".repeat(300);
    let plain = encode(&[(":method", "POST"), (":path", "/etcdserverpb.KV/Put"), ("token", &long)]);
    vec![plain, join(COMPRESSED), join([COMPRESSED[0], b"\x3f\x11\x40\x01a\x01b\xbe"])]
}
