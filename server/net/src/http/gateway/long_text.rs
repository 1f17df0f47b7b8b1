//! Prints a long message as JSON while it is read. Its bytes arrive in slices that may end anywhere. A field that is
//! complete is printed by the module `print`. Of a longer message or value, the beginning is printed, and it stays open.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use daymark_core::error::Error;
use daymark_core::window::Window;
use futures_util::{StreamExt, stream};
use prost::encoding::{decode_key, decode_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};

use super::print::{Value, take_field};
use crate::http::body::TextStream;

/// A piece of text ends once it has this size. It is small, because text that a client does not read cannot be taken back.
const TEXT_BYTES: usize = 12 << 10;
/// So much of a message is printed at once. The text of short pairs is several times as long.
const SLICE_BYTES: usize = TEXT_BYTES / 4;
/// The text that a connection holds while its client does not read: one piece, or two with HTTP/2.
pub(super) const BUFFERED_BYTES: usize = 32 << 10;

/// The text of the message in `window`, between the two texts of `around`.
pub(super) fn print(descriptor: MessageDescriptor, window: Window, around: [&'static str; 2]) -> TextStream {
    let mut printer = Printer::new(descriptor, window.bytes_left());
    printer.text.splice(..0, around[0].bytes());
    let pieces = stream::try_unfold(Some((printer, window)), move |state| async move {
        let Some((mut printer, window)) = state else { return Ok::<_, Error>(None) };
        while printer.text.len() < TEXT_BYTES && window.bytes_left() > 0 {
            printer.print(&window.next(SLICE_BYTES).await?);
        }
        let (mut text, has_more) = (std::mem::take(&mut printer.text), window.bytes_left() > 0);
        text.extend(around[1].bytes().filter(|_| !has_more));
        // A slow connection holds this piece, which has grown to up to twice its length.
        text.shrink_to_fit();
        Ok(Some((Bytes::from(text), has_more.then_some((printer, window)))))
    });
    pieces.boxed_local()
}

struct Printer {
    text: Vec<u8>,
    /// The bytes that cannot be printed yet, and their position in the whole message.
    unprinted: Vec<u8>,
    position: usize,
    /// The messages that have begun, the innermost last.
    open: Vec<OpenMessage>,
    /// Where the field of type `bytes` ends that has begun.
    value_end: Option<usize>,
}

struct OpenMessage {
    descriptor: MessageDescriptor,
    end: usize,
    last_field: Option<FieldDescriptor>,
}

impl Printer {
    fn new(descriptor: MessageDescriptor, end: usize) -> Self {
        let open = vec![OpenMessage { descriptor, end, last_field: None }];
        Self { text: b"{".into(), unprinted: Vec::new(), position: 0, open, value_end: None }
    }

    fn print(&mut self, next: &[u8]) {
        let bytes = [&self.unprinted[..], next].concat();
        let mut rest = &bytes[..];
        while let Some(printed) = self.step(rest) {
            self.position += printed;
            rest = &rest[printed..];
        }
        self.unprinted = rest.to_vec();
    }

    /// Returns how many of `bytes` it has printed, or `None` if it needs more.
    fn step(&mut self, bytes: &[u8]) -> Option<usize> {
        if let Some(end) = self.value_end {
            let is_last = self.position + bytes.len() >= end;
            // Base64 takes three bytes at a time.
            let length = if is_last { end - self.position } else { bytes.len() / 3 * 3 };
            self.text.extend_from_slice(STANDARD.encode(&bytes[..length]).as_bytes());
            self.text.extend(self.value_end.take_if(|_| is_last).map(|_| b'"'));
            return (length > 0).then_some(length);
        }
        if let Some(ended) = self.open.pop_if(|message| message.end == self.position) {
            self.text.extend(ended.last_field.filter(FieldDescriptor::is_list).map(|_| b']'));
            self.text.push(b'}');
            return Some(0);
        }
        let (message, mut rest) = (self.open.last_mut()?, bytes);
        if let Some((number, value)) = take_field(&mut rest) {
            if let Some(field) = message.descriptor.get_field(number) {
                message.begin_field(&field, &mut self.text);
                // Writing to memory does not fail.
                let _ = serde_json::to_writer(&mut self.text, &Value { kind: &field.kind(), value: &value });
            }
            return Some(bytes.len() - rest.len());
        }
        rest = bytes;
        let field = message.descriptor.get_field(decode_key(&mut rest).ok()?.0);
        let field = field.filter(|field| matches!(field.kind(), Kind::Message(_) | Kind::Bytes))?;
        let length = decode_varint(&mut rest).ok()? as usize;
        let head_bytes = bytes.len() - rest.len();
        let end = self.position + head_bytes + length;
        message.begin_field(&field, &mut self.text);
        if let Kind::Message(descriptor) = field.kind() {
            self.text.push(b'{');
            self.open.push(OpenMessage { descriptor, end, last_field: None });
        } else {
            self.text.push(b'"');
            self.value_end = Some(end);
        }
        Some(head_bytes)
    }
}

impl OpenMessage {
    /// Prints what comes before the next value of `field`.
    fn begin_field(&mut self, field: &FieldDescriptor, text: &mut Vec<u8>) {
        match self.last_field.replace(field.clone()) {
            Some(last) if last.number() == field.number() => return text.push(b','),
            Some(last) => text.extend_from_slice(if last.is_list() { b"]," } else { b"," }),
            None => {}
        }
        text.extend(format!("\"{}\":{}", field.name(), if field.is_list() { "[" } else { "" }).bytes());
    }
}

#[cfg(test)]
mod tests {
    use daymark_api::etcdserverpb::{self as pb, response_op::Response};
    use daymark_api::mvccpb::{Event, KeyValue};
    use daymark_core::rpc::Rpc;
    use prost::Message as _;

    use super::*;
    use crate::grpc::schema;
    use crate::http::gateway::print::Message;

    #[test]
    fn the_text_is_the_same_wherever_the_slices_end() {
        let pair = |len| KeyValue { key: "k".into(), value: vec![0xfb; len].into(), lease: -1, ..Default::default() };
        let header = Some(pb::ResponseHeader::default());
        let range = pb::RangeResponse { header, kvs: [0, 1, 2, 3, 200].map(pair).into(), more: true, count: 300 };
        let txn = |responses: Vec<Response>| {
            let responses = responses.into_iter().map(|it| pb::ResponseOp { response: Some(it) }).collect();
            pb::TxnResponse { header, succeeded: true, responses }
        };
        let nested = txn(vec![Response::ResponsePut(Default::default()), Response::ResponseRange(range.clone())]);
        let txn = txn(vec![Response::ResponseTxn(nested), Response::ResponseRange(range)]);
        let events = vec![Event { r#type: 1, kv: Some(pair(0)), prev_kv: Some(pair(130)) }; 2];
        let watch = pb::WatchResponse { cancel_reason: "é\"".into(), fragment: true, events, ..Default::default() };
        for (rpc, bytes) in [(Rpc::Txn, txn.encode_to_vec()), (Rpc::Watch, watch.encode_to_vec())] {
            let descriptor = schema::method(rpc).expect("described").output();
            let expected = serde_json::to_string(&Message { descriptor: &descriptor, bytes: &bytes }).expect("JSON");
            for slice_bytes in 1..=bytes.len() {
                let mut printer = Printer::new(descriptor.clone(), bytes.len());
                bytes.chunks(slice_bytes).for_each(|slice| printer.print(slice));
                assert_eq!(String::from_utf8_lossy(&printer.text), expected, "{slice_bytes}");
            }
        }
    }
}
