//! Converts a request of the JSON gateway to protobuf in one pass, by the JSON mapping of proto3. The gateway calls
//! [`parse()`] for each JSON object in a request body. Like the decoder of etcd's gateway, that function accepts both
//! names of a field (`range_end` and `rangeEnd`), numbers as strings, enums by name or number, unknown fields, `null`
//! for absent fields, and line breaks in base64.
//!
//! This file does not use the JSON decoder of the library `prost-reflect`. That decoder builds a tree that takes many
//! times the memory of the JSON text.

use std::fmt;

use base64::Engine;
use base64::alphabet;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use daymark_core::error::{Code, Error};
use prost::encoding::{WireType, encode_key, encode_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use serde::de::{DeserializeSeed, Deserializer, Error as _, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::Number;

use crate::grpc::status::{Status, truncate_for_error};

/// Converts `document`, one JSON object, to an encoded protobuf message of the type `message`. Fails if the JSON is
/// invalid or does not fit the type, or if the result is larger than `bytes_max`. The error is the gRPC status to send
/// to the client.
pub(crate) fn parse(document: &[u8], message: &MessageDescriptor, bytes_max: usize) -> Result<Vec<u8>, Status> {
    let refused = |error: &dyn fmt::Display| match error.to_string() {
        // Only transactions nest.
        text if text.starts_with("recursion limit exceeded") => Error::TooManyOps.into(),
        text => Status::new(Code::InvalidArgument, format!("invalid JSON: {}", truncate_for_error(&text))),
    };
    let document = std::str::from_utf8(document).map_err(|error| refused(&error))?;
    let mut out = Vec::new();
    let writer = MessageWriter { message, out: &mut out };
    serde_json::Deserializer::from_str(document).deserialize_map(writer).map_err(|error| refused(&error))?;
    if out.len() > bytes_max {
        return Err(Error::MessageTooLarge(out.len(), bytes_max).into());
    }
    Ok(out)
}

/// Writes the fields of one message.
struct MessageWriter<'a> {
    message: &'a MessageDescriptor,
    out: &'a mut Vec<u8>,
}

impl<'de> Visitor<'de> for MessageWriter<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "an object that describes a {}", self.message.name())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<(), A::Error> {
        let (mut named, mut present) = (Vec::new(), Vec::new());
        while let Some(name) = object.next_key::<String>()? {
            let by_json_name = self.message.get_field_by_json_name(&name);
            let Some(field) = by_json_name.or_else(|| self.message.get_field_by_name(&name)) else {
                object.next_value::<IgnoredAny>()?;
                continue;
            };
            // A name counts even if its value does not, such as `null`.
            let twice = || A::Error::custom(format!("field {} is set twice", field.json_name()));
            if named.contains(&field.number()) {
                return Err(twice());
            }
            named.push(field.number());
            if !object.next_value_seed(FieldWriter { field: &field, is_element: false, out: self.out })? {
                continue;
            }
            let Some(oneof) = field.containing_oneof() else { continue };
            if oneof.fields().any(|field| present.contains(&field.number())) {
                return Err(twice());
            }
            present.push(field.number());
        }
        Ok(())
    }
}

/// Writes one value of a field, or all values of a repeated one. Returns false if the value counts as absent.
struct FieldWriter<'a> {
    field: &'a FieldDescriptor,
    /// The value is an element of a repeated field.
    is_element: bool,
    out: &'a mut Vec<u8>,
}

impl FieldWriter<'_> {
    /// The expected type; `None` if a list is expected.
    fn kind(&self) -> Option<Kind> {
        (self.field.is_list() == self.is_element).then(|| self.field.kind())
    }

    fn misfit<E: serde::de::Error>(&self) -> E {
        E::custom(format!("wrong value for field {}", self.field.json_name()))
    }

    fn put_number<E: serde::de::Error>(self, number: &Number) -> Result<bool, E> {
        if let (Some(Kind::Double), Some(float)) = (self.kind(), number.as_f64()) {
            prost::encoding::double::encode(self.field.number(), &float, self.out);
            return Ok(true);
        }
        let whole = || number.as_f64().filter(|float| float.fract() == 0.0).map(|float| float as i128);
        let number = number.as_i128().or_else(whole).ok_or_else(|| self.misfit())?;
        let signed = |number: i64| number as u64;
        let varint = match self.kind() {
            Some(Kind::Int32 | Kind::Enum(_)) => i32::try_from(number).ok().map(|number| signed(number.into())),
            Some(Kind::Int64) => i64::try_from(number).ok().map(signed),
            Some(Kind::Uint32) => u32::try_from(number).ok().map(u64::from),
            Some(Kind::Uint64) => u64::try_from(number).ok(),
            _ => None,
        };
        let varint = varint.ok_or_else(|| self.misfit())?;
        self.put_varint(varint)
    }

    fn put_varint<E>(self, value: u64) -> Result<bool, E> {
        encode_key(self.field.number(), WireType::Varint, self.out);
        encode_varint(value, self.out);
        Ok(true)
    }

    fn put_bytes<E>(self, value: &[u8]) -> Result<bool, E> {
        encode_key(self.field.number(), WireType::LengthDelimited, self.out);
        encode_varint(value.len() as u64, self.out);
        self.out.extend_from_slice(value);
        Ok(true)
    }
}

impl<'de> DeserializeSeed<'de> for FieldWriter<'_> {
    type Value = bool;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<bool, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for FieldWriter<'_> {
    type Value = bool;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a value for field {}", self.field.json_name())
    }

    fn visit_unit<E: serde::de::Error>(self) -> Result<bool, E> {
        if self.is_element { Err(self.misfit()) } else { Ok(false) }
    }

    fn visit_bool<E: serde::de::Error>(self, value: bool) -> Result<bool, E> {
        match self.kind() {
            Some(Kind::Bool) => self.put_varint(value.into()),
            _ => Err(self.misfit()),
        }
    }

    fn visit_i64<E: serde::de::Error>(self, value: i64) -> Result<bool, E> {
        self.put_number(&value.into())
    }

    fn visit_u64<E: serde::de::Error>(self, value: u64) -> Result<bool, E> {
        self.put_number(&value.into())
    }

    fn visit_f64<E: serde::de::Error>(self, value: f64) -> Result<bool, E> {
        let number = Number::from_f64(value).ok_or_else(|| self.misfit())?;
        self.put_number(&number)
    }

    fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<bool, E> {
        match self.kind() {
            Some(Kind::String) => self.put_bytes(text.as_bytes()),
            Some(Kind::Bytes) => {
                let bytes = base64(text).ok_or_else(|| self.misfit())?;
                self.put_bytes(&bytes)
            }
            Some(Kind::Enum(names)) => match names.get_value_by_name(text) {
                Some(value) => self.put_varint(i64::from(value.number()) as u64),
                // An unknown value counts as absent.
                None => Ok(false),
            },
            _ => {
                // As in Go, a number in a string has no spaces around it.
                let mut numbers = serde_json::Deserializer::from_str(text).into_iter::<Number>();
                let number = numbers.next().and_then(Result::ok).filter(|_| text.trim() == text);
                let number = number.ok_or_else(|| self.misfit())?;
                self.put_number(&number)
            }
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<bool, A::Error> {
        if self.kind().is_some() {
            return Err(self.misfit());
        }
        while list.next_element_seed(FieldWriter { is_element: true, field: self.field, out: self.out })?.is_some() {}
        Ok(true)
    }

    fn visit_map<A: MapAccess<'de>>(self, object: A) -> Result<bool, A::Error> {
        let Some(Kind::Message(message)) = self.kind() else { return Err(self.misfit()) };
        // The message needs a buffer of its own, because its length is written before it.
        let mut nested = Vec::new();
        MessageWriter { message: &message, out: &mut nested }.visit_map(object)?;
        self.put_bytes(&nested)
    }
}

const LENIENT: GeneralPurposeConfig = GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true);
const PADDED: GeneralPurposeConfig = LENIENT.with_decode_padding_mode(DecodePaddingMode::RequireCanonical);
const UNPADDED: GeneralPurposeConfig = LENIENT.with_decode_padding_mode(DecodePaddingMode::RequireNone);
/// Decoders for both alphabets, without and with padding.
static ENGINES: [[GeneralPurpose; 2]; 2] = [
    [GeneralPurpose::new(&alphabet::STANDARD, UNPADDED), GeneralPurpose::new(&alphabet::STANDARD, PADDED)],
    [GeneralPurpose::new(&alphabet::URL_SAFE, UNPADDED), GeneralPurpose::new(&alphabet::URL_SAFE, PADDED)],
];

/// Decodes base64 in either alphabet. As in Go, padding is required if the length is a multiple of four, and refused
/// otherwise. Line breaks count for this length and are then removed, because some encoders insert them.
fn base64(text: &str) -> Option<Vec<u8>> {
    let engine = &ENGINES[usize::from(text.contains(['-', '_']))][usize::from(text.len().is_multiple_of(4))];
    if text.contains(['\r', '\n']) { engine.decode(text.replace(['\r', '\n'], "")) } else { engine.decode(text) }.ok()
}

#[cfg(test)]
mod tests {
    use daymark_api::etcdserverpb as pb;

    use super::*;
    use crate::grpc::schema;

    fn parsed<M: prost::Message + Default>(name: &str, json: &str) -> Result<M, Status> {
        let message = schema::pool().get_message_by_name(&format!("etcdserverpb.{name}")).expect("a message");
        parse(json.as_bytes(), &message, 1 << 20).map(|bytes| M::decode(&*bytes).expect("protobuf"))
    }

    #[test]
    fn both_spellings_of_names_numbers_and_enums_are_read() {
        let wanted = pb::RangeRequest {
            key: "foo".into(),
            range_end: vec![0xff, 0xef].into(),
            limit: 12,
            sort_order: 1,
            keys_only: true,
            ..Default::default()
        };
        for json in [
            r#"{"key":"Zm9v","range_end":"/+8=","limit":"12","sort_order":"ASCEND","keys_only":true}"#,
            r#"{"key":"Zm9v","rangeEnd":"_-8","limit":12,"sortOrder":1,"keysOnly":true,"nonsense":[{"a":[]}]}"#,
            "{ \"key\" : \"Zm9\\u0076\" , \"rangeEnd\":\"/+8=\",\"limit\":1.2e1,\"sortOrder\":\"ASCEND\",\"keysOnly\":true}",
            r#"{"key":"Zm9v\n","rangeEnd":"/+8","limit":"120e-1","sort_order":"ASCEND","keys_only":true,"revision":null}"#,
        ] {
            assert_eq!(parsed("RangeRequest", json), Ok(wanted.clone()), "{json}");
        }
        assert_eq!(parsed("RangeRequest", r#"{"sort_order":"SIDEWAYS"}"#), Ok(pb::RangeRequest::default()));
        let least = parsed::<pb::RangeRequest>("RangeRequest", r#"{"limit":"-9223372036854775808","sort_order":-1}"#);
        assert_eq!(least.map(|range| (range.limit, range.sort_order)), Ok((i64::MIN, -1)));
    }

    #[test]
    fn messages_lists_and_unions_nest() {
        let txn: pb::TxnRequest = parsed(
            "TxnRequest",
            r#"{"compare":[{"target":"VERSION","key":"YQ==","version":"0","value":null,"result":"GREATER"}],
                "success":[{"request_txn":{"success":[{"requestPut":{"key":"YQ==","value":"Yg=="}}]}}],"failure":[{}]}"#,
        )
        .expect("a transaction");
        let compare = &txn.compare[0];
        assert_eq!(compare.target_union, Some(pb::compare::TargetUnion::Version(0)), "a zero in a union is there");
        assert_eq!((compare.result, txn.success.len(), txn.failure.len()), (1, 1, 1));
        let watch = parsed("WatchRequest", r#"{"create_request":{"filters":["NODELETE",0,"NOPUT"]}}"#);
        let Ok(pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) }) =
            watch
        else {
            panic!("{watch:?}")
        };
        assert_eq!(create.filters, [1, 0, 0]);
        let member = parsed("MemberAddRequest", r#"{"peerURLs":["http://a:1","\"\ud83d\ude00\n"]}"#);
        assert_eq!(member.map(|member: pb::MemberAddRequest| member.peer_ur_ls[1].clone()), Ok("\"\u{1f600}\n".into()));
    }

    #[test]
    fn what_does_not_fit_is_refused() {
        for json in [
            r#"{"compare":{}}"#,
            r#"{"compare":[1]}"#,
            r#"{"compare":[null]}"#,
            r#"{"compare":[[]]}"#,
            r#"{"compare":[],"compare":[]}"#,
            r#"{"compare":[{"range_end":"YQ==","rangeEnd":"YQ=="}]}"#,
            r#"{"compare":[{"range_end":null,"rangeEnd":"YQ=="}]}"#,
            r#"{"compare":[{"range_end":"YQ==","rangeEnd":null}]}"#,
            r#"{"compare":[{"target":"NONSENSE","target":1}]}"#,
            r#"{"compare":[{"key":5}]}"#,
            r#"{"compare":[{"key":"!"}]}"#,
            r#"{"compare":[{"key":"\ud800"}]}"#,
            r#"{"compare":[{"create_revision":"1 "}]}"#,
            r#"{"compare":[{"create_revision":"1a"}]}"#,
            r#"{"compare":[{"create_revision":1.5}]}"#,
            r#"{"compare":[{"create_revision":9223372036854775808}]}"#,
            r#"{"compare":[{"target":2147483648}]}"#,
            r#"{"compare":[{"version":1,"lease":1}]}"#,
            r#"{"compare":[}"#,
        ] {
            let refused = parsed::<pb::TxnRequest>("TxnRequest", json).expect_err(json);
            assert_eq!(refused.code, Code::InvalidArgument as u8, "{json}");
        }
        let put = schema::pool().get_message_by_name("etcdserverpb.PutRequest").expect("a message");
        assert!(parse(b"{\"key\":\"\xff\"}", &put, 100).is_err());
        assert_eq!(parse(br#"{"key":"Zm9v"}"#, &put, 5).map(|bytes| bytes.len()), Ok(5));
        assert_eq!(parse(br#"{"key":"Zm9v"}"#, &put, 4), Err(Error::MessageTooLarge(5, 4).into()));
    }

    #[test]
    fn transactions_nest_as_deep_as_anybody_needs() {
        let nested =
            |depth| [r#"{"success":[{"request_txn":"#.repeat(depth), "{}".into(), "}]}".repeat(depth)].concat();
        assert!(parsed::<pb::TxnRequest>("TxnRequest", &nested(40)).is_ok());
        assert_eq!(parsed::<pb::TxnRequest>("TxnRequest", &nested(3000)), Err(Error::TooManyOps.into()));
        let skipped = format!("{{\"x\":{}{}}}", "[".repeat(9000), "]".repeat(9000));
        assert_eq!(parsed("TxnRequest", &skipped), Ok(pb::TxnRequest::default()));
    }
}
