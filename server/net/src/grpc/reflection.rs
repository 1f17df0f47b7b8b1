//! The standard gRPC reflection service, from which clients such as grpcurl learn the services and messages of the API.
//! etcd does not offer reflection. The gRPC server calls [`serve`] for both versions of the service, `v1` and
//! `v1alpha`. All responses come from the protobuf descriptors that are compiled into the program (module `schema`).

use std::sync::LazyLock;

use bytes::Bytes;
use daymark_api::grpc::reflection::v1 as pb;
use daymark_core::error::{Code, Error};
use daymark_core::request::{MessageParts, RequestStream, Sink};
use futures_util::StreamExt;
use prost::Message;
use prost_reflect::FileDescriptor;

use super::schema;

use pb::server_reflection_request::MessageRequest as Question;
use pb::server_reflection_response::MessageResponse as Answer;

/// Serves one reflection stream: sends one response through `sink` for each request, in order.
pub(crate) async fn serve(mut requests: RequestStream<pb::ServerReflectionRequest>, sink: Sink) {
    while let Some(request) = requests.next().await {
        let request = match request {
            Ok(request) => request,
            Err(error) => return sink.finish(Err(error)),
        };
        let Some(question) = &request.message_request else {
            return sink.finish(Err(Error::ReflectionNothingAsked));
        };
        let answer = encoded_answer(question);
        let repeated = pb::ServerReflectionResponse {
            valid_host: request.host.clone(),
            original_request: Some(request),
            message_response: None,
        };
        sink.wait_for_credit().await;
        sink.push(MessageParts::from_iter([repeated.encode_to_vec().into(), answer]));
    }
}

/// The encoded response, without the fields that repeat the request.
fn encoded_answer(question: &Question) -> Bytes {
    /// The answer for each file, with its imports. All clients share it, so unread answers take no additional memory.
    static FILES: LazyLock<Vec<Bytes>> =
        LazyLock::new(|| schema::pool().files().map(|file| encode(file_answer(&file))).collect());
    let file = match question {
        Question::FileByFilename(name) => schema::pool().get_file_by_name(name),
        Question::FileContainingSymbol(symbol) => file_of(symbol),
        _ => None,
    };
    match file {
        Some(file) => FILES[file.index()].clone(),
        None => encode(answer(question)),
    }
}

fn encode(answer: Answer) -> Bytes {
    pb::ServerReflectionResponse { message_response: Some(answer), ..Default::default() }.encode_to_vec().into()
}

fn file_answer(file: &FileDescriptor) -> Answer {
    let mut files = vec![file.clone()];
    // The loop also reaches the imports of imports.
    let mut next = 0;
    while let Some(file) = files.get(next).cloned() {
        let imports = file.dependencies().filter(|import| !files.contains(import)).collect::<Vec<_>>();
        files.extend(imports);
        next += 1;
    }
    let file_descriptor_proto = files.iter().map(|file| file.encode_to_vec().into()).collect();
    Answer::FileDescriptorResponse(pb::FileDescriptorResponse { file_descriptor_proto })
}

/// Finds the file that declares this message, enum or service, or the one that this field, value or method belongs to.
fn file_of(symbol: &str) -> Option<FileDescriptor> {
    let pool = schema::pool();
    let declared = |name: &str| {
        let message = pool.get_message_by_name(name).map(|message| message.parent_file());
        let service = || pool.get_service_by_name(name).map(|service| service.parent_file());
        message.or_else(service).or_else(|| pool.get_enum_by_name(name).map(|names| names.parent_file()))
    };
    declared(symbol).or_else(|| declared(symbol.rsplit_once('.')?.0))
}

/// Answers a question that does not ask for a file, or asks for an unknown one.
fn answer(question: &Question) -> Answer {
    match question {
        Question::ListServices(_) => {
            let mut names: Vec<_> = schema::pool().services().map(|service| service.full_name().to_owned()).collect();
            names.sort_unstable();
            let service = names.into_iter().map(|name| pb::ServiceResponse { name }).collect();
            Answer::ListServicesResponse(pb::ListServiceResponse { service })
        }
        // proto3 has no extensions.
        Question::AllExtensionNumbersOfType(name) if file_of(name).is_some() => {
            let none = pb::ExtensionNumberResponse { base_type_name: name.clone(), extension_number: Vec::new() };
            Answer::AllExtensionNumbersResponse(none)
        }
        _ => Answer::ErrorResponse(pb::ErrorResponse {
            error_code: Code::NotFound as i32,
            error_message: "no such file, symbol or extension is known here".into(),
        }),
    }
}

#[cfg(test)]
mod tests {
    use prost_types::FileDescriptorProto;

    use super::*;
    use daymark_core::rpc::Rpc;

    fn answer_to(question: Question) -> Answer {
        let response = pb::ServerReflectionResponse::decode(encoded_answer(&question)).expect("a response");
        response.message_response.expect("an answer")
    }

    fn files(question: Question) -> Vec<FileDescriptorProto> {
        let Answer::FileDescriptorResponse(response) = answer_to(question) else { panic!("no files") };
        let read = |bytes: &Bytes| FileDescriptorProto::decode(bytes.clone()).expect("a descriptor");
        response.file_descriptor_proto.iter().map(read).collect()
    }

    #[test]
    fn services_are_listed_and_found_with_their_imports() {
        let Answer::ListServicesResponse(list) = answer_to(Question::ListServices("*".into())) else { panic!() };
        let listed: Vec<&str> = list.service.iter().map(|service| &*service.name).collect();
        for rpc in Rpc::ALL {
            assert!(listed.contains(&rpc.service()), "{rpc:?}");
            let symbol = format!("{}.{}", rpc.service(), rpc.method());
            assert!(!files(Question::FileContainingSymbol(symbol)).is_empty());
        }
        for symbol in ["etcdserverpb.KV", "etcdserverpb.Compare.CompareResult", "etcdserverpb.TxnRequest.compare"] {
            let files = files(Question::FileContainingSymbol(symbol.into()));
            let mut names: Vec<&str> = files.iter().map(|file| file.name()).collect();
            names[1..].sort_unstable();
            assert_eq!(names, ["etcdserverpb/rpc.proto", "authpb/auth.proto", "mvccpb/kv.proto"], "{symbol}");
        }
        assert_eq!(files(Question::FileByFilename("mvccpb/kv.proto".into())).len(), 1);
    }

    #[test]
    fn files_are_in_memory_once() {
        let ask = || encoded_answer(&Question::FileContainingSymbol("etcdserverpb.KV".into()));
        let (one, other) = (ask(), ask());
        assert!(one.len() > 4096 && one.as_ptr() == other.as_ptr(), "{} bytes", one.len());
    }

    #[test]
    fn unknown_names_are_not_found() {
        for question in [
            Question::FileByFilename("nothing.proto".into()),
            Question::FileContainingSymbol("etcdserverpb.Nothing".into()),
            Question::FileContainingExtension(pb::ExtensionRequest::default()),
            Question::AllExtensionNumbersOfType("etcdserverpb.Nothing".into()),
        ] {
            let Answer::ErrorResponse(error) = answer_to(question) else { panic!("it is there") };
            assert_eq!(error.error_code, 5);
        }
        let known = answer_to(Question::AllExtensionNumbersOfType("mvccpb.KeyValue".into()));
        assert!(matches!(known, Answer::AllExtensionNumbersResponse(_)));
    }
}
