//! One segment file of the write-ahead log. A segment has a fixed length, and holds a header followed by frames, which
//! are the checksummed records of the log. This file encodes the header and provides [`FrameReader`], with which
//! recovery and reads of old entries get at the frames. The reader only reports a bad frame; the module `recovery`
//! decides whether that is a torn write or corruption.
//!
//! A *position* is a byte offset into the whole log, as if all segments were one file. The layout is frozen, see
//! `docs/formats/wal.md`.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::codec::{crc32c, crc32c_append, put_u32_at, put_u64_at, u32_at, u64_at};
use crate::disk::DiskFile;
use crate::{LogId, Result};

use super::Identity;
use super::frame::{self, FRAME_HEADER_BYTES, FrameHeader, NUMBER_MAX};

/// Bytes before the first frame: one sector, so that a write of frames never rewrites the header. Frozen.
pub const SEGMENT_HEADER_BYTES: u64 = 512;

/// Bytes per read, unless fewer are wanted or a frame is larger.
const READ_BYTES: u64 = 256 * 1024;

const MAGIC: &[u8; 8] = b"DMRKWAL\0";
const FORMAT_VERSION: u32 = 1;
const LAST_PRESENT: u32 = 1;

/// The header of a segment file. It identifies the segment and ties it to the previous one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentHeader {
    /// The number of the segment, counted from 1. The file name is made from it.
    pub sequence: u64,
    /// The cluster and the member that the log belongs to.
    pub identity: Identity,
    /// The position of the file's first byte.
    pub base: u64,
    /// The length of the file in bytes.
    pub segment_bytes: u64,
    /// Position after the last frame of the previous segment.
    pub previous_end: u64,
    /// Checksum of the last frame of the previous segment, or of its header if it has no frame; 0 in the first segment.
    pub link: u32,
    /// The epoch in which the segment was begun. Each opening of the log starts a new epoch, with a greater number.
    pub epoch: u32,
    /// The last entry of the log when the segment was begun; `None` if there was none.
    pub last: Option<LogId>,
    /// A random number that enters the checksum of each frame, so that a client cannot write a value that passes as a
    /// frame.
    pub salt: u64,
}

impl SegmentHeader {
    /// Seed of the checksums of all frames in this segment. Each checksum also includes the position of its frame.
    pub fn seed(&self) -> u64 {
        self.sequence ^ self.salt
    }

    /// Returns the encoded header and its checksum. The first frame of the segment stores that checksum as its `link`.
    pub fn encode(&self) -> ([u8; SEGMENT_HEADER_BYTES as usize], u32) {
        let mut bytes = [0u8; SEGMENT_HEADER_BYTES as usize];
        bytes[..8].copy_from_slice(MAGIC);
        put_u32_at(&mut bytes, 8, FORMAT_VERSION);
        put_u64_at(&mut bytes, 16, self.sequence);
        put_u64_at(&mut bytes, 24, self.identity.cluster_id);
        put_u64_at(&mut bytes, 32, self.identity.member_id);
        put_u64_at(&mut bytes, 40, self.base);
        put_u64_at(&mut bytes, 48, self.segment_bytes);
        put_u64_at(&mut bytes, 56, self.previous_end);
        put_u32_at(&mut bytes, 64, self.link);
        put_u32_at(&mut bytes, 68, self.epoch);
        if let Some(last) = self.last {
            put_u32_at(&mut bytes, 72, LAST_PRESENT);
            put_u64_at(&mut bytes, 80, last.term);
            put_u64_at(&mut bytes, 88, last.index);
        }
        put_u64_at(&mut bytes, 96, self.salt);
        let crc = header_checksum(&bytes);
        put_u32_at(&mut bytes, 12, crc);
        (bytes, crc)
    }

    /// Decodes a header; returns it with its checksum, or what is wrong with it.
    pub fn decode(bytes: &[u8]) -> std::result::Result<(Self, u32), String> {
        if &bytes[..8] != MAGIC {
            return Err("the file is not a segment of a Daymark log (wrong magic)".into());
        }
        let crc = u32_at(bytes, 12);
        if header_checksum(bytes) != crc {
            return Err("the segment header has a wrong checksum".into());
        }
        if u32_at(bytes, 8) != FORMAT_VERSION {
            return Err(format!("the segment has format version {}, not {FORMAT_VERSION}", u32_at(bytes, 8)));
        }
        let last = (u32_at(bytes, 72) & LAST_PRESENT != 0)
            .then(|| LogId { term: u64_at(bytes, 80), index: u64_at(bytes, 88) });
        let header = Self {
            sequence: u64_at(bytes, 16),
            identity: Identity { cluster_id: u64_at(bytes, 24), member_id: u64_at(bytes, 32) },
            base: u64_at(bytes, 40),
            segment_bytes: u64_at(bytes, 48),
            previous_end: u64_at(bytes, 56),
            link: u32_at(bytes, 64),
            epoch: u32_at(bytes, 68),
            last,
            salt: u64_at(bytes, 96),
        };
        let numbers = [header.base, header.segment_bytes, last.map_or(0, |last| last.index)];
        if numbers.iter().any(|number| *number > NUMBER_MAX) {
            return Err("the segment header has an impossible number".into());
        }
        Ok((header, crc))
    }
}

fn header_checksum(bytes: &[u8]) -> u32 {
    crc32c_append(crc32c(&bytes[..12]), &bytes[16..SEGMENT_HEADER_BYTES as usize])
}

/// File name of a segment.
pub fn file_name(sequence: u64) -> String {
    format!("{sequence:016x}.wal")
}

/// Returns the sequence number in the file name of a segment; `None` if `name` is not such a name.
pub fn parse_file_name(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(".wal")?;
    let sequence = u64::from_str_radix(digits, 16).ok()?;
    (file_name(sequence) == name).then_some(sequence)
}

/// An open segment file with its decoded header.
pub struct Segment {
    pub header: SegmentHeader,
    /// Checksum of the header.
    pub header_crc: u32,
    pub path: PathBuf,
    pub file: Arc<dyn DiskFile>,
}

impl Segment {
    /// Reads the header of an open file. The inner error says what is wrong with the header.
    pub fn open(file: Arc<dyn DiskFile>, path: &Path) -> Result<std::result::Result<Self, String>> {
        let mut bytes = [0u8; SEGMENT_HEADER_BYTES as usize];
        if file.read_at(&mut bytes, 0)? < bytes.len() {
            return Ok(Err("the file is too short for a segment header".into()));
        }
        let decoded = SegmentHeader::decode(&bytes);
        Ok(decoded.map(|(header, header_crc)| Self { header, header_crc, path: path.into(), file }))
    }

    /// Returns the position just after the file's last byte, which is the `base` of the next segment.
    pub fn limit(&self) -> u64 {
        self.header.base + self.header.segment_bytes
    }

    /// Position of the first frame.
    pub fn frames_start(&self) -> u64 {
        self.header.base + SEGMENT_HEADER_BYTES
    }
}

/// A frame whose checksum has been verified.
pub struct Frame<'a> {
    pub header: FrameHeader,
    /// Checksum of the frame.
    pub crc: u32,
    /// The size of the frame in the file, including header and padding.
    pub bytes: u64,
    pub payload: &'a [u8],
}

/// Reads the frames of one segment. It reads ahead into a buffer, so that consecutive frames take few system calls.
pub struct FrameReader {
    segment: Arc<Segment>,
    buffer: Vec<u8>,
    /// Position of the buffer's first byte.
    buffer_start: u64,
    /// Position after the last wanted frame.
    end: u64,
}

impl FrameReader {
    /// Creates a reader for the whole segment.
    pub fn new(segment: Arc<Segment>) -> Self {
        Self::up_to(segment, u64::MAX)
    }

    /// Creates a reader that does not read ahead beyond the position `end`.
    pub fn up_to(segment: Arc<Segment>, end: u64) -> Self {
        let end = end.min(segment.limit());
        Self { segment, buffer: Vec::new(), buffer_start: 0, end }
    }

    /// The segment that is read.
    pub fn segment(&self) -> &Arc<Segment> {
        &self.segment
    }

    /// Reads the frame header at `position` and checks that it fits this segment, but does not verify the checksum. The
    /// outer error is a failure of the disk; the inner one says why there is no valid header.
    pub fn header(&mut self, position: u64) -> Result<std::result::Result<FrameHeader, &'static str>> {
        let (sequence, limit) = (self.segment.header.sequence, self.segment.limit());
        let Some(bytes) = self.bytes(position, FRAME_HEADER_BYTES)? else {
            return Ok(Err("no space for a frame header before the end of the segment"));
        };
        let Some(header) = FrameHeader::decode(bytes) else { return Ok(Err("no frame header")) };
        if header.segment != sequence as u32 {
            return Ok(Err("the frame is of another segment"));
        }
        if position + frame::frame_bytes(header.length as usize) as u64 > limit {
            return Ok(Err("the frame reaches beyond its segment"));
        }
        Ok(Ok(header))
    }

    /// Reads the frame at `position` and verifies its checksum. The outer error is a failure of the disk; the inner one
    /// says why there is no valid frame.
    pub fn frame(&mut self, position: u64) -> Result<std::result::Result<Frame<'_>, &'static str>> {
        let header = match self.header(position)? {
            Ok(header) => header,
            Err(fault) => return Ok(Err(fault)),
        };
        let seed = self.segment.header.seed();
        let length = frame::frame_bytes(header.length as usize);
        let Some(bytes) = self.bytes(position, length)? else { return Ok(Err("the file ends within the frame")) };
        let crc = u32_at(bytes, 0);
        if frame::checksum(bytes, seed, position) != crc {
            return Ok(Err("wrong checksum"));
        }
        let payload = &bytes[FRAME_HEADER_BYTES..FRAME_HEADER_BYTES + header.length as usize];
        Ok(Ok(Frame { header, crc, bytes: length as u64, payload }))
    }

    /// The number of bytes from `position` on at which no frame can begin, because its header would have only zeros. Most
    /// of a prepared segment is like that.
    pub fn blank_bytes(&mut self, position: u64) -> Result<u64> {
        const STRETCH: usize = 4096;
        const ZEROS: &[u8] = &[0; STRETCH + FRAME_HEADER_BYTES];
        let is_blank = position.is_multiple_of(STRETCH as u64) && self.bytes(position, ZEROS.len())? == Some(ZEROS);
        Ok(if is_blank { STRETCH as u64 } else { 0 })
    }

    /// `length` bytes at `position`; none if the segment or the file ends before.
    fn bytes(&mut self, position: u64, length: usize) -> Result<Option<&[u8]>> {
        if position + length as u64 > self.segment.limit() {
            return Ok(None);
        }
        let buffered =
            self.buffer_start <= position && position + length as u64 <= self.buffer_start + self.buffer.len() as u64;
        if !buffered {
            let offset = position - self.segment.header.base;
            let wanted = self.end.saturating_sub(position).min(READ_BYTES) as usize;
            self.buffer.resize(length.max(wanted), 0);
            let count = self.segment.file.read_at(&mut self.buffer, offset)?;
            self.buffer.truncate(count);
            self.buffer_start = position;
            if count < length {
                return Ok(None);
            }
        }
        let at = (position - self.buffer_start) as usize;
        Ok(Some(&self.buffer[at..at + length]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_exact() {
        assert_eq!(file_name(0x2a), "000000000000002a.wal");
        assert_eq!(parse_file_name("000000000000002a.wal"), Some(42));
        for name in ["2a.wal", "000000000000002A.wal", "000000000000002a.tmp", "+00000000000002a.wal"] {
            assert_eq!(parse_file_name(name), None, "{name}");
        }
    }
}
