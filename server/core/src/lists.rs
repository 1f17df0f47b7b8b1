//! Encodes the key-value pairs of a `Range` response. The result is that of the generated code, which clones each key and
//! value to write it, and so allocates twice for each pair.

use daymark_api::{etcdserverpb as pb, mvccpb};
use prost::encoding::{WireType, encoded_len_varint};

/// The number of the field `kvs`.
pub const PAIRS_TAG: u32 = 2;

/// The length of a pair without its own tag and length. Each tag is one byte, and protobuf leaves out empty fields.
#[inline]
pub fn content_len(key_len: usize, [create, modified, version, lease]: [i64; 4], value_len: usize) -> usize {
    let number = |number: i64| if number == 0 { 0 } else { 1 + encoded_len_varint(number as u64) };
    let string = |len: usize| number(len as i64) + len;
    string(key_len) + number(create) + number(modified) + number(version) + string(value_len) + number(lease)
}

/// The bytes that a pair takes in a response. `numbers` are its two revisions, its version and its lease.
#[inline]
pub fn pair_len(key_len: usize, numbers: [i64; 4], value_len: usize) -> usize {
    let len = content_len(key_len, numbers, value_len);
    1 + encoded_len_varint(len as u64) + len
}

#[inline]
fn put_field(tag: u32, kind: WireType, mut number: u64, out: &mut Vec<u8>) {
    out.push((tag << 3) as u8 | kind as u8);
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

#[inline]
fn put_number(tag: u32, number: i64, out: &mut Vec<u8>) {
    if number != 0 {
        put_field(tag, WireType::Varint, number as u64, out);
    }
}

#[inline]
fn put_string(tag: u32, string: &[u8], len: usize, out: &mut Vec<u8>) {
    if len > 0 {
        put_field(tag, WireType::LengthDelimited, len as u64, out);
        out.extend_from_slice(string);
    }
}

/// Appends `pair` as the field `tag`, with a value of `value_len` bytes. If the pair lacks its value, the caller has to
/// insert that. Returns the positions in `out` where the key and the value end.
#[inline]
pub fn put_pair(tag: u32, pair: &mvccpb::KeyValue, value_len: usize, out: &mut Vec<u8>) -> [usize; 2] {
    let mvccpb::KeyValue { ref key, create_revision, mod_revision, version, ref value, lease } = *pair;
    put_fields(tag, key, [create_revision, mod_revision, version, lease], (value, value_len), out)
}

/// As [`put_pair`], for a pair of another type.
#[inline]
pub fn put_fields(
    tag: u32,
    key: &[u8],
    numbers: [i64; 4],
    (value, value_len): (&[u8], usize),
    out: &mut Vec<u8>,
) -> [usize; 2] {
    let (len, [create_revision, mod_revision, version, lease]) = (content_len(key.len(), numbers, value_len), numbers);
    put_field(tag, WireType::LengthDelimited, len as u64, out);
    put_string(1, key, key.len(), out);
    let key_end = out.len();
    put_number(2, create_revision, out);
    put_number(3, mod_revision, out);
    put_number(4, version, out);
    put_string(5, value, value_len, out);
    let value_end = out.len();
    put_number(6, lease, out);
    [key_end, value_end]
}

/// Appends `list` as a whole message.
pub fn put_list(list: &pb::RangeResponse, out: &mut Vec<u8>) {
    let pb::RangeResponse { header, kvs, more, count } = list;
    if let Some(header) = header {
        prost::encoding::message::encode(1, header, out);
    }
    kvs.iter().for_each(|pair| _ = put_pair(PAIRS_TAG, pair, pair.value.len(), out));
    put_number(3, i64::from(*more), out);
    put_number(4, *count, out);
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    #[test]
    fn the_encoding_is_that_of_the_generated_code() {
        for case in 0..1_usize << 12 {
            let number = |field: usize| [0, 127, 128, -1_i64][(case >> (2 * field)) & 3];
            let string = |field: usize| vec![field as u8; [0, 1, 128, 20_000][(case >> (2 * field)) & 3]].into();
            let numbers = [0, 1, 2, 3].map(number);
            let [create_revision, mod_revision, version, lease] = numbers;
            let pair =
                mvccpb::KeyValue { key: string(4), create_revision, mod_revision, version, value: string(5), lease };
            let expected_len = prost::encoding::message::encoded_len(PAIRS_TAG, &pair);
            assert_eq!(pair_len(pair.key.len(), numbers, pair.value.len()), expected_len);
            let header = (case % 5 > 0).then(|| pb::ResponseHeader { revision: version, ..Default::default() });
            let list = pb::RangeResponse { header, kvs: vec![pair; case % 3], more: case % 7 > 2, count: lease };
            let mut encoded = Vec::new();
            put_list(&list, &mut encoded);
            assert!(encoded == list.encode_to_vec(), "{case}");
        }
    }
}
