//! Parses the address of the collector, and opens the connections to it. `export` sends over them.

use std::error::Error;
use std::path::PathBuf;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use daymark_core::values::parse_url;
use daymark_tls::Secure;
use futures_util::future::BoxFuture;
use http::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tokio_rustls::TlsConnector;
use tonic::codegen::Service;
use tonic::transport::{Channel, Endpoint};

use super::variables::TlsFiles;

/// Without pings, a connection that a firewall has dropped would be used for many minutes.
const PING_INTERVAL: Duration = Duration::from_secs(300);

/// Where a collector listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CollectorAddress {
    /// `http://host:port`. For a Unix socket the host is `localhost`, as in gRPC.
    url: Uri,
    /// The path of a Unix socket. That of an abstract one begins with a zero byte.
    socket: Option<PathBuf>,
}

impl CollectorAddress {
    /// Parses `host:port`, or one of gRPC's names for a target. A name with its own DNS server is not supported.
    pub fn parse(text: &str) -> Option<Self> {
        let unix = |path: String| Self { url: Uri::from_static("http://localhost"), socket: Some(path.into()) };
        if let Some(name) = text.strip_prefix("unix-abstract:") {
            return (!name.is_empty()).then(|| unix(format!("\0{name}")));
        }
        if let Some(path) = text.strip_prefix("unix://") {
            return path.starts_with('/').then(|| unix(path.to_owned()));
        }
        if let Some(path) = text.strip_prefix("unix:") {
            return (!path.is_empty()).then(|| unix(path.to_owned()));
        }
        // The empty prefix comes before `dns:`, because `dns` may be the name of a host.
        let prefixes = ["http://", "dns:///", "passthrough:///", "", "dns:"];
        prefixes.iter().find_map(|prefix| Self::of_host_and_port(text.strip_prefix(prefix)?))
    }

    fn of_host_and_port(text: &str) -> Option<Self> {
        let (host, port) = text.rsplit_once(':')?;
        let is_plain = host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.:[]".contains(&byte));
        let url = format!("http://{}:{}", if host.is_empty() { "localhost" } else { host }, port.parse::<u16>().ok()?);
        if !is_plain || parse_url(&url).is_err() {
            return None;
        }
        Some(Self { url: url.parse().ok()?, socket: None })
    }

    /// Returns a channel that connects at its first use, and again after a failure. It needs a runtime.
    pub(super) fn channel(self, tls: Option<TlsFiles>, timeout: Duration) -> Channel {
        let mut origin = self.url.clone().into_parts();
        origin.scheme = Some(if tls.is_some() { http::uri::Scheme::HTTPS } else { http::uri::Scheme::HTTP });
        let origin = Uri::from_parts(origin).expect("only the scheme has changed");
        let endpoint = Endpoint::from(self.url.clone()).origin(origin).connect_timeout(timeout);
        let connector = Connector { address: self, tls, timeout };
        endpoint.http2_keep_alive_interval(PING_INTERVAL).connect_with_connector_lazy(connector)
    }
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

type ConnectError = Box<dyn Error + Send + Sync>;

#[derive(Clone)]
struct Connector {
    address: CollectorAddress,
    tls: Option<TlsFiles>,
    /// All addresses of a host share this time.
    timeout: Duration,
}

impl Connector {
    async fn connect(self) -> Result<Box<dyn Stream>, ConnectError> {
        let CollectorAddress { url, socket } = self.address;
        // Each connection reads the files, so a renewed certificate needs no restart.
        let tls = self.tls.as_ref().map(TlsFiles::read).transpose()?;
        let stream: Box<dyn Stream> = if let Some(path) = socket {
            Box::new(UnixStream::connect(path).await?)
        } else {
            let mut tcp = HttpConnector::new();
            tcp.set_nodelay(true);
            tcp.set_connect_timeout(Some(self.timeout));
            Box::new(tcp.call(url.clone()).await?.into_inner())
        };
        let Some(tls) = tls else { return Ok(stream) };
        let name = ServerName::try_from(url.host().unwrap_or_default().trim_matches(['[', ']']).to_owned())?;
        let stream = TlsConnector::from(Arc::new(tls)).connect(name, stream).await?;
        Ok(Box::new(Secure::new(stream, |error| error)))
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Box<dyn Stream>>;
    type Error = ConnectError;
    type Future = BoxFuture<'static, Result<Self::Response, ConnectError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), ConnectError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move { connector.connect().await.map(TokioIo::new) })
    }
}
