//! The network layer counts the parts of a transaction before it is decoded, and the front end afterwards. Both have to
//! refuse the same transactions.

use bytes::Bytes;
use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::request_op::Request as Op;
use daymark_core::error::Error;
use daymark_net::check_txn_size;
use daymark_state::check;
use prost::Message;

const OPS_MAX: usize = 8;

/// A nested transaction. Each level, outermost first, has this many compares, and as many operations in each
/// branch.
fn full(levels: &[usize]) -> pb::TxnRequest {
    // A long key, because the parts of a short message are not counted.
    let key = Bytes::from("k".repeat(40));
    let range = pb::RangeRequest { key: key.clone(), ..Default::default() };
    let innermost = pb::RequestOp { request: Some(Op::RequestRange(range)) };
    let inside = levels.iter().rev().fold(innermost, |inside, ops| {
        let compare = vec![pb::Compare { key: key.clone(), ..Default::default() }; *ops];
        let (success, failure) = (vec![inside.clone(); *ops], vec![inside; *ops]);
        pb::RequestOp { request: Some(Op::RequestTxn(pb::TxnRequest { compare, success, failure })) }
    });
    let Some(Op::RequestTxn(outermost)) = inside.request else { panic!("no levels") };
    outermost
}

#[test]
fn the_limit_is_that_of_the_services() {
    for levels in [&[8][..], &[4, 4], &[5, 3], &[1, 1, 6], &[2, 2, 2], &[1, 1, 1, 1]] {
        let txn = full(levels);
        assert_eq!(check::txn(&txn, OPS_MAX), Ok(()), "{levels:?}");
        assert_eq!(check_txn_size(&txn.encode_to_vec(), OPS_MAX), Ok(()), "{levels:?}");
    }
    for levels in [&[49][..], &[4, 6], &[3, 3, 2]] {
        let txn = full(levels);
        assert_eq!(check::txn(&txn, OPS_MAX), Err(Error::TooManyOps), "{levels:?}");
        assert_eq!(check_txn_size(&txn.encode_to_vec(), OPS_MAX), Err(Error::TooManyOps), "{levels:?}");
    }
}
