//! Converts the responses of the JSON gateway from protobuf to JSON. The gateway wraps each encoded response in a
//! [`Message`] and passes that to `serde_json`.
//!
//! The output is that of etcd's gateway: fields have their names from the `.proto` files, absent and zero fields are
//! omitted, 64-bit integers are strings, bytes are base64, and enums are names. Fields are printed straight from the
//! encoded bytes, because a decoded tree would take many times the memory of a large response.

use base64::display::Base64Display;
use base64::engine::general_purpose::STANDARD;
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_reflect::{Kind, MessageDescriptor};
use serde::ser::{Serialize, SerializeMap, SerializeSeq, Serializer};
use smallvec::SmallVec;

/// An encoded protobuf message that serializes as JSON. The bytes come from the server's own encoder, so they are
/// well-formed.
pub(crate) struct Message<'a> {
    /// The type of the message.
    pub descriptor: &'a MessageDescriptor,
    /// The encoded message, without gRPC's length prefix.
    pub bytes: &'a [u8],
}

/// The encoded value of a field.
pub(super) enum Wire<'a> {
    Varint(u64),
    /// The API has no other type of eight bytes, and no list of these.
    Double(f64),
    Bytes(&'a [u8]),
}

impl Serialize for Message<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (mut fields, mut rest): (SmallVec<_, 8>, _) = (SmallVec::new(), self.bytes);
        while let Some(field) = take_field(&mut rest) {
            fields.push(field);
        }
        // etcd prints fields in the order of their numbers, which is not always that of the bytes.
        fields.sort_by_key(|(number, _)| *number);
        let mut object = serializer.serialize_map(None)?;
        for values in fields.chunk_by(|one, other| one.0 == other.0) {
            let Some(field) = self.descriptor.get_field(values[0].0) else { continue };
            let kind = &field.kind();
            match values {
                _ if field.is_list() => object.serialize_entry(field.name(), &List { kind, values })?,
                [.., (_, value)] if field.supports_presence() || !value.is_zero() => {
                    object.serialize_entry(field.name(), &Value { kind, value })?;
                }
                _ => {}
            }
        }
        object.end()
    }
}

/// The values of a repeated field.
struct List<'a> {
    kind: &'a Kind,
    values: &'a [(u32, Wire<'a>)],
}

impl Serialize for List<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut list = serializer.serialize_seq(None)?;
        for (_, value) in self.values {
            match value {
                Wire::Bytes(packed) if self.kind.wire_type() == WireType::Varint => {
                    let mut packed = *packed;
                    while let Some(number) = take_varint(&mut packed) {
                        list.serialize_element(&Value { kind: self.kind, value: &Wire::Varint(number) })?;
                    }
                }
                value => list.serialize_element(&Value { kind: self.kind, value })?,
            }
        }
        list.end()
    }
}

pub(super) struct Value<'a> {
    pub kind: &'a Kind,
    pub value: &'a Wire<'a>,
}

impl Serialize for Value<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match (self.kind, self.value) {
            (Kind::Bool, Wire::Varint(value)) => serializer.serialize_bool(*value != 0),
            (Kind::Int32, Wire::Varint(value)) => serializer.serialize_i32(*value as i32),
            (Kind::Uint32, Wire::Varint(value)) => serializer.serialize_u32(*value as u32),
            (Kind::Int64, Wire::Varint(value)) => serializer.collect_str(&(*value as i64)),
            (Kind::Uint64, Wire::Varint(value)) => serializer.collect_str(value),
            (Kind::Double, Wire::Double(value)) => serializer.serialize_f64(*value),
            (Kind::Enum(names), Wire::Varint(value)) => match names.get_value(*value as i32) {
                Some(named) => serializer.serialize_str(named.name()),
                None => serializer.serialize_i32(*value as i32),
            },
            (Kind::String, Wire::Bytes(text)) => serializer.serialize_str(&String::from_utf8_lossy(text)),
            (Kind::Bytes, Wire::Bytes(bytes)) => serializer.collect_str(&Base64Display::new(bytes, &STANDARD)),
            (Kind::Message(descriptor), Wire::Bytes(bytes)) => Message { descriptor, bytes }.serialize(serializer),
            // The API has no other types.
            _ => serializer.serialize_unit(),
        }
    }
}

impl Wire<'_> {
    /// Whether this is zero or empty. Such a value means the same as an absent field.
    fn is_zero(&self) -> bool {
        matches!(self, Self::Varint(0) | Self::Double(0.0) | Self::Bytes([]))
    }
}

/// Takes the next field of a message; `None` at its end.
pub(super) fn take_field<'a>(rest: &mut &'a [u8]) -> Option<(u32, Wire<'a>)> {
    let (number, wire_type) = decode_key(rest).ok()?;
    if wire_type == WireType::SixtyFourBit {
        let (bytes, left) = rest.split_first_chunk()?;
        *rest = left;
        return Some((number, Wire::Double(f64::from_le_bytes(*bytes))));
    }
    let value = take_varint(rest)?;
    if wire_type == WireType::Varint {
        return Some((number, Wire::Varint(value)));
    }
    let (bytes, left) = rest.split_at_checked(usize::try_from(value).ok()?)?;
    *rest = left;
    Some((number, Wire::Bytes(bytes)))
}

fn take_varint(rest: &mut &[u8]) -> Option<u64> {
    if rest.is_empty() { None } else { decode_varint(rest).ok() }
}

#[cfg(test)]
mod tests {
    use daymark_api::{etcdserverpb as pb, mvccpb};

    use super::*;
    use crate::grpc::schema;

    fn printed(name: &str, message: &impl prost::Message) -> String {
        let descriptor = &schema::pool().get_message_by_name(&format!("etcdserverpb.{name}")).expect("a message");
        serde_json::to_string(&Message { descriptor, bytes: &message.encode_to_vec() }).expect("JSON")
    }

    /// Taken from answers of etcd's gateway.
    #[test]
    fn answers_look_as_usual() {
        let header = pb::ResponseHeader { cluster_id: u64::MAX, member_id: 2, revision: 3, ..Default::default() };
        let kv = mvccpb::KeyValue {
            key: "foo".into(),
            create_revision: 2,
            mod_revision: 3,
            version: 1,
            value: vec![0xff, 0xef, 0xbe].into(),
            lease: 0,
        };
        let range =
            pb::RangeResponse { header: Some(header), kvs: vec![kv.clone(), Default::default()], more: true, count: 2 };
        assert_eq!(
            printed("RangeResponse", &range),
            "{\"header\":{\"cluster_id\":\"18446744073709551615\",\"member_id\":\"2\",\"revision\":\"3\"},\"kvs\":[{\"key\":\
             \"Zm9v\",\"create_revision\":\"2\",\"mod_revision\":\"3\",\"version\":\"1\",\"value\":\"/+++\"},{}],\"more\":true,\
             \"count\":\"2\"}"
        );
        let event = mvccpb::Event { r#type: 1, kv: Some(kv), prev_kv: None };
        let watch = pb::WatchResponse { canceled: true, watch_id: -1, events: vec![event], ..Default::default() };
        let text = printed("WatchResponse", &watch);
        assert!(
            text.starts_with("{\"watch_id\":\"-1\",\"canceled\":true,\"events\":[{\"type\":\"DELETE\",\"kv\":{"),
            "{text}"
        );
        assert_eq!(printed("DefragmentResponse", &pb::DefragmentResponse::default()), "{}");
        let alarm = pb::AlarmMember { member_id: 0, alarm: 7 };
        assert_eq!(printed("AlarmMember", &alarm), "{\"alarm\":7}", "an enum value without a name");
    }
}
