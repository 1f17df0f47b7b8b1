//! Tells which commands are *quick*: applying them takes microseconds, and reads nothing but the newest states of a few
//! keys that the command names. [`Applier::step_at_once`](super::Applier::step_at_once) applies them on a thread that
//! must never wait.
//!
//! This decides only which thread applies a command, never its result. So members may decide differently.

use bytes::Bytes;
use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::request_op::Request as Op;
use daymark_core::command::Command;
use smallvec::SmallVec;

/// The most keys that the commands of one quick step name, and the most bytes of these commands. Such a step takes less
/// than a millisecond. A larger one is worth waking another thread, which then works beside the caller.
pub(super) const KEYS_MAX: usize = 96;
pub(super) const BYTES_MAX: usize = 64 << 10;

pub(super) type Keys<'a> = SmallVec<&'a Bytes, 8>;

/// Whether `command` is quick. Adds the keys that it may read or write to `keys`. With `checks_leases`, a put with a
/// lease reads all keys of that lease, to check the caller's rights.
pub(super) fn is_quick<'a>(command: &'a Command, checks_leases: bool, keys: &mut Keys<'a>) -> bool {
    let mut add = |key: Option<&'a Bytes>| key.map(|key| keys.push(key)).is_some();
    match command {
        Command::Put(put) => add(key_of_put(put, checks_leases)),
        Command::DeleteRange(delete) => add(single(&delete.key, &delete.range_end)),
        Command::Txn(txn) => {
            let compared = txn.compare.iter().map(|compare| single(&compare.key, &compare.range_end));
            let used = txn.success.iter().chain(&txn.failure).map(|op| match op.request.as_ref()? {
                Op::RequestPut(put) => key_of_put(put, checks_leases),
                Op::RequestDeleteRange(delete) => single(&delete.key, &delete.range_end),
                Op::RequestRange(range) => single(&range.key, &range.range_end).filter(|_| range.revision == 0),
                Op::RequestTxn(_) => None,
            });
            compared.chain(used).all(add)
        }
        Command::LeaseGrant(_) => true,
        // A stamp.
        Command::LeaseCheckpoint(checkpoint) => checkpoint.ids.is_empty(),
        _ => false,
    }
}

fn key_of_put(put: &pb::PutRequest, checks_leases: bool) -> Option<&Bytes> {
    // A put that keeps its value or lease may fail after its transaction has written. The keys are then read again.
    let may_read_more = put.ignore_value || put.ignore_lease || (checks_leases && put.lease != 0);
    (!may_read_more).then_some(&put.key)
}

fn single<'a>(key: &'a Bytes, range_end: &[u8]) -> Option<&'a Bytes> {
    range_end.is_empty().then_some(key)
}
