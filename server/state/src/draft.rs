//! Encodes pairs and events before their values are read. Lists, replies to writes and large revisions all become
//! [`Draft`]s, and so pieces of a long message.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use daymark_api::mvccpb;
use daymark_core::error::Error;
use daymark_core::lists;
use daymark_core::response::{self, PIECE_BYTES, Piece, Reservation};
use daymark_storage::mvcc::{EventOutline, Pin, Unread};
use parking_lot::Mutex;

use crate::query;

/// Protobuf fields with gaps for values. Each value is copied once, from the block that holds it into its gap.
///
/// ```text
/// draft   | key, revisions, length ^ lease | key, revisions, length ^ lease |
/// piece   | key, revisions, length, VALUE, lease | key, revisions, length, VALUE, lease |
/// ```
#[derive(Default)]
pub struct Draft {
    bytes: Vec<u8>,
    gaps: Vec<Gap>,
    /// The sum of the lengths of the gaps.
    missing_bytes: usize,
}

/// The positions are in the draft. The place of `value` is the index of the gap.
struct Gap {
    at: usize,
    key: Range<u32>,
    value: Unread,
}

impl Draft {
    /// The length with all values.
    pub fn byte_len(&self) -> usize {
        self.bytes.len() + self.missing_bytes
    }

    pub fn memory_bytes(&self) -> usize {
        self.bytes.len() + size_of_val(&self.gaps[..])
    }

    /// Appends `pair`, which lacks the value `unread`, as the field `tag`.
    pub fn put_pair(&mut self, tag: u32, pair: &mvccpb::KeyValue, unread: Option<Unread>) {
        let value_len = unread.map_or(pair.value.len(), |value| value.len);
        let [key_end, at] = lists::put_pair(tag, pair, value_len, &mut self.bytes);
        if let Some(value) = unread {
            let key = (key_end - pair.key.len()) as u32..key_end as u32;
            self.missing_bytes += value.len;
            self.gaps.push(Gap { at, key, value: Unread { place: self.gaps.len(), ..value } });
        }
    }

    /// Appends an event of a watch response.
    pub fn put_event(&mut self, outline: EventOutline) {
        query::begin_event(outline.event.kind, pairs_len(&outline, true), &mut self.bytes);
        let EventOutline { event, unread } = outline;
        self.put_pair(2, &query::pair(event.kv), unread[0]);
        if let Some(previous) = event.prev {
            self.put_pair(3, &query::pair(previous), unread[1]);
        }
    }

    /// Returns `range` of the fields with their values. It reads only the values in that range, which may wait for the
    /// disk.
    pub fn complete(&self, pin: &Pin, range: Range<usize>) -> Result<Bytes, Error> {
        let (mut piece, mut filled) = (Buffer::new(range.len()), 0);
        let mut put = |at: usize, bytes: &[u8]| {
            let (from, to) = (at.max(range.start), range.end.min(at + bytes.len()));
            if from < to {
                piece.bytes[from - range.start..to - range.start].copy_from_slice(&bytes[from - at..to - at]);
                filled += to - from;
            }
        };
        let (mut starts, mut copied, mut missing) = (Vec::with_capacity(self.gaps.len()), 0, 0);
        for gap in &self.gaps {
            put(missing + copied, &self.bytes[copied..gap.at]);
            starts.push(missing + gap.at);
            (copied, missing) = (gap.at, missing + gap.value.len);
        }
        put(missing + copied, &self.bytes[copied..]);
        let is_wanted = |it: &Unread| starts[it.place] < range.end && range.start < starts[it.place] + it.len;
        let key_of = |place: usize| &self.bytes[self.gaps[place].key.start as usize..self.gaps[place].key.end as usize];
        let wanted = self.gaps.iter().map(|gap| gap.value).filter(is_wanted);
        pin.read_values(wanted, key_of, &mut |place, value| put(starts[place], value))?;
        // No gap may keep the bytes of another response.
        if filled == range.len() { Ok(Bytes::from_owner(piece)) } else { Err(response::changed(range.len(), filled)) }
    }

    /// Keeps the draft, and its `reservation`, until it is sent.
    pub fn into_piece(mut self, pin: &Arc<Pin>, reservation: Option<Reservation>) -> Piece {
        self.bytes.shrink_to_fit();
        self.gaps.shrink_to_fit();
        match (reservation, pin.clone()) {
            (Some(reservation), _) if self.gaps.is_empty() => Piece::Ready(reservation.attach(self.bytes)),
            (None, _) if self.gaps.is_empty() => Piece::Ready(self.bytes.into()),
            (reservation, pin) => Piece::stored(self.byte_len(), move |range| {
                let _counted = &reservation;
                self.complete(&pin, range)
            }),
        }
    }
}

/// Encodes `pairs` as the repeated field `tag`. Returns a draft for each piece, with its first and its last key.
pub fn of_pairs(
    tag: u32,
    pairs: impl Iterator<Item = (mvccpb::KeyValue, Option<Unread>)>,
) -> impl Iterator<Item = (Draft, [Bytes; 2])> {
    let mut pairs = pairs.peekable();
    let size = |(pair, unread): &(mvccpb::KeyValue, Option<Unread>)| {
        pair.key.len() + unread.map_or(pair.value.len(), |value| value.len)
    };
    std::iter::from_fn(move || {
        let (mut draft, first, mut last) = (Draft::default(), pairs.peek()?.0.key.clone(), Bytes::new());
        while let Some((pair, unread)) =
            pairs.next_if(|next| draft.byte_len() == 0 || draft.byte_len() + size(next) <= PIECE_BYTES)
        {
            draft.put_pair(tag, &pair, unread);
            last = pair.key;
        }
        Some((draft, [first, last]))
    })
}

/// The memory of a piece that has been read. A few are used over and over: they need not be cleared, and are still in the
/// processor's cache. The bytes beyond `len`, and all bytes of a new buffer, are those of an earlier response.
struct Buffer {
    bytes: Vec<u8>,
    len: usize,
}

const SPARE_BUFFERS_MAX: usize = 4;
const SPARE_BUFFER_BYTES: usize = PIECE_BYTES + 256;
static SPARE_BUFFERS: Mutex<Vec<Vec<u8>>> = Mutex::new(Vec::new());

impl Buffer {
    fn new(len: usize) -> Self {
        if !(PIECE_BYTES / 4 * 3..=SPARE_BUFFER_BYTES).contains(&len) {
            return Self { bytes: vec![0; len], len };
        }
        let spare = SPARE_BUFFERS.lock().pop();
        Self { bytes: spare.unwrap_or_else(|| vec![0; SPARE_BUFFER_BYTES]), len }
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        let mut spare = SPARE_BUFFERS.lock();
        if self.bytes.len() == SPARE_BUFFER_BYTES && spare.len() < SPARE_BUFFERS_MAX {
            spare.push(std::mem::take(&mut self.bytes));
        }
    }
}

/// The bytes that an event takes in a watch response.
pub fn event_len(outline: &EventOutline, with_prev: bool) -> usize {
    query::event_len(outline.event.kind, pairs_len(outline, with_prev))
}

fn pairs_len(EventOutline { event, unread }: &EventOutline, with_prev: bool) -> usize {
    let previous = event.prev.as_ref().filter(|_| with_prev).map_or(0, |pair| query::encoded_len(pair, unread[1]));
    query::encoded_len(&event.kv, unread[0]) + previous
}
