//! Sample messages of the API for seeds, with every field set.

use std::sync::LazyLock;

use daymark_core::rpc::Rpc;
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, Kind, MessageDescriptor, Value};

pub static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(daymark_api::DESCRIPTORS).expect("the descriptors of the build"));

/// The type of the request of `rpc`, if the API's descriptors have it.
pub fn request_type(rpc: Rpc) -> Option<MessageDescriptor> {
    Some(POOL.get_service_by_name(rpc.service())?.methods().find(|method| method.name() == rpc.method())?.input())
}

/// An encoded request of `rpc`.
pub fn request(rpc: Rpc) -> Vec<u8> {
    request_type(rpc).map(|message| sample(&message, 0).encode_to_vec()).unwrap_or_default()
}

/// A message of this type. `variant` chooses among the fields of each `oneof`.
pub fn sample(message: &MessageDescriptor, variant: usize) -> DynamicMessage {
    nested(message, variant, 3)
}

fn nested(descriptor: &MessageDescriptor, variant: usize, levels: usize) -> DynamicMessage {
    let mut message = DynamicMessage::new(descriptor.clone());
    for field in descriptor.fields().filter(|field| !field.is_map()) {
        let chosen = field.containing_oneof().and_then(|oneof| oneof.fields().nth(variant % oneof.fields().len()));
        let value = match field.kind() {
            _ if chosen.is_some_and(|chosen| chosen != field) => continue,
            Kind::Message(inner) if levels > 0 => Value::Message(nested(&inner, variant, levels - 1)),
            Kind::Bool => Value::Bool(true),
            Kind::Int32 => Value::I32(-7),
            Kind::Int64 => Value::I64(300),
            Kind::Uint32 => Value::U32(7),
            Kind::Uint64 => Value::U64(1 << 40),
            Kind::Enum(_) => Value::EnumNumber(1),
            Kind::String => Value::String("name".into()),
            Kind::Bytes => Value::Bytes("key?>".into()),
            _ => continue,
        };
        message.set_field(&field, if field.is_list() { Value::List(vec![value]) } else { value });
    }
    message
}
