//! The encoding of frames. The write-ahead log is a series of numbered files, called segments. Each segment has a
//! header, followed by checksummed records, called frames. A frame consists of its own header, a payload and padding.
//! An entry frame holds a raft entry. A control frame records a truncation or a purge. The thread that writes the log
//! encodes frames, and the module `segment` reads them back.
//!
//! A *position* is a byte offset into the whole log, as if all segments were one file. Values that are marked as frozen
//! are part of the format on disk, see `docs/formats/wal.md`.

use crate::LogId;
use crate::codec::{crc32c, crc32c_append, put_u32_at, put_u64_at, u32_at, u64_at};

use super::EntryKind;

/// The size of a frame's header. Frozen.
pub const FRAME_HEADER_BYTES: usize = 48;

/// Frames start at multiples of this many bytes. Frozen.
pub const FRAME_ALIGNMENT: usize = 8;

/// The bound of positions, indexes and counters on disk, which no log reaches. Recovery refuses greater ones even under
/// a right checksum, so that sums of them cannot overflow.
pub const NUMBER_MAX: u64 = 1 << 62;

/// The type of a frame. The first three types are entry frames, and the others are control frames. The numbers are
/// frozen.
#[repr(u8)]
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum FrameType {
    /// A raft entry without content, such as the first entry of a new leader.
    Blank = 1,
    /// A raft entry with a batch of commands for the state machine.
    Commands = 2,
    /// A raft entry that changes the membership of the cluster.
    Membership = 3,
    /// Truncates the log after the log id in the header.
    TruncateAfter = 16,
    /// Truncates the whole log.
    TruncateAll = 17,
    /// Releases (purges) the entries up to the log id in the header.
    Released = 18,
}

impl FrameType {
    /// Decodes the type byte of a frame; `None` for an unknown value.
    pub fn from_byte(byte: u8) -> Option<Self> {
        let all =
            [Self::Blank, Self::Commands, Self::Membership, Self::TruncateAfter, Self::TruncateAll, Self::Released];
        all.into_iter().find(|frame_type| *frame_type as u8 == byte)
    }

    /// Returns the kind of the raft entry in the frame; `None` for a control frame.
    pub fn entry_kind(self) -> Option<EntryKind> {
        match self {
            Self::Blank => Some(EntryKind::Blank),
            Self::Commands => Some(EntryKind::Commands),
            Self::Membership => Some(EntryKind::Membership),
            Self::TruncateAfter | Self::TruncateAll | Self::Released => None,
        }
    }
}

impl From<EntryKind> for FrameType {
    fn from(kind: EntryKind) -> Self {
        match kind {
            EntryKind::Blank => Self::Blank,
            EntryKind::Commands => Self::Commands,
            EntryKind::Membership => Self::Membership,
        }
    }
}

/// A frame's header, decoded.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct FrameHeader {
    /// The length of the payload in bytes, without padding.
    pub length: u32,
    pub frame_type: FrameType,
    /// The checksum of the previous frame, or of the segment header for the first frame of a segment. This chains the
    /// frames, so that a stale frame cannot pass as the next one.
    pub link: u32,
    /// The id of the entry, or the log id that a control frame refers to.
    pub id: LogId,
    /// Everything before this position was durable when the frame was written. The value is at most the frame's own
    /// position. Recovery treats a bad frame before `durable_before` as corruption and not as a torn write.
    pub durable_before: u64,
    /// Low 32 bits of the sequence number of the frame's segment.
    pub segment: u32,
    /// The epoch in which the frame was written. Each opening of the log begins a new epoch, so that recovery can
    /// reject the remains of a torn write from an earlier epoch.
    pub epoch: u32,
}

/// Returns the size on disk of a frame whose payload has `payload` bytes, including header and padding.
pub fn frame_bytes(payload: usize) -> usize {
    FRAME_HEADER_BYTES + payload.next_multiple_of(FRAME_ALIGNMENT)
}

impl FrameHeader {
    /// Appends the whole frame to `out`, and returns its checksum. `seed` comes from the segment's header, and
    /// `position` is where the frame will be written. The frame stores neither value, but its checksum covers both. So
    /// the same bytes are not valid at another position, or in a file that is reused for a later segment.
    pub fn encode(&self, out: &mut Vec<u8>, seed: u64, position: u64, payload: &[u8]) -> u32 {
        let mut header = [0u8; FRAME_HEADER_BYTES];
        put_u32_at(&mut header, 4, self.length);
        header[8] = self.frame_type as u8;
        put_u32_at(&mut header, 12, self.link);
        put_u64_at(&mut header, 16, self.id.term);
        put_u64_at(&mut header, 24, self.id.index);
        put_u64_at(&mut header, 32, self.durable_before);
        put_u32_at(&mut header, 40, self.segment);
        put_u32_at(&mut header, 44, self.epoch);
        let start = out.len();
        out.extend_from_slice(&header);
        out.extend_from_slice(payload);
        out.resize(start + frame_bytes(payload.len()), 0);
        let crc = checksum(&out[start..], seed, position);
        put_u32_at(out, start, crc);
        crc
    }

    /// Decodes the header at the front of `bytes`, which must be at least [`FRAME_HEADER_BYTES`] long. `None` if the
    /// type is unknown or a reserved byte is not zero. Does not verify the checksum.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let frame_type = FrameType::from_byte(bytes[8])?;
        if bytes[9..12] != [0; 3] {
            return None;
        }
        Some(Self {
            length: u32_at(bytes, 4),
            frame_type,
            link: u32_at(bytes, 12),
            id: LogId { term: u64_at(bytes, 16), index: u64_at(bytes, 24) },
            durable_before: u64_at(bytes, 32),
            segment: u32_at(bytes, 40),
            epoch: u32_at(bytes, 44),
        })
    }
}

/// Computes the checksum of an encoded frame, skipping the checksum field itself. For `seed` and `position` see
/// [`FrameHeader::encode`].
pub fn checksum(frame: &[u8], seed: u64, position: u64) -> u32 {
    let mut place = [0u8; 16];
    put_u64_at(&mut place, 0, seed);
    put_u64_at(&mut place, 8, position);
    crc32c_append(crc32c(&place), &frame[4..])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header() -> FrameHeader {
        FrameHeader {
            length: 5,
            frame_type: FrameType::Commands,
            link: 7,
            id: LogId { term: 3, index: 9 },
            durable_before: 512,
            segment: 1,
            epoch: 2,
        }
    }

    #[test]
    fn a_frame_is_valid_only_at_its_own_position() {
        let mut bytes = vec![0xaa; 8];
        let crc = header().encode(&mut bytes, 1, 600, b"hello");
        let frame = &bytes[8..];
        assert_eq!(frame.len(), frame_bytes(5));
        assert_eq!(FrameHeader::decode(frame), Some(header()));
        assert_eq!(crate::codec::u32_at(frame, 0), crc);
        assert_eq!(checksum(frame, 1, 600), crc);
        assert_ne!(checksum(frame, 2, 600), crc, "another segment");
        assert_ne!(checksum(frame, 1, 608), crc, "another place");
    }

    #[test]
    fn every_flipped_bit_is_noticed() {
        let mut bytes = Vec::new();
        header().encode(&mut bytes, 1, 600, b"hello");
        for bit in 0..bytes.len() * 8 {
            bytes[bit / 8] ^= 1 << (bit % 8);
            let stored = crate::codec::u32_at(&bytes, 0);
            assert_ne!(checksum(&bytes, 1, 600), stored, "bit {bit}");
            bytes[bit / 8] ^= 1 << (bit % 8);
        }
    }
}
