//! The HTTP client that `object_store` sends its requests with. The library's own client would bring a second way to
//! judge certificates, and dozens of crates.
//!
//! A [`Transport`] receives each answer whole and [judges](judge) it, before the library sees it. So the library
//! retries an answer that is cut short like any other failure.

use std::ffi::OsString;
use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use daymark_admin::{Error, ErrorKind, Result, require};
use daymark_client::config::Tls;
use daymark_client::dial::Stream;
use daymark_client::dial::tcp::Tcp;
use daymark_core::values::parse_duration;
use daymark_tls::{Authorities, Verifier};
use http::{HeaderValue, Method, Response, StatusCode, Uri, header};
use http_body_util::{BodyExt, Limited};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse, HttpService,
};
use object_store::{BackoffConfig, ClientConfigKey, ClientOptions, RetryConfig};
use parking_lot::Mutex;
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use url::Url;

use super::answer::{Failure, judge};
use crate::error::{OfKind, OrFail};

/// The timeout of one request. It is enough for one part at 70 kB/s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The largest ordinary answers are a part of 8 MiB, and Azure's page of 5,000 names.
const ANSWER_BYTES_MAX: usize = 64 << 20;

/// A request is repeated for some six seconds. A store that never answers gets five attempts, in ten minutes.
pub const RETRIES: RetryConfig = RetryConfig {
    backoff: BackoffConfig { init_backoff: Duration::from_millis(200), max_backoff: Duration::from_secs(4), base: 3.0 },
    max_retries: 6,
    retry_timeout: Duration::from_secs(9 * 60),
};

/// The options of the client for a store. An endpoint with `http://` is the operator's choice.
pub fn options() -> ClientOptions {
    ClientOptions::new().with_allow_http(true).with_connect_timeout(CONNECT_TIMEOUT)
}

/// Parses the URL of a server. `object_store` panics at a malformed one, so each has to pass here first.
pub fn parse_url(text: &str) -> Result<Url> {
    let is_plain = |url: &Url| {
        let has_more = url.authority().contains('@') || url.query().is_some() || url.fragment().is_some();
        matches!(url.scheme(), "http" | "https") && !has_more && url.as_str().parse::<Uri>().is_ok()
    };
    let url = Url::parse(text).ok().filter(is_plain);
    url.or_fail_with(ErrorKind::InvalidArgument, || {
        format!("{text:?} is no URL of an object store, as https://host:9000 is")
    })
}

/// The first of these environment variables that is set and not empty. Its value has to fit into a header.
pub fn variable(names: &[&str]) -> Result<Option<String>> {
    let found = names.iter().find_map(|name| Some((name, std::env::var_os(name).filter(|text| !text.is_empty())?)));
    found.map(|(name, value)| text_of(name, value)).transpose()
}

/// The `value` of the variable `name`, which has to fit into a header.
pub fn text_of(name: &str, value: OsString) -> Result<String> {
    let value = utf8(name, value)?;
    require!(
        !value.contains(char::is_control),
        InvalidArgument,
        "the variable {name} has a line break or another control character"
    );
    Ok(value)
}

/// An environment variable that may have several lines, if it is set and not empty.
pub fn long_variable(name: &str) -> Result<Option<String>> {
    std::env::var_os(name).filter(|text| !text.is_empty()).map(|value| utf8(name, value)).transpose()
}

/// A value that is no text must not count as unset: the backup would be in the clear, or would go elsewhere.
fn utf8(name: &str, value: OsString) -> Result<String> {
    value
        .into_string()
        .map_err(|_| Error::new(ErrorKind::InvalidArgument, format!("the variable {name} is not text in UTF-8")))
}

/// Sends requests over HTTP/1.1, and keeps idle connections. Clones share these.
#[derive(Clone)]
pub struct Transport {
    shared: Arc<Shared>,
    /// The library forbids HTTP where it sends a token in exchange for credentials.
    allows_http: bool,
    /// The library chooses a short one for metadata services, which most machines do not have.
    connect_timeout: Duration,
}

struct Shared {
    cacert: Option<PathBuf>,
    /// Made at the first use, because a machine that only uses HTTP needs no CA certificates.
    tls: OnceLock<Result<Arc<ClientConfig>, String>>,
    /// By scheme and authority. There are at most as many as there were requests at once.
    idle: Mutex<Vec<(String, SendRequest<HttpRequestBody>)>>,
}

impl Transport {
    /// Creates a client that trusts the CA certificates in `cacert`, or else those of this machine.
    pub fn new(cacert: Option<PathBuf>) -> Self {
        let shared = Arc::new(Shared { cacert, tls: OnceLock::new(), idle: Mutex::default() });
        Self { shared, allows_http: true, connect_timeout: CONNECT_TIMEOUT }
    }

    /// A clone that follows `options`.
    pub fn with_options(&self, options: &ClientOptions) -> Self {
        let option = |key| options.get_config_value(&key);
        let connect_timeout = option(ClientConfigKey::ConnectTimeout).and_then(|text| parse_duration(&text));
        Self {
            shared: self.shared.clone(),
            allows_http: option(ClientConfigKey::AllowHttp).is_some_and(|text| text == "true"),
            connect_timeout: connect_timeout.unwrap_or(CONNECT_TIMEOUT),
        }
    }

    async fn send(&self, mut request: HttpRequest, host: &str) -> Result<Response<Bytes>, Failure> {
        let uri = request.uri().clone();
        let origin = format!("{}://{host}", uri.scheme_str().unwrap_or_default());
        let target = uri.query().map_or_else(|| uri.path().to_owned(), |query| format!("{}?{query}", uri.path()));
        let (Ok(target), Ok(host_header)) = (target.parse(), host.parse()) else {
            return Err(Failure::lasting(format!("{origin} is no URL"), "check the endpoint"));
        };
        *request.uri_mut() = target;
        let (has_body, length) =
            (matches!(*request.method(), Method::PUT | Method::POST), request.body().content_length());
        let headers = request.headers_mut();
        headers.insert(header::HOST, host_header);
        headers.insert(header::USER_AGENT, HeaderValue::from_static(concat!("daymark/", env!("CARGO_PKG_VERSION"))));
        if has_body {
            headers.insert(header::CONTENT_LENGTH, length.into());
        }

        let mut connection = match self.take_idle(&origin) {
            Some(connection) => connection,
            None => timeout(self.connect_timeout, self.open(&uri, host))
                .await
                .map_err(|_| unreachable(host, "no connection"))??,
        };
        connection.ready().await.map_err(|error| unreachable(host, error))?;
        let (head, body) =
            connection.send_request(request).await.map_err(|error| unreachable(host, error))?.into_parts();
        let body = Limited::new(body, ANSWER_BYTES_MAX).collect().await;
        let body = body.map_err(|error| Failure::incomplete(host, error))?.to_bytes();
        self.shared.idle.lock().push((origin, connection));
        Ok(Response::from_parts(head, body))
    }

    fn take_idle(&self, origin: &str) -> Option<SendRequest<HttpRequestBody>> {
        let mut idle = self.shared.idle.lock();
        idle.retain(|(_, connection)| !connection.is_closed());
        let found = idle.iter().rposition(|(to, _)| to == origin)?;
        Some(idle.remove(found).1)
    }

    async fn open(&self, uri: &Uri, host: &str) -> Result<SendRequest<HttpRequestBody>, Failure> {
        let tls = match uri.scheme_str() {
            Some("https") => Some(self.tls()?),
            _ if self.allows_http => None,
            _ => return Err(Failure::lasting(format!("{host} would get a token without TLS"), "use https://")),
        };
        let name = uri.host().unwrap_or_default().trim_matches(['[', ']']);
        let port = uri.port_u16().unwrap_or(if tls.is_some() { 443 } else { 80 });
        // RFC 6761 reserves these names for this machine, but not every resolver knows that.
        let address = if name.ends_with(".localhost") { "localhost" } else { name };
        let stream = Tcp::default().connect(address, port).await.map_err(|error| unreachable(host, error))?;
        stream.set_nodelay(true).map_err(|error| unreachable(host, error))?;
        let stream: Stream = match tls {
            None => Box::new(stream),
            Some(tls) => {
                let name = ServerName::try_from(name.to_owned()).map_err(|error| unreachable(host, error))?;
                Box::new(TlsConnector::from(tls).connect(name, stream).await.map_err(|error| Failure {
                    // rustls reports its own refusals with this kind.
                    is_transient: error.kind() != std::io::ErrorKind::InvalidData,
                    ..Failure::lasting(format!("TLS with {host} has failed: {error}"), CACERT_REMEDY)
                })?)
            }
        };
        let (connection, driver) = http1::handshake(TokioIo::new(stream)).await.map_err(|e| unreachable(host, e))?;
        tokio::spawn(driver);
        Ok(connection)
    }

    fn tls(&self) -> Result<Arc<ClientConfig>, Failure> {
        let make = || {
            let cacert = self.shared.cacert.clone().or_else(|| Tls::system_roots()?.cacert);
            let cacert = cacert.or_fail(ErrorKind::FailedPrecondition, "this machine has no CA certificates")?;
            let verifier = Verifier::new(Authorities::read(&cacert).of_kind(ErrorKind::InvalidArgument)?);
            let builder = ClientConfig::builder_with_provider(Arc::new(daymark_tls::provider()));
            let builder = builder.with_safe_default_protocol_versions().of_kind(ErrorKind::Internal)?.dangerous();
            Ok::<_, Error>(Arc::new(builder.with_custom_certificate_verifier(Arc::new(verifier)).with_no_client_auth()))
        };
        let made = self.shared.tls.get_or_init(|| make().map_err(|error| error.to_string()));
        made.clone().map_err(|cause| Failure::lasting(cause, CACERT_REMEDY))
    }
}

const CACERT_REMEDY: &str = "--s3-cacert names the store's authority";

fn unreachable(host: &str, why: impl fmt::Display) -> Failure {
    Failure::transient(format!("{host} is not reachable: {why}"), "check the endpoint and the network")
}

/// HTTP lets a server answer a request for a range with the whole file. The library accepts only a range.
fn mark_as_range(answer: &mut Response<Bytes>) {
    let length = answer.body().len();
    if let (StatusCode::OK, 1..) = (answer.status(), length)
        && answer.headers().contains_key(header::CONTENT_LENGTH)
        && let Ok(range) = format!("bytes 0-{}/{length}", length - 1).parse()
    {
        *answer.status_mut() = StatusCode::PARTIAL_CONTENT;
        answer.headers_mut().entry(header::CONTENT_RANGE).or_insert(range);
    }
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (method, uri) = (request.method().clone(), request.uri().clone());
        let is_range = request.headers().contains_key(header::RANGE);
        let host = uri.authority().map_or("", |authority| authority.as_str());
        let answer = timeout(REQUEST_TIMEOUT, self.send(request, host)).await;
        let answer = answer.unwrap_or_else(|_| Err(unreachable(host, "no answer")));
        match answer.and_then(|mut answer| judge(&method, &uri, &mut answer).map(|()| answer)) {
            Ok(mut answer) => {
                if is_range {
                    mark_as_range(&mut answer);
                }
                Ok(answer.map(Into::into))
            }
            // The library repeats every request after this kind. That is safe: a name always gets the same content.
            Err(failure) if failure.is_transient => Err(HttpError::new(HttpErrorKind::Request, failure)),
            Err(failure) => Err(HttpError::new(HttpErrorKind::Unknown, failure)),
        }
    }
}

impl HttpConnector for Transport {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.with_options(options)))
    }
}

impl fmt::Debug for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transport").finish_non_exhaustive()
    }
}
