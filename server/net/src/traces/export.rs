//! Sets up OpenTelemetry's SDK, and sends its batches of spans to the collector by OTLP over gRPC.

use std::error::Error;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use opentelemetry::KeyValue;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_client::TraceServiceClient;
use opentelemetry_proto::transform::common::tonic::ResourceAttributesWithSchema;
use opentelemetry_proto::transform::trace::tonic::group_spans_by_resource_and_scope;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::{OTelSdkError, OTelSdkResult};
use opentelemetry_sdk::trace::{Sampler, SdkTracerProvider, SpanData, SpanExporter};
use tokio::runtime::Handle;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Extensions, Request, Status};

use super::connect::CollectorAddress;
use super::variables::Variables;
use super::{TraceOptions, retry};

/// Starts the SDK, which batches spans on a thread of its own. The connection runs on `runtime`.
pub(super) fn provider(
    options: &TraceOptions,
    variables: Variables,
    member_name: &str,
    runtime: &Handle,
) -> io::Result<SdkTracerProvider> {
    let address = options.address.clone();
    let collector = CollectorAddress::parse(&address)
        .ok_or_else(|| io::Error::other(format!("--distributed-tracing-address {address:?} is no address")))?;
    let channel = {
        let _runtime = runtime.enter();
        collector.channel(variables.tls, variables.timeout)
    };
    let instance = Some(options.instance_id.clone()).filter(|id| !id.is_empty());
    let resource = Resource::builder()
        // The SDK has read these, too, but has not decoded them.
        .with_attributes(variables.resource)
        .with_service_name(options.service_name.clone())
        .with_attributes(instance.map(|id| KeyValue::new("service.instance.id", id)))
        .with_attribute(KeyValue::new("service.version", daymark_core::version::VERSION))
        .with_attribute(KeyValue::new("daymark.member.name", member_name.to_owned()))
        .build();
    let exporter = Exporter {
        address,
        client: TraceServiceClient::new(channel),
        headers: MetadataMap::from_headers(variables.headers),
        timeout: variables.timeout,
        runtime: runtime.clone(),
        resource: (&resource).into(),
        is_failing: AtomicBool::new(false),
    };
    // The net threads have sampled the calls already.
    let builder = SdkTracerProvider::builder().with_sampler(Sampler::AlwaysOn);
    Ok(builder.with_resource(resource).with_batch_exporter(exporter).build())
}

#[derive(Debug)]
struct Exporter {
    address: String,
    client: TraceServiceClient<Channel>,
    headers: MetadataMap,
    /// How long one batch may take. The SDK's queue fills meanwhile.
    timeout: Duration,
    runtime: Handle,
    resource: ResourceAttributesWithSchema,
    /// Whether the last batch was lost. Only a change is logged.
    is_failing: AtomicBool,
}

impl Exporter {
    /// Says why a batch was lost, without credentials.
    fn describe(&self, failure: Option<Status>) -> String {
        let Some(status) = failure else { return format!("no response within {:?}", self.timeout) };
        match std::iter::successors(status.source(), |error| (*error).source()).last() {
            Some(cause) => format!("the connection has failed: {cause}"),
            None if self.headers.is_empty() => format!("{:?}: {}", status.code(), status.message()),
            None => format!("{:?}; the collector's message is left out, because it may quote a header", status.code()),
        }
    }
}

impl SpanExporter for Exporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let spans =
            ExportTraceServiceRequest { resource_spans: group_spans_by_resource_and_scope(batch, &self.resource) };
        let (client, headers) = (self.client.clone(), self.headers.clone());
        let attempt = move || {
            let (mut client, request) =
                (client.clone(), Request::from_parts(headers.clone(), Extensions::new(), spans.clone()));
            async move { client.export(request).await.map(drop) }
        };
        // The SDK's thread has no timers.
        let sending = self.runtime.spawn(retry::within(self.timeout, attempt));
        // The task fails only when the member stops.
        let sent = sending.await.map_err(|_| OTelSdkError::AlreadyShutdown)?.map_err(|failure| self.describe(failure));
        let address = &self.address;
        match (&sent, self.is_failing.swap(sent.is_err(), Ordering::Relaxed)) {
            (Err(error), false) => {
                let remedy = "check that the collector receives OTLP over gRPC at this address; \
                              OTEL_EXPORTER_OTLP_CERTIFICATE turns TLS on";
                tracing::warn!(address, error, remedy, "failed to send traces; they are dropped meanwhile");
            }
            (Ok(()), true) => tracing::info!(address, "the collector takes traces again"),
            _ => {}
        }
        sent.map_err(OTelSdkError::InternalFailure)
    }
}
