//! Properties of the JSON form: any message survives the conversion, prost-reflect agrees in both directions, and
//! random bytes are refused without harm.

use daymark_test_support::{cases, size, time_limit};
use proptest::prelude::*;
use prost::Message as _;
use prost_reflect::{DynamicMessage, Kind, MessageDescriptor, ReflectMessage, SerializeOptions, Value};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::document::Documents;
use super::parse::parse;
use super::print::Message;
use crate::grpc::schema;

/// Any message of that type.
fn any_message(random: &mut StdRng, descriptor: &MessageDescriptor, depth: usize) -> DynamicMessage {
    let mut message = DynamicMessage::new(descriptor.clone());
    for field in descriptor.fields() {
        let kind = field.kind();
        if random.random_bool(0.4) || (depth > 4 && kind.as_message().is_some()) {
            continue;
        }
        let value = match field.is_list() {
            true => Value::List((0..random.random_range(0..4)).map(|_| any_value(random, &kind, depth)).collect()),
            false => any_value(random, &kind, depth),
        };
        message.set_field(&field, value);
    }
    message
}

fn any_value(random: &mut StdRng, kind: &Kind, depth: usize) -> Value {
    let length = random.random_range(0..12);
    let number = match random.random_range(0..4) {
        0 => random.random_range(0..3),
        1 => i64::MIN,
        2 => -1,
        _ => random.random(),
    };
    match kind {
        Kind::Bool => Value::Bool(number & 1 == 1),
        Kind::Int32 => Value::I32(number as i32),
        Kind::Int64 => Value::I64(number),
        Kind::Uint32 => Value::U32(number as u32),
        Kind::Uint64 => Value::U64(number as u64),
        // Eighths have few digits, so the parser's rounding plays no part.
        Kind::Double => Value::F64(f64::from(number as i32) / 8.0),
        Kind::Enum(_) => Value::EnumNumber(number as i32),
        Kind::Message(descriptor) => Value::Message(any_message(random, descriptor, depth + 1)),
        Kind::String => {
            let characters = (0..length).map(|_| match random.random_range(0..4) {
                0 => char::from(random.random_range(0..0x80_u8)),
                1 => ['"', '\\', '<', '\u{2028}', '\u{7f}', '\u{fffd}'][random.random_range(0..6)],
                _ => random.random::<char>(),
            });
            Value::String(characters.collect())
        }
        Kind::Bytes => Value::Bytes((0..length).map(|_| random.random()).collect::<Vec<u8>>().into()),
        other => panic!("the JSON form has no {other:?}"),
    }
}

/// All types of messages; gRPC's own services have no JSON form here.
fn descriptors() -> Vec<MessageDescriptor> {
    schema::pool().all_messages().filter(|message| !message.full_name().starts_with("grpc.")).collect()
}

fn printed(message: &DynamicMessage) -> String {
    let printed = Message { descriptor: &message.descriptor(), bytes: &message.encode_to_vec() };
    serde_json::to_string(&printed).expect("JSON")
}

proptest! {
    #![proptest_config(cases!(size(50, 300)))]

    #[test]
    fn any_message_survives_its_json_form(seed: u64) {
        let mut random = StdRng::seed_from_u64(seed);
        for descriptor in descriptors() {
            let message = any_message(&mut random, &descriptor, 0);
            let bytes = message.encode_to_vec();
            // The message is encoded again, because zeros may be written or left out.
            let read = |json: &str| {
                let parsed = parse(json.as_bytes(), &descriptor, 1 << 20);
                let parsed = parsed.unwrap_or_else(|refusal| panic!("{json}: {refusal:?}"));
                DynamicMessage::decode(descriptor.clone(), &*parsed).expect("well-formed").encode_to_vec()
            };
            let ours = printed(&message);
            prop_assert_eq!(&read(&ours), &bytes, "{}", ours);
            for by_proto_name in [true, false] {
                let options = SerializeOptions::new().use_proto_field_name(by_proto_name);
                let theirs = message.serialize_with_options(serde_json::value::Serializer, &options).expect("JSON");
                prop_assert_eq!(&read(&theirs.to_string()), &bytes, "{}", theirs);
                if by_proto_name {
                    let ours: serde_json::Value = serde_json::from_str(&ours).expect("JSON");
                    prop_assert_eq!(ours, theirs);
                }
            }
        }
    }

    /// Valid documents with random changes.
    #[test]
    fn broken_documents_are_refused_and_nothing_worse(seed: u64) {
        let mut random = StdRng::seed_from_u64(seed);
        for descriptor in descriptors() {
            let mut bytes = printed(&any_message(&mut random, &descriptor, 0)).into_bytes();
            for _ in 0..random.random_range(1..4) {
                let at = random.random_range(0..=bytes.len());
                match random.random_range(0..4) {
                    0 => bytes.truncate(at),
                    1 if at < bytes.len() => drop(bytes.remove(at)),
                    2 => bytes.insert(at, b"{}[],:\"\\0-.eE9u\x00\xff"[random.random_range(0..17)]),
                    _ if at < bytes.len() => bytes[at] = random.random(),
                    _ => {}
                }
            }
            check(&bytes, &descriptor)?;
        }
    }

    #[test]
    fn any_bytes_are_refused_and_nothing_worse(bytes: Vec<u8>) {
        for descriptor in descriptors() {
            check(&bytes, &descriptor)?;
            check(&[b"{\"", &bytes[..], b"\"}"].concat(), &descriptor)?;
        }
    }
}

/// Reads a body as the gateway does, in two pieces, and checks the sizes of the messages.
fn check(body: &[u8], descriptor: &MessageDescriptor) -> Result<(), TestCaseError> {
    let mut documents = Documents::new(1 << 20);
    let (first, second) = body.split_at(body.len() / 2);
    for piece in [first, second] {
        documents.push(piece);
        while let Ok(Some(document)) = documents.next() {
            if let Ok(message) = parse(&document, descriptor, 1 << 16) {
                prop_assert!(message.len() <= 8 * document.len(), "{} of {}", message.len(), document.len());
            }
        }
    }
    Ok(())
}

#[test]
fn what_is_hostile_costs_little() {
    let range = schema::pool().get_message_by_name("etcdserverpb.RangeRequest").expect("a message");
    let long = 1 << 20;
    for body in [
        "{\"a\":".repeat(long / 5),
        format!("{{\"x\":{}{}}}", "[".repeat(long / 3), "]".repeat(long / 3)),
        format!("{{\"limit\":{}}}", "9".repeat(long)),
        format!("{{\"limit\":1e{}}}", "9".repeat(long)),
        format!("{{\"limit\":0.{}1}}", "0".repeat(long)),
        format!("{{\"key\":\"{}\"}}", "\\u0000".repeat(long / 6)),
        format!("{{\"{}\":1}}", "k".repeat(long)),
        format!("{{{}\"z\":0}}", (0..long / 16).map(|n| format!("\"k{n}\":0,")).collect::<String>()),
        format!("{{{}", "\"".repeat(long)),
        format!("{{{}", "\\".repeat(long)),
    ] {
        let begun = std::time::Instant::now();
        check(body.as_bytes(), &range).expect("bounded");
        // This takes much less time even on a busy machine, unless the time grows with the square of the length.
        let took = begun.elapsed();
        assert!(took < time_limit(std::time::Duration::from_secs(5)), "{} took {took:?}", &body[..20]);
    }
}
