//! Computes how much space keys take, for the web console. `measure` treats keys as paths, and adds up the sizes of
//! keys and values for each folder directly below a prefix, like `du`. One call reads a bounded number of keys and says
//! where the next call begins, so the web page can show progress and stop at any time.

use std::ops::ControlFlow;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use daymark_storage::mvcc::{KeyRange, ReadResult, ReadTxn};

use super::responses::{FolderSize, KeySize, Space};

/// A call ends when it reaches one of these three limits: keys read, bytes of keys and values read, and bytes of the
/// answer.
const KEYS_MAX: u64 = 50_000;
const READ_BYTES_MAX: u64 = 64 << 20;
const ANSWER_BYTES_MAX: usize = 256 << 10;
/// What a folder adds to the answer beside its name.
const FOLDER_BYTES: usize = 40;
/// How many of the largest keys are named.
const LARGEST_MAX: usize = 10;

/// Keys whose names have the same beginning.
#[derive(Default)]
struct Folder {
    prefix: Vec<u8>,
    keys: u64,
    bytes: u64,
}

/// Measures the keys that start with `prefix`, beginning at the key `from`.
pub(super) fn measure(txn: &ReadTxn, prefix: &Bytes, from: &Bytes) -> ReadResult<Space> {
    // The caller has the right to read the prefix, and nothing before it.
    let range = KeyRange { start: prefix.max(from).clone(), ..KeyRange::prefix(prefix) };
    let (mut folders, mut largest) = (Vec::<Folder>::new(), Vec::<(u64, Vec<u8>)>::new());
    let (mut all, mut answer_bytes, mut next) = (Folder::default(), 0, None);
    let mut visit = |key: &[u8], value_len: usize| {
        if all.keys >= KEYS_MAX || all.bytes >= READ_BYTES_MAX || answer_bytes >= ANSWER_BYTES_MAX {
            next = Some(BASE64_STANDARD.encode(key));
            return ControlFlow::Break(());
        }
        let bytes = (key.len() + value_len) as u64;
        (all.keys, all.bytes) = (all.keys + 1, all.bytes + bytes);
        if let Some(slash) = key[prefix.len()..].iter().position(|byte| *byte == b'/') {
            let name = &key[..=prefix.len() + slash];
            match folders.last_mut().filter(|folder| folder.prefix == name) {
                Some(folder) => (folder.keys, folder.bytes) = (folder.keys + 1, folder.bytes + bytes),
                None => {
                    answer_bytes += name.len() + FOLDER_BYTES;
                    folders.push(Folder { prefix: name.to_vec(), keys: 1, bytes });
                }
            }
        }
        let rank = largest.partition_point(|(other, _)| *other >= bytes);
        if rank < LARGEST_MAX {
            largest.insert(rank, (bytes, key.to_vec()));
            largest.truncate(LARGEST_MAX);
        }
        ControlFlow::Continue(())
    };
    if !range.is_empty() {
        txn.for_each_head(&range, &mut |key, pair| visit(key, pair.value_len))?;
    }
    let folder =
        |it: &Folder| FolderSize { prefix: BASE64_STANDARD.encode(&it.prefix), keys: it.keys, bytes: it.bytes };
    let key = |(bytes, key): &(u64, Vec<u8>)| KeySize { key: BASE64_STANDARD.encode(key), bytes: *bytes };
    Ok(Space {
        keys: all.keys,
        bytes: all.bytes,
        folders: folders.iter().map(folder).collect(),
        largest: largest.iter().map(key).collect(),
        next,
    })
}
