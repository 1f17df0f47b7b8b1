//! Questions about API messages that need no keyspace: what a transaction contains, and what a member is called.

use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::request_op::Request as Op;
use smallvec::SmallVec;

/// The member id in the alarm CORRUPT with which `daymark migrate` stops a cluster that has no fence, such as etcd. It
/// spells "migrated", and tells the switch from damage.
pub const SWITCH_MEMBER_ID: u64 = u64::from_be_bytes(*b"migrated");

/// What the `errors` of a `Status` response say of a member that refuses writes for its disk: first those that add
/// data, then nearly all. That field has only texts, so these must not change.
pub const DISK_LOW: &str = "the disk is nearly full: writes that add data are refused";
pub const DISK_FULL: &str = "the disk is full: all writes but compactions are refused";

/// Whether one of the `errors` of a `Status` response is [`DISK_LOW`] or [`DISK_FULL`].
pub fn is_disk_error(error: &str) -> bool {
    error.split_once(' ').is_some_and(|(_member, rest)| rest.starts_with(DISK_LOW) || rest.starts_with(DISK_FULL))
}

/// Iterates over the ranges, puts and deletes in both branches of a transaction and of its nested transactions.
pub fn all_ops(txn: &pb::TxnRequest) -> impl Iterator<Item = &Op> {
    let mut left: SmallVec<std::slice::Iter<'_, pb::RequestOp>, 4> = [txn.success.iter(), txn.failure.iter()].into();
    std::iter::from_fn(move || {
        loop {
            match left.last_mut()?.next().map(|op| &op.request) {
                Some(Some(Op::RequestTxn(nested))) => left.extend([nested.success.iter(), nested.failure.iter()]),
                Some(Some(op)) => return Some(op),
                Some(None) => {}
                None => drop(left.pop()),
            }
        }
    })
}

/// Whether a transaction may put a key.
pub fn contains_put(txn: &pb::TxnRequest) -> bool {
    all_ops(txn).any(|op| matches!(op, Op::RequestPut(_)))
}

/// Whether a transaction may put or delete a key.
pub fn contains_write(txn: &pb::TxnRequest) -> bool {
    all_ops(txn).any(|op| matches!(op, Op::RequestPut(_) | Op::RequestDeleteRange(_)))
}

/// Returns the name of a member. A member that has never started has no name, so the result is then its id in
/// hexadecimal.
pub fn member_name(member: &pb::Member) -> String {
    if member.name.is_empty() { format!("{:x}", member.id) } else { member.name.clone() }
}
