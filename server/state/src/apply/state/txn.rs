//! Applies a committed Txn request in three passes. The state machine calls this module. The first pass evaluates the
//! compares, including those of nested transactions, and so selects the branches. The second checks the selected
//! operations, and the third runs them in order. The first two passes see the state before the transaction, so nothing
//! needs to be undone if a check fails. The third pass can still fail, for example if the reply becomes too large; the
//! caller then discards the changes.

use std::vec;

use daymark_core::error::Error;
use daymark_core::response::PIECE_BYTES;
use daymark_core::{limits, lists};
use daymark_storage::mvcc::WriteTxn;

use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::request_op::Request as Op;
use daymark_api::etcdserverpb::response_op::Response;

use super::lease::{LeaseMove, LeaseTable};
use super::writes::{self, ReplyMeter};
use super::{Outcome, header};
use crate::query::{self, InTxn};
use crate::scan::{STEP_PAIRS_MAX, Scan};

/// Runs `request` in the keyspace transaction `txn` and returns the response, without its header. The call fails if a
/// put names a lease that is not in `leases`, or if a range reads at a revision below `compact_revision`. Each change
/// of a key's lease is appended to `moves`. After a failure the caller must drop `txn` to discard the changes.
pub(super) fn execute(
    txn: &mut WriteTxn<'_>,
    request: pb::TxnRequest,
    leases: &LeaseTable,
    compact_revision: i64,
    moves: &mut Vec<LeaseMove>,
    meter: &mut ReplyMeter,
) -> Outcome<pb::TxnResponse> {
    let mut path = Vec::new();
    evaluate(txn, &request, &mut path)?;
    check(txn, &request, leases, compact_revision, &mut path.clone().into_iter())?;
    run(txn, request, &mut path.into_iter(), moves, meter)
}

/// The result of the compares of each transaction that is reached: the outer one first, then the nested ones in order.
type Path = vec::IntoIter<bool>;

fn evaluate(txn: &mut WriteTxn<'_>, request: &pb::TxnRequest, path: &mut Vec<bool>) -> Outcome<()> {
    let succeeded = query::all_hold(&mut InTxn { txn, revision: 0 }, &request.compare)?;
    path.push(succeeded);
    for op in selected(request, succeeded) {
        if let Some(Op::RequestTxn(nested)) = &op.request {
            evaluate(txn, nested, path)?;
        }
    }
    Ok(())
}

fn check(
    txn: &mut WriteTxn<'_>,
    request: &pb::TxnRequest,
    leases: &LeaseTable,
    compact_revision: i64,
    path: &mut Path,
) -> Outcome<()> {
    let succeeded = path.next().expect("the first pass has evaluated it");
    for op in selected(request, succeeded) {
        match &op.request {
            Some(Op::RequestRange(range)) => {
                query::check_revision_in_txn(range.revision, txn.base_revision(), compact_revision)?;
            }
            Some(Op::RequestPut(put)) => writes::check_put(leases, txn, put)?,
            Some(Op::RequestTxn(nested)) => check(txn, nested, leases, compact_revision, path)?,
            Some(Op::RequestDeleteRange(_)) | None => {}
        }
    }
    Ok(())
}

fn run(
    txn: &mut WriteTxn<'_>,
    request: pb::TxnRequest,
    path: &mut Path,
    moves: &mut Vec<LeaseMove>,
    meter: &mut ReplyMeter,
) -> Outcome<pb::TxnResponse> {
    let succeeded = path.next().expect("the first pass has evaluated it");
    let ops = if succeeded { request.success } else { request.failure };
    let mut responses = Vec::with_capacity(ops.len());
    for op in ops {
        let response = match op.request {
            Some(Op::RequestRange(range)) => {
                let mut response = read(txn, &range, meter)?;
                response.header = header(revision_now(txn));
                Response::ResponseRange(response)
            }
            Some(Op::RequestPut(mut put)) => {
                let wants_previous = put.prev_kv;
                put.prev_kv &= meter.readable_bytes() > 0;
                let previous = writes::put(txn, put, moves)?.filter(|_| wants_previous);
                let prev_kv = previous.map(|previous| meter.add(previous, txn.unread_value()));
                meter.check()?;
                Response::ResponsePut(pb::PutResponse { header: header(revision_now(txn)), prev_kv })
            }
            Some(Op::RequestDeleteRange(delete)) => {
                let mut response = writes::delete(txn, &delete, moves, meter)?;
                response.header = header(revision_now(txn));
                Response::ResponseDeleteRange(response)
            }
            Some(Op::RequestTxn(nested)) => {
                let mut response = run(txn, nested, path, moves, meter)?;
                response.header = header(0);
                Response::ResponseTxn(response)
            }
            // Requests with an empty operation are refused before they are proposed, so no client gets this error.
            None => return Err(Error::KeyNotFound.into()),
        };
        responses.push(pb::ResponseOp { response: Some(response) });
    }
    Ok(pb::TxnResponse { header: None, succeeded, responses })
}

/// Reads a range in the transaction.
fn read(txn: &mut WriteTxn<'_>, request: &pb::RangeRequest, meter: &mut ReplyMeter) -> Outcome<pb::RangeResponse> {
    let mut view = InTxn { txn, revision: request.revision };
    let (is_point, before) = (request.range_end.is_empty(), meter.bytes);
    let mut scan = Scan::new(request, if is_point { usize::MAX } else { limits::TXN_ANSWER_BYTES_MAX - before });
    while !scan.is_done() {
        match scan.step(&mut view, STEP_PAIRS_MAX, if is_point { meter.readable_bytes() } else { PIECE_BYTES }) {
            Err(Error::ResponseTooLarge(..)) => Err(Error::AnswerTooLarge(limits::TXN_ANSWER_BYTES_MAX)),
            stepped => stepped,
        }?;
    }
    // A single key counts as it is returned, and without its tag and length.
    let bytes = match scan.found.kvs.first() {
        Some(kv) if is_point => {
            let value_len = scan.found.unread.first().map_or(kv.value.len(), |value| value.len);
            lists::content_len(kv.key.len(), [kv.create_revision, kv.mod_revision, kv.version, kv.lease], value_len)
        }
        _ => scan.bytes,
    };
    let kvs = scan.found.joined().map(|(kv, unread)| meter.add(kv, unread)).collect();
    meter.bytes = before + bytes;
    meter.check()?;
    Ok(pb::RangeResponse { header: None, kvs, more: scan.more, count: scan.count })
}

fn selected(request: &pb::TxnRequest, succeeded: bool) -> &[pb::RequestOp] {
    if succeeded { &request.success } else { &request.failure }
}

/// The revision in the header of an operation. It is the new revision once the transaction has written something.
fn revision_now(txn: &WriteTxn<'_>) -> i64 {
    txn.base_revision() + i64::from(txn.changed())
}
