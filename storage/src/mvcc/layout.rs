//! The encoding of the column families `cur` (the newest record of each key), `log` (undo records) and `fwd` (links
//! from each change to the next change of its key), and of the keyspace's own rows in `meta`. The encoding is frozen: a
//! change needs a new format version. See `docs/formats/keyspace.md`. Does not know how records are found.

use bytes::Bytes;

use super::event::KeyValue;
use super::revision::Revision;
use crate::codec::{VARINT_BYTES_MAX, put_varint, take_varint};
use crate::log_id::LogId;

/// Format version of a new keyspace.
pub const FORMAT_VERSION: u32 = 1;
/// The newest format version. It differs only in tables that older programs would not keep up to date.
pub const FORMAT_VERSION_MAX: u32 = 2;
/// Key in `meta` of the format version: four bytes, little-endian.
pub const FORMAT_KEY: &[u8] = b"mvcc/format";
/// Key in `meta` of the [`Position`].
pub const POSITION_KEY: &[u8] = b"mvcc/position";
/// Key in `meta` of the keyspace's hash, see [`encode_hash`].
pub const HASH_KEY: &[u8] = b"mvcc/hash";
/// Key in `meta` of the key count index at some revision.
pub const KEY_COUNTS_KEY: &[u8] = b"mvcc/fences";
/// Key in `meta` of the end of the member's own log, see [`encode_log_end`].
pub const LOG_END_KEY: &[u8] = b"mvcc/log-end";
/// Key in `meta` of the size of the largest record of `cur`, with its key: eight bytes, little-endian.
pub const LARGEST_KEY: &[u8] = b"mvcc/largest";
/// Rows of `meta` that differ between members, because they do not belong to the replicated state.
pub const OWN_KEYS: [&[u8]; 3] = [KEY_COUNTS_KEY, LOG_END_KEY, LARGEST_KEY];
/// Prefix of the keys in `meta` that belong to the keyspace.
pub const RESERVED_PREFIX: &[u8] = b"mvcc/";

// First byte of a record in `cur`, and of the previous record in a record of `log`.
const NONE: u8 = 0;
const TOMBSTONE: u8 = 1;
const LIVE: u8 = 2;

// First byte of a record in `log`.
const OP_PUT: u8 = 1;
const OP_DELETE: u8 = 2;

/// The metadata of a live key.
#[derive(Copy, Clone, PartialEq, Eq, Debug)]
pub struct Meta {
    /// Revision of the last change.
    pub modified: Revision,
    /// Main revision of the put that created the key.
    pub create_revision: i64,
    /// Number of changes since the creation.
    pub version: i64,
    /// Lease, or 0.
    pub lease: i64,
}

impl Meta {
    /// The pair, as clients see it.
    pub fn pair(&self, key: Bytes, value: Bytes) -> KeyValue {
        let Self { modified, create_revision, version, lease } = *self;
        KeyValue { key, create_revision, mod_revision: modified.main, version, lease, value }
    }
}

/// The record of a key at some revision, borrowed from its stored bytes.
#[derive(Copy, Clone, PartialEq, Eq, Debug)]
pub enum Record<'a> {
    /// There was no such key, or its tombstone has been dropped. Only as the previous record in an undo record.
    None,
    /// The key was deleted at this revision.
    Tombstone(Revision),
    /// The key exists.
    Live(Meta, &'a [u8]),
}

/// Maximum size of a record before its value.
pub const HEAD_BYTES_MAX: usize = 1 + 5 * VARINT_BYTES_MAX;

impl<'a> Record<'a> {
    /// The value; empty without a live key.
    pub fn value(&self) -> &'a [u8] {
        match self {
            Record::Live(_, value) => value,
            Record::Tombstone(_) | Record::None => b"",
        }
    }

    /// Revision of the change that made the record.
    pub fn modified(&self) -> Option<Revision> {
        match self {
            Record::None => None,
            Record::Tombstone(revision) => Some(*revision),
            Record::Live(meta, _) => Some(meta.modified),
        }
    }
}

/// What a change does to its key.
#[derive(Copy, Clone, PartialEq, Eq, Debug)]
pub enum Op {
    /// A put. The revision in the metadata is that of the change.
    Put(Meta),
    /// A deletion.
    Delete,
}

/// One record of `log`: a change, and the record of its key before.
#[derive(Copy, Clone, PartialEq, Eq, Debug)]
pub struct UndoRecord<'a> {
    /// The changed key.
    pub key: &'a [u8],
    /// The change.
    pub op: Op,
    /// The record that the change replaced.
    pub previous: Record<'a>,
}

impl UndoRecord<'_> {
    /// By how much the change raised the number of keys: 1 for a new key, -1 for a deleted one, else 0.
    pub fn key_count_change(&self) -> i64 {
        let was_live = matches!(self.previous, Record::Live(..));
        match self.op {
            Op::Put(_) if !was_live => 1,
            Op::Delete if was_live => -1,
            Op::Put(_) | Op::Delete => 0,
        }
    }
}

/// How far the keyspace has come: the last applied entry, the current revision and the compact revision. They are
/// stored in one record, so that they are read atomically.
#[derive(Copy, Clone, PartialEq, Eq, Debug)]
pub struct Position {
    /// The last log entry whose changes are in the keyspace.
    pub applied: Option<LogId>,
    pub current_revision: i64,
    pub compact_revision: i64,
}

/// Appends `record` as `cur` holds it.
pub fn encode_record(record: &Record<'_>, out: &mut Vec<u8>) {
    match record {
        Record::None => out.push(NONE),
        Record::Tombstone(revision) => {
            out.push(TOMBSTONE);
            encode_revision(*revision, out);
        }
        Record::Live(meta, value) => {
            out.push(LIVE);
            encode_revision(meta.modified, out);
            encode_meta(meta, out);
            out.extend_from_slice(value);
        }
    }
}

/// Decodes a record; none if the bytes are not valid. The value is everything after the metadata.
pub fn decode_record(bytes: &[u8]) -> Option<Record<'_>> {
    let (kind, mut rest) = bytes.split_first()?;
    match *kind {
        NONE => rest.is_empty().then_some(Record::None),
        TOMBSTONE => {
            let revision = decode_revision(&mut rest)?;
            rest.is_empty().then_some(Record::Tombstone(revision))
        }
        LIVE => {
            let modified = decode_revision(&mut rest)?;
            Some(Record::Live(decode_meta(modified, &mut rest)?, rest))
        }
        _ => None,
    }
}

/// Appends `record` as `log` holds it under `revision`.
pub fn encode_undo(record: &UndoRecord<'_>, out: &mut Vec<u8>) {
    out.push(match record.op {
        Op::Put(_) => OP_PUT,
        Op::Delete => OP_DELETE,
    });
    put_varint(out, record.key.len() as u64);
    out.extend_from_slice(record.key);
    if let Op::Put(meta) = &record.op {
        encode_meta(meta, out);
    }
    encode_record(&record.previous, out);
}

/// Decodes the record that `log` holds under `revision`; none if the bytes are not valid.
pub fn decode_undo(revision: Revision, bytes: &[u8]) -> Option<UndoRecord<'_>> {
    let (op, mut rest) = bytes.split_first()?;
    let key_len = take_varint(&mut rest)? as usize;
    let (key, mut rest) = rest.split_at_checked(key_len)?;
    let op = match *op {
        OP_PUT => Op::Put(decode_meta(revision, &mut rest)?),
        OP_DELETE => Op::Delete,
        _ => return None,
    };
    Some(UndoRecord { key, op, previous: decode_record(rest)? })
}

/// A revision as a key of `log` and `fwd`, and as a value of `fwd`. It sorts like the revision.
pub fn revision_key(revision: Revision) -> [u8; 12] {
    debug_assert!(revision.main >= 0 && (0..u32::MAX as i64).contains(&revision.sub));
    let mut key = [0; 12];
    key[..8].copy_from_slice(&(revision.main as u64).to_be_bytes());
    key[8..].copy_from_slice(&(revision.sub as u32).to_be_bytes());
    key
}

/// The reverse of [`revision_key`].
pub fn decode_revision_key(key: &[u8]) -> Option<Revision> {
    let (main, sub) = key.split_at_checked(8)?;
    let main = u64::from_be_bytes(main.try_into().ok()?);
    let sub = u32::from_be_bytes(sub.try_into().ok()?);
    Some(Revision { main: i64::try_from(main).ok()?, sub: sub.into() })
}

/// Whether a record of `cur` is a tombstone that no read at or above the history floor `floor` needs: such a read finds
/// the key deleted with or without it. The event of the deletion is in `log`.
pub fn is_old_tombstone(record: &[u8], floor: i64) -> bool {
    matches!(record.first(), Some(&TOMBSTONE))
        && matches!(decode_record(record), Some(Record::Tombstone(revision)) if revision.main <= floor)
}

/// Whether a key of `log` or `fwd` is a revision below the history floor `floor`.
pub fn is_below_floor(key: &[u8], floor: i64) -> bool {
    decode_revision_key(key).is_some_and(|revision| revision.main < floor)
}

/// The position record: a flag, then term, index, current and compact revision, eight bytes each, little-endian.
pub fn encode_position(position: &Position) -> [u8; 33] {
    let mut bytes = [0; 33];
    let applied = position.applied.unwrap_or_default();
    let fields = [applied.term, applied.index, position.current_revision as u64, position.compact_revision as u64];
    bytes[0] = position.applied.is_some().into();
    for (field, place) in fields.iter().zip(bytes[1..].chunks_exact_mut(8)) {
        place.copy_from_slice(&field.to_le_bytes());
    }
    bytes
}

/// The reverse of [`encode_position`].
pub fn decode_position(bytes: &[u8]) -> Option<Position> {
    let bytes: &[u8; 33] = bytes.try_into().ok()?;
    let field = |place: usize| u64::from_le_bytes(bytes[1 + 8 * place..][..8].try_into().expect("eight bytes"));
    let applied = match bytes[0] {
        0 => None,
        1 => Some(LogId { term: field(0), index: field(1) }),
        _ => return None,
    };
    Some(Position { applied, current_revision: field(2) as i64, compact_revision: field(3) as i64 })
}

/// Encodes the row that is written when the state has applied entries that are not durable in the member's own log yet:
/// the index of the last applied entry, then one past the last durable index of the log; little-endian.
pub fn encode_log_end(applied: u64, log_end: u64) -> [u8; 16] {
    ((u128::from(log_end) << 64) | u128::from(applied)).to_le_bytes()
}

/// The reverse of [`encode_log_end`].
pub fn decode_log_end(bytes: &[u8]) -> Option<(u64, u64)> {
    let both = u128::from_le_bytes(bytes.try_into().ok()?);
    Some((both as u64, (both >> 64) as u64))
}

/// First byte of the hash record.
const HASH_FORMAT: u8 = 1;

/// The hash record: format, revision, hash; little-endian.
pub fn encode_hash(revision: i64, sum: u128) -> [u8; 25] {
    let mut bytes = [HASH_FORMAT; 25];
    bytes[1..9].copy_from_slice(&revision.to_le_bytes());
    bytes[9..].copy_from_slice(&sum.to_le_bytes());
    bytes
}

/// The reverse of [`encode_hash`].
pub fn decode_hash(bytes: &[u8]) -> Option<(i64, u128)> {
    let bytes: &[u8; 25] = bytes.try_into().ok()?;
    let revision = i64::from_le_bytes(bytes[1..9].try_into().ok()?);
    let sum = u128::from_le_bytes(bytes[9..].try_into().ok()?);
    (bytes[0] == HASH_FORMAT).then_some((revision, sum))
}

fn encode_revision(revision: Revision, out: &mut Vec<u8>) {
    put_varint(out, revision.main as u64);
    put_varint(out, revision.sub as u64);
}

fn decode_revision(rest: &mut &[u8]) -> Option<Revision> {
    let main = i64::try_from(take_varint(rest)?).ok()?;
    let sub = i64::try_from(take_varint(rest)?).ok()?;
    Some(Revision { main, sub })
}

/// Appends the metadata without the revision, which is stored before it or as the key of the row.
/// The create revision is stored as its distance from the revision.
fn encode_meta(meta: &Meta, out: &mut Vec<u8>) {
    debug_assert!(meta.create_revision <= meta.modified.main && meta.version > 0);
    put_varint(out, (meta.modified.main - meta.create_revision) as u64);
    put_varint(out, meta.version as u64);
    put_varint(out, meta.lease as u64);
}

fn decode_meta(modified: Revision, rest: &mut &[u8]) -> Option<Meta> {
    let age = i64::try_from(take_varint(rest)?).ok()?;
    let version = i64::try_from(take_varint(rest)?).ok()?;
    let lease = take_varint(rest)? as i64;
    Some(Meta { modified, create_revision: modified.main.checked_sub(age)?, version, lease })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn meta() -> impl Strategy<Value = Meta> {
        (1..i64::MAX, 0..1000i64, 1..i64::MAX, any::<i64>(), any::<u32>()).prop_map(
            |(main, age, version, lease, sub)| {
                let modified = Revision { main, sub: sub.into() };
                Meta { modified, create_revision: (main - age).max(0), version, lease }
            },
        )
    }

    fn encoded(record: &Record<'_>) -> Vec<u8> {
        let mut bytes = Vec::new();
        encode_record(record, &mut bytes);
        bytes
    }

    proptest! {
        #[test]
        fn records_round_trip(meta in meta(), value: Vec<u8>, key: Vec<u8>) {
            for record in [Record::None, Record::Tombstone(meta.modified), Record::Live(meta, &value)] {
                let bytes = encoded(&record);
                prop_assert_eq!(decode_record(&bytes), Some(record));
                for op in [Op::Put(meta), Op::Delete] {
                    let undo = UndoRecord { key: &key, op, previous: record };
                    let mut bytes = Vec::new();
                    encode_undo(&undo, &mut bytes);
                    prop_assert_eq!(decode_undo(meta.modified, &bytes), Some(undo));
                }
            }
        }

        #[test]
        fn any_bytes_decode_without_panic(bytes: Vec<u8>) {
            let _ = (decode_record(&bytes), decode_undo(Revision::first_of(3), &bytes), decode_position(&bytes));
            let _ = (decode_revision_key(&bytes), is_old_tombstone(&bytes, 5), is_below_floor(&bytes, 5));
        }

        #[test]
        fn revision_keys_sort_as_revisions(a in (0..i64::MAX, 0..u32::MAX), b in (0..i64::MAX, 0..u32::MAX)) {
            let [a, b] = [a, b].map(|(main, sub)| Revision { main, sub: sub.into() });
            prop_assert_eq!(revision_key(a).cmp(&revision_key(b)), a.cmp(&b));
            prop_assert_eq!(decode_revision_key(&revision_key(a)), Some(a));
        }
    }

    #[test]
    fn old_tombstones_and_links() {
        let tombstone = encoded(&Record::Tombstone(Revision { main: 7, sub: 1 }));
        assert!(is_old_tombstone(&tombstone, 7) && !is_old_tombstone(&tombstone, 6));
        let meta = Meta { modified: Revision::first_of(7), create_revision: 7, version: 1, lease: 0 };
        assert!(!is_old_tombstone(&encoded(&Record::Live(meta, b"")), 9));
        let link = revision_key(Revision { main: 7, sub: 3 });
        assert!(is_below_floor(&link, 8) && !is_below_floor(&link, 7));
    }

    #[test]
    fn position_round_trips() {
        for applied in [None, Some(LogId { term: 3, index: u64::MAX })] {
            let position = Position { applied, current_revision: 9, compact_revision: -1 };
            assert_eq!(decode_position(&encode_position(&position)), Some(position));
        }
    }

    #[test]
    fn log_end_round_trips() {
        let bytes = encode_log_end(7, 1 << 40);
        assert_eq!(bytes, [7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0]);
        assert_eq!((decode_log_end(&bytes), decode_log_end(&bytes[1..])), (Some((7, 1 << 40)), None));
    }

    #[test]
    fn hash_round_trips() {
        let bytes = encode_hash(7, 3 << 100);
        assert_eq!(decode_hash(&bytes), Some((7, 3 << 100)));
        assert_eq!(bytes[..10], [1, 7, 0, 0, 0, 0, 0, 0, 0, 0]);
        let mut unknown = bytes;
        unknown[0] = 2;
        assert_eq!((decode_hash(&unknown), decode_hash(&bytes[..24])), (None, None));
    }

    /// The bytes of format version 1, so that a change by accident is noticed.
    #[test]
    fn frozen_bytes() {
        let modified = Revision { main: 300, sub: 2 };
        let meta = Meta { modified, create_revision: 299, version: 2, lease: -1 };
        let lease = [0xff; 9].into_iter().chain([1]);
        let live: Vec<u8> = [2, 0xac, 2, 2, 1, 2].into_iter().chain(lease).chain(*b"v").collect();
        assert_eq!(encoded(&Record::Live(meta, b"v")), live);
        assert_eq!(encoded(&Record::Tombstone(modified)), [1, 0xac, 2, 2]);
        let mut undo = Vec::new();
        let previous = Record::Tombstone(Revision::first_of(4));
        encode_undo(&UndoRecord { key: b"k", op: Op::Delete, previous }, &mut undo);
        assert_eq!(undo, [2, 1, b'k', 1, 4, 0]);
    }
}
