//! The standard gRPC health service, `grpc.health.v1.Health`. The gRPC server answers health calls itself, with the
//! functions in this file.
//!
//! A member reports `SERVING` as long as its port is open. A learner is the exception: its admission refuses health
//! calls before they get here. A `Check` or `Watch` request names the service that it asks about. The only known name
//! is the empty one, which stands for the whole server.

use bytes::Bytes;
use daymark_api::grpc::health::v1 as pb;
use daymark_core::error::{Code, Error};
use daymark_core::request::{MessageParts, Sink};
use daymark_core::rpc::Rpc;
use pb::health_check_response::ServingStatus;
use prost::Message;

use super::framing;
use super::status::Status;

/// Serves `Check` or `List`, as `rpc` says. `message` is the encoded request. Returns the encoded response with gRPC's
/// five-byte message prefix.
pub(super) fn answer(rpc: Rpc, message: Bytes) -> Result<Bytes, Status> {
    let serving = pb::HealthCheckResponse { status: ServingStatus::Serving as i32 };
    if rpc == Rpc::HealthList {
        framing::decode::<pb::HealthListRequest>(message)?;
        let statuses = [(String::new(), serving)].into();
        return Ok(framing::encode(&pb::HealthListResponse { statuses }));
    }
    match framing::decode::<pb::HealthCheckRequest>(message)?.service.is_empty() {
        true => Ok(framing::encode(&serving)),
        false => Err(Status::new(Code::NotFound, "unknown service")),
    }
}

/// Serves `Watch`: sends the status once through `sink` and then keeps the stream open, because the status never
/// changes. If `request` is an error, the call ends with that error.
pub(super) async fn watch(request: Result<pb::HealthCheckRequest, Error>, sink: &Sink) {
    let request = match request {
        Ok(request) => request,
        Err(error) => return sink.finish(Err(error)),
    };
    let status = if request.service.is_empty() { ServingStatus::Serving } else { ServingStatus::ServiceUnknown };
    let response = pb::HealthCheckResponse { status: status as i32 };
    sink.push(MessageParts::from_iter([response.encode_to_vec().into()]));
    std::future::pending().await
}
