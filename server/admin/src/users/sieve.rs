//! Reads the users and roles out of a snapshot while it is downloaded, without storing it. etcd reveals the hashes of
//! passwords in no other way.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use daymark_state::apply::state::auth::StoredAuth;
use daymark_storage::StorageError;
use daymark_storage::disk::DiskFile;

use crate::Result;
use crate::snapshot::{Checksum, EtcdFile};

/// The smallest page of bbolt. The first one has the size of all.
const PAGE_BYTES_MIN: usize = 512;
const PAGE_BYTES_MAX: usize = 64 << 10;
/// Enough for a million users and several million leases.
const KEPT_BYTES_MAX: usize = 512 << 20;
const BRANCH: u16 = 1;
const LEAF: u16 = 2;
const NAME: &str = "the snapshot";

/// A bbolt file without the pages of keys and tenants, which read as zeros.
///
/// A page does not say to which bucket it belongs, and its parent may come later. But the rows of keys and tenants begin
/// with a small big-endian number, and thus with a zero byte, whereas names do not. The reader checks the id in each page
/// that it needs, so a page that was dropped by mistake causes an error.
///
/// ```text
/// page           = id u64, kind u16, count u16, following pages u32, elements
/// leaf element   = flags u32, offset of the key from the element u32, ...
/// branch element = offset of the key from the element u32, ...
/// ```
#[derive(Default)]
pub struct Sieve {
    /// 0 until it is known.
    page_bytes: usize,
    /// The beginning of the page `next_id`.
    unfinished: Vec<u8>,
    next_id: u64,
    /// The pages below this id continue one that is kept.
    kept_until: u64,
    kept: BTreeMap<u64, Vec<u8>>,
}

impl Sieve {
    /// Takes the next piece of the file.
    pub fn add(&mut self, piece: &[u8]) -> io::Result<()> {
        self.unfinished.extend_from_slice(piece);
        if self.unfinished.len() < PAGE_BYTES_MIN {
            return Ok(());
        }
        if self.page_bytes == 0 {
            self.page_bytes = (u32_at(&self.unfinished, 24) as usize).clamp(PAGE_BYTES_MIN, PAGE_BYTES_MAX);
        }
        for page in self.unfinished.chunks_exact(self.page_bytes) {
            // A free page may have an old header, so no page is skipped because of an earlier one.
            if may_have_names(page, self.next_id) {
                self.kept_until = self.kept_until.max(self.next_id + 1 + u64::from(u32_at(page, 12)));
            }
            // The first two pages locate the others.
            if self.next_id < self.kept_until.max(2) {
                self.kept.insert(self.next_id, page.to_vec());
            }
            self.next_id += 1;
        }
        self.unfinished.drain(..self.unfinished.len() / self.page_bytes * self.page_bytes);
        if self.kept.len() * self.page_bytes > KEPT_BYTES_MAX {
            return Err(io::Error::other(format!("the users, roles and leases exceed {KEPT_BYTES_MAX} bytes")));
        }
        Ok(())
    }

    /// The users and roles of the complete file.
    pub fn auth(self) -> Result<StoredAuth> {
        let file: Arc<dyn DiskFile> = Arc::new(self);
        Ok(EtcdFile::of([file.clone(), file], Path::new(NAME), Checksum::Ignored)?.0.auth()?)
    }
}

fn may_have_names(page: &[u8], id: u64) -> bool {
    let offset = match u16::from_le_bytes([page[8], page[9]]) {
        BRANCH => u32_at(page, 16),
        LEAF => u32_at(page, 20),
        _ => return false,
    };
    let is_empty = page[10..12] == [0, 0];
    page[..8] == id.to_le_bytes() && (is_empty || page.get(16 + offset as usize) != Some(&0))
}

fn u32_at(page: &[u8], at: usize) -> u32 {
    u32::from_le_bytes([page[at], page[at + 1], page[at + 2], page[at + 3]])
}

fn refuse_change() -> Result<(), StorageError> {
    Err(StorageError::io("writing", Path::new(NAME), io::ErrorKind::ReadOnlyFilesystem.into()))
}

impl DiskFile for Sieve {
    fn len(&self) -> Result<u64, StorageError> {
        Ok(self.next_id * self.page_bytes as u64)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize, StorageError> {
        let count = self.len()?.saturating_sub(offset).min(buffer.len() as u64) as usize;
        let mut done = 0;
        while done < count {
            let at = offset + done as u64;
            let start = (at % self.page_bytes as u64) as usize;
            let part = &mut buffer[done..count.min(done + self.page_bytes - start)];
            match self.kept.get(&(at / self.page_bytes as u64)) {
                Some(page) => part.copy_from_slice(&page[start..start + part.len()]),
                None => part.fill(0),
            }
            done += part.len();
        }
        Ok(count)
    }

    fn write_at(&self, _: &[u8], _: u64) -> Result<(), StorageError> {
        refuse_change()
    }

    fn sync_data(&self) -> Result<(), StorageError> {
        refuse_change()
    }

    fn sync_all(&self) -> Result<(), StorageError> {
        refuse_change()
    }

    fn allocate(&self, _: u64) -> Result<(), StorageError> {
        refuse_change()
    }
}

#[cfg(test)]
mod tests {
    use daymark_api::authpb::User;
    use daymark_storage::bbolt::BboltWriter;
    use prost::Message;

    use super::*;

    #[test]
    fn users_of_many_pages_are_kept_and_keys_are_not() {
        let user = |number: usize| {
            let name = format!("user{number:04}").into_bytes();
            let password = vec![0; if number == 7 { 20_000 } else { 60 }];
            (name.clone(), User { name: name.into(), password: password.into(), ..User::default() }.encode_to_vec())
        };
        let users: BTreeMap<_, _> = (0..500).map(user).collect();
        let fill = |mut writer: BboltWriter| {
            let mut bucket = writer.bucket(b"authUsers");
            users.iter().for_each(|(name, record)| bucket.put(name, record));
            bucket.finish();
            let mut bucket = writer.bucket(b"key");
            (0..1000_u64).for_each(|revision| bucket.put(&revision.to_be_bytes(), &[2; 5000]));
            bucket.finish();
            writer.finish()
        };
        let (_, bytes) = fill(BboltWriter::new(fill(BboltWriter::draft()).0));
        let mut sieve = Sieve::default();
        bytes.chunks(333).for_each(|piece| sieve.add(piece).expect("it fits"));
        assert!(sieve.kept.len() < 40, "{} pages", sieve.kept.len());
        assert_eq!(sieve.auth().expect("readable").users, users);
    }
}
