//! Responses that are read from the store while they are sent.
//!
//! gRPC needs the length of a message before its first byte. So a service first walks the keys and the lengths of their
//! values, and returns a [`LongMessage`]: a list of pieces, each with its exact length and a way to read it from a pinned
//! revision. The transport opens a [`Window`](crate::window::Window) on it, which reads ahead of the client.
//!
//! ```text
//!   sent          in the window           only planned
//! |......|......|######|######|######|------|------|------|
//! ```
//!
//! Any part of a piece can be read any number of times. So a window that gives up its memory only forgets what it has
//! read, and a slow client neither fails nor makes others wait.

mod memory;

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use prost::encoding::{WireType, encode_key, encode_varint};

use crate::error::Error;
pub use memory::{Reservation, ResponseMemory};

/// The size of a piece, unless one pair is larger. It stays in a core's cache between its read and its sending.
pub const PIECE_BYTES: usize = 256 << 10;

/// Consecutive bytes of a message. A piece is never empty.
#[derive(Clone)]
pub enum Piece {
    Ready(Bytes),
    Stored { len: usize, read: Arc<dyn Fn(Range<usize>) -> Result<Bytes, Error> + Send + Sync> },
}

impl Piece {
    /// A piece of `len` bytes, which never change. `read` returns a range of them, and keeps no others in memory.
    pub fn stored(len: usize, read: impl Fn(Range<usize>) -> Result<Bytes, Error> + Send + Sync + 'static) -> Self {
        Self::Stored { len, read: Arc::new(read) }
    }

    pub fn byte_len(&self) -> usize {
        match self {
            Self::Ready(bytes) => bytes.len(),
            Self::Stored { len, .. } => *len,
        }
    }

    /// Returns the bytes in `range`. This may wait for the disk.
    pub fn read(&self, range: Range<usize>) -> Result<Bytes, Error> {
        match self {
            Self::Ready(bytes) => Ok(bytes.slice(range)),
            Self::Stored { read, .. } => match read(range.clone())? {
                bytes if bytes.len() == range.len() => Ok(bytes),
                bytes => Err(changed(range.len(), bytes.len())),
            },
        }
    }
}

/// The error for pinned data that has not the length that was planned.
pub fn changed(planned: usize, found: usize) -> Error {
    Error::internal(format!("pinned data has changed from {planned} to {found} bytes"))
}

/// Decides where and on whose account the pieces of a message are read.
pub trait PieceReader: Send + Sync {
    /// Calls [`Piece::read`] without blocking the calling thread. See [`LongMessage::is_quick`].
    fn read(self: Arc<Self>, piece: Piece, range: Range<usize>, is_quick: bool) -> PieceRead;
}

pub type PieceRead = LocalBoxFuture<'static, Result<Bytes, Error>>;

/// An encoded protobuf message, with its fields in the order of their numbers.
#[derive(Clone, Default)]
pub struct LongMessage {
    pub pieces: VecDeque<Piece>,
    /// The sum of the lengths of `pieces`.
    pub(crate) bytes: usize,
    /// Whether reading it takes only a few lookups, so that it need not queue behind long reads.
    pub is_quick: bool,
    /// The memory of its pieces that no [`Reservation`] counts yet.
    pub uncounted_bytes: usize,
    /// Without one, pieces are read on the pool of the thread.
    pub reader: Option<Arc<dyn PieceReader>>,
}

impl LongMessage {
    pub fn byte_len(&self) -> usize {
        self.bytes
    }

    pub fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    pub fn push(&mut self, piece: Piece) {
        if piece.byte_len() > 0 {
            self.bytes += piece.byte_len();
            self.pieces.push_back(piece);
        }
    }

    /// Removes the first piece, unless it is the last.
    pub fn split_first(&mut self) -> Option<Self> {
        let has_more = self.pieces.len() > 1;
        let first = self.pieces.pop_front_if(|_| has_more)?;
        self.bytes -= first.byte_len();
        Some(Self::from_iter([first]))
    }

    pub fn append(&mut self, mut other: Self) {
        self.bytes += other.bytes;
        self.pieces.append(&mut other.pieces);
    }

    /// Puts the encoded `fields` in front.
    pub fn after(mut self, fields: impl Into<Bytes>) -> Self {
        let fields = fields.into();
        if !fields.is_empty() {
            self.bytes += fields.len();
            self.pieces.push_front(Piece::Ready(fields));
        }
        self
    }

    /// Makes it the field `number` of an outer message.
    pub fn into_field(self, number: u32) -> Self {
        let mut head = Vec::new();
        encode_key(number, WireType::LengthDelimited, &mut head);
        encode_varint(self.bytes as u64, &mut head);
        self.after(head)
    }

    /// Reads the whole message on this thread.
    pub fn read_blocking(&self) -> Result<Bytes, Error> {
        let pieces = self.pieces.iter().map(|piece| piece.read(0..piece.byte_len()));
        Ok(pieces.collect::<Result<Vec<_>, _>>()?.concat().into())
    }

    /// Reads the whole message. This is for the member's own calls, which return a few pairs.
    pub async fn read_whole(self) -> Result<Bytes, Error> {
        let mut whole = Vec::with_capacity(self.bytes);
        for piece in &self.pieces {
            whole.extend_from_slice(&self.read(piece, 0..piece.byte_len()).await?);
        }
        Ok(whole.into())
    }

    pub(crate) fn read(&self, piece: &Piece, range: Range<usize>) -> PieceRead {
        match (piece.clone(), &self.reader) {
            (Piece::Ready(bytes), _) => Box::pin(std::future::ready(Ok(bytes.slice(range)))),
            (piece, Some(reader)) => reader.clone().read(piece, range, self.is_quick),
            (piece, None) => Box::pin(async {
                crate::threads::spawn_blocking(move || piece.read(range)).await.map_err(|_| Error::Stopped)?
            }),
        }
    }
}

impl FromIterator<Piece> for LongMessage {
    fn from_iter<T: IntoIterator<Item = Piece>>(pieces: T) -> Self {
        let mut message = Self::default();
        pieces.into_iter().for_each(|piece| message.push(piece));
        message
    }
}

impl std::fmt::Debug for LongMessage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} bytes", self.bytes)
    }
}
