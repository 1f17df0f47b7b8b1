//! Turns the times of a call into spans. The call has one span, and each of its steps has a child of that span.
//!
//! ```text
//! a write at the leader    | queue | quorum          | apply |
//!                                  | log        |
//! a write at a follower    | queue | forward | quorum   | apply |
//!                                            | log        |
//! a linearizable read      | read_index | read |
//! ```

use std::time::{Duration, Instant, SystemTime};

use daymark_core::error::Code;
use daymark_core::metrics::CODE_NAMES;
use daymark_core::rpc::Rpc;
use daymark_core::subject::{Client, Subject};
use daymark_core::text;
use daymark_core::timeline::{BatchTimes, Step};
use opentelemetry::trace::{Span, SpanContext, SpanKind, Status, TraceContextExt, Tracer};
use opentelemetry::{Context, KeyValue};
use opentelemetry_sdk::trace::SdkTracer;

/// How long after the end of a call its spans wait for this member's log.
const LOG_WAIT_MAX: Duration = Duration::from_secs(2);
const LOG_WAIT_INTERVAL: Duration = Duration::from_millis(5);

/// The codes that count as an error of a server's span, by OpenTelemetry's conventions for gRPC. The others are the
/// caller's errors.
const SERVER_ERRORS: [Code; 6] =
    [Code::Unknown, Code::DeadlineExceeded, Code::Unimplemented, Code::Internal, Code::Unavailable, Code::DataLoss];

/// The values of `rpc.response.status_code`, by the number of the code. Metrics spell them differently.
const STATUS_NAMES: [&str; CODE_NAMES.len()] = [
    "OK",
    "CANCELLED",
    "UNKNOWN",
    "INVALID_ARGUMENT",
    "DEADLINE_EXCEEDED",
    "NOT_FOUND",
    "ALREADY_EXISTS",
    "PERMISSION_DENIED",
    "RESOURCE_EXHAUSTED",
    "FAILED_PRECONDITION",
    "ABORTED",
    "OUT_OF_RANGE",
    "UNIMPLEMENTED",
    "INTERNAL",
    "UNAVAILABLE",
    "DATA_LOSS",
    "UNAUTHENTICATED",
];

/// Everything that the spans of a call are made of.
pub(crate) struct EndedCall {
    /// The caller's span. It is not valid if the trace begins here.
    pub parent: SpanContext,
    pub rpc: Rpc,
    pub client: Client,
    pub subject: Subject,
    pub started: Instant,
    pub ended: Instant,
    /// The number of the gRPC status code.
    pub code: u8,
    pub steps: Vec<Step>,
}

/// A child span: name, start and end. One without a start is left out.
type Stage = (&'static str, Option<Instant>, Option<Instant>);

impl EndedCall {
    /// Waits until the entries of the call are durable in this member's log, or for too long. A write is answered
    /// earlier if the disks of other members are faster.
    pub(super) async fn wait_for_log(&self) {
        let is_syncing = |step: &Step| match step {
            Step::Write { batch, .. } => matches!(batch.times(), BatchTimes { appended: Some(_), synced: None, .. }),
            Step::Own { .. } => false,
        };
        while self.steps.iter().any(is_syncing) && self.ended.elapsed() < LOG_WAIT_MAX {
            tokio::time::sleep(LOG_WAIT_INTERVAL).await;
        }
    }

    /// Hands the spans to the SDK.
    pub(super) fn record(self, tracer: &SdkTracer, has_full_method: bool) {
        // One reading of both clocks keeps the times of a call in order, even if the wall clock jumps.
        let (wall_now, now) = read_clocks();
        let wall = |at: Instant| if at <= now { wall_now - (now - at) } else { wall_now + (at - now) };
        let caller = match self.parent.is_valid() {
            true => Context::new().with_remote_span_context(self.parent.clone()),
            false => Context::new(),
        };
        let name = format!("{}/{}", self.rpc.service(), self.rpc.method());
        let attributes = self.attributes(if has_full_method { &name } else { self.rpc.method() });
        let builder = tracer.span_builder(name).with_kind(SpanKind::Server).with_attributes(attributes);
        let call = caller.with_span(builder.with_start_time(wall(self.started)).start_with_context(tracer, &caller));
        for (name, begun, ended) in self.steps.iter().flat_map(stages) {
            let Some(begun) = begun else { continue };
            let mut span = tracer.span_builder(name).with_start_time(wall(begun)).start_with_context(tracer, &call);
            if ended.is_none() {
                span.set_status(Status::error("it had not ended when the call did"));
            }
            span.end_with_timestamp(wall(ended.unwrap_or(self.ended).max(begun)));
        }
        if SERVER_ERRORS.iter().any(|code| *code as u8 == self.code) {
            call.span().set_status(Status::error(CODE_NAMES[usize::from(self.code)]));
        }
        call.span().end_with_timestamp(wall(self.ended));
    }

    /// Keys have the names that etcd's spans give them. OpenTelemetry has renamed the attributes of a call, so both
    /// names are there. Only `rpc.method` has kept its name with another value, so the operator chooses the `method`.
    fn attributes(&self, method: &str) -> Vec<KeyValue> {
        let mut attributes = vec![
            KeyValue::new("rpc.system.name", "grpc"),
            KeyValue::new("rpc.response.status_code", STATUS_NAMES[usize::from(self.code)]),
            KeyValue::new("rpc.system", "grpc"),
            KeyValue::new("rpc.service", self.rpc.service()),
            KeyValue::new("rpc.method", method.to_owned()),
            KeyValue::new("rpc.grpc.status_code", i64::from(self.code)),
        ];
        if let Some(peer) = self.client.peer {
            attributes.push(KeyValue::new("client.address", peer.ip().to_canonical().to_string()));
            attributes.push(KeyValue::new("client.port", i64::from(peer.port())));
        }
        if !self.client.user.is_empty() {
            attributes.push(KeyValue::new("user.name", text::name(&self.client.user)));
        }
        let Subject { key, range_end } = &self.subject;
        if !range_end.is_empty() {
            attributes.push(KeyValue::new("range_begin", text::name(key)));
            attributes.push(KeyValue::new("range_end", text::name(range_end)));
        } else if !key.is_empty() {
            attributes.push(KeyValue::new("key", text::name(key)));
        }
        attributes
    }
}

/// Reads the wall clock and the monotonic one at the same moment. Of three tries it takes the quickest, because the
/// thread may be preempted between the two.
fn read_clocks() -> (SystemTime, Instant) {
    let read = |_| (Instant::now(), SystemTime::now(), Instant::now());
    let (_, wall, now) = (0..3).map(read).min_by_key(|(before, _, after)| *after - *before).expect("three tries");
    (wall, now)
}

fn stages(step: &Step) -> Vec<Stage> {
    match step {
        Step::Own { name, begun, ended } => vec![(*name, Some(*begun), *ended)],
        Step::Write { submitted, batch } => {
            let BatchTimes { forwarded, appended, synced, committed, applied } = batch.times();
            vec![
                ("queue", Some(*submitted), forwarded.or(appended)),
                ("forward", forwarded, appended),
                ("log", appended, synced),
                ("quorum", appended, committed),
                ("apply", committed, applied),
            ]
        }
    }
}
