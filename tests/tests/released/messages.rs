//! Released protobuf messages and enums never change. Protobuf allows new fields and variants, but the generated Rust
//! types are exhaustive, so an addition breaks the struct literals and patterns in users' programs.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
};

use daymark_tests::released::LAST_RELEASE;
use prost::Message;
use prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet};

/// The fields of each message and the variants of each enum, by the full name of the type.
#[derive(Default)]
struct Schema(BTreeMap<String, BTreeSet<String>>);

impl Schema {
    fn of(descriptors: &FileDescriptorSet) -> Self {
        let mut schema = Self::default();
        for file in &descriptors.file {
            schema.add(file.package(), &file.message_type, &file.enum_type);
        }
        schema
    }

    fn add(&mut self, scope: &str, messages: &[DescriptorProto], enums: &[EnumDescriptorProto]) {
        for message in messages {
            let name = format!("{scope}.{}", message.name());
            self.add(&name, &message.nested_type, &message.enum_type);
            self.0.insert(name, message.field.iter().map(|field| describe(message, field)).collect());
        }
        for enumeration in enums {
            let variants = enumeration.value.iter().map(|value| format!("{} = {}", value.name(), value.number()));
            self.0.insert(format!("{scope}.{}", enumeration.name()), variants.collect());
        }
    }
}

fn describe(message: &DescriptorProto, field: &FieldDescriptorProto) -> String {
    // An `optional` field has a oneof of its own.
    let oneof = field.oneof_index.map(|index| message.oneof_decl[index as usize].name());
    let kind = format!("{:?} {:?}{}", field.label(), field.r#type(), field.type_name());
    format!("{} = {} ({kind}, JSON name {}, oneof {oneof:?})", field.name(), field.number(), field.json_name())
}

fn released() -> FileDescriptorSet {
    let bytes = fs::read(LAST_RELEASE.path("descriptors.bin")).expect("a fixture");
    FileDescriptorSet::decode(&bytes[..]).expect("descriptors")
}

/// How the released types differ in `current`. New types do not count.
fn changes(current: &FileDescriptorSet) -> Vec<String> {
    let current = Schema::of(current);
    let mut changes = Vec::new();
    for (name, before) in Schema::of(&released()).0 {
        let Some(now) = current.0.get(&name) else {
            changes.push(format!("{name} was removed"));
            continue;
        };
        changes.extend(before.difference(now).map(|member| format!("{name} lost {member}")));
        changes.extend(now.difference(&before).map(|member| format!("{name} gained {member}")));
    }
    changes
}

#[test]
fn released_messages_and_enums_are_unchanged() {
    let changes = changes(&FileDescriptorSet::decode(daymark_api::DESCRIPTORS).expect("descriptors"));
    assert!(changes.is_empty(), "put new data into a new message or into gRPC metadata:\n{}", changes.join("\n"));
}

#[test]
fn each_kind_of_change_is_detected() {
    let count = |edit: fn(&mut DescriptorProto)| {
        let mut descriptors = released();
        let mut messages = descriptors.file.iter_mut().flat_map(|file| &mut file.message_type);
        edit(messages.find(|message| message.name() == "Fence").expect("a released message"));
        changes(&descriptors).len()
    };
    assert_eq!(count(|message| message.field.push(Default::default())), 1);
    assert_eq!(count(|message| _ = message.field.pop()), 1);
    assert_eq!(count(|message| message.field[1].number = Some(99)), 2);
    assert_eq!(count(|message| message.field[1].r#type = message.field[2].r#type), 2);
    assert_eq!(count(|message| message.enum_type[0].value.push(Default::default())), 1);
    assert_eq!(count(|message| message.enum_type.clear()), 1);
    assert_eq!(count(|message| message.nested_type.push(Default::default())), 0);
}
