//! Which keys and which calls belong to which part of a split tenant. Proxies route by these rules, and cells refuse by
//! them, so both must agree. Apply uses them, too: they are part of the format.
//!
//! A part with the prefix `P` has the keys below `P/`, and the key `P` itself. Kubernetes reads that key to learn the
//! revision of a resource.

use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::request_op::Request as Op;

use crate::rpc::{Request, Rpc, Writes};

/// How a range of keys lies to a part.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Overlap {
    Inside,
    Outside,
    Across,
}

/// A key and a range end, as etcd's requests have them.
pub type WireRange<'a> = (&'a [u8], &'a [u8]);

/// Whether the part with this `prefix` has `key`.
pub fn has_key(prefix: &[u8], key: &[u8]) -> bool {
    key.strip_prefix(prefix).is_some_and(|rest| matches!(rest.first(), None | Some(b'/')))
}

/// How a range lies to the part with this `prefix`. An empty range lies where it begins.
pub fn overlap(prefix: &[u8], (key, end): WireRange<'_>) -> Overlap {
    let is_unbounded = end == [0];
    if !is_unbounded && (end <= key || end.strip_suffix(&[0]) == Some(key)) {
        return if has_key(prefix, key) { Overlap::Inside } else { Overlap::Outside };
    }
    // Compares a key with the prefix and one more byte. '0' follows '/'.
    let compare = |key: &[u8], last: u8| key.iter().cmp(prefix.iter().chain([&last]));
    if !is_unbounded && compare(key, b'/').is_ge() && compare(end, b'0').is_le() {
        return Overlap::Inside;
    }
    let has_bare_key = key <= prefix && (is_unbounded || prefix < end);
    let has_others = compare(key, b'0').is_lt() && (is_unbounded || compare(end, b'/').is_gt());
    if has_bare_key || has_others { Overlap::Across } else { Overlap::Outside }
}

/// Calls `visit` with each range that `request` reads or writes.
pub fn visit_ranges<'a>(request: &'a Request, visit: &mut impl FnMut(WireRange<'a>)) {
    match request {
        Request::Put(put) => visit((&put.key, &[])),
        Request::Range(range) => visit((&range.key, &range.range_end)),
        Request::DeleteRange(delete) => visit((&delete.key, &delete.range_end)),
        Request::Txn(txn) => visit_ranges_of_txn(txn, visit),
        _ => {}
    }
}

/// Calls `visit` with the ranges of all compares and operations, also of nested transactions. Decoding bounds the depth.
pub fn visit_ranges_of_txn<'a>(txn: &'a pb::TxnRequest, visit: &mut impl FnMut(WireRange<'a>)) {
    txn.compare.iter().for_each(|compare| visit((&compare.key, &compare.range_end)));
    for op in txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref()) {
        match op {
            Op::RequestPut(put) => visit((&put.key, &[])),
            Op::RequestRange(range) => visit((&range.key, &range.range_end)),
            Op::RequestDeleteRange(delete) => visit((&delete.key, &delete.range_end)),
            Op::RequestTxn(nested) => visit_ranges_of_txn(nested, visit),
        }
    }
}

/// Whether a method is right only if one store has all keys of the tenant. A split tenant refuses it, except that a
/// proxy joins the snapshots of all parts.
pub fn needs_whole_tenant(rpc: Rpc) -> bool {
    match rpc {
        // A client with a password has to learn that authentication is off.
        Rpc::Authenticate => false,
        Rpc::LeaseRevoke | Rpc::LeaseKeepAlive | Rpc::Snapshot | Rpc::Times | Rpc::Leader | Rpc::Observe => true,
        Rpc::BookmarkCreate | Rpc::BookmarkAdvance | Rpc::BookmarkRewind => true,
        rpc => matches!(rpc.writes(), Writes::Users | Writes::Indirectly),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All keys of up to three of the bytes that matter at the borders of the part `p`.
    fn keys() -> Vec<Vec<u8>> {
        let mut keys = vec![Vec::new()];
        for length in 0..3 {
            let shorter: Vec<_> = keys.iter().filter(|key| key.len() == length).cloned().collect();
            keys.extend(shorter.iter().flat_map(|key| b"\0./0op".map(|byte| [&key[..], &[byte]].concat())));
        }
        keys.split_off(1)
    }

    #[test]
    fn a_range_lies_where_its_keys_are() {
        let keys = keys();
        for (key, end) in keys.iter().flat_map(|key| keys.iter().map(move |end| (key, end))) {
            let in_range = || keys.iter().filter(|other| *other >= key && (end[..] == [0] || *other < end));
            let inside = in_range().filter(|key| has_key(b"p", key)).count();
            let wanted = match (inside, in_range().count() - inside) {
                (0, 0) if has_key(b"p", key) => Overlap::Inside,
                (0, _) => Overlap::Outside,
                (_, 0) if end[..] != [0] => Overlap::Inside,
                _ => Overlap::Across,
            };
            assert_eq!(overlap(b"p", (key, end)), wanted, "{} to {}", key.escape_ascii(), end.escape_ascii());
        }
    }

    #[test]
    fn a_part_has_the_key_without_the_slash() {
        let lies = |key: &str, end: &str| overlap(b"/registry/pods", (key.as_bytes(), end.as_bytes()));
        assert_eq!(lies("/registry/pods", ""), Overlap::Inside);
        assert_eq!(lies("/registry/pods/", "/registry/pods0"), Overlap::Inside);
        assert_eq!(lies("/registry/podsx", ""), Overlap::Outside);
        assert_eq!(lies("/registry/pods", "/registry/podt"), Overlap::Across);
    }
}
