//! Sets up OpenTelemetry's SDK, and sends its batches of spans to the collector by OTLP over gRPC. As in etcd, the
//! connection has no TLS, and the SDK reads its variables `OTEL_BSP_*` and `OTEL_RESOURCE_ATTRIBUTES`.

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
use tonic::transport::{Channel, Endpoint};

use super::TraceOptions;

/// How long the collector may take for one batch. It is OTLP's default.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// Starts the SDK, which batches spans on a thread of its own. The connection runs on `runtime`.
pub(super) fn provider(options: &TraceOptions, member_name: &str, runtime: &Handle) -> io::Result<SdkTracerProvider> {
    let address = options.address.clone();
    let has_scheme = address.starts_with("http://") || address.starts_with("unix:");
    let url = if has_scheme { address.clone() } else { format!("http://{address}") };
    let endpoint = Endpoint::from_shared(url)
        .map_err(|error| io::Error::other(format!("--distributed-tracing-address {address:?}: {error}")))?;
    // Without pings, a connection that a firewall has dropped would be used for many minutes.
    let endpoint = endpoint.connect_timeout(EXPORT_TIMEOUT).http2_keep_alive_interval(Duration::from_secs(300));
    let channel = {
        let _runtime = runtime.enter();
        endpoint.connect_lazy()
    };
    let instance = Some(options.instance_id.clone()).filter(|id| !id.is_empty());
    let resource = Resource::builder()
        .with_service_name(options.service_name.clone())
        .with_attributes(instance.map(|id| KeyValue::new("service.instance.id", id)))
        .with_attribute(KeyValue::new("service.version", daymark_core::version::VERSION))
        .with_attribute(KeyValue::new("daymark.member.name", member_name.to_owned()))
        .build();
    let exporter = Exporter {
        address,
        client: TraceServiceClient::new(channel),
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
    runtime: Handle,
    resource: ResourceAttributesWithSchema,
    /// Whether the last batch was lost. Only a change is logged.
    is_failing: AtomicBool,
}

impl SpanExporter for Exporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let resource_spans = group_spans_by_resource_and_scope(batch, &self.resource);
        let mut client = self.client.clone();
        // The SDK's thread has no timers.
        let sending = self.runtime.spawn(async move {
            let answer = client.export(ExportTraceServiceRequest { resource_spans });
            match tokio::time::timeout(EXPORT_TIMEOUT, answer).await {
                Ok(answer) => answer.map(drop).map_err(|status| format!("{:?}: {}", status.code(), status.message())),
                Err(_) => Err(format!("no response within {EXPORT_TIMEOUT:?}")),
            }
        });
        // The task fails only when the member stops.
        let sent = sending.await.map_err(|_| OTelSdkError::AlreadyShutdown)?;
        let address = &self.address;
        match (&sent, self.is_failing.swap(sent.is_err(), Ordering::Relaxed)) {
            (Err(error), false) => {
                let remedy = "check that the collector receives OTLP over gRPC at this address, without TLS";
                tracing::warn!(address, error, remedy, "failed to send traces; they are dropped meanwhile");
            }
            (Ok(()), true) => tracing::info!(address, "the collector takes traces again"),
            _ => {}
        }
        sent.map_err(OTelSdkError::InternalFailure)
    }
}
