//! Splits the byte stream between two members into frames. A frame has a length, a checksum, a tag that gives the type
//! of the message, and a payload (`docs/formats/peer.md`). [`FrameReader`] reads frames, and [`Outbox`] queues and
//! writes them. The modules `hello` and `message` define the payloads.

use std::io;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut, TryGetError};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::Notify;

use super::interface::PeerStream;
use crate::batch::BATCH_BYTES_MAX;
use crate::entry::READ_CHUNK_BYTES;
use crate::runtime;

/// Largest payload of a frame: a leader's append request with `READ_CHUNK_BYTES` of log entries, one more entry of the
/// maximum size, and 1 MiB to spare for the headers of the entries.
pub(crate) const FRAME_BYTES_MAX: usize = BATCH_BYTES_MAX + READ_CHUNK_BYTES as usize + (1 << 20);

/// Size of the length, the checksum and the tag in front of a payload. It is part of the wire format.
pub(super) const HEADER_BYTES: usize = 9;

/// How long closing a connection may take.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(100);

/// Buffer space for one read.
const READ_BYTES: usize = 64 << 10;

/// One received message, whose checksum has been verified.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Frame {
    /// The type of the message.
    pub(crate) tag: u8,
    pub(crate) payload: Bytes,
}

/// Why a frame could not be read, written or decoded. Any of these errors ends the connection.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FrameError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("a frame of {bytes} bytes, where at most {limit} are allowed")]
    TooLong { bytes: u64, limit: usize },
    #[error("a frame's checksum does not match")]
    Checksum,
    #[error("the connection ended within a frame")]
    Cut,
    #[error("malformed: {0}")]
    Malformed(&'static str),
}

impl From<TryGetError> for FrameError {
    fn from(_: TryGetError) -> Self {
        Self::Malformed("a message that ends too early")
    }
}

impl FrameError {
    /// The error for a member that has sent nothing for `silence_max`.
    pub(crate) fn silence(silence_max: Duration) -> Self {
        Self::Io(io::Error::new(io::ErrorKind::TimedOut, format!("nothing was heard for {silence_max:?}")))
    }
}

fn checksum(tag: u8, parts: &[Bytes]) -> u32 {
    parts.iter().fold(crc32c::crc32c(&[tag]), |sum, part| crc32c::crc32c_append(sum, part))
}

fn put_header(out: &mut impl BufMut, tag: u8, parts: &[Bytes]) {
    let length: usize = parts.iter().map(Bytes::len).sum();
    out.put_u32_le(u32::try_from(length).expect("frames are bounded far below"));
    out.put_u32_le(checksum(tag, parts));
    out.put_u8(tag);
}

/// Encodes a whole frame, for writing it without an [`Outbox`]. This function copies `payload`, so use it only for
/// small payloads.
pub(crate) fn encode(tag: u8, payload: &[u8]) -> Bytes {
    let parts = [Bytes::copy_from_slice(payload)];
    let mut out = BytesMut::with_capacity(HEADER_BYTES + payload.len());
    put_header(&mut out, tag, &parts);
    out.put_slice(payload);
    out.freeze()
}

/// Reads frames from a stream.
pub(crate) struct FrameReader {
    stream: ReadHalf<PeerStream>,
    buffer: BytesMut,
    payload_bytes_max: usize,
    read_bytes: u64,
}

impl FrameReader {
    /// Creates a reader that rejects frames with a payload above `payload_bytes_max`.
    pub(crate) fn new(stream: ReadHalf<PeerStream>, payload_bytes_max: usize) -> Self {
        Self { stream, buffer: BytesMut::new(), payload_bytes_max, read_bytes: 0 }
    }

    /// Changes the maximum size of a payload. A connection begins with a handshake, during which the maximum is small.
    /// The maximum is raised afterwards.
    pub(crate) fn set_payload_bytes_max(&mut self, payload_bytes_max: usize) {
        self.payload_bytes_max = payload_bytes_max;
    }

    /// Waits for the next frame. Returns `None` if the stream ends between two frames. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Option<Frame>, FrameError> {
        loop {
            if let Some(frame) = self.next_buffered()? {
                return Ok(Some(frame));
            }
            if !self.fill().await? {
                return Ok(None);
            }
        }
    }

    /// Joins the reader with `writer`, the other half of its stream, and returns the whole stream. A connection that
    /// carries a snapshot does this after the handshake, because snapshots have their own framing. Fails if unread
    /// bytes are buffered.
    pub(crate) fn into_stream(self, writer: WriteHalf<PeerStream>) -> Result<PeerStream, FrameError> {
        if !self.buffer.is_empty() {
            return Err(FrameError::Malformed("something was sent before the hello was answered"));
        }
        Ok(self.stream.unsplit(writer))
    }

    /// The bytes that have been received but not yet returned as frames.
    pub(crate) fn buffered(&self) -> &[u8] {
        &self.buffer
    }

    /// How many bytes have been read from the stream.
    pub(crate) fn read_bytes(&self) -> u64 {
        self.read_bytes
    }

    /// Returns the next frame if it is completely in the buffer. Does not read from the stream.
    pub(crate) fn next_buffered(&mut self) -> Result<Option<Frame>, FrameError> {
        let Some(header) = self.buffer.first_chunk::<HEADER_BYTES>() else { return Ok(None) };
        let mut header = &header[..];
        let (length, sum, tag) = (header.get_u32_le() as usize, header.get_u32_le(), header.get_u8());
        if length > self.payload_bytes_max {
            return Err(FrameError::TooLong { bytes: length as u64, limit: self.payload_bytes_max });
        }
        if self.buffer.len() < HEADER_BYTES + length {
            // Reserved at once, so that a long frame is not moved repeatedly while it arrives.
            self.buffer.reserve(HEADER_BYTES + length - self.buffer.len());
            return Ok(None);
        }
        self.buffer.advance(HEADER_BYTES);
        let payload = self.buffer.split_to(length).freeze();
        if checksum(tag, std::slice::from_ref(&payload)) != sum {
            return Err(FrameError::Checksum);
        }
        Ok(Some(Frame { tag, payload }))
    }

    /// Waits for more bytes. Returns false if the stream ends between two frames. Cancel safe.
    pub(crate) async fn fill(&mut self) -> Result<bool, FrameError> {
        if self.buffer.capacity() - self.buffer.len() < READ_BYTES / 4 {
            self.buffer.reserve(READ_BYTES);
        }
        let count = self.stream.read_buf(&mut self.buffer).await?;
        self.read_bytes += count as u64;
        if count == 0 && !self.buffer.is_empty() { Err(FrameError::Cut) } else { Ok(count > 0) }
    }
}

/// The send queue of a connection. The connection's task writes all queued frames at once. Senders bound the queue with
/// [`wait_for_space`](Self::wait_for_space).
#[derive(Default)]
pub(crate) struct Outbox {
    queue: Mutex<SendQueue>,
    pushed: Notify,
    written: Notify,
}

#[derive(Default)]
struct SendQueue {
    frames: Vec<u8>,
    /// Bytes that were taken from `frames` and are being written.
    being_written: usize,
    /// All bytes that were ever queued.
    pushed_bytes: u64,
    closed: bool,
}

impl Outbox {
    /// Queues a frame whose payload is the concatenation of `parts`. Returns false if the connection has ended.
    pub(crate) fn push(&self, tag: u8, parts: &[Bytes]) -> bool {
        let mut queue = self.queue.lock();
        if queue.closed {
            return false;
        }
        let before = queue.frames.len();
        put_header(&mut queue.frames, tag, parts);
        parts.iter().for_each(|part| queue.frames.put_slice(part));
        queue.pushed_bytes += (queue.frames.len() - before) as u64;
        drop(queue);
        self.pushed.notify_one();
        true
    }

    /// The offset in the stream at which the last queued frame ends; 0 once the connection has ended.
    pub(crate) fn pushed_bytes(&self) -> u64 {
        self.queue.lock().pushed_bytes
    }

    /// Waits until fewer than `limit` bytes are queued, or the connection has ended.
    pub(crate) async fn wait_for_space(&self, limit: usize) {
        loop {
            let written = self.written.notified();
            {
                let queue = self.queue.lock();
                if queue.closed || queue.frames.len() + queue.being_written < limit {
                    return;
                }
            }
            written.await;
        }
    }

    /// Drops the queue and refuses later frames.
    pub(crate) fn close(&self) {
        *self.queue.lock() = SendQueue { closed: true, ..SendQueue::default() };
        self.pushed.notify_one();
        self.written.notify_waiters();
    }

    /// Writes queued frames to `stream` until the outbox is closed or the connection breaks. Calls `note` with the
    /// number of bytes after each write.
    pub(crate) async fn write_to(
        &self,
        mut stream: impl AsyncWrite + Unpin,
        mut note: impl FnMut(usize),
    ) -> Result<(), FrameError> {
        let mut buffer = Vec::new();
        while self.take(&mut buffer).await {
            let mut frames = &buffer[..];
            while frames.has_remaining() {
                match stream.write_buf(&mut frames).await? {
                    0 => return Err(FrameError::Io(io::ErrorKind::WriteZero.into())),
                    written => note(written),
                }
            }
            stream.flush().await?;
            buffer.clear();
            buffer.shrink_to(READ_BYTES);
            self.queue.lock().being_written = 0;
            self.written.notify_waiters();
        }
        // Tells the other member that the connection is closed, after everything that was written.
        runtime::timeout(CLOSE_TIMEOUT, stream.shutdown()).await;
        Ok(())
    }

    /// Waits for frames and exchanges them for the buffer `empty`, so that two buffers take turns. False when closed.
    async fn take(&self, empty: &mut Vec<u8>) -> bool {
        loop {
            {
                let mut queue = self.queue.lock();
                if queue.closed {
                    return false;
                }
                if !queue.frames.is_empty() {
                    queue.being_written = queue.frames.len();
                    std::mem::swap(&mut queue.frames, empty);
                    return true;
                }
            }
            self.pushed.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn frames_arrive_whole_and_in_order_for_any_buffer_size() {
        for wire_bytes in [1, 7, 64, 5_000, 1 << 20] {
            let (near, far) = tokio::io::duplex(wire_bytes);
            let outbox = Outbox::default();
            let part = |n: usize| Bytes::from(vec![n as u8; [0, 1, 100, 4_095, 4_096, 20_000][n % 6]]);
            let frames: Vec<[Bytes; 3]> = (0..12).map(|n| [part(n), part(n + 1), part(n + 4)]).collect();
            for (number, frame) in frames.iter().enumerate() {
                assert!(outbox.push(number as u8, frame));
            }
            let (read, _write) = tokio::io::split(Box::new(far) as PeerStream);
            let mut reader = FrameReader::new(read, 1 << 20);
            let check = async {
                for (number, frame) in frames.iter().enumerate() {
                    let read = reader.next().await.unwrap().unwrap();
                    assert_eq!((read.tag, &read.payload[..]), (number as u8, &frame.concat()[..]), "{wire_bytes}");
                }
                outbox.wait_for_space(1).await;
                outbox.close();
            };
            let mut written = 0;
            let (ended, ()) = tokio::join!(outbox.write_to(near, |bytes| written += bytes), check);
            ended.unwrap();
            let sum: usize = frames.iter().map(|frame| HEADER_BYTES + frame.concat().len()).sum();
            assert_eq!(written, sum);
            assert!(!outbox.push(1, &[]), "closed");
        }
    }

    #[tokio::test]
    async fn damaged_and_truncated_frames_are_errors() {
        let whole = encode(9, b"payload");
        let mut flipped = whole.to_vec();
        *flipped.last_mut().unwrap() ^= 1;
        let long = [&100u32.to_le_bytes()[..], &[0; 5]].concat();
        type Expected = fn(&Result<Option<Frame>, FrameError>) -> bool;
        let cases: [(&[u8], Expected); 5] = [
            (&whole, |frame| matches!(frame, Ok(Some(_)))),
            (&[], |frame| matches!(frame, Ok(None))),
            (&whole[..whole.len() - 1], |frame| matches!(frame, Err(FrameError::Cut))),
            (&flipped, |frame| matches!(frame, Err(FrameError::Checksum))),
            (&long, |frame| matches!(frame, Err(FrameError::TooLong { bytes: 100, limit: 99 }))),
        ];
        for (bytes, expected) in cases {
            let (mut near, far) = tokio::io::duplex(1 << 10);
            near.write_all(bytes).await.unwrap();
            drop(near);
            let (read, _write) = tokio::io::split(Box::new(far) as PeerStream);
            let frame = FrameReader::new(read, 99).next().await;
            assert!(expected(&frame), "{bytes:?}: {frame:?}");
        }
    }
}
