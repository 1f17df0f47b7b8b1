//! The API keeps what protobuf promises. The names, numbers and types of the last release stay, and messages, fields,
//! enum values, services and methods may be added.

use std::{collections::BTreeSet, fs};

use daymark_tests::released::LAST_RELEASE;
use prost::Message;
use prost_types::{
    DescriptorProto, EnumDescriptorProto, EnumValueDescriptorProto, FieldDescriptorProto, FileDescriptorSet,
    MethodDescriptorProto, ServiceDescriptorProto,
    field_descriptor_proto::{Label, Type},
};

/// One line for each declaration, with everything about it that must stay. Order, comments and files do not count.
#[derive(Default)]
struct Schema(BTreeSet<String>);

impl Schema {
    fn of(descriptors: &FileDescriptorSet) -> Self {
        let mut schema = Self::default();
        for file in &descriptors.file {
            schema.add_types(file.package(), &file.message_type, &file.enum_type);
            for service in &file.service {
                let name = format!("{}.{}", file.package(), service.name());
                schema.0.insert(format!("service {name}"));
                schema.0.extend(service.method.iter().map(|method| format!("rpc {name}.{}", signature(method))));
            }
        }
        schema
    }

    fn add_types(&mut self, scope: &str, messages: &[DescriptorProto], enums: &[EnumDescriptorProto]) {
        for message in messages {
            let name = format!("{scope}.{}", message.name());
            self.0.insert(format!("message {name}"));
            self.0.extend(message.field.iter().map(|field| format!("field {name}.{}", describe(message, field))));
            self.add_types(&name, &message.nested_type, &message.enum_type);
        }
        for enumeration in enums {
            let name = format!("{scope}.{}", enumeration.name());
            self.0.insert(format!("enum {name}"));
            self.0.extend(enumeration.value.iter().map(|it| format!("value {name}.{} = {}", it.name(), it.number())));
        }
    }
}

fn describe(message: &DescriptorProto, field: &FieldDescriptorProto) -> String {
    // An `optional` field has a oneof of its own.
    let oneof = field.oneof_index.map(|index| message.oneof_decl[index as usize].name());
    let kind = format!("{:?} {:?}{}", field.label(), field.r#type(), field.type_name());
    format!("{} = {} ({kind}, JSON name {}, oneof {oneof:?})", field.name(), field.number(), field.json_name())
}

fn signature(method: &MethodDescriptorProto) -> String {
    let side = |is_stream, message| format!("({}{message})", if is_stream { "stream " } else { "" });
    let request = side(method.client_streaming(), method.input_type());
    let response = side(method.server_streaming(), method.output_type());
    format!("{}{request} returns {response}", method.name())
}

fn released() -> FileDescriptorSet {
    let bytes = fs::read(LAST_RELEASE.path("descriptors.bin")).expect("a fixture");
    FileDescriptorSet::decode(&bytes[..]).expect("descriptors")
}

/// The released declarations that are changed or missing in `current`.
fn broken(current: &FileDescriptorSet) -> Vec<String> {
    Schema::of(&released()).0.difference(&Schema::of(current).0).cloned().collect()
}

#[test]
fn released_names_numbers_and_types_stay() {
    let broken = broken(&FileDescriptorSet::decode(daymark_api::DESCRIPTORS).expect("descriptors"));
    assert!(broken.is_empty(), "changed or removed since the last release:\n{}", broken.join("\n"));
}

fn message<'a>(api: &'a mut FileDescriptorSet, name: &str) -> &'a mut DescriptorProto {
    let mut messages = api.file.iter_mut().flat_map(|file| &mut file.message_type);
    messages.find(|message| message.name() == name).expect("a released message")
}

fn key_of_put(api: &mut FileDescriptorSet) -> &mut FieldDescriptorProto {
    &mut message(api, "PutRequest").field[0]
}

fn event_types(api: &mut FileDescriptorSet) -> &mut Vec<EnumValueDescriptorProto> {
    &mut message(api, "Event").enum_type[0].value
}

fn kv_service(api: &mut FileDescriptorSet) -> &mut ServiceDescriptorProto {
    let mut services = api.file.iter_mut().flat_map(|file| &mut file.service);
    services.find(|service| service.name() == "KV").expect("a released service")
}

#[test]
fn the_comparison_rejects_each_change_and_removal() {
    #[track_caller]
    fn rejects(declaration: &str, edit: fn(&mut FileDescriptorSet)) {
        let mut api = released();
        edit(&mut api);
        let broken = broken(&api);
        assert!(broken.iter().any(|line| line.starts_with(declaration)), "{declaration} is not in {broken:#?}");
    }

    let key = "field etcdserverpb.PutRequest.key =";
    rejects(key, |api| key_of_put(api).name = Some("name".into()));
    rejects(key, |api| key_of_put(api).json_name = Some("name".into()));
    rejects(key, |api| key_of_put(api).number = Some(99));
    rejects(key, |api| key_of_put(api).set_type(Type::String));
    rejects(key, |api| key_of_put(api).set_label(Label::Repeated));
    rejects(key, |api| _ = message(api, "PutRequest").field.remove(0));
    rejects("field mvccpb.Event.kv =", |api| message(api, "Event").field[1].type_name = Some(".authpb.User".into()));
    rejects("field etcdserverpb.RequestOp.request_range =", |api| {
        message(api, "RequestOp").field[0].oneof_index = None;
    });
    rejects("message etcdserverpb.StatusRequest", |api| message(api, "StatusRequest").name = Some("Ask".into()));

    let delete = "value mvccpb.Event.EventType.DELETE =";
    rejects(delete, |api| event_types(api)[1].name = Some("REMOVE".into()));
    rejects(delete, |api| event_types(api)[1].number = Some(99));
    rejects(delete, |api| _ = event_types(api).remove(1));

    let range = "rpc etcdserverpb.KV.Range(";
    rejects(range, |api| kv_service(api).method[0].name = Some("Get".into()));
    rejects(range, |api| kv_service(api).method[0].input_type = Some(".authpb.User".into()));
    rejects(range, |api| kv_service(api).method[0].output_type = Some(".authpb.User".into()));
    rejects(range, |api| kv_service(api).method[0].client_streaming = Some(true));
    rejects(range, |api| kv_service(api).method[0].server_streaming = Some(true));
    rejects(range, |api| _ = kv_service(api).method.remove(0));
    rejects("service etcdserverpb.KV", |api| kv_service(api).name = Some("Keys".into()));
}

#[test]
fn the_comparison_accepts_additions() {
    let mut api = released();
    let name = || Some("New".to_owned());
    let field = FieldDescriptorProto { name: name(), number: Some(99), ..Default::default() };
    message(&mut api, "PutRequest").field.insert(0, field.clone());
    message(&mut api, "RequestOp").field.push(FieldDescriptorProto { oneof_index: Some(0), ..field });
    event_types(&mut api).push(EnumValueDescriptorProto { name: name(), number: Some(99), ..Default::default() });
    kv_service(&mut api).method.push(MethodDescriptorProto { name: name(), ..Default::default() });
    api.file[0].message_type.push(DescriptorProto { name: name(), ..Default::default() });
    api.file[1].service.push(ServiceDescriptorProto { name: name(), ..Default::default() });
    assert_eq!(broken(&api), [""; 0]);
}
