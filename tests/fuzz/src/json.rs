//! The gateway's JSON. A body gives the same documents however it is divided. An accepted document becomes
//! protobuf that another decoder accepts. Printing and parsing that again changes nothing more.
//!
//! An input is the number of a method, the size of the pieces, and the body.

use std::sync::LazyLock;

use daymark_core::rpc::Rpc;
use daymark_net::internals::{json_to_protobuf, protobuf_to_json, split_documents};
use prost::Message;
use prost_reflect::{DynamicMessage, MessageDescriptor};

use crate::{Target, samples};

pub const TARGET: Target = Target { name: "json", harness, seeds, memory_mib_max: 16 };

const BYTES_MAX: usize = 4096;

static TYPES: LazyLock<Vec<MessageDescriptor>> = LazyLock::new(|| {
    let served = Rpc::ALL.iter().filter(|rpc| !rpc.service().starts_with("grpc."));
    served.filter_map(|rpc| samples::request_type(*rpc)).collect()
});

fn harness(input: &[u8]) -> bool {
    let &[method, piece_bytes, ref body @ ..] = input else { return false };
    let documents = split_documents([body].into_iter(), 2 * BYTES_MAX);
    assert_eq!(documents, split_documents(body.chunks(usize::from(piece_bytes) + 1), 2 * BYTES_MAX));
    let message = &TYPES[usize::from(method) % TYPES.len()];
    !documents.is_empty() && documents.iter().all(|document| check(document, message))
}

fn check(document: &[u8], message: &MessageDescriptor) -> bool {
    assert!(document.len() <= 2 * BYTES_MAX);
    let Some(encoded) = json_to_protobuf(document, message, BYTES_MAX) else { return false };
    assert!(encoded.len() <= BYTES_MAX);
    let decoded = match DynamicMessage::decode(message.clone(), &encoded[..]) {
        Ok(decoded) => decoded,
        // JSON may nest a little deeper than protobuf. The call refuses such a message when it decodes it.
        Err(error) if error.to_string().ends_with("recursion limit reached") => return false,
        Err(error) => panic!("the result is no {}: {error}", message.name()),
    };
    let printed = protobuf_to_json(&encoded, message);
    let again = json_to_protobuf(&printed, message, usize::MAX).expect("the parser accepts what the printer writes");
    let again = DynamicMessage::decode(message.clone(), &again[..]).expect("a valid message");
    assert_eq!(again.encode_to_vec(), decoded.encode_to_vec());
    true
}

fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for (method, message) in TYPES.iter().enumerate() {
        for variant in 0..5 {
            let document = protobuf_to_json(&samples::sample(message, variant).encode_to_vec(), message);
            seeds.push([&[method as u8, 6], &document[..]].concat());
        }
    }
    seeds.dedup();
    // Forms of a Range that our printer does not write.
    let lenient = br#" {"rangeEnd":"YW\nI-","limit":1e2,"revision":-3,"sort_order":2,"x":[{"y":"\"}"}],"key":null} {}"#;
    seeds.push([&[1, 0], &lenient[..]].concat());
    seeds
}
