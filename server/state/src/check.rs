//! Validates and classifies client requests for the front end. The front end is the layer of the server that
//! handles every request before a service, such as KV or Lease, answers the request.
//!
//! The functions that validate return etcd's error for an invalid request. Their checks run in the same order as in
//! etcd, so a request with several faults gets the same error. The functions that classify return a `bool` that says
//! how a request must be handled, for example whether it is linearizable. All functions depend only on their arguments.

use std::collections::BTreeMap;
use std::ops::Bound;

use daymark_api::daymark::v1;
use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::range_request::{SortOrder, SortTarget};
use daymark_api::etcdserverpb::request_op::Request as Op;
use daymark_core::any_request::AnyRequest;
use daymark_core::error::Error;
use daymark_core::limits;
use daymark_core::request::{Request, StreamRequest};
use daymark_core::rpc::{Barrier, Rpc, Writes};
use daymark_core::values;
use daymark_storage::mvcc::KeyRange;
use hashbrown::HashSet;
use prost::Message;

use crate::published::DiskSpace;
use crate::query::{contains_put, contains_write};

/// Validates the fields of a request. `txn_ops_max` is the value of `--max-txn-ops`.
#[inline]
pub fn any_request(asked: AnyRequest<'_>, txn_ops_max: usize) -> Result<(), Error> {
    match asked {
        AnyRequest::Unary(unary) => request(unary, txn_ops_max),
        AnyRequest::ServerStream(StreamRequest::RangeStream(range)) => range_stream(range),
        _ => Ok(()),
    }
}

/// Validates the fields of a unary request.
pub fn request(request: &Request, txn_ops_max: usize) -> Result<(), Error> {
    match request {
        Request::Range(request) => range(request),
        Request::Put(request) => put(request),
        Request::DeleteRange(request) => delete_range(request),
        Request::MemberAdd(request) => peer_urls(&request.peer_ur_ls),
        Request::ReplicaAdd(add) => peer_urls(&add.peer_urls),
        Request::Txn(request) => txn(request, txn_ops_max),
        Request::BookmarkCreate(request) => bookmark_create(request),
        _ => Ok(()),
    }
}

/// Fails with [`Error::NoSpace`] if the disk is too full for the request. At [`DiskSpace::Low`], writes that add data
/// fail. At [`DiskSpace::Exhausted`], deletes fail, too.
pub fn disk_space(request: &Request, disk_space: DiskSpace) -> Result<(), Error> {
    let refused = match disk_space {
        DiskSpace::Ok => false,
        DiskSpace::Low => adds_data(request),
        DiskSpace::Exhausted => writes(request),
    };
    if refused { Err(Error::NoSpace) } else { Ok(()) }
}

/// Fails if one of the `active` alarms forbids a write: CORRUPT forbids all writes, and NOSPACE those that add data.
/// Applying the write would give the same error, whoever the caller is. So `Access` reports this error, and not the
/// missing permission, when it refuses a write. Call this function only for writes.
pub fn alarms(request: &Request, active: &[pb::AlarmMember]) -> Result<(), Error> {
    let is_active = |alarm: pb::AlarmType| active.iter().any(|member| member.alarm == alarm as i32);
    if is_active(pb::AlarmType::Corrupt) {
        return Err(Error::Corrupt);
    }
    if adds_data(request) && is_active(pb::AlarmType::Nospace) { Err(Error::NoSpace) } else { Ok(()) }
}

/// Whether the request may add data.
fn adds_data(request: &Request) -> bool {
    match request {
        Request::Txn(txn) => contains_put(txn),
        request => request.rpc().writes() == Writes::Data,
    }
}

/// Whether the request may add to history. Deletes free space only after a compaction.
fn writes(request: &Request) -> bool {
    match request {
        Request::Txn(txn) => contains_write(txn),
        request => matches!(request.rpc().writes(), Writes::Data | Writes::History),
    }
}

/// Whether a learner may answer the request. As in etcd, it answers only `Status`, `Snapshot` and serializable `Range`
/// requests. It also answers `MemberStatus`, and describes its API.
pub fn is_for_learners(request: AnyRequest<'_>) -> bool {
    match request {
        AnyRequest::Unary(Request::Status(_) | Request::MemberStatus(_)) => true,
        AnyRequest::ServerStream(StreamRequest::Snapshot(_)) => true,
        AnyRequest::Unary(Request::Range(range)) => range.serializable,
        AnyRequest::Method(rpc) => matches!(rpc, Rpc::ReflectionV1 | Rpc::ReflectionV1Alpha),
        _ => false,
    }
}

/// Checks the key, the sort order and the sort target.
fn range(request: &pb::RangeRequest) -> Result<(), Error> {
    if request.key.is_empty() {
        return Err(Error::EmptyKey);
    }
    if SortOrder::try_from(request.sort_order).is_err() || SortTarget::try_from(request.sort_target).is_err() {
        return Err(Error::InvalidSortOption);
    }
    Ok(())
}

/// Checks the same as for a Range. In addition, a stream has no other order than that of the keys,
/// and no revision filters. As in etcd, another sort target without an order counts as the default.
fn range_stream(request: &pb::RangeRequest) -> Result<(), Error> {
    range(request)?;
    let by_key = request.sort_target == SortTarget::Key as i32;
    let ascends = by_key && request.sort_order == SortOrder::Ascend as i32;
    if request.sort_order != SortOrder::None as i32 && !ascends {
        return Err(Error::StreamSortOrder);
    }
    let bounds =
        [request.min_mod_revision, request.max_mod_revision, request.min_create_revision, request.max_create_revision];
    if bounds.iter().any(|bound| *bound != 0) { Err(Error::StreamRevisionFilters) } else { Ok(()) }
}

/// Checks that there is a key, and that `ignore_value` and `ignore_lease` come without a value or a lease.
fn put(request: &pb::PutRequest) -> Result<(), Error> {
    if request.key.is_empty() {
        return Err(Error::EmptyKey);
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(Error::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(Error::LeaseProvided);
    }
    Ok(())
}

/// Checks the key.
fn delete_range(request: &pb::DeleteRangeRequest) -> Result<(), Error> {
    if request.key.is_empty() { Err(Error::EmptyKey) } else { Ok(()) }
}

/// Checks the name, the range and the maximum lag of a bookmark. Each member keeps name and range in memory.
fn bookmark_create(request: &v1::CreateRequest) -> Result<(), Error> {
    const NAME_BYTES_MAX: usize = 256;
    const KEY_BYTES_MAX: usize = 4096;
    let v1::CreateRequest { name, key, range_end, max_lag, .. } = request;
    if name.is_empty() || name.len() > NAME_BYTES_MAX || name.contains(char::is_control) {
        return Err(Error::BookmarkNameInvalid);
    }
    if key.is_empty() {
        return Err(Error::EmptyKey);
    }
    if key.len().max(range_end.len()) > KEY_BYTES_MAX || KeyRange::from_wire(key, range_end).is_empty() {
        return Err(Error::BookmarkRangeInvalid);
    }
    if request.start_revision.min(request.id) < 0 || request.owner.len() > KEY_BYTES_MAX {
        return Err(Error::BookmarkOriginInvalid);
    }
    let is_negative = max_lag.is_some_and(|lag| lag.revisions.min(lag.bytes).min(lag.seconds) < 0);
    if is_negative { Err(Error::BookmarkLagInvalid) } else { Ok(()) }
}

/// Checks the peer URLs of a new member.
fn peer_urls(urls: &[String]) -> Result<(), Error> {
    let bounded = urls.len() <= limits::PEER_URLS_MAX && urls.iter().all(|url| url.len() <= limits::PEER_URL_BYTES_MAX);
    let valid = bounded && urls.iter().all(|url| values::parse_url(url.trim()).is_ok());
    if urls.is_empty() || !valid { Err(Error::MemberUrlsInvalid) } else { Ok(()) }
}

/// Validates a transaction: the number of operations, the compares and each operation. Then checks that no branch puts
/// a key twice, and that no branch puts and deletes the same key. `ops_max` is the value of `--max-txn-ops`.
pub fn txn(request: &pb::TxnRequest, ops_max: usize) -> Result<(), Error> {
    structure(request, ops_max, &mut limits::txn_parts_max(ops_max))?;
    overlaps(&request.success)?;
    overlaps(&request.failure)?;
    Ok(())
}

/// Fails with [`Error::RequestTooLarge`] if a message that is to be replicated exceeds `bytes_max`. The size is counted
/// as in etcd, which wraps the message in an envelope with a request id.
pub fn size(message: &impl Message, bytes_max: usize) -> Result<(), Error> {
    encoded_size(message.encoded_len(), bytes_max)
}

/// Like [`size`], for a message whose encoded length is `length` bytes.
pub fn encoded_size(length: usize, bytes_max: usize) -> Result<(), Error> {
    /// A header with an id of eight or nine bytes, and the field that holds the message.
    const ENVELOPE_BYTES: usize = 14;
    let encoded = ENVELOPE_BYTES + prost::encoding::encoded_len_varint(length as u64) + length;
    if encoded > bytes_max { Err(Error::RequestTooLarge) } else { Ok(()) }
}

/// Applies [`size`] to a `Put`, `DeleteRange` or `Txn`. All other requests pass.
pub fn request_size(request: &Request, bytes_max: usize) -> Result<(), Error> {
    match request {
        Request::Put(put) => size(put, bytes_max),
        Request::DeleteRange(delete) => size(delete, bytes_max),
        Request::Txn(txn) => size(txn, bytes_max),
        _ => Ok(()),
    }
}

/// Whether the front end must wait for a read barrier (Raft's ReadIndex) before the request is answered. The barrier
/// ensures that the answer reflects every write that was acknowledged before the request arrived. Writes and
/// serializable reads need no barrier.
#[inline]
pub fn needs_read_barrier(request: &Request) -> bool {
    match request {
        Request::Range(range) => !range.serializable,
        Request::Txn(txn) => is_read_only(txn) && !is_serializable(txn),
        Request::TenantList(list) => !list.serializable,
        Request::Times(times) => !times.serializable,
        Request::BookmarkCreate(create) => create.id != 0 || !create.owner.is_empty(),
        Request::LeaseTimeToLive(request) => request.keys,
        // A method that the table leaves to its request, and that is missing above, is on the safe side.
        request => request.rpc().barrier() != Barrier::Never,
    }
}

/// Like [`needs_read_barrier`], for any request.
#[inline]
pub fn any_needs_read_barrier(request: AnyRequest<'_>) -> bool {
    match request {
        AnyRequest::Unary(request) => needs_read_barrier(request),
        AnyRequest::ServerStream(StreamRequest::RangeStream(range)) => !range.serializable,
        request => request.rpc().barrier() != Barrier::Never,
    }
}

/// Whether the request is a `Put`, a `DeleteRange`, or a `Txn` that goes through the Raft log.
pub fn is_write_to_keys(request: &Request) -> bool {
    match request {
        Request::Put(_) | Request::DeleteRange(_) => true,
        Request::Txn(txn) => !is_read_only(txn),
        _ => false,
    }
}

/// Whether the caller's permissions are checked a second time, after the check in the front end. For a membership
/// change, the leader makes the second check. Other requests are checked when they are applied from the Raft log.
pub fn is_authorized_again(request: &Request) -> bool {
    is_write_to_keys(request)
        || matches!(
            request,
            Request::BookmarkCreate(_)
                | Request::MemberAdd(_)
                | Request::MemberRemove(_)
                | Request::MemberUpdate(_)
                | Request::MemberPromote(_)
                | Request::AuthEnable(_)
                | Request::AuthDisable(_)
                | Request::UserAdd(_)
                | Request::UserDelete(_)
                | Request::UserChangePassword(_)
                | Request::UserGrantRole(_)
                | Request::UserRevokeRole(_)
                | Request::RoleAdd(_)
                | Request::RoleDelete(_)
                | Request::RoleGrantPermission(_)
                | Request::RoleRevokePermission(_)
        )
}

/// Whether a transaction can be answered without the Raft log, because all its operations are `Range` requests. A
/// nested transaction counts as a write, whatever it contains.
pub fn is_read_only(request: &pb::TxnRequest) -> bool {
    request.success.iter().chain(&request.failure).all(|op| matches!(op.request, Some(Op::RequestRange(_))))
}

/// Whether a transaction accepts a stale answer: all its operations are serializable `Range` requests, or it has no
/// operations.
pub fn is_serializable(request: &pb::TxnRequest) -> bool {
    let serializable = |op: &pb::RequestOp| matches!(&op.request, Some(Op::RequestRange(range)) if range.serializable);
    request.success.iter().chain(&request.failure).all(serializable)
}

/// Checks the number of operations and the fields of each one. A nested transaction shares the limits of its parent.
fn structure(request: &pb::TxnRequest, ops_max: usize, parts_left: &mut usize) -> Result<(), Error> {
    let (compares, successes, failures) = (request.compare.len(), request.success.len(), request.failure.len());
    let ops = compares.max(successes).max(failures);
    if ops > ops_max {
        return Err(Error::TooManyOps);
    }
    *parts_left = parts_left.checked_sub(compares + successes + failures).ok_or(Error::TooManyOps)?;
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(Error::EmptyKey);
    }
    for op in request.success.iter().chain(&request.failure) {
        match &op.request {
            Some(Op::RequestRange(request)) => range(request)?,
            Some(Op::RequestPut(request)) => put(request)?,
            Some(Op::RequestDeleteRange(request)) => delete_range(request)?,
            Some(Op::RequestTxn(nested)) => structure(nested, ops_max - ops, parts_left)?,
            None => return Err(Error::KeyNotFound),
        }
    }
    Ok(())
}

/// The keys that a branch puts and deletes, including nested transactions.
#[derive(Default)]
struct Touched<'a> {
    puts: HashSet<&'a [u8]>,
    deleted_keys: HashSet<&'a [u8]>,
    /// Half-open, disjoint ranges by their start. As in etcd, an end of one zero byte is taken
    /// literally, so such a delete covers nothing here.
    deleted_ranges: BTreeMap<&'a [u8], &'a [u8]>,
}

/// Checks that a branch puts each key at most once, and does not put and delete the same key. The
/// order of the steps is that of etcd, including what it overlooks: deletes of a later nested
/// transaction do not conflict with puts of an earlier one.
fn overlaps(ops: &[pb::RequestOp]) -> Result<Touched<'_>, Error> {
    let mut touched = Touched::default();
    for op in ops {
        if let Some(Op::RequestDeleteRange(delete)) = &op.request {
            touched.add_delete(&delete.key, &delete.range_end);
        }
    }
    for op in ops {
        let Some(Op::RequestTxn(nested)) = &op.request else { continue };
        let (success, failure) = (overlaps(&nested.success)?, overlaps(&nested.failure)?);
        for key in &success.puts {
            touched.add_put(key)?;
        }
        for key in &failure.puts {
            // Only one of the two branches runs.
            if !success.puts.contains(key) {
                touched.add_put(key)?;
            }
        }
        touched.add_deletes(success);
        touched.add_deletes(failure);
    }
    for op in ops {
        if let Some(Op::RequestPut(put)) = &op.request {
            touched.add_put(&put.key)?;
        }
    }
    Ok(touched)
}

impl<'a> Touched<'a> {
    fn add_put(&mut self, key: &'a [u8]) -> Result<(), Error> {
        if self.deletes(key) || !self.puts.insert(key) {
            return Err(Error::DuplicateKey);
        }
        Ok(())
    }

    fn deletes(&self, key: &[u8]) -> bool {
        let range = self.last_range_from(key);
        self.deleted_keys.contains(key) || range.is_some_and(|(_, end)| key < end)
    }

    fn add_delete(&mut self, key: &'a [u8], range_end: &'a [u8]) {
        if range_end.is_empty() {
            self.deleted_keys.insert(key);
        } else if key < range_end {
            self.add_range(key, range_end);
        }
    }

    /// Adds a range and merges it with those that it touches, so that look-ups stay fast whatever a client sends.
    fn add_range(&mut self, mut start: &'a [u8], mut end: &'a [u8]) {
        while let Some((other_start, other_end)) = self.last_range_from(end) {
            if other_end < start {
                break;
            }
            self.deleted_ranges.remove(other_start);
            start = start.min(other_start);
            end = end.max(other_end);
        }
        self.deleted_ranges.insert(start, end);
    }

    /// The last range that starts at or before `key`.
    fn last_range_from(&self, key: &[u8]) -> Option<(&'a [u8], &'a [u8])> {
        let up_to = (Bound::Unbounded, Bound::Included(key));
        self.deleted_ranges.range::<[u8], _>(up_to).next_back().map(|(start, end)| (*start, *end))
    }

    fn add_deletes(&mut self, other: Touched<'a>) {
        self.deleted_keys.extend(other.deleted_keys);
        for (start, end) in other.deleted_ranges {
            self.add_range(start, end);
        }
    }
}

#[cfg(test)]
mod tests {
    use daymark_test_support::cases;
    use proptest::prelude::*;

    use super::*;

    fn op(request: Op) -> pb::RequestOp {
        pb::RequestOp { request: Some(request) }
    }

    fn put_op(key: &str) -> pb::RequestOp {
        op(Op::RequestPut(pb::PutRequest { key: key.to_owned().into(), ..Default::default() }))
    }

    fn delete_op(key: &str, range_end: &str) -> pb::RequestOp {
        let (key, range_end) = (key.to_owned().into(), range_end.to_owned().into());
        op(Op::RequestDeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv: false }))
    }

    fn nested(success: Vec<pb::RequestOp>, failure: Vec<pb::RequestOp>) -> pb::RequestOp {
        op(Op::RequestTxn(pb::TxnRequest { compare: Vec::new(), success, failure }))
    }

    fn check(success: Vec<pb::RequestOp>) -> Result<(), Error> {
        let forward = pb::TxnRequest { success, ..Default::default() };
        let backward = pb::TxnRequest { failure: forward.success.clone(), ..Default::default() };
        assert_eq!(txn(&forward, 128), txn(&backward, 128), "both branches follow the same rule");
        txn(&forward, 128)
    }

    #[test]
    fn duplicate_keys() {
        let duplicate = Err(Error::DuplicateKey);
        assert_eq!(check(vec![put_op("a"), put_op("b")]), Ok(()));
        assert_eq!(check(vec![put_op("a"), put_op("a")]), duplicate);
        assert_eq!(check(vec![put_op("a"), nested(vec![put_op("a")], vec![])]), duplicate);
        assert_eq!(check(vec![nested(vec![], vec![put_op("a")]), nested(vec![put_op("a")], vec![])]), duplicate);
        assert_eq!(check(vec![nested(vec![put_op("a")], vec![put_op("a")])]), Ok(()), "they exclude each other");
        assert_eq!(check(vec![put_op("a"), delete_op("a", "")]), duplicate);
        assert_eq!(check(vec![delete_op("a", ""), put_op("a")]), duplicate, "in whatever order");
        assert_eq!(check(vec![delete_op("a", "c"), put_op("b")]), duplicate);
        assert_eq!(check(vec![delete_op("a", "c"), put_op("c")]), Ok(()), "the end does not belong to it");
        assert_eq!(check(vec![delete_op("a", "c"), nested(vec![put_op("b")], vec![])]), duplicate);
        assert_eq!(check(vec![nested(vec![delete_op("a", "c")], vec![]), put_op("b")]), duplicate);
        assert_eq!(check(vec![delete_op("a", "c"), delete_op("b", "d"), delete_op("b", "")]), Ok(()));
    }

    /// etcd accepts these requests, so clients may rely on them.
    #[test]
    fn quirks_of_the_duplicate_rule() {
        assert_eq!(check(vec![delete_op("a", "\0"), put_op("b")]), Ok(()), "from-key deletes cover nothing");
        let (puts, deletes) = (|| nested(vec![put_op("b")], vec![]), || nested(vec![delete_op("a", "c")], vec![]));
        assert_eq!(check(vec![puts(), deletes()]), Ok(()), "deletes of a later sibling do not count");
        assert_eq!(check(vec![deletes(), puts()]), Err(Error::DuplicateKey));
    }

    #[test]
    fn structure_is_checked_before_overlaps_and_in_order() {
        let many = |count: usize| (0..count).map(|n| put_op(&n.to_string())).collect::<Vec<_>>();
        assert_eq!(check(many(128)), Ok(()));
        assert_eq!(check(many(129)), Err(Error::TooManyOps));
        let empty_compare = pb::TxnRequest {
            compare: vec![pb::Compare::default()],
            success: vec![pb::RequestOp { request: None }],
            ..Default::default()
        };
        assert_eq!(txn(&empty_compare, 128), Err(Error::EmptyKey));
        assert_eq!(txn(&empty_compare, 0), Err(Error::TooManyOps), "the number comes first");
        assert_eq!(check(vec![pb::RequestOp { request: None }]), Err(Error::KeyNotFound));
        assert_eq!(check(vec![put_op("a"), put_op("a"), put_op("")]), Err(Error::EmptyKey), "before duplicates");
    }

    #[test]
    fn nested_transactions_share_the_budget_of_their_parent() {
        let with_nested = |own: usize, inner: usize| {
            let mut ops: Vec<_> = (1..own).map(|n| put_op(&n.to_string())).collect();
            ops.push(nested((0..inner).map(|n| put_op(&format!("n{n}"))).collect(), vec![]));
            check(ops)
        };
        assert_eq!(with_nested(100, 28), Ok(()));
        assert_eq!(with_nested(100, 29), Err(Error::TooManyOps));
        assert_eq!(with_nested(128, 1), Err(Error::TooManyOps));
    }

    #[test]
    fn few_levels_may_be_full_and_many_may_not() {
        let full = |levels: &[usize]| {
            let range = pb::RangeRequest { key: "k".into(), ..Default::default() };
            let compare = pb::Compare { key: "k".into(), ..Default::default() };
            let innermost = op(Op::RequestRange(range));
            let inside = levels.iter().rev().fold(innermost, |inside, ops| {
                let (success, failure) = (vec![inside.clone(); *ops], vec![inside; *ops]);
                op(Op::RequestTxn(pb::TxnRequest { compare: vec![compare.clone(); *ops], success, failure }))
            });
            let Some(Op::RequestTxn(outermost)) = inside.request else { panic!("no levels") };
            txn(&outermost, 128)
        };
        for levels in [&[128][..], &[64, 64], &[65, 63], &[8, 8, 8]] {
            assert_eq!(full(levels), Ok(()), "{levels:?}");
        }
        assert_eq!(full(&[16, 16, 16]), Err(Error::TooManyOps));
    }

    #[test]
    fn single_operations() {
        let range_with = |sort_order, sort_target, key: &'static str| {
            range(&pb::RangeRequest { key: key.into(), sort_order, sort_target, ..Default::default() })
        };
        assert_eq!(range_with(2, 4, "k"), Ok(()));
        assert_eq!(range_with(3, 0, "k"), Err(Error::InvalidSortOption));
        assert_eq!(range_with(0, 5, "k"), Err(Error::InvalidSortOption));
        assert_eq!(range_with(3, 5, ""), Err(Error::EmptyKey));
        let (value, lease) = ("v".into(), 7);
        let both = pb::PutRequest { value, lease, ignore_value: true, ignore_lease: true, ..Default::default() };
        assert_eq!(put(&both), Err(Error::EmptyKey));
        let both = pb::PutRequest { key: "k".into(), ..both };
        assert_eq!(put(&both), Err(Error::ValueProvided));
        let lease_only = pb::PutRequest { value: Default::default(), ..both.clone() };
        assert_eq!(put(&lease_only), Err(Error::LeaseProvided));
        assert_eq!(put(&pb::PutRequest { lease: 0, ..lease_only }), Ok(()));
    }

    #[test]
    fn a_member_that_cannot_apply_takes_changes_of_members() {
        // The change may be the removal of this member.
        for request in [Request::MemberRemove(Default::default()), Request::MemberAdd(Default::default())] {
            assert!(!needs_read_barrier(&request) && is_authorized_again(&request), "{request:?}");
        }
    }

    /// Which requests are refused at each state of the disk.
    #[test]
    fn what_is_refused_for_want_of_room() {
        let txn = |op: pb::RequestOp| {
            let inner = pb::TxnRequest { failure: vec![op], ..Default::default() };
            let success = vec![pb::RequestOp { request: Some(Op::RequestTxn(inner)) }];
            Request::Txn(pb::TxnRequest { success, ..Default::default() })
        };
        let range_op = op(Op::RequestRange(pb::RangeRequest::default()));
        let (served, refused) = (Ok(()), Err(Error::NoSpace));
        for (request, scarce, spent) in [
            (Request::Put(Default::default()), &refused, &refused),
            (Request::LeaseGrant(Default::default()), &refused, &refused),
            (txn(put_op("k")), &refused, &refused),
            (Request::DeleteRange(Default::default()), &served, &refused),
            (Request::LeaseRevoke(Default::default()), &served, &refused),
            (txn(delete_op("k", "")), &served, &refused),
            (txn(range_op), &served, &served),
            (Request::Range(Default::default()), &served, &served),
            (Request::Compact(Default::default()), &served, &served),
            (Request::Alarm(Default::default()), &served, &served),
        ] {
            assert_eq!(disk_space(&request, DiskSpace::Ok), served, "{request:?}");
            assert_eq!(&disk_space(&request, DiskSpace::Low), scarce, "{request:?}");
            assert_eq!(&disk_space(&request, DiskSpace::Exhausted), spent, "{request:?}");
        }
    }

    #[test]
    fn the_size_limit_counts_the_envelope() {
        let with_value =
            |bytes: usize| pb::PutRequest { key: "k".into(), value: vec![0; bytes].into(), ..Default::default() };
        let limit = 1_572_864;
        assert_eq!(size(&with_value(limit - 64), limit), Ok(()));
        assert_eq!(size(&with_value(limit - 8), limit), Err(Error::RequestTooLarge));
    }

    proptest! {
        #![proptest_config(cases!())]

        /// Compares merged ranges with the list of the original ones.
        #[test]
        fn merged_ranges_cover_what_the_single_ones_cover(
            ranges in prop::collection::vec(("[a-d]{1,2}", "[a-d]{1,2}"), 0..12),
            keys in prop::collection::vec("[a-d]{1,3}", 0..20),
        ) {
            let mut touched = Touched::default();
            for (start, end) in &ranges {
                touched.add_delete(start.as_bytes(), end.as_bytes());
            }
            for key in &keys {
                let covered = ranges.iter().any(|(start, end)| start <= key && key < end);
                prop_assert_eq!(touched.deletes(key.as_bytes()), covered, "{}", key);
            }
        }
    }
}
