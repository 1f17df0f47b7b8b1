//! How the keyspace is encoded in the column families of the backend (RocksDB). The keyspace's writer, its readers and
//! the import of etcd snapshots all use these types and functions.
//!
//! The column family `cur` maps each key to its newest [`Record`]. `log` maps the revision of each change to an
//! [`UndoRecord`], which says what the change replaced. (`log` is not the raft log.) `fwd` maps the revision of a put
//! to that of the next change of the same key. `meta` has a few rows of bookkeeping, such as the [`Position`].
//! From format 3 on, `default` maps the revision of a put to its value if that is large, see [`Value`].
//!
//! The encoding is frozen: any other encoding needs a new format version. See `docs/formats/keyspace.md`.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::event::KeyValue;
use super::revision::Revision;
use crate::codec::{VARINT_BYTES_MAX, put_varint, take_varint, u32_at};
use crate::log_id::LogId;

/// Format version of a new keyspace.
pub const FORMAT_VERSION: u32 = 1;
/// The format version from the first bookmark on. A bookmark is a stored position from which a client can resume a
/// watch. The encoding is that of version 1, but older programs would not keep the bookmarks up to date.
pub const FORMAT_BOOKMARKS: u32 = 2;
/// The format version from which large values are stored separately, see [`Value::Separate`].
pub const FORMAT_LARGE_VALUES: u32 = 3;
/// The format version from which the server bounds what all bookmarks hold together.
pub const FORMAT_BOOKMARK_BOUND: u32 = 3;
/// The format version from which a bookmark can begin in the past, and its proposer chooses its id and its owner.
pub const FORMAT_BOOKMARK_ORIGIN: u32 = 3;
/// The format version from which a store may have tenants.
pub const FORMAT_TENANTS: u32 = 4;
/// The format version from which the directory of tenants has fences, defaults, and the last revision of each name.
pub const FORMAT_FENCES: u32 = 5;
/// The format version of a tenant's own rows.
pub const FORMAT_OF_TENANT: u32 = 3;
/// The newest format version that this program opens.
pub const FORMAT_VERSION_MAX: u32 = 5;
/// A value of this size or more is stored separately, which costs each read of it one more lookup. A smaller one is
/// copied by the next change of its key, is rewritten by merges, and is read by lists that want only keys. Readers accept
/// either place for any size, so this is no part of the format.
pub const SEPARATE_VALUE_BYTES_MIN: usize = 2 << 10;
/// From this size on, 0.3.0 stores a value separately. The stored usage counts those that are inline nevertheless.
pub const LARGE_VALUE_BYTES_MIN: usize = 16 << 10;
/// Key in `meta` of an empty row which says that a search has found no more inline values that should be separate.
pub const SEPARATED_KEY: &[u8] = b"mvcc/own/all-separate";
/// Key in `meta` of the format version: four bytes, little-endian.
pub const FORMAT_KEY: &[u8] = b"mvcc/format";
/// Key in `meta` of the [`Position`].
pub const POSITION_KEY: &[u8] = b"mvcc/position";
/// Key in `meta` of the keyspace's hash, see [`encode_hash`].
pub const HASH_KEY: &[u8] = b"mvcc/hash";
/// Key in `meta` of the key count index, which holds the number of keys in each of many key intervals.
pub const KEY_COUNTS_KEY: &[u8] = b"mvcc/fences";
/// Key in `meta` of the row that says how far the member's own raft log was durable, see [`encode_log_end`].
pub const LOG_END_KEY: &[u8] = b"mvcc/log-end";
/// Key in `meta` of a size: that of the largest record that `cur` has ever had, including the record's key. The size
/// has eight bytes, little-endian.
pub const LARGEST_KEY: &[u8] = b"mvcc/largest";
/// Key in `meta` of the sizes of the live keys and of history at some revision, see the module `usage`.
pub const USAGE_KEY: &[u8] = b"mvcc/own/usage";
/// Key in `meta` of how far the import of a tenant has come. The row exists only until the import is complete.
pub const IMPORT_KEY: &[u8] = b"mvcc/import";
/// Prefix of the rows in `meta` that note the size of history at a revision. The revision follows.
pub const USAGE_NOTE_PREFIX: &[u8] = b"mvcc/own/n";
/// Prefix of the rows in `meta` that name a separate value which a change has replaced. The revision of the change
/// follows.
pub const REPLACED_PREFIX: &[u8] = b"mvcc/own/r";
/// Prefix of the rows in `meta` that lead into the history of a key, see [`shortcut_key`].
const SHORTCUT_PREFIX: &[u8] = b"mvcc/own/s";
/// Prefix of the rows in `meta` about times, see the module `times`.
pub(super) const TIMES_PREFIX: &[u8] = b"mvcc/own/t";
/// Prefix of those that have the time of some revisions. The last of these revisions follows.
pub(super) const SPAN_PREFIX: &[u8] = b"mvcc/own/t/";
/// Prefix of the keys in `meta` that belong to the keyspace.
pub const RESERVED_PREFIX: &[u8] = b"mvcc/";

// First byte of a record in `cur`, and of the previous record in a record of `log`.
const NONE: u8 = 0;
const TOMBSTONE: u8 = 1;
const LIVE: u8 = 2;
const LIVE_SEPARATE: u8 = 3;

// First byte of a record in `log`.
const OP_PUT: u8 = 1;
const OP_DELETE: u8 = 2;

/// The metadata of a live key.
#[derive(Copy, Clone, PartialEq, Eq, Debug)]
pub struct Meta {
    /// Revision of the last change.
    pub modified: Revision,
    /// Revision of the put that created the key, without the sub-revision.
    pub create_revision: i64,
    /// The version of the key: 1 after the put that created it, and one more with each later put.
    pub version: i64,
    /// The id of the key's lease, or 0 for none.
    pub lease: i64,
}

impl Meta {
    /// Combines the metadata with `key` and `value` into the key-value pair that clients see.
    pub fn pair(&self, key: Bytes, value: Bytes) -> KeyValue {
        let Self { modified, create_revision, version, lease } = *self;
        KeyValue { key, create_revision, mod_revision: modified.main, version, lease, value }
    }
}

/// The value in a live [`Record`].
#[derive(Copy, Clone, PartialEq, Eq, Debug)]
pub enum Value<'a> {
    /// The record contains the value.
    Inline(&'a [u8]),
    /// The value is a row of [`Family::Large`](crate::backend::Family::Large), under the revision of its put. So it is
    /// written once, however often the record is copied.
    Separate(&'a Reference),
}

/// What a record has in place of a separate value: the value's length (u32), and the hash that the record would have
/// with the value inline (u128). Both are little-endian. So the hash of a keyspace does not depend on where its values
/// are, and a change need not read the value that it replaces.
pub type Reference = [u8; 20];

/// Encodes a [`Reference`].
pub fn reference(value_len: usize, hash: u128) -> Reference {
    let mut bytes = [0; 20];
    bytes[..4].copy_from_slice(&u32::try_from(value_len).expect("values are far below 4 GiB").to_le_bytes());
    bytes[4..].copy_from_slice(&hash.to_le_bytes());
    bytes
}

impl<'a> Value<'a> {
    /// The length of the value, wherever it is.
    pub fn byte_len(&self) -> usize {
        match self {
            Value::Inline(value) => value.len(),
            Value::Separate(reference) => u32_at(*reference, 0) as usize,
        }
    }

    /// The value if it is in the record, and otherwise an empty slice.
    pub fn inline(&self) -> &'a [u8] {
        match self {
            Value::Inline(value) => value,
            Value::Separate(_) => b"",
        }
    }
}

/// The record of a key at some revision, borrowed from its stored bytes.
#[derive(Copy, Clone, PartialEq, Eq, Debug)]
pub enum Record<'a> {
    /// The key did not exist, or its `Tombstone` record has been dropped. This variant is stored only as the `previous`
    /// of an undo record.
    None,
    /// The key was deleted at this revision.
    Tombstone(Revision),
    /// The key exists, with this metadata and this value.
    Live(Meta, Value<'a>),
}

/// Maximum size in bytes of an encoded [`Record`] without an inline value.
pub const HEAD_BYTES_MAX: usize = 1 + 5 * VARINT_BYTES_MAX + size_of::<Reference>();

impl<'a> Record<'a> {
    /// Returns the value that is in the record itself. It is empty if the key does not exist or its value is separate.
    pub fn inline(&self) -> &'a [u8] {
        match self {
            Record::Live(_, value) => value.inline(),
            Record::Tombstone(_) | Record::None => b"",
        }
    }

    /// The metadata and the value, if the key exists.
    pub fn live(self) -> Option<(Meta, Value<'a>)> {
        match self {
            Record::Live(meta, value) => Some((meta, value)),
            Record::Tombstone(_) | Record::None => None,
        }
    }

    /// Returns the revision of the put or delete that wrote the record; `None` for [`Record::None`].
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

/// One row of `log`: a change, and the record that its key had before. A read at an older revision follows the undo
/// records backwards. The new value is not stored here, but in `cur` or in the undo record of the key's next change.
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
    /// Returns how the change affected the number of keys: 1 if it created a key, -1 if it deleted one, and otherwise
    /// 0.
    pub fn key_count_change(&self) -> i64 {
        let was_live = matches!(self.previous, Record::Live(..));
        match self.op {
            Op::Put(_) if !was_live => 1,
            Op::Delete if was_live => -1,
            Op::Put(_) | Op::Delete => 0,
        }
    }
}

/// The progress of the keyspace: the last applied raft entry, the current revision and the compact revision. They are
/// stored in one row, so that they are read atomically.
#[derive(Copy, Clone, PartialEq, Eq, Debug)]
pub struct Position {
    /// The last raft entry whose changes are in the keyspace; `None` before the first one.
    pub applied: Option<LogId>,
    pub current_revision: i64,
    /// The compact revision; -1 if there was no compaction.
    pub compact_revision: i64,
}

/// Appends `record` to `out`, encoded as a value of `cur`.
pub fn encode_record(record: &Record<'_>, out: &mut Vec<u8>) {
    match record {
        Record::None => out.push(NONE),
        Record::Tombstone(revision) => {
            out.push(TOMBSTONE);
            encode_revision(*revision, out);
        }
        Record::Live(meta, value) => {
            let (kind, rest) = match *value {
                Value::Inline(value) => (LIVE, value),
                Value::Separate(reference) => (LIVE_SEPARATE, &reference[..]),
            };
            out.push(kind);
            encode_revision(meta.modified, out);
            encode_meta(meta, out);
            out.extend_from_slice(rest);
        }
    }
}

/// The reverse of [`encode_record`]; `None` if the bytes are not valid.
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
            Some(Record::Live(decode_meta(modified, &mut rest)?, Value::Inline(rest)))
        }
        LIVE_SEPARATE => {
            let modified = decode_revision(&mut rest)?;
            Some(Record::Live(decode_meta(modified, &mut rest)?, Value::Separate(rest.try_into().ok()?)))
        }
        _ => None,
    }
}

/// Appends `record` to `out`, encoded as a value of `log`. The revision of the change is left out, because it is the
/// key of the row.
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

/// The reverse of [`encode_undo`]. `revision` comes from the key of the row. `None` if the bytes are not valid.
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

/// Only the revision of what [`decode_record`] returns.
pub(super) fn modified_of(record: &[u8]) -> Option<Revision> {
    decode_revision(&mut record.get(1..)?)
}

/// Only the key of what [`decode_undo`] returns.
pub(super) fn key_of_undo(bytes: &[u8]) -> Option<&[u8]> {
    let mut rest = bytes.get(1..)?;
    let key_len = take_varint(&mut rest)? as usize;
    rest.get(..key_len)
}

/// Encodes a revision as a key of `log` or `fwd`, or as a value of `fwd`. The bytes sort in the order of the revisions.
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

/// Whether the encoded `record` is a tombstone at or below `floor`, the oldest revision whose history is kept. Such a
/// tombstone can be dropped: every possible read finds the key deleted with or without it, and watchers get the
/// deletion from `log`.
pub fn is_old_tombstone(record: &[u8], floor: i64) -> bool {
    deleted_at(record).is_some_and(|revision| revision <= floor)
}

/// The main revision of the encoded `record`, if that is a tombstone.
pub fn deleted_at(record: &[u8]) -> Option<i64> {
    match record.first() {
        Some(&TOMBSTONE) => Some(decode_record(record)?.modified()?.main),
        _ => None,
    }
}

/// The hash in the [`Reference`] of the encoded `record`, if its value is separate.
pub fn referenced_hash(record: &[u8]) -> Option<u128> {
    match record.first() {
        Some(&LIVE_SEPARATE) => record.last_chunk().copied().map(u128::from_le_bytes),
        _ => None,
    }
}

/// Whether the row `key` of `meta` is not replicated. Such rows are ignored when members compare their data.
pub fn is_own_key(key: &[u8]) -> bool {
    key.starts_with(b"mvcc/own/") || [KEY_COUNTS_KEY, LOG_END_KEY, LARGEST_KEY].contains(&key)
}

/// The key of a row in `meta` that belongs to a revision: `prefix`, then the [`revision_key`].
pub fn revision_row(prefix: &[u8], revision: Revision) -> Vec<u8> {
    [prefix, &revision_key(revision)].concat()
}

/// The revision at the end of a key that [`revision_row`] or [`shortcut_key`] has made.
pub fn revision_of_row(key: &[u8]) -> Option<Revision> {
    decode_revision_key(key.last_chunk::<12>()?)
}

/// Whether the change `at` gets a shortcut, if it replaces a live record. That is one change in 16. The choice looks
/// random, so that no pattern of writes leaves a key without shortcuts.
pub fn has_shortcut(at: Revision) -> bool {
    const ODD: u64 = 0x9e37_79b9_7f4a_7c15;
    let mixed = (at.main as u64 ^ (at.sub as u64) << 40).wrapping_mul(ODD);
    (mixed ^ mixed >> 32).wrapping_mul(ODD) >> 60 == 0
}

/// The key of a *shortcut*: an empty row of `meta` which says that `key` was changed `at`. The shortcuts of a key are
/// sorted by revision, so a read of the past can skip the newer changes. They are only hints: any of them may be
/// missing, and two keys may have the same hash.
pub fn shortcut_key(key: &[u8], at: Revision) -> Vec<u8> {
    [SHORTCUT_PREFIX, &xxh3_64(key).to_be_bytes(), &revision_key(at)].concat()
}

/// Whether no read needs the row `key` of `meta`: a shortcut to a change at or below `floor`, or the time of revisions
/// below it.
pub fn is_old_own_row(key: &[u8], floor: i64) -> bool {
    let is_up_to = |last| revision_of_row(key).is_some_and(|at| at.main <= last);
    (key.starts_with(SHORTCUT_PREFIX) && is_up_to(floor)) || (key.starts_with(SPAN_PREFIX) && is_up_to(floor - 1))
}

/// Whether a key of `log` or `fwd` is a revision below `floor`, the oldest revision whose history is kept.
pub fn is_below_floor(key: &[u8], floor: i64) -> bool {
    decode_revision_key(key).is_some_and(|revision| revision.main < floor)
}

/// Encodes the row under [`POSITION_KEY`]: a byte that says whether `applied` is set, then term, index, current
/// revision and compact revision, eight bytes each, little-endian.
pub fn encode_position(position: &Position) -> [u8; 33] {
    let mut bytes = [0; 33];
    let applied = position.applied.unwrap_or_default();
    let fields = [applied.term, applied.index, position.current_revision as u64, position.compact_revision as u64];
    bytes[0] = position.applied.is_some().into();
    for (field, place) in fields.iter().zip(bytes[1..].as_chunks_mut().0) {
        *place = field.to_le_bytes();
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

/// Encodes the row under [`LOG_END_KEY`]. A member may apply a committed entry before that entry is durable in the
/// member's own raft log. In that case the member writes this row, so that a restart can tell a log that was merely
/// behind from one that has lost entries. `applied` is the index of the last applied entry, and `log_end` is one past
/// the last durable index of the log. Both are little-endian.
pub fn encode_log_end(applied: u64, log_end: u64) -> [u8; 16] {
    ((u128::from(log_end) << 64) | u128::from(applied)).to_le_bytes()
}

/// The reverse of [`encode_log_end`]: returns `applied` and `log_end`.
pub fn decode_log_end(bytes: &[u8]) -> Option<(u64, u64)> {
    let both = u128::from_le_bytes(bytes.try_into().ok()?);
    Some((both as u64, (both >> 64) as u64))
}

/// First byte of the hash record.
const HASH_FORMAT: u8 = 1;

/// Encodes the row under [`HASH_KEY`]: a format byte, `revision`, and the `sum` of the hashes of all keys at that
/// revision; little-endian.
pub fn encode_hash(revision: i64, sum: u128) -> [u8; 25] {
    let mut bytes = [HASH_FORMAT; 25];
    bytes[1..9].copy_from_slice(&revision.to_le_bytes());
    bytes[9..].copy_from_slice(&sum.to_le_bytes());
    bytes
}

/// The reverse of [`encode_hash`]: returns the revision and the sum.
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
    use daymark_test_support::cases;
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
        #![proptest_config(cases!())]

        #[test]
        fn records_round_trip(meta in meta(), value: Vec<u8>, key: Vec<u8>) {
            let reference = reference(value.len(), 7 << 90);
            let [inline, separate] = [Value::Inline(&value), Value::Separate(&reference)].map(|value| Record::Live(meta, value));
            prop_assert_eq!([inline, separate].map(|record| referenced_hash(&encoded(&record))), [None, Some(7 << 90)]);
            for record in [Record::None, Record::Tombstone(meta.modified), inline, separate] {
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
        assert!(!is_old_tombstone(&encoded(&Record::Live(meta, Value::Inline(b""))), 9));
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

    /// The stored bytes, so that a change by accident is noticed.
    #[test]
    fn frozen_bytes() {
        let modified = Revision { main: 300, sub: 2 };
        let meta = Meta { modified, create_revision: 299, version: 2, lease: -1 };
        let lease = [0xff; 9].into_iter().chain([1]);
        let live: Vec<u8> = [2, 0xac, 2, 2, 1, 2].into_iter().chain(lease).chain(*b"v").collect();
        assert_eq!(encoded(&Record::Live(meta, Value::Inline(b"v"))), live);
        let separate = [&[3], &live[1..live.len() - 1], &[1, 2, 0, 0, 9], &[0; 15]].concat();
        assert_eq!(encoded(&Record::Live(meta, Value::Separate(&reference(513, 9)))), separate);
        assert_eq!(encoded(&Record::Tombstone(modified)), [1, 0xac, 2, 2]);
        let mut undo = Vec::new();
        let previous = Record::Tombstone(Revision::first_of(4));
        encode_undo(&UndoRecord { key: b"k", op: Op::Delete, previous }, &mut undo);
        assert_eq!(undo, [2, 1, b'k', 1, 4, 0]);
    }
}
