//! Parses etcd's flags for traces, `--enable-distributed-tracing` and `--distributed-tracing-*`.

use daymark_net::traces::{CollectorAddress, MILLION, TraceOptions};

use super::flags::RawSettings;
use super::{signed, truth};

/// Whether a member sends traces, and how.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tracing {
    pub is_enabled: bool,
    pub options: TraceOptions,
}

impl Tracing {
    /// As in etcd, the values are checked only if tracing is enabled.
    pub(super) fn from_given(given: &RawSettings) -> Result<Self, String> {
        let (address, rate) = (given.text("distributed-tracing-address"), "distributed-tracing-sampling-rate");
        let (is_enabled, per_million) = (truth(given, "enable-distributed-tracing"), signed(given, rate)?);
        if is_enabled && !(0..=MILLION.into()).contains(&per_million) {
            return Err(format!("--{rate} {per_million} counts calls of a million: choose from 0 to {MILLION}"));
        }
        if is_enabled && CollectorAddress::parse(address).is_none() {
            return Err(format!(
                "--distributed-tracing-address {address:?} is not host:port, dns:///host:port or unix:///path; name a \
                 collector that receives OTLP over gRPC, and for TLS set OTEL_EXPORTER_OTLP_CERTIFICATE"
            ));
        }
        let options = TraceOptions {
            address: address.to_owned(),
            service_name: given.text("distributed-tracing-service-name").to_owned(),
            instance_id: given.text("distributed-tracing-instance-id").to_owned(),
            per_million: per_million.clamp(0, MILLION.into()) as u32,
        };
        Ok(Self { is_enabled, options })
    }
}
