//! Lists keys without their values, for the pages Keys and Locks. etcd's `keys_only` would hide the size.
//! As in `space`, one call reads a bounded number of keys, and says where the next call begins.

use std::ops::ControlFlow;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use daymark_storage::mvcc::{KeyRange, ReadResult, ReadTxn};

use super::responses::{Head, Heads};

/// A call ends when it has read this many keys, or has listed keys of this many bytes.
const KEYS_MAX: usize = 50_000;
const ANSWER_BYTES_MAX: usize = 256 << 10;
/// What a key adds to the answer beside its name.
const HEAD_BYTES: usize = 120;
/// The rows of the page Keys, and one that shows whether there is a next page.
const PAGE_KEYS: usize = 51;

/// Lists the first keys with `prefix` from the key `from` on.
pub(super) fn page(txn: &ReadTxn, prefix: &Bytes, from: &Bytes) -> ReadResult<Heads> {
    list(txn, prefix, from, PAGE_KEYS, |_, _| true)
}

/// Lists the keys that hold a lock or an election, or wait for it.
pub(super) fn candidates(txn: &ReadTxn, prefix: &Bytes, from: &Bytes) -> ReadResult<Heads> {
    list(txn, prefix, from, KEYS_MAX, is_candidate)
}

/// Whether a key is named after its lease, as `NAME/LEASE` or `NAME/LEASE-NUMBER`. The first form is etcd's, and the
/// second that of our client library.
fn is_candidate(key: &[u8], lease: i64) -> bool {
    let Some(slash) = key.iter().rposition(|byte| *byte == b'/').filter(|_| lease != 0) else { return false };
    let id = format!("{}{:x}", if lease < 0 { "-" } else { "" }, lease.unsigned_abs());
    match key[slash + 1..].strip_prefix(id.as_bytes()) {
        Some([]) => true,
        Some([b'-', number @ ..]) => number.iter().all(u8::is_ascii_digit),
        _ => false,
    }
}

/// Lists the keys that `is_wanted` accepts.
fn list(
    txn: &ReadTxn,
    prefix: &Bytes,
    from: &Bytes,
    keys_max: usize,
    is_wanted: fn(&[u8], i64) -> bool,
) -> ReadResult<Heads> {
    // The caller has the right to read the prefix, and nothing before it.
    let range = KeyRange { start: prefix.max(from).clone(), ..KeyRange::prefix(prefix) };
    let (mut heads, mut keys, mut answer_bytes, mut next) = (Vec::new(), 0, 0, None);
    if !range.is_empty() {
        txn.for_each_head(&range, &mut |key, pair| {
            if keys >= keys_max || answer_bytes >= ANSWER_BYTES_MAX {
                next = Some(BASE64_STANDARD.encode(key));
                return ControlFlow::Break(());
            }
            keys += 1;
            if is_wanted(key, pair.lease) {
                answer_bytes += key.len() + HEAD_BYTES;
                heads.push(Head {
                    key: BASE64_STANDARD.encode(key),
                    create_revision: pair.create_revision.to_string(),
                    mod_revision: pair.mod_revision.to_string(),
                    version: pair.version.to_string(),
                    lease: (pair.lease != 0).then(|| pair.lease.to_string()),
                    value_bytes: pair.value_len,
                });
            }
            ControlFlow::Continue(())
        })?;
    }
    Ok(Heads { heads, next })
}
