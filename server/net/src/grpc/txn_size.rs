//! Refuses an oversized `Txn` request before it is decoded. A compare or an operation can be as small as two bytes on
//! the wire, but take a hundred times as much memory once decoded. Each `Txn` call therefore first runs [`check_size`],
//! which counts the compares and operations in the encoded message. All other faults of the request are left to the
//! decoder and to the validation that follows decoding.

use daymark_core::error::Error;
use daymark_core::limits;
use prost::DecodeError;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

/// The fields of `TxnRequest`.
const COMPARE: u32 = 1;
const SUCCESS: u32 = 2;
const FAILURE: u32 = 3;
/// The field of `RequestOp` that holds a transaction.
const NESTED: u32 = 4;
/// How deep messages may nest in prost.
const DEPTH_MAX: usize = 100;

/// Checks `message`, an encoded `TxnRequest`. Fails with [`Error::TooManyOps`] if the request has too many compares and
/// operations, including those of nested transactions. The limit is derived from `ops_max` (`--max-txn-ops`). The same
/// error results if the count reaches a transaction that is nested too deeply. A malformed message is left for the
/// decoder to refuse.
pub fn check_size(message: &[u8], ops_max: usize) -> Result<(), Error> {
    let parts_max = limits::txn_parts_max(ops_max);
    // Each part has at least two bytes, so most messages are too short to have too many.
    if message.len() / 2 <= parts_max {
        return Ok(());
    }
    match (PartCounter { rest: message, parts_left: parts_max }).transaction(0, 0) {
        Err(Stop::TooMany) => Err(Error::TooManyOps),
        Ok(()) | Err(Stop::Malformed) => Ok(()),
    }
}

/// Why counting ends before the end of the message.
enum Stop {
    TooMany,
    /// The decoder fails here, too.
    Malformed,
}

impl From<DecodeError> for Stop {
    fn from(_: DecodeError) -> Self {
        Self::Malformed
    }
}

/// Counts the parts (compares and operations) that the decoder would create. Like the decoder, it notices that a field
/// extends beyond its enclosing message only at the end of that message.
struct PartCounter<'a> {
    rest: &'a [u8],
    parts_left: usize,
}

impl PartCounter<'_> {
    /// Reads a transaction, which ends when `end` bytes of the message are left. It is nested in `depth` others.
    fn transaction(&mut self, end: usize, depth: usize) -> Result<(), Stop> {
        while self.rest.len() > end {
            let (field, wire_type) = decode_key(&mut self.rest)?;
            if matches!(field, COMPARE | SUCCESS | FAILURE) {
                self.parts_left = self.parts_left.checked_sub(1).ok_or(Stop::TooMany)?;
            }
            if matches!(field, SUCCESS | FAILURE) && wire_type == WireType::LengthDelimited {
                let end = self.enter()?;
                self.operation(end, depth)?;
            } else {
                self.skip(field, wire_type)?;
            }
        }
        self.leave(end)
    }

    fn operation(&mut self, end: usize, depth: usize) -> Result<(), Stop> {
        while self.rest.len() > end {
            let (field, wire_type) = decode_key(&mut self.rest)?;
            if field != NESTED || wire_type != WireType::LengthDelimited {
                self.skip(field, wire_type)?;
                continue;
            }
            // The decoder refuses deeper nesting.
            if depth == DEPTH_MAX {
                return Err(Stop::TooMany);
            }
            let end = self.enter()?;
            self.transaction(end, depth + 1)?;
        }
        self.leave(end)
    }

    fn skip(&mut self, field: u32, wire_type: WireType) -> Result<(), Stop> {
        Ok(skip_field(wire_type, field, &mut self.rest, DecodeContext::default())?)
    }

    /// Reads the length of a part, and returns how many bytes of the message follow the part.
    fn enter(&mut self) -> Result<usize, Stop> {
        let length = usize::try_from(decode_varint(&mut self.rest)?).map_err(|_| Stop::Malformed)?;
        self.rest.len().checked_sub(length).ok_or(Stop::Malformed)
    }

    fn leave(&self, end: usize) -> Result<(), Stop> {
        if self.rest.len() == end { Ok(()) } else { Err(Stop::Malformed) }
    }
}

#[cfg(test)]
mod tests {
    use daymark_api::etcdserverpb as pb;
    use prost::Message;

    use super::*;

    const OPS_MAX: usize = 8;

    /// The decoder would create all parts before it notices the wrong length.
    #[test]
    fn parts_beyond_the_end_of_their_message_count() {
        let parts = [0x12_u8, 0].repeat(1000);
        // An operation of four bytes, within which a transaction begins that has 2000.
        let message = [&[0x12_u8, 4, 0x22, 0xd0, 0x0f][..], &parts].concat();
        assert!(pb::TxnRequest::decode(&message[..]).is_err());
        assert_eq!(check_size(&message, OPS_MAX), Err(Error::TooManyOps));
    }

    #[test]
    fn malformed_messages_are_left_to_the_decoder() {
        for bad in [&[0x12_u8][..], &[0x12, 0x7f], &[0x10, 1], &[0x0f], &[0x14]] {
            let message = [bad, &[0; 1000]].concat();
            assert!(pb::TxnRequest::decode(&message[..]).is_err());
            assert_eq!(check_size(&message, OPS_MAX), Ok(()), "{bad:?}");
        }
    }
}
