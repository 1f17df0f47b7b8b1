//! Encodes a long list of large values while it is sent. Encoded at once, it would be in memory twice, and touching that
//! much new memory takes longer than reading the values. The pieces are small enough to stay in a core's cache.

use bytes::Bytes;
use daymark_api::{etcdserverpb as pb, mvccpb};
use prost::Message;
use prost::encoding::message;

use super::framing::{PREFIX_BYTES, put_prefix};
use crate::http2::Rest;

/// A shorter list gains nothing.
const LIST_BYTES_MIN: usize = 256 << 10;
/// Smaller pairs take much more memory than their encoded form, and take long to free.
const PAIR_BYTES_MIN: usize = 2 << 10;
/// A net thread adds up the lengths of so many pairs in about a millisecond.
const PAIRS_MAX: usize = 100_000;
const PIECE_BYTES: usize = 48 << 10;
/// The number of the field `kvs`.
const PAIRS_TAG: u32 = 2;

/// If `list` is worth it, takes its content, and returns the beginning of its message with gRPC's prefix, and the rest.
pub(super) fn split(list: &mut pb::RangeResponse) -> Option<(Bytes, Box<Rest>)> {
    // The sample saves a list of small pairs from being measured twice.
    let (count, sample) = (list.kvs.len(), list.kvs.get(list.kvs.len() / 2)?.value.len());
    if !(2..=PAIRS_MAX).contains(&count) || sample < PAIR_BYTES_MIN {
        return None;
    }
    let length = list.encoded_len();
    if length < LIST_BYTES_MIN.max(count * PAIR_BYTES_MIN) {
        return None;
    }
    let pb::RangeResponse { header, kvs, more, count } = std::mem::take(list);
    let mut first = Vec::new();
    put_prefix(&mut first, length);
    pb::RangeResponse { header, ..Default::default() }.encode_raw(&mut first);
    let last = Bytes::from(pb::RangeResponse { more, count, ..Default::default() }.encode_to_vec());
    let mut pairs = kvs.into_iter();
    let pieces = std::iter::from_fn(move || piece(&mut pairs)).chain(Some(last).filter(|last| !last.is_empty()));
    let bytes = PREFIX_BYTES + length - first.len();
    Some((first.into(), Box::new(Rest { bytes, pieces: Box::new(pieces) })))
}

/// Encodes and frees the next pairs.
fn piece(pairs: &mut std::vec::IntoIter<mvccpb::KeyValue>) -> Option<Bytes> {
    let (mut count, mut bytes) = (0, 0);
    for pair in pairs.as_slice() {
        (count, bytes) = (count + 1, bytes + message::encoded_len(PAIRS_TAG, pair));
        if bytes >= PIECE_BYTES {
            break;
        }
    }
    let mut piece = Vec::with_capacity(bytes);
    pairs.take(count).for_each(|pair| daymark_core::lists::put_pair(&pair, &mut piece));
    (count > 0).then(|| piece.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::grpc::framing;

    fn list(lengths: impl Iterator<Item = usize>, count: i64) -> pb::RangeResponse {
        let pair = |(number, length): (usize, usize)| mvccpb::KeyValue {
            key: number.to_string().into(),
            value: vec![number as u8; length].into(),
            ..Default::default()
        };
        let header = Some(pb::ResponseHeader { revision: 7, ..Default::default() });
        pb::RangeResponse { header, kvs: lengths.enumerate().map(pair).collect(), more: count > 0, count }
    }

    #[test]
    fn the_pieces_are_the_message() {
        for count in [0, 5000] {
            let mut list = list((0..301).map(|number| [5000, 0, 200_000][number % 3]), count);
            let whole = framing::encode(&list);
            let (first, rest) = split(&mut list).expect("it is long");
            assert_eq!(first.len() + rest.bytes, whole.len());
            let pieces: Vec<_> = std::iter::once(first).chain(rest.pieces).collect();
            assert!(pieces.iter().all(|piece| !piece.is_empty()) && pieces.concat() == whole);
        }
    }

    #[test]
    fn other_lists_stay_as_they_are() {
        let one_large = |number| if number == 500 { 5000 } else { 500 };
        for list in [list([5000; 10].into_iter(), 1), list((0..1000).map(one_large), 1), list([].into_iter(), 0)] {
            let mut tried = list.clone();
            assert!(split(&mut tried).is_none() && tried == list);
        }
    }
}
