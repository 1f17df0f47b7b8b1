//! Sends traces of calls to an OpenTelemetry collector (`--enable-distributed-tracing`).
//!
//! ```text
//! net thread: sample, note times -> bounded queue -> thread "traces": spans -> the SDK's bounded queue -> OTLP
//! ```
//!
//! A net thread only notes times in a [`Timeline`], and hands them over when the call has ended. Both queues drop what
//! does not fit, so a collector that is slow or absent delays no call.

mod connect;
mod export;
mod retry;
mod spans;
mod variables;

use std::rc::Rc;
use std::sync::{Arc, mpsc as std_mpsc};
use std::time::Duration;
use std::{io, thread};

use daymark_core::timeline::Timeline;
use opentelemetry::Context;
use opentelemetry::propagation::{Extractor, TextMapPropagator};
use opentelemetry::trace::{SpanContext, TraceContextExt, TracerProvider};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::SdkTracerProvider;
use parking_lot::Mutex;
use rand::RngExt;
use tokio::sync::{Notify, mpsc};

pub use connect::CollectorAddress;
pub(crate) use spans::EndedCall;
use variables::Variables;

/// The sampling rate at which every call is traced.
pub const MILLION: u32 = 1_000_000;
/// Calls that wait for the thread "traces". Each takes about a kilobyte at most.
const CALLS_WAITING_MAX: usize = 2048;
/// How long a stopping member waits for the collector to take the last spans.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// A longer header is ignored. W3C's Trace Context asks that `tracestate` is passed on up to this length.
const HEADER_BYTES_MAX: usize = 512;

/// The values of the flags `--distributed-tracing-*`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TraceOptions {
    /// Where the collector receives OTLP over gRPC: a text that [`CollectorAddress::parse`] accepts.
    pub address: String,
    pub service_name: String,
    /// Empty: none.
    pub instance_id: String,
    /// How many of a million calls without a parent span are traced.
    pub per_million: u32,
}

/// Decides which calls are traced, and owns the thread that sends their spans. All net threads share one.
#[derive(Debug)]
pub struct Tracer {
    per_million: u32,
    calls: mpsc::Sender<EndedCall>,
    stop: Arc<Notify>,
    /// Disconnects when the thread has ended.
    stopped: Mutex<std_mpsc::Receiver<()>>,
}

/// What a call carries if it is traced.
pub(crate) struct Trace {
    /// The caller's span. It is not valid if the trace begins here.
    pub parent: SpanContext,
    pub timeline: Rc<Timeline>,
}

impl Tracer {
    /// Starts the thread. It connects to the collector when it has the first spans. The spans name the member.
    pub fn start(options: &TraceOptions, member_name: &str) -> io::Result<Arc<Self>> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let variables = Variables::read();
        let has_full_method = variables.has_full_method;
        let provider = export::provider(options, variables, member_name, runtime.handle())?;
        let ((calls, ended), stop) = (mpsc::channel(CALLS_WAITING_MAX), Arc::new(Notify::new()));
        let ((running, stopped), stopping) = (std_mpsc::channel(), stop.clone());
        thread::Builder::new().name("traces".into()).spawn(move || {
            runtime.block_on(run(provider, has_full_method, ended, &stopping));
            // A lookup of the collector's name may still block.
            runtime.shutdown_background();
            drop(running);
        })?;
        Ok(Arc::new(Self { per_million: options.per_million, calls, stop, stopped: Mutex::new(stopped) }))
    }

    /// Samples as etcd does: a call with a parent span is traced if the parent is, and any other by chance. `header`
    /// returns the value of a request header.
    pub(crate) fn sample<'a>(&self, header: impl Fn(&str) -> Option<&'a [u8]>) -> Option<Box<Trace>> {
        let text = |name| str::from_utf8(header(name)?).ok().filter(|text| text.len() <= HEADER_BYTES_MAX);
        let parent = text("traceparent").map_or(SpanContext::NONE, |parent| {
            let headers = Headers { parent, state: text("tracestate") };
            TraceContextPropagator::new().extract_with_context(&Context::new(), &headers).span().span_context().clone()
        });
        let is_sampled = match parent.is_valid() {
            true => parent.is_sampled(),
            false => self.per_million > 0 && rand::rng().random_ratio(self.per_million, MILLION),
        };
        is_sampled.then(|| Box::new(Trace { parent, timeline: Rc::default() }))
    }

    /// Queues the spans of a call, or drops them if too many wait.
    pub(crate) fn send(&self, call: EndedCall) {
        let _ = self.calls.try_send(call);
    }

    /// Sends the remaining spans and ends the thread. Waits only briefly.
    pub(crate) fn stop(&self) {
        self.stop.notify_one();
        // Nothing is ever sent.
        let _ = self.stopped.lock().recv_timeout(FLUSH_TIMEOUT);
    }
}

async fn run(provider: SdkTracerProvider, has_full_method: bool, mut ended: mpsc::Receiver<EndedCall>, stop: &Notify) {
    let tracer = provider.tracer("daymark");
    loop {
        let call = tokio::select! {
            biased;
            call = ended.recv() => call,
            () = stop.notified() => None,
        };
        let Some(call) = call else { break };
        call.wait_for_log().await;
        call.record(&tracer, has_full_method);
    }
    // This blocks, while the export needs the runtime. The exporter logs its own failures.
    let _ = tokio::task::spawn_blocking(move || provider.shutdown_with_timeout(FLUSH_TIMEOUT)).await;
}

/// The two headers of W3C's Trace Context.
struct Headers<'a> {
    parent: &'a str,
    state: Option<&'a str>,
}

impl Extractor for Headers<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        match key {
            "traceparent" => Some(self.parent),
            "tracestate" => self.state,
            _ => None,
        }
    }

    fn keys(&self) -> Vec<&str> {
        vec!["traceparent", "tracestate"]
    }
}
