//! Writes as kube-apiserver makes them: in a transaction that compares the mod revision that its cache knows.

use std::sync::atomic::{AtomicI64, Ordering};

use bytes::Bytes;
use daymark_api::etcdserverpb::{
    Compare, RangeRequest, RequestOp, TxnRequest,
    compare::{CompareTarget, TargetUnion},
    request_op::Request,
    response_op::Response,
};

use crate::{
    grpc::{CallError, Client},
    loads::stm::mod_revision,
};

/// What a guarded write has done.
pub struct Written {
    pub retries: u64,
    /// False for the delete of a key that did not exist.
    pub has_event: bool,
}

/// Makes `write`, a put or delete of `key`, if that has the mod revision `known`. Otherwise the same transaction reads the
/// key, and the write is retried. Keeps `known` up to date; 0 stands for a key that does not exist.
pub async fn write(
    client: &mut Client,
    key: &Bytes,
    known: &AtomicI64,
    write: impl Fn() -> Request,
) -> Result<Written, CallError> {
    write_expecting(client, key, known, known.load(Ordering::Relaxed), write).await
}

/// As [`write`], but the first attempt compares with `expected`, as that of an API server whose cache is behind.
pub async fn write_expecting(
    client: &mut Client,
    key: &Bytes,
    known: &AtomicI64,
    mut expected: i64,
    write: impl Fn() -> Request,
) -> Result<Written, CallError> {
    let mut retries = 0;
    loop {
        let compare = Compare {
            key: key.clone(),
            target: CompareTarget::Mod as i32,
            target_union: Some(TargetUnion::ModRevision(expected)),
            ..Default::default()
        };
        let read = Request::RequestRange(RangeRequest { key: key.clone(), ..Default::default() });
        let [success, failure] = [write(), read].map(|request| vec![RequestOp { request: Some(request) }]);
        let answer = client.call(&TxnRequest { compare: vec![compare], success, failure }).await?;
        let has_event = match answer.responses.first().and_then(|op| op.response.as_ref()) {
            Some(Response::ResponsePut(_)) => {
                known.fetch_max(answer.header.map_or(0, |header| header.revision), Ordering::Relaxed);
                true
            }
            Some(Response::ResponseDeleteRange(delete)) => {
                known.store(0, Ordering::Relaxed);
                delete.deleted > 0
            }
            Some(Response::ResponseRange(range)) => {
                (retries, expected) = (retries + 1, mod_revision(&range.kvs));
                continue;
            }
            _ => return Err(CallError::Protocol("transaction's answer does not fit its operation")),
        };
        return Ok(Written { retries, has_event });
    }
}
