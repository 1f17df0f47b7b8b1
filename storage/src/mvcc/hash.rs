//! Computes the hash of the keyspace at a revision. HashKV returns this hash, and the corruption checks compare it
//! between members. The backend (RocksDB) holds the hash of the newest state, called the kept hash. Every write updates
//! the kept hash, so a query need not read the keys. The hash is not a checksum of the bytes on disk, and it does not
//! resist a client that chooses values to cause a collision.
//!
//! The column family `cur` holds the newest record of each key. That record is live if the key exists, and a tombstone
//! if the key was deleted.
//!
//! ```text
//! hash of a state  = sum of the hashes of its live records, modulo 2^128
//! hash of a record = XXH3-128 of: length of the key (u32, little-endian), key, record with its value inline
//! ```
//! A sum does not depend on the order of its parts, so a change subtracts the hash of the old record and adds that of
//! the new one. The hash at an older revision is computed from the kept hash by undoing the changes after that
//! revision.

use std::collections::HashMap;
use std::ops::ControlFlow;

use rustc_hash::FxBuildHasher;
use xxhash_rust::xxh3::{Xxh3Default, xxh3_64, xxh3_128};

use super::layout::{self, Meta, Op, Record, Value};
use super::range::KeyRange;
use super::revision::Revision;
use super::rewind::{Source, undecodable};
use super::{Keyspace, KeyspaceState, ReadError, ReadResult, warm};
use crate::backend::{Direction, Family, Span};
use crate::error::{Result, StorageError};

/// Maximum number of hashes in [`Unwind::met`], which then takes 3 MiB. Further hashes are computed twice.
const MET_MAX: usize = 1 << 16;

/// Records between two calls of `give_up`.
const GIVE_UP_RECORDS: u64 = 1024;

/// A cancellation check that a long computation calls regularly. The check returns true to cancel the computation.
pub type GiveUp<'a> = dyn Fn() -> bool + 'a;

/// The hash of the keyspace at one revision. `sum` is the same on every member, regardless of what each has compacted.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct KeyspaceHash {
    /// The revision that was hashed.
    pub revision: i64,
    /// The compact revision at the time of the query.
    pub compact_revision: i64,
    /// The sum of the hashes of all live records.
    pub sum: u128,
}

impl KeyspaceHash {
    /// Folds `sum` and `revision` into the 32 bits that a HashKV response has.
    pub fn to_u32(&self) -> u32 {
        let mut bytes = [0; 24];
        bytes[..16].copy_from_slice(&self.sum.to_le_bytes());
        bytes[16..].copy_from_slice(&self.revision.to_le_bytes());
        xxh3_64(&bytes) as u32
    }
}

/// Returns the hash of one live record. `record` is encoded as in `cur`. `scratch` is a reusable buffer, whose content
/// is overwritten.
pub fn of_record(key: &[u8], record: &[u8], scratch: &mut Vec<u8>) -> u128 {
    if let Some(hash) = layout::referenced_hash(record) {
        return hash;
    }
    scratch.clear();
    scratch.extend_from_slice(&(key.len() as u32).to_le_bytes());
    scratch.extend_from_slice(key);
    scratch.extend_from_slice(record);
    xxh3_128(scratch)
}

/// As [`of_record`], for the record with `meta` and `value`. It does not copy the value, which may be large.
pub(super) fn of_pair(key: &[u8], meta: Meta, value: &[u8], scratch: &mut Vec<u8>) -> u128 {
    scratch.clear();
    scratch.extend_from_slice(&(key.len() as u32).to_le_bytes());
    scratch.extend_from_slice(key);
    layout::encode_record(&Record::Live(meta, Value::Inline(b"")), scratch);
    if value.len() < layout::LARGE_VALUE_BYTES_MIN {
        scratch.extend_from_slice(value);
        return xxh3_128(scratch);
    }
    let mut hasher = Xxh3Default::new();
    hasher.update(scratch);
    hasher.update(value);
    hasher.digest128()
}

impl Keyspace {
    /// Returns the hash at `revision`, or at the current revision if `revision` is 0 or less. The result is derived
    /// from the kept hash, so the cost depends only on the number of changes since `revision`. Returns `None` if
    /// `give_up` cancelled the computation.
    pub fn hash(&self, revision: i64, give_up: &GiveUp<'_>) -> ReadResult<Option<KeyspaceHash>> {
        let shared = self.shared();
        let (revision, compact_revision) = hashable(&shared, revision)?;
        // The kept hash is that of the last write, which may be newer than the published revision.
        let (newest, sum) = stored(&shared)?.ok_or_else(|| StorageError::Invariant {
            what: "the hash of the keyspace is missing, although it was there at the start".into(),
        })?;
        let mut unwind = Unwind::new(Source::uncached(&shared), revision, sum);
        if !unwind.run(newest, give_up)? {
            return Ok(None);
        }
        shared.check_floor(revision)?;
        Ok(Some(KeyspaceHash { revision, compact_revision, sum: unwind.sum }))
    }

    /// Returns a CRC-32C of the whole backend, for the Hash request. The CRC omits history and tombstones, because
    /// members drop them at different times. It also omits the bookkeeping rows that are not replicated. All other rows
    /// are read in their newest state, so the results of two members are comparable only while nothing is written.
    /// Returns `None` if `give_up` cancelled the computation. `replicated` gets the key and the value of a row of `meta`,
    /// and returns how much of the value all members share.
    pub fn hash_everything(&self, replicated: fn(&[u8], &[u8]) -> usize, give_up: &GiveUp<'_>) -> Result<Option<u32>> {
        let (mut crc, mut inline) = (0, Vec::new());
        let shared = self.shared();
        for family in [Family::Current, Family::Lease, Family::Meta] {
            crc = crc32c::crc32c_append(crc, family.name().as_bytes());
            let mut cursor = shared.backend.iterate(family, Span::ALL, Direction::Forward)?;
            while let Some((key, value)) = cursor.item() {
                if give_up() {
                    return Ok(None);
                }
                let is_left_out = match family {
                    Family::Current => layout::is_old_tombstone(value, i64::MAX),
                    Family::Meta => layout::is_own_key(key),
                    _ => false,
                };
                if !is_left_out {
                    let value = match family {
                        Family::Current => as_in_format_3(&shared, key, value, &mut inline)?,
                        Family::Meta => &value[..replicated(key, value)],
                        _ => value,
                    };
                    for part in [&(key.len() as u64).to_le_bytes(), key, &(value.len() as u64).to_le_bytes(), value] {
                        crc = crc32c::crc32c_append(crc, part);
                    }
                }
                cursor.advance()?;
            }
        }
        Ok(Some(crc))
    }
}

/// Returns `record` with its value inline unless that is large. Members differ in where they keep smaller ones.
fn as_in_format_3<'a>(shared: &KeyspaceState, key: &[u8], record: &'a [u8], out: &'a mut Vec<u8>) -> Result<&'a [u8]> {
    let Record::Live(meta, value @ Value::Separate(_)) = shared.decode_record(key, record)? else { return Ok(record) };
    let (put, mut read) = (layout::revision_key(meta.modified), Vec::new());
    // A value that is gone was replaced during the scan, and the result means nothing then.
    if value.byte_len() >= layout::LARGE_VALUE_BYTES_MIN || !shared.backend.get(Family::Large, &put, &mut read)? {
        return Ok(record);
    }
    out.clear();
    layout::encode_record(&Record::Live(meta, Value::Inline(&read)), out);
    Ok(out)
}

/// The revision to be hashed, the current one for 0 or less, and the compact revision. An error if it cannot be read.
fn hashable(shared: &KeyspaceState, revision: i64) -> ReadResult<(i64, i64)> {
    let (current, compact_revision) = shared.revisions();
    match if revision <= 0 { current } else { revision } {
        revision if revision > current => Err(ReadError::Future),
        revision if revision < compact_revision => Err(ReadError::Compacted),
        revision => Ok((revision, compact_revision)),
    }
}

/// Computes the same hash as [`Keyspace::hash`], but from the records themselves, so that damaged records change the
/// result. Reads the whole keyspace, and keeps history from being dropped meanwhile. Returns `None` if `give_up`
/// cancelled the computation.
pub fn of_records(keyspace: &Keyspace, revision: i64, give_up: &GiveUp<'_>) -> ReadResult<Option<KeyspaceHash>> {
    let shared = keyspace.shared();
    // Pinned first, so that the revision stays readable.
    let _pin = keyspace.pin();
    let (revision, compact_revision) = hashable(&shared, revision)?;
    let source = Source::uncached(&shared);
    let Some(sum) = of_state(&source, revision, give_up)? else { return Ok(None) };
    shared.check_floor(revision)?;
    Ok(Some(KeyspaceHash { revision, compact_revision, sum }))
}

/// Checks that [`Keyspace::hash`] and [`of_records`] agree at `revision`, or at the current revision if `revision` is 0
/// or less. Returns the hash if they do, and otherwise an error with both values. Reads the whole keyspace.
pub fn verify(keyspace: &Keyspace, revision: i64) -> ReadResult<KeyspaceHash> {
    let kept = keyspace.hash(revision, &|| false)?.expect("nobody gives up");
    let sum = of_records(keyspace, kept.revision, &|| false)?.expect("nobody gives up").sum;
    if sum != kept.sum {
        let what = format!(
            "the records at revision {} hash to {sum:032x}, but the stored hash is {:032x}",
            kept.revision, kept.sum
        );
        return Err(ReadError::Storage(StorageError::Invariant { what }));
    }
    Ok(kept)
}

/// Returns the kept hash. The keyspace calls this while it opens. If the kept hash is missing or does not belong to
/// `current_revision`, this function computes the hash from all records and stores it.
pub(super) fn open(shared: &KeyspaceState, current_revision: i64) -> Result<u128> {
    if let Some((revision, sum)) = stored(shared)?
        && revision == current_revision
    {
        return Ok(sum);
    }
    let source = Source::uncached(shared);
    let sum = of_state(&source, current_revision, &|| false)?.expect("nobody gives up");
    let mut batch = crate::backend::WriteBatch::default();
    batch.put(Family::Meta, layout::HASH_KEY, &layout::encode_hash(current_revision, sum));
    shared.backend.write(&mut batch)?;
    Ok(sum)
}

fn stored(shared: &KeyspaceState) -> Result<Option<(i64, u128)>> {
    let mut bytes = Vec::new();
    if !shared.backend.get(Family::Meta, layout::HASH_KEY, &mut bytes)? {
        return Ok(None);
    }
    let decoded = layout::decode_hash(&bytes);
    decoded.map(Some).ok_or_else(|| undecodable(shared, "record", layout::HASH_KEY))
}

/// Computes the hash of all records at `revision`; none if `give_up` returned true.
fn of_state(source: &Source<'_>, revision: i64, give_up: &GiveUp<'_>) -> ReadResult<Option<u128>> {
    let (mut sum, mut count, mut given_up) = (0_u128, 0_u64, false);
    let (mut rewound, mut separate, mut scratch) = (Vec::new(), Vec::new(), Vec::new());
    let (all, mut ahead) = (KeyRange::all(), warm::Ahead::default());
    source.newest_in(&all, Direction::Forward, revision, &mut |key, newest| {
        if let Some((meta, value)) = source.at_revision(key, newest, revision, &mut rewound)? {
            if let Value::Separate(_) = value {
                ahead.reach(source, &all, key);
            }
            let value = source.value(&meta, value, revision, &mut separate)?;
            sum = sum.wrapping_add(of_pair(key, meta, value, &mut scratch));
        }
        count += 1;
        given_up = count.is_multiple_of(GIVE_UP_RECORDS) && give_up();
        Ok(if given_up { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    Ok((!given_up).then_some(sum))
}

/// Computes the hash of an older revision from the newest one.
struct Unwind<'a> {
    source: Source<'a>,
    revision: i64,
    sum: u128,
    /// Hashes of replaced records, by the revision of the change that wrote them. That change is
    /// undone later, and its record need not be read again then.
    met: HashMap<Revision, u128, FxBuildHasher>,
    // Buffers.
    record: Vec<u8>,
    scratch: Vec<u8>,
}

impl<'a> Unwind<'a> {
    fn new(source: Source<'a>, revision: i64, sum: u128) -> Self {
        Self { source, revision, sum, met: HashMap::default(), record: Vec::new(), scratch: Vec::new() }
    }

    /// Undoes all changes from `newest` down to the revision; false if `give_up` returned true.
    fn run(&mut self, newest: i64, give_up: &GiveUp<'_>) -> ReadResult<bool> {
        let [start, end] = [self.revision + 1, newest + 1].map(|main| layout::revision_key(Revision::first_of(main)));
        let span = Span { start: &start, end: Some(&end) };
        let mut cursor = self.source.shared.backend.iterate(Family::Undo, span, Direction::Backward)?;
        let mut above = Revision::first_of(newest + 1);
        while let Some((key, bytes)) = cursor.item() {
            if give_up() {
                return Ok(false);
            }
            let at = self.source.shared.decode_revision(key)?;
            self.check_unbroken(at, above)?;
            self.undo(at, bytes)?;
            above = at;
            cursor.advance()?;
        }
        if above != Revision::first_of(self.revision + 1) {
            return Err(self.hole(above));
        }
        Ok(true)
    }

    /// Checks that no change is missing between `at` and `above`.
    fn check_unbroken(&self, at: Revision, above: Revision) -> ReadResult<()> {
        let follows = match above.sub {
            0 => at.main == above.main - 1,
            sub => at == Revision { main: above.main, sub: sub - 1 },
        };
        if follows { Ok(()) } else { Err(self.hole(above)) }
    }

    fn hole(&self, above: Revision) -> ReadError {
        match self.source.shared.check_floor(self.revision) {
            Err(compacted) => compacted,
            Ok(()) => self.source.broken(format!("history has no record before that of revision {above}")),
        }
    }

    fn undo(&mut self, at: Revision, bytes: &[u8]) -> ReadResult<()> {
        let undo = self.source.shared.decode_undo(at, bytes)?;
        if let Op::Put(_) = undo.op {
            let made = match self.met.remove(&at) {
                Some(made) => made,
                None => {
                    let mut bytes = Vec::new();
                    let record = self.source.record_written_by(at, undo.key, self.revision, &mut bytes)?;
                    self.hash(undo.key, &record)
                }
            };
            self.sum = self.sum.wrapping_sub(made);
        }
        if let Record::Live(meta, _) = undo.previous {
            let replaced = self.hash(undo.key, &undo.previous);
            self.sum = self.sum.wrapping_add(replaced);
            if meta.modified.main > self.revision && self.met.len() < MET_MAX {
                self.met.insert(meta.modified, replaced);
            }
        }
        Ok(())
    }

    fn hash(&mut self, key: &[u8], record: &Record<'_>) -> u128 {
        self.record.clear();
        layout::encode_record(record, &mut self.record);
        of_record(key, &self.record, &mut self.scratch)
    }
}
