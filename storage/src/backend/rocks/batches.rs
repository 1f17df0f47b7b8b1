//! Copies a [`WriteBatch`] into one of RocksDB.

use rocksdb::AsColumnFamilyRef;

use super::RocksBackend;
use crate::backend::{ChangeRef, Family, WriteBatch};
use crate::codec::put_varint;

/// A batch begins with a sequence number, which RocksDB fills in, and the number of its changes.
const SEQUENCE_BYTES: usize = 8;
const HEADER_BYTES: usize = SEQUENCE_BYTES + 4;
/// A change has a tag, the id of its family and two lengths.
const CHANGE_BYTES_MAX: usize = 12;
/// `kTypeColumnFamilyDeletion` and `kTypeColumnFamilyValue` of RocksDB's `db/dbformat.h`. They are part of the format of its
/// log files, so they stay.
const DELETE: u8 = 4;
const PUT: u8 = 5;

/// A call of RocksDB for each change costs more than a second copy of so many bytes.
const ENCODED_CHANGE_BYTES_MAX: usize = 1 << 10;
/// The second copy is worth it only while it stays in the cache of a core.
const ENCODED_BYTES_MAX: usize = 256 << 10;
/// The same two limits for a second copy that goes through main memory, as that of a large delete does.
const TINY_CHANGE_BYTES_MAX: usize = 96;
const TINY_BYTES_MAX: usize = 8 << 20;

impl RocksBackend {
    /// With `drains`, `batch` may be freed while it is copied.
    pub(super) fn copy_of(&self, batch: &mut WriteBatch, drains: bool) -> rocksdb::WriteBatch {
        let bytes = HEADER_BYTES + batch.byte_len() + CHANGE_BYTES_MAX * batch.len();
        let fits = |all: usize, each: usize| batch.byte_len() <= all.min(each * batch.len());
        if fits(ENCODED_BYTES_MAX, ENCODED_CHANGE_BYTES_MAX) || fits(TINY_BYTES_MAX, TINY_CHANGE_BYTES_MAX) {
            self.encode(batch, bytes)
        } else {
            self.add_each(batch, bytes, drains)
        }
    }

    fn add_each(&self, batch: &mut WriteBatch, bytes: usize, drains: bool) -> rocksdb::WriteBatch {
        let mut native = rocksdb::WriteBatch::with_capacity_bytes(bytes);
        let add = |(family, key, value): ChangeRef<'_>| match value {
            Some(value) => native.put_cf(self.family(family), key, value),
            None => native.delete_cf(self.family(family), key),
        };
        if drains {
            batch.drain(add)
        } else {
            batch.changes().for_each(add)
        }
        native
    }

    /// Writes the form that the head of RocksDB's `db/write_batch.cc` describes.
    fn encode(&self, batch: &WriteBatch, bytes: usize) -> rocksdb::WriteBatch {
        let (mut out, mut ids) = (Vec::with_capacity(bytes), [None; Family::STORED.len()]);
        out.extend_from_slice(&[0; SEQUENCE_BYTES]);
        out.extend_from_slice(&(batch.len() as u32).to_le_bytes());
        for (family, key, value) in batch.changes() {
            out.push(if value.is_some() { PUT } else { DELETE });
            put_varint(&mut out, *ids[family as usize].get_or_insert_with(|| self.id_of(family)));
            put_bytes(&mut out, key);
            if let Some(value) = value {
                put_bytes(&mut out, value);
            }
        }
        rocksdb::WriteBatch::from_data(&out)
    }

    fn id_of(&self, family: Family) -> u64 {
        // SAFETY: the handle lives as long as the database.
        unsafe { librocksdb_sys::rocksdb_column_family_handle_get_id(self.family(family).inner()) }.into()
    }
}

#[inline]
fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::{Backend, RocksOptions};

    #[test]
    fn our_encoding_is_that_of_rocksdb() {
        let dir = tempfile::tempdir().unwrap();
        let backend = RocksBackend::open(RocksOptions::new(dir.path())).unwrap();
        let mut batch = WriteBatch::default();
        // RocksDB has a shorter form for its default family, and reads both.
        batch.put(Family::Large, b"kept", b"value");
        batch.put(Family::Large, b"gone", b"");
        batch.delete(Family::Large, b"gone");
        batch.put(Family::Tenants, b"creates the family", b"");
        backend.write(&mut batch).unwrap();
        let get = |key: &[u8]| backend.get_at_once(Family::Large, key).unwrap().unwrap();
        assert_eq!([get(b"kept"), get(b"gone")], [Some(b"value".to_vec()), None]);

        for family in Family::STORED.into_iter().filter(|family| *family != Family::Large) {
            for len in [0, 1, 127, 128, 16_383, 16_384] {
                batch.put(family, &vec![1; len], &vec![2; 16_384 - len]);
                batch.delete(family, &vec![3; len]);
            }
        }
        assert!(backend.encode(&batch, 0).data() == backend.add_each(&mut batch, 0, false).data());
    }
}
