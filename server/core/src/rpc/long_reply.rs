//! Turns the reply to a unary call into a [`LongMessage`]. Services supply the key-value pairs, and this file encodes
//! what surrounds them.

use bytes::Bytes;
use daymark_api::etcdserverpb::{self as pb, response_op::Response};
use daymark_api::mvccpb::KeyValue;
use prost::Message;

use super::Reply;
use crate::error::Error;
use crate::response::{LongMessage, Piece};

/// Gets the number and the content of a field with pairs, and returns that field, encoded.
type EncodePairs<'a> = dyn FnMut(u32, Vec<KeyValue>) -> LongMessage + 'a;

/// The reply to a `Range`, `Put`, `DeleteRange` or `Txn` whose pairs are read while it is sent.
#[derive(Clone, Debug)]
pub struct LongReply {
    /// The reply without its pairs. Only a change of its header has an effect.
    pub outline: Reply,
    /// All fields after the header.
    pub body: LongMessage,
}

impl LongReply {
    /// Calls `pairs` for each field of `outline` that can hold pairs, in order, even if it is empty.
    pub fn new(mut outline: Reply, pairs: &mut EncodePairs<'_>) -> Box<Self> {
        let header = outline.header_mut().take();
        let body = match &mut outline {
            Reply::Range(range) => of_range(range, pairs),
            Reply::Put(put) => of_put(put, pairs),
            Reply::DeleteRange(delete) => of_delete(delete, pairs),
            Reply::Txn(txn) => of_txn(txn, pairs),
            other => unreachable!("{other:?} has no pairs"),
        };
        *outline.header_mut() = header;
        Box::new(Self { outline, body })
    }

    pub fn into_message(mut self) -> LongMessage {
        // The header is the first field of every response.
        let header = pb::PutResponse { header: *self.outline.header_mut(), prev_kv: None };
        self.body.after(header.encode_to_vec())
    }
}

impl Reply {
    /// The reply, without its pairs if it is long.
    #[inline]
    pub fn outline(&self) -> &Self {
        if let Self::Long(long) = self { &long.outline } else { self }
    }

    /// Reads the pairs of a long reply, see [`LongMessage::read_whole`].
    pub async fn into_whole(self) -> Result<Self, Error> {
        let Self::Long(long) = self else { return Ok(self) };
        let rpc = long.outline.rpc();
        let decoded = Self::decode(rpc, long.into_message().read_whole().await?);
        decoded.and_then(Result::ok).ok_or_else(|| Error::internal("a long reply cannot be decoded"))
    }
}

fn of_range(range: &mut pb::RangeResponse, pairs: &mut EncodePairs<'_>) -> LongMessage {
    let head = pb::RangeResponse { header: range.header, ..Default::default() };
    let tail = pb::RangeResponse { more: range.more, count: range.count, ..Default::default() };
    let mut message = pairs(crate::lists::PAIRS_TAG, std::mem::take(&mut range.kvs)).after(head.encode_to_vec());
    message.push(Piece::Ready(Bytes::from(tail.encode_to_vec())));
    message
}

fn of_put(put: &mut pb::PutResponse, pairs: &mut EncodePairs<'_>) -> LongMessage {
    pairs(2, put.prev_kv.take().into_iter().collect()).after(put.encode_to_vec())
}

fn of_delete(delete: &mut pb::DeleteRangeResponse, pairs: &mut EncodePairs<'_>) -> LongMessage {
    pairs(3, std::mem::take(&mut delete.prev_kvs)).after(delete.encode_to_vec())
}

fn of_txn(txn: &mut pb::TxnResponse, pairs: &mut EncodePairs<'_>) -> LongMessage {
    let head = pb::TxnResponse { header: txn.header, succeeded: txn.succeeded, responses: Vec::new() };
    let mut message = LongMessage::default().after(head.encode_to_vec());
    for operation in &mut txn.responses {
        let response = match &mut operation.response {
            Some(Response::ResponseRange(range)) => of_range(range, pairs).into_field(1),
            Some(Response::ResponsePut(put)) => of_put(put, pairs).into_field(2),
            Some(Response::ResponseDeleteRange(delete)) => of_delete(delete, pairs).into_field(3),
            Some(Response::ResponseTxn(nested)) => of_txn(nested, pairs).into_field(4),
            None => LongMessage::default(),
        };
        message.append(response.into_field(3));
    }
    message
}
