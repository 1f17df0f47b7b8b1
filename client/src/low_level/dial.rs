//! Parses endpoints and opens connections to them: TCP or Unix sockets, with or without TLS. A [`Dialer`] returns a
//! plain byte stream. The client runs gRPC over it, and other programs may use it for any protocol.

use std::{
    fmt, io,
    path::PathBuf,
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::UnixStream,
};
use tonic::codegen::http::Uri;

use super::{
    config::{Pem, Tls},
    error::{ClientError, Result},
};

#[doc(hidden)]
pub mod tcp;
#[cfg(feature = "tls")]
mod tls;

/// Refuses encrypted endpoints in a build without TLS.
#[cfg(not(feature = "tls"))]
mod tls {
    use super::{ClientError, Pem, Result, Socket, Stream, Tls, io};

    const MISSING: &str = "an encrypted endpoint needs the feature `tls` of daymark-client";

    pub(super) fn check(_: &Tls, _: &Pem, endpoint: &str, _: &str) -> Result<()> {
        Err(ClientError::Config(format!("endpoint {endpoint:?}: {MISSING}")))
    }

    pub(super) async fn handshake(_: Tls, _: Pem, _: &str, _: impl Socket) -> io::Result<Stream> {
        Err(io::Error::other(MISSING))
    }
}

/// An open connection.
///
/// ```no_run
/// # use tokio::io::AsyncWriteExt;
/// # use daymark_client::dial::{Dialer, Stream};
/// # async fn example(dialer: Dialer) -> std::io::Result<()> {
/// let mut stream: Stream = dialer.connect().await?;
/// stream.write_all(b"GET /health HTTP/1.0\r\n\r\n").await?;
/// # Ok(()) }
/// ```
pub type Stream = Box<dyn Socket>;

/// A byte stream in both directions, such as a TCP, Unix or TLS connection.
///
/// ```
/// # use tokio::io::AsyncReadExt;
/// # use daymark_client::dial::Socket;
/// async fn read_all(socket: &mut dyn Socket) -> std::io::Result<String> {
///     let mut text = String::new();
///     socket.read_to_string(&mut text).await?;
///     Ok(text)
/// }
/// ```
pub trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

/// A server's address, and how to connect to it.
///
/// ```no_run
/// # use daymark_client::dial::Dialer;
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let dialer = Dialer::new("127.0.0.1:2379", None)?;
/// assert_eq!((dialer.scheme(), dialer.authority()), ("http", "127.0.0.1:2379"));
/// assert_eq!(dialer.host(), "127.0.0.1");
/// let stream = dialer.connect().await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dialer {
    place: Address,
    /// `None` for connections without TLS.
    tls: Option<Tls>,
    pem: Pem,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Address {
    /// `host:port`.
    Tcp(String),
    Unix(PathBuf),
}

impl Dialer {
    /// Parses an endpoint: `http://host:port`, `https://host:port`, `host:port` (encrypted if `tls` is given),
    /// `unix:path` or `unixs:path`. The last two may have two slashes after the colon.
    ///
    /// # Errors
    /// An address of another form, or an encrypted one without `tls`.
    pub fn new(endpoint: &str, tls: Option<&Tls>) -> Result<Self> {
        Self::with_pem(endpoint, tls, &Pem::default())
    }

    /// As [`Dialer::new`], with certificates in memory that override the files of `tls`.
    pub(crate) fn with_pem(endpoint: &str, tls: Option<&Tls>, pem: &Pem) -> Result<Self> {
        let refused = |why: &str| ClientError::Config(format!("endpoint {endpoint:?}: {why}"));
        let (scheme, rest) = match endpoint.split_once(':') {
            Some((scheme @ ("http" | "https"), rest)) => {
                (scheme, rest.strip_prefix("//").ok_or_else(|| refused("no // behind the scheme"))?)
            }
            Some((scheme @ ("unix" | "unixs"), rest)) => (scheme, rest.strip_prefix("//").unwrap_or(rest)),
            Some(_) if endpoint.contains("://") => return Err(refused("the scheme is not supported")),
            _ if tls.is_some() => ("https", endpoint),
            _ => ("http", endpoint),
        };
        let tls = match scheme {
            "http" | "unix" => None,
            _ => Some(tls.ok_or_else(|| refused("an encrypted endpoint needs TLS settings"))?.clone()),
        };
        let place = if scheme.starts_with("unix") {
            if rest.is_empty() {
                return Err(refused("names no socket"));
            }
            Address::Unix(rest.into())
        } else {
            let address = rest.trim_end_matches('/');
            let (host, port) = address.rsplit_once(':').ok_or_else(|| refused("not host:port"))?;
            let is_host = !host.is_empty() && !host.contains(['/', ' ', '@']);
            if !is_host || port.parse::<u16>().is_err() {
                return Err(refused("not host:port"));
            }
            Address::Tcp(address.to_owned())
        };
        let dialer = Self { place, tls, pem: pem.clone() };
        dialer.uri().parse::<Uri>().map_err(|error| refused(&error.to_string()))?;
        if let Some(settings) = &dialer.tls {
            tls::check(settings, pem, endpoint, dialer.host())?;
        }
        Ok(dialer)
    }

    /// The server's name in requests: `host:port`, or `localhost` for a Unix socket.
    #[must_use]
    pub fn authority(&self) -> &str {
        match &self.place {
            Address::Tcp(address) => address,
            Address::Unix(_) => "localhost",
        }
    }

    /// `http` or `https`.
    #[must_use]
    pub fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }

    fn uri(&self) -> String {
        format!("{}://{}", self.scheme(), self.authority())
    }

    /// The name that the server's certificate must have.
    pub fn host(&self) -> &str {
        let host = match &self.place {
            Address::Tcp(address) => address.rsplit_once(':').map_or(address.as_str(), |(host, _)| host),
            Address::Unix(_) => "localhost",
        };
        host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host)
    }

    /// Opens a connection, to whichever address of the host answers first. The certificate files are read each time, so
    /// replaced files take effect.
    ///
    /// # Errors
    /// The system refuses the connection, or the TLS handshake fails.
    pub async fn connect(&self) -> io::Result<Stream> {
        match &self.place {
            Address::Tcp(address) => {
                let port = address.rsplit(':').next().and_then(|port| port.parse().ok()).unwrap_or_default();
                let stream = tcp::Tcp::default().connect(self.host(), port).await?;
                stream.set_nodelay(true)?;
                self.encrypt(stream).await
            }
            Address::Unix(path) => self.encrypt(UnixStream::connect(path).await?).await,
        }
    }

    async fn encrypt(&self, stream: impl Socket + 'static) -> io::Result<Stream> {
        match &self.tls {
            Some(settings) => tls::handshake(settings.clone(), self.pem.clone(), self.host(), stream).await,
            None => Ok(Box::new(Plain { stream, has_begun: false })),
        }
    }
}

impl fmt::Display for Dialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.place {
            Address::Tcp(address) => f.write_str(address),
            Address::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}

/// A stream without TLS. It detects a server that speaks TLS, because the error of the call would otherwise not show
/// the reason.
struct Plain<S> {
    stream: S,
    has_begun: bool,
}

impl<S: Socket> AsyncRead for Plain<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        // These bytes begin a TLS alert. HTTP/2 begins with the length of a frame, which is never that large.
        if !self.has_begun && buffer.filled()[before..].starts_with(&[0x15, 3]) {
            let text = "the server speaks TLS; use https:// and give a CA certificate";
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, text)));
        }
        self.has_begun = true;
        Poll::Ready(Ok(()))
    }
}

impl<S: Socket> AsyncWrite for Plain<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(all(test, feature = "tls"))]
mod tests {
    use super::*;

    #[test]
    fn addresses_say_where_and_whether_encrypted() {
        let tls = Tls { insecure_skip_verify: true, ..Tls::default() };
        for (endpoint, uri, shown) in [
            ("127.0.0.1:1", "http://127.0.0.1:1", "127.0.0.1:1"),
            ("http://[::1]:80/", "http://[::1]:80", "[::1]:80"),
            ("unix:///run/x.sock", "http://localhost", "unix:/run/x.sock"),
            ("unix:x.sock", "http://localhost", "unix:x.sock"),
        ] {
            let dialer = Dialer::new(endpoint, None).expect(endpoint);
            assert_eq!((dialer.uri().as_str(), dialer.to_string().as_str()), (uri, shown));
        }
        for (endpoint, secure) in
            [("127.0.0.1:1", true), ("http://h:1", false), ("https://h:1", true), ("unixs:x", true), ("unix:x", false)]
        {
            let dialer = Dialer::new(endpoint, Some(&tls)).expect(endpoint);
            assert_eq!(dialer.scheme() == "https", secure, "{endpoint}");
        }
        for bad in ["", "127.0.0.1", "https://127.0.0.1:1", "http:h:1", ":1", "h:99999", "ftp://h:1", "unix:", "a b:1"]
        {
            assert!(matches!(Dialer::new(bad, None), Err(ClientError::Config(_))), "{bad:?} was accepted");
        }
    }

    #[test]
    fn certificates_are_checked_before_anything_connects() {
        let missing = Some(PathBuf::from("/nonexistent/ca.pem"));
        for bad in [
            Tls::default(),
            Tls { cacert: missing.clone(), ..Tls::default() },
            Tls { cert: missing, insecure_skip_verify: true, ..Tls::default() },
        ] {
            assert!(matches!(Dialer::new("h:1", Some(&bad)), Err(ClientError::Config(_))), "{bad:?}");
        }
    }
}
