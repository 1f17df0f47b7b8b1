//! Reads OpenTelemetry's environment variables for `export`, with the meaning that they have for etcd. The SDK itself
//! reads `OTEL_BSP_*`. Headers may hold credentials, so no message has the value of a variable other than a path.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use daymark_tls::{Authorities, Identity, Verifier};
use http::{HeaderMap, HeaderName, HeaderValue};
use opentelemetry::KeyValue;
use percent_encoding::percent_decode_str;
use rustls::ClientConfig;

const EXPORTER: &str = "OTEL_EXPORTER_OTLP_";
/// OTLP's default.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);

/// What the variables ask for.
pub(super) struct Variables {
    /// `None`: the connection has no TLS.
    pub tls: Option<TlsFiles>,
    pub headers: HeaderMap,
    /// How long one batch may take, with all of its attempts.
    pub timeout: Duration,
    pub resource: Vec<KeyValue>,
    /// Whether `rpc.method` includes the service.
    pub has_full_method: bool,
}

/// The PEM files for TLS with the collector. At least one is given.
#[derive(Clone)]
pub(super) struct TlsFiles {
    ca: Option<PathBuf>,
    certificate: Option<PathBuf>,
    key: Option<PathBuf>,
}

impl Variables {
    /// Reads the environment, and warns about each variable of the exporter that has no effect on traces.
    pub(super) fn read() -> Self {
        let all =
            std::env::vars_os().map(|(name, value)| [name, value].map(|it| it.to_string_lossy().trim().to_owned()));
        let mut given: BTreeMap<_, _> = all.filter(|[_, value]| !value.is_empty()).map(<(_, _)>::from).collect();
        // The variable for traces overrides the one for all signals.
        let mut take = |name: &str| {
            let [general, own] = ["", "TRACES_"].map(|signal| given.remove_entry(&format!("{EXPORTER}{signal}{name}")));
            own.or(general)
        };
        let [ca, certificate, key] =
            ["CERTIFICATE", "CLIENT_CERTIFICATE", "CLIENT_KEY"].map(|name| take(name).map(|(_, path)| path.into()));
        let tls = TlsFiles { ca, certificate, key };
        let tls = (tls.ca.is_some() || tls.certificate.is_some() || tls.key.is_some()).then_some(tls);
        let headers = take("HEADERS").map(|(variable, list)| headers(&variable, &list)).unwrap_or_default();
        let timeout = take("TIMEOUT").and_then(|(variable, millis)| timeout(&variable, &millis));

        // etcd would send the headers without TLS instead.
        if let Some(Err(error)) = tls.as_ref().map(TlsFiles::read) {
            tracing::warn!(error, "no traces are sent until the files for TLS with the collector can be used");
        }
        for variable in given.keys() {
            let Some(name) = variable.strip_prefix(EXPORTER) else { continue };
            let reason = match name.strip_prefix("TRACES_").unwrap_or(name) {
                _ if name.starts_with("METRICS_") || name.starts_with("LOGS_") => continue,
                "ENDPOINT" => "--distributed-tracing-address names the collector",
                "INSECURE" => "OTEL_EXPORTER_OTLP_CERTIFICATE turns TLS on",
                "PROTOCOL" | "COMPRESSION" => "traces are always sent over gRPC, without compression",
                _ => "it is not known",
            };
            warn_ignored(variable, reason);
        }

        let list = |name: &str| given.get(name).into_iter().flat_map(|list| list.split(','));
        let resource = list("OTEL_RESOURCE_ATTRIBUTES").filter_map(pair);
        Self {
            tls,
            headers,
            timeout: timeout.unwrap_or(TIMEOUT_DEFAULT),
            resource: resource.map(|(name, value)| KeyValue::new(name.to_owned(), value)).collect(),
            has_full_method: list("OTEL_SEMCONV_STABILITY_OPT_IN").any(|it| matches!(it.trim(), "rpc" | "rpc/dup")),
        }
    }
}

fn warn_ignored(variable: &str, reason: &str) {
    tracing::warn!(variable, reason, "ignored a setting for traces");
}

/// Parses `name=value`. Only the value is percent-encoded.
fn pair(entry: &str) -> Option<(&str, String)> {
    let (name, value) = entry.split_once('=')?;
    Some((name.trim(), percent_decode_str(value.trim()).decode_utf8_lossy().into_owned()))
}

fn headers(variable: &str, list: &str) -> HeaderMap {
    let parse = |entry| {
        let (name, value) = pair(entry)?;
        let mut value = HeaderValue::from_bytes(value.trim().as_bytes()).ok()?;
        value.set_sensitive(true);
        Some((name.parse::<HeaderName>().ok()?, value))
    };
    let mut headers = HeaderMap::new();
    for (index, entry) in list.split(',').enumerate().filter(|(_, entry)| !entry.trim().is_empty()) {
        match parse(entry) {
            Some((name, value)) => drop(headers.insert(name, value)),
            None => warn_ignored(variable, &format!("its entry {} is no header of the form name=value", index + 1)),
        }
    }
    headers
}

fn timeout(variable: &str, millis: &str) -> Option<Duration> {
    let millis = millis.parse::<u32>().ok().filter(|millis| *millis > 0);
    if millis.is_none() {
        warn_ignored(variable, "it is no positive number of milliseconds");
    }
    millis.map(|millis| Duration::from_millis(millis.into()))
}

impl TlsFiles {
    /// Reads the files. The error names the variable.
    pub(super) fn read(&self) -> Result<ClientConfig, String> {
        let ca = self.ca.as_ref().ok_or_else(|| format!("set {EXPORTER}CERTIFICATE to the CA of the collector"))?;
        let authorities = Authorities::read(ca).map_err(|error| format!("{EXPORTER}CERTIFICATE: {error}"))?;
        let builder = ClientConfig::builder_with_provider(Arc::new(daymark_tls::provider()));
        let builder = builder.with_safe_default_protocol_versions().map_err(|error| error.to_string())?;
        let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(Verifier::new(authorities)));
        let both = format!("{EXPORTER}CLIENT_CERTIFICATE and {EXPORTER}CLIENT_KEY");
        let mut config = match (&self.certificate, &self.key) {
            (None, None) => builder.with_no_client_auth(),
            (Some(certificate), Some(key)) => {
                let identity = Identity::read(certificate, key).map_err(|error| format!("{both}: {error}"))?;
                builder.with_client_cert_resolver(identity.resolver())
            }
            _ => return Err(format!("{both} are needed together")),
        };
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(config)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_may_have_any_text() {
        assert_eq!(headers("OTEL_EXPORTER_OTLP_HEADERS", "team=Z%C3%BCrich")["team"].as_bytes(), "Zürich".as_bytes());
    }
}
