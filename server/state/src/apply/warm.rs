//! Lets the disk read side by side what the next entries need. Apply runs one command after the other, so each read of
//! the disk would otherwise hold up all writes. This decides only when a block is read, never a result.

use bytes::Bytes;
use daymark_api::etcdserverpb::compare::CompareTarget;
use daymark_api::etcdserverpb::request_op::Request as Op;
use daymark_core::command::{self, Command};
use daymark_core::messages::all_ops;
use daymark_raft::{Committed, EntryBody};
use daymark_storage::mvcc::Keyspace;
use daymark_storage::mvcc::warm::{self, Wanted};

/// About so many keys are read at a time. They have to stay in the cache until they are used.
const KEYS: usize = 512;

/// Warms the keys of the first of `entries`, and returns how many entries that were. `is_watched` tells whether the
/// events outside the tenants need the replaced value of a key.
pub(super) fn entries<'a>(
    keyspace: &Keyspace,
    entries: impl Iterator<Item = &'a Committed>,
    is_watched: impl Fn(&[u8]) -> bool,
) -> usize {
    let (mut keys, mut count) = (Vec::new(), 0);
    for entry in entries {
        count += 1;
        if let EntryBody::Commands { bytes, .. } = &entry.body {
            for (_, command) in command::commands(bytes.clone()).map_while(Result::ok) {
                let (tenant, command) = match &command {
                    Command::InTenant(id, command) => (Some(*id), &**command),
                    command => (None, command),
                };
                let is_watched = |key: &[u8]| tenant.is_some() || is_watched(key);
                visit_keys(command, |key, is_read| keys.push((tenant, key.clone(), is_read || is_watched(key))));
            }
        }
        if keys.len() >= KEYS {
            break;
        }
    }
    let wanted = keys.iter().map(|(tenant, key, with_value)| Wanted { tenant: *tenant, key, with_value: *with_value });
    warm::keys(keyspace, &wanted.collect::<Vec<_>>());
    count
}

/// Calls `visit` with the single keys that `command` names, and with whether it probably reads their values.
fn visit_keys(command: &Command, mut visit: impl FnMut(&Bytes, bool)) {
    match command {
        Command::Put(put) => visit(&put.key, put.prev_kv || put.ignore_value),
        Command::DeleteRange(delete) if delete.range_end.is_empty() => visit(&delete.key, delete.prev_kv),
        Command::Txn(txn) => {
            for compare in txn.compare.iter().filter(|compare| compare.range_end.is_empty()) {
                visit(&compare.key, compare.target == CompareTarget::Value as i32);
            }
            // A guarded update reads its key only if it fails, which is rare.
            let is_read =
                |op: &Op| txn.success.iter().any(|of| of.request.as_ref().is_some_and(|of| std::ptr::eq(of, op)));
            for op in all_ops(txn) {
                match op {
                    Op::RequestPut(put) => visit(&put.key, put.prev_kv || put.ignore_value),
                    Op::RequestDeleteRange(delete) if delete.range_end.is_empty() => visit(&delete.key, delete.prev_kv),
                    Op::RequestRange(range) if range.range_end.is_empty() && is_read(op) => visit(&range.key, true),
                    _ => {}
                }
            }
        }
        _ => {}
    }
}
