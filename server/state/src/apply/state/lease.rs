//! The replicated lease table: the leases with their TTLs, and the keys that are attached to them. The state machine
//! changes the table through [`LeaseTable`] on the apply thread. Other threads use the free functions to read the rows
//! that are committed to the backend (the database). Two more functions import leases from an etcd snapshot file.
//!
//! The table has no deadlines. A task on the leader, the lessor, keeps the deadlines and proposes an expiry command
//! when one has passed. Each new lease gets a serial number, its grant number. The expiry command names this number, so
//! it cannot end a later lease with the same id. A checkpoint stores the remaining time of a lease, as in etcd.
//!
//! ```text
//! family lease:  0 | id u64 BE              -> format u8 = 2 | granted TTL in seconds i64 BE |
//!                                              grant number u64 BE |
//!                                              remaining seconds at the last checkpoint i64 BE
//!                                              (0: the whole TTL; -1: expired, its keys are being deleted)
//!                1 | id u64 BE | user key   -> ()
//!                2                          -> last grant number u64 BE
//! ```
//! The format is frozen, see `docs/formats/tables.md`. A lease id is any number but 0. A row that begins with 1 is an
//! attachment: it attaches one key to a lease.

use std::ops::ControlFlow;

use bytes::Bytes;
use daymark_api::daymark::v1;
use daymark_core::error::Error;
use daymark_storage::Result;
use daymark_storage::backend::Direction::Forward;
use daymark_storage::backend::{Backend, Family, Span};
use daymark_storage::mvcc::import::Import;
use daymark_storage::mvcc::{Keyspace, Writer};
use hashbrown::HashSet;

use super::rows::{Tables, undecodable};
use crate::published::leases::LeaseRecord;

/// The greatest TTL that a client may request, as in etcd.
pub const TTL_SECS_MAX: i64 = 9_000_000_000;

const RECORD: u8 = 0;
const ATTACHMENT: u8 = 1;
const LAST_GRANT: u8 = 2;
/// Format 1 had only the TTL.
const FORMAT: u8 = 2;
const RECORD_BYTES: usize = 25;
/// Stored instead of the remaining seconds after a lease has expired and lost some of its keys.
const EXPIRED: i64 = -1;
/// Length of an attachment's row before the user key.
const ATTACHMENT_BYTES: usize = 9;

/// A key that moves from one lease to another. The state machine collects the moves of a command, and
/// [`LeaseTable::move_keys`] stores them once the command has succeeded.
#[derive(Debug)]
pub struct LeaseMove {
    pub key: Bytes,
    /// The id of the previous lease; 0 if the key had none.
    pub from: i64,
    /// The id of the new lease; 0 if the key has none now, or was deleted.
    pub to: i64,
}

/// The lease table as the apply thread sees it, including changes that are not committed to the backend yet. To save
/// memory, this struct holds only the ids of the leases. TTLs and attachments are rows in the backend.
///
/// Invariants: a key is attached to at most one lease; every attachment belongs to a lease in the table; no two grants
/// have the same number.
#[derive(Default)]
pub struct LeaseTable {
    /// This set must never be iterated, because its order differs between members. The hasher is seeded at random,
    /// because clients choose ids and could make them collide otherwise.
    ids: HashSet<i64>,
    last_grant: u64,
}

impl LeaseTable {
    /// Reads the ids of all leases from `keyspace`.
    pub fn open(keyspace: &Keyspace) -> Result<Self> {
        let mut table = Self::default();
        scan_records(keyspace, &mut |lease| {
            table.ids.insert(lease.id);
        })?;
        let last_grant = |_: &[u8], value: &[u8]| value.try_into().ok().map(u64::from_be_bytes);
        let grants = keyspace.decoded(Family::Lease, [&[LAST_GRANT], &[LAST_GRANT + 1]], last_grant)?;
        table.last_grant = grants.into_iter().next().unwrap_or(0);
        Ok(table)
    }

    /// Whether the lease exists.
    pub fn contains(&self, id: i64) -> bool {
        self.ids.contains(&id)
    }

    /// The number of leases.
    pub fn count(&self) -> usize {
        self.ids.len()
    }

    /// Adds a lease and returns its record. The member that proposed the grant has already chosen an id if the client
    /// gave none. That member has also raised the TTL to the minimum, if necessary. Fails if the id is 0 or in use, or
    /// if the TTL is too large.
    pub fn grant(&mut self, writer: &mut Writer, id: i64, ttl_secs: i64) -> std::result::Result<LeaseRecord, Error> {
        if id == 0 {
            // etcd's lessor returns the same error.
            return Err(Error::LeaseNotFound);
        }
        if ttl_secs > TTL_SECS_MAX {
            return Err(Error::LeaseTtlTooLarge);
        }
        if self.contains(id) {
            return Err(Error::LeaseExists);
        }
        self.last_grant += 1;
        let lease = LeaseRecord { id, ttl_secs, grant: self.last_grant, remaining_secs: 0 };
        writer.table_put(Family::Lease, &[LAST_GRANT], &self.last_grant.to_be_bytes());
        write_record(writer, lease);
        self.ids.insert(id);
        Ok(lease)
    }

    /// Returns the lease `id` if its grant number is `grant`. `None` if the lease does not exist, or if the id now
    /// belongs to a later lease.
    pub fn granted_as(&self, writer: &Writer, id: i64, grant: u64) -> Result<Option<LeaseRecord>> {
        if !self.contains(id) {
            return Ok(None);
        }
        Ok(Some(self.record(writer, id)?).filter(|lease| lease.grant == grant))
    }

    /// Reads the record of a lease, which must exist.
    pub fn record(&self, writer: &Writer, id: i64) -> Result<LeaseRecord> {
        let key = row(RECORD, id);
        let record = writer.table_get(Family::Lease, &key)?.unwrap_or_default();
        decode_record(&key, &record).ok_or_else(|| undecodable(&key))
    }

    /// Overwrites the record of an existing lease with `lease`, to store its remaining time.
    pub fn checkpoint(&mut self, writer: &mut Writer, lease: LeaseRecord) {
        assert!(self.contains(lease.id), "lease {} exists", lease.id);
        write_record(writer, lease);
    }

    /// Removes an existing lease, and returns its keys in order. The caller must delete these keys and detach them with
    /// `move_keys`. If the lease has more than `keys_max` keys, this returns only the first `keys_max`, and the lease
    /// stays in the table, marked as expired.
    pub fn revoke(&mut self, writer: &mut Writer, id: i64, keys_max: usize) -> Result<Vec<Bytes>> {
        assert!(self.contains(id), "lease {id} exists");
        let (mut keys, mut has_more) = (Vec::new(), false);
        self.visit_keys(writer, id, &mut |key| {
            has_more = keys.len() == keys_max;
            if has_more {
                return ControlFlow::Break(());
            }
            keys.push(Bytes::copy_from_slice(key));
            ControlFlow::Continue(())
        })?;
        if has_more {
            let lease = LeaseRecord { remaining_secs: EXPIRED, ..self.record(writer, id)? };
            write_record(writer, lease);
        } else {
            self.ids.remove(&id);
            writer.table_delete(Family::Lease, &row(RECORD, id));
        }
        Ok(keys)
    }

    /// Calls `visit` for each key that is attached to the lease `id`, in key order, until `visit` breaks.
    pub fn visit_keys(&self, writer: &Writer, id: i64, visit: &mut dyn FnMut(&[u8]) -> ControlFlow<()>) -> Result<()> {
        if !self.contains(id) {
            return Ok(());
        }
        let [start, end] = attachments(id);
        writer.table_scan(Family::Lease, &start, &end, &mut |row, _| visit(&row[ATTACHMENT_BYTES..]))
    }

    /// Detaches each key in `moves` from its previous lease and attaches it to its new one. Empties `moves`.
    pub fn move_keys(&mut self, writer: &mut Writer, moves: &mut Vec<LeaseMove>) {
        let mut row = Vec::new();
        for LeaseMove { key, from, to } in moves.drain(..) {
            if from != 0 {
                attachment(from, &key, &mut row);
                writer.table_delete(Family::Lease, &row);
            }
            if to != 0 {
                attachment(to, &key, &mut row);
                writer.table_put(Family::Lease, &row, &[]);
            }
        }
    }
}

/// Calls `visit` for each lease that is committed to the backend.
pub fn scan_records(keyspace: &Keyspace, visit: &mut dyn FnMut(LeaseRecord)) -> Result<()> {
    visit_records(keyspace, &mut |lease| {
        visit(lease);
        ControlFlow::Continue(())
    })
}

/// Calls `visit` for each lease in `tables` until `visit` breaks. The order is that of the ids as unsigned numbers.
pub fn visit_records(tables: &impl Tables, visit: &mut dyn FnMut(LeaseRecord) -> ControlFlow<()>) -> Result<()> {
    tables.visit_decoded(Family::Lease, [&[RECORD], &[RECORD + 1]], decode_record, visit)
}

fn write_record(writer: &mut Writer, lease: LeaseRecord) {
    writer.table_put(Family::Lease, &row(RECORD, lease.id), &encode_record(&lease));
}

fn encode_record(lease: &LeaseRecord) -> [u8; RECORD_BYTES] {
    let mut record = [FORMAT; RECORD_BYTES];
    record[1..9].copy_from_slice(&lease.ttl_secs.to_be_bytes());
    record[9..17].copy_from_slice(&lease.grant.to_be_bytes());
    record[17..].copy_from_slice(&lease.remaining_secs.to_be_bytes());
    record
}

/// Adds a lease to the state that is being imported. Leases must be added in the order of their grant numbers, because
/// each call stores `lease.grant` as the last grant number.
pub fn import(import: &mut Import, lease: LeaseRecord) -> Result<()> {
    import.row(Family::Lease, &row(RECORD, lease.id), &encode_record(&lease))?;
    import.row(Family::Lease, &[LAST_GRANT], &lease.grant.to_be_bytes())
}

/// Attaches a key to an imported lease. The newest version of the key must name that lease.
pub fn import_attachment(import: &mut Import, id: i64, key: &[u8]) -> Result<()> {
    let mut row = Vec::new();
    attachment(id, key, &mut row);
    import.row(Family::Lease, &row, &[])
}

/// For a staged import: attaches and detaches keys as its changes so far have said, and adds `leases`, each with its id,
/// its TTL and its remaining time. `stored` has the earlier parts.
pub fn import_staged(import: &mut Import, stored: &dyn Backend, leases: &[v1::FillLease]) -> Result<()> {
    let mut row = Vec::new();
    for (key, from, to) in import.take_lease_moves() {
        if from != 0 {
            attachment(from, &key, &mut row);
            import.delete_row(Family::Lease, &row);
        }
        if to != 0 {
            import_attachment(import, to, &key)?;
        }
    }
    stored.get(Family::Lease, &[LAST_GRANT], &mut row)?;
    let last_grant = row.try_into().map_or(0, u64::from_be_bytes);
    for (grant, lease) in (last_grant + 1..).zip(leases) {
        let ttl_secs = lease.ttl.clamp(1, TTL_SECS_MAX);
        let remaining_secs = lease.remaining_ttl.clamp(0, ttl_secs);
        self::import(import, LeaseRecord { id: lease.id, ttl_secs, grant, remaining_secs })?;
    }
    Ok(())
}

/// For the last part of a staged import: takes their lease from the keys in `stored` whose lease never came. As in
/// etcd, such a key stays. It must not name the lease, because a new one with that id would not have it attached.
pub fn detach_orphans(import: &mut Import, stored: &dyn Backend) -> Result<()> {
    let mut next = Some(vec![ATTACHMENT]);
    while let Some(start) = next.take() {
        let mut cursor =
            stored.iterate(Family::Lease, Span { start: &start, end: Some(&[ATTACHMENT + 1]) }, Forward)?;
        while let Some((attached, _)) = cursor.item() {
            let (id, key) = attached[1..].split_first_chunk().ok_or_else(|| undecodable(attached))?;
            let id = i64::from_be_bytes(*id);
            if stored.get(Family::Lease, &row(RECORD, id), &mut Vec::new())? {
                let [_, after] = attachments(id);
                next = Some(after);
                break;
            }
            import.detach_lease(key)?;
            import.delete_row(Family::Lease, attached);
            cursor.advance()?;
        }
    }
    Ok(())
}

/// Reads one page of the keys that are attached to the lease `id`, in key order from `first` on. Returns the keys. If
/// more keys follow, also returns the key to pass as `first` for the next page. The keys take at most `bytes_max` bytes
/// of memory, unless a single key is larger.
pub fn attached_keys_from(
    keyspace: &Keyspace,
    id: i64,
    first: &[u8],
    bytes_max: usize,
) -> Result<(Vec<Bytes>, Option<Bytes>)> {
    let (mut keys, mut next, mut bytes) = (Vec::new(), None, 0);
    visit_keys_from(keyspace, id, first, &mut |key| {
        let key = Bytes::copy_from_slice(key);
        bytes += ATTACHMENT_BYTES + key.len() + size_of::<Bytes>();
        if bytes > bytes_max && !keys.is_empty() {
            next = Some(key);
            return ControlFlow::Break(());
        }
        keys.push(key);
        ControlFlow::Continue(())
    })?;
    Ok((keys, next))
}

/// Calls `visit` for each key of the lease `id`, in key order, until `visit` breaks. Sees only what is committed to the
/// backend.
pub fn visit_keys_of(keyspace: &Keyspace, id: i64, visit: &mut dyn FnMut(&[u8]) -> ControlFlow<()>) -> Result<()> {
    visit_keys_from(keyspace, id, &[], visit)
}

fn visit_keys_from(
    keyspace: &Keyspace,
    id: i64,
    first: &[u8],
    visit: &mut dyn FnMut(&[u8]) -> ControlFlow<()>,
) -> Result<()> {
    let [mut start, end] = attachments(id);
    start.extend_from_slice(first);
    keyspace.table_scan(Family::Lease, &start, &end, &mut |row, _| visit(&row[ATTACHMENT_BYTES..]))
}

/// Calls `visit` for each key that is attached to any lease, until `visit` breaks. Sees only what is committed to the
/// backend.
pub fn visit_attached_keys(keyspace: &Keyspace, visit: &mut dyn FnMut(&[u8]) -> ControlFlow<()>) -> Result<()> {
    keyspace.table_scan(Family::Lease, &[ATTACHMENT], &[ATTACHMENT + 1], &mut |row, _| visit(&row[ATTACHMENT_BYTES..]))
}

fn decode_record(key: &[u8], value: &[u8]) -> Option<LeaseRecord> {
    let id = u64::from_be_bytes(key.get(1..)?.try_into().ok()?) as i64;
    let (format, rest) = value.split_first()?;
    let (ttl_secs, rest) = rest.split_first_chunk()?;
    let ttl_secs = i64::from_be_bytes(*ttl_secs);
    if *format == 1 && rest.is_empty() {
        return Some(LeaseRecord { id, ttl_secs, grant: 0, remaining_secs: 0 });
    }
    let (grant, remaining) = rest.split_first_chunk()?;
    let (grant, remaining_secs) = (u64::from_be_bytes(*grant), i64::from_be_bytes(remaining.try_into().ok()?));
    (*format == FORMAT).then_some(LeaseRecord { id, ttl_secs, grant, remaining_secs })
}

fn row(kind: u8, id: i64) -> [u8; 9] {
    let mut row = [kind; 9];
    row[1..].copy_from_slice(&(id as u64).to_be_bytes());
    row
}

fn attachment(id: i64, key: &[u8], out: &mut Vec<u8>) {
    out.clear();
    out.extend_from_slice(&row(ATTACHMENT, id));
    out.extend_from_slice(key);
}

/// The first row of a lease's attachments, and the first row after them.
fn attachments(id: i64) -> [Vec<u8>; 2] {
    let start = row(ATTACHMENT, id).to_vec();
    let end = match (id as u64).checked_add(1) {
        Some(next) => row(ATTACHMENT, next as i64).to_vec(),
        None => vec![ATTACHMENT + 1],
    };
    [start, end]
}

/// Hashes a thousand ids that would all collide in rustc-hash, and returns how many different slots `hasher` gives
/// them. rustc-hash multiplies by a constant; the ids are multiples of its inverse.
/// For the tests of each table that is keyed by lease id, here and in the member.
#[doc(hidden)]
pub fn slots_of_colliding_ids(hasher: &impl std::hash::BuildHasher) -> usize {
    const MULTIPLIER: u64 = 0xf135_7aea_2e62_a9c5;
    // Newton's method: the number itself is its inverse in the lowest three bits, and each round doubles the bits.
    let inverse = (0..5)
        .fold(MULTIPLIER, |inverse, _| inverse.wrapping_mul(2_u64.wrapping_sub(MULTIPLIER.wrapping_mul(inverse))));
    assert_eq!(inverse.wrapping_mul(MULTIPLIER), 1);
    let slot = |number: u64| hasher.hash_one(inverse.wrapping_mul(number) as i64) % (1 << 20);
    (1..=1_000).map(slot).collect::<std::collections::BTreeSet<u64>>().len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_cannot_choose_ids_that_collide() {
        assert!(slots_of_colliding_ids(LeaseTable::default().ids.hasher()) > 950);
    }

    #[test]
    fn records_of_both_formats_are_read() {
        let key = row(RECORD, -5);
        let first = [&[1][..], &7i64.to_be_bytes()].concat();
        let second = [&[2][..], &7i64.to_be_bytes(), &9u64.to_be_bytes(), &3i64.to_be_bytes()].concat();
        let record = |grant, remaining_secs| Some(LeaseRecord { id: -5, ttl_secs: 7, grant, remaining_secs });
        assert_eq!(decode_record(&key, &first), record(0, 0));
        assert_eq!(decode_record(&key, &second), record(9, 3));
        assert_eq!(second.len(), RECORD_BYTES);
        for length in 0..second.len() {
            assert_eq!(decode_record(&key, &second[..length]), None, "{length}");
        }
        assert_eq!(decode_record(&key, &[&[3][..], &second[1..]].concat()), None, "a later format");
    }
}
