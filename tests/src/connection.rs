//! One HTTP/2 connection over which any method is called as anybody: the same connection for all callers, so that what
//! a server remembers of one must not help another. Only what was answered is told, not what a client would make of it.

use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use h2::{RecvStream, SendStream, client::SendRequest};
use http::{HeaderMap, HeaderValue, Request};
use percent_encoding::percent_decode;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    task::JoinHandle,
    time::timeout,
};

use crate::wire::frame;

const ANSWER_MAX: Duration = Duration::from_secs(10);

/// When a call counts as answered.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Shape {
    /// With its status.
    Unary,
    /// With its first message, or its status.
    ServerStream,
    /// The same, and the caller does not end its half before.
    Bidi,
}

/// What came back: a message, or gRPC's code and text.
pub type Answer = Result<Bytes, (u16, String)>;

/// Why a call has got no gRPC status.
pub(crate) type Broken = Box<dyn std::error::Error + Send + Sync>;

/// A connection to one server.
pub struct Connection {
    /// How long an answer may take.
    pub patience: Duration,
    sender: SendRequest<Bytes>,
    driver: JoinHandle<()>,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

impl Connection {
    /// Connects without TLS.
    pub async fn open(endpoint: &str) -> Self {
        let stream = TcpStream::connect(endpoint).await.expect("the server is up");
        stream.set_nodelay(true).expect("a socket");
        Self::over(stream).await
    }

    /// Speaks HTTP/2 over this.
    pub async fn over(stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> Self {
        Self::try_over(stream).await.expect("HTTP/2")
    }

    pub(crate) async fn try_over(
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ) -> Result<Self, h2::Error> {
        // With its small window, h2 would end the connection once some 140 small responses are unread.
        let (sender, connection) = h2::client::Builder::new().data_frame_budget(1 << 30).handshake(stream).await?;
        Ok(Self { patience: ANSWER_MAX, sender, driver: tokio::spawn(async move { drop(connection.await) }) })
    }

    /// Calls a method with one message. `headers` are those beside gRPC's own.
    pub async fn ask(&self, path: &str, shape: Shape, headers: &[(&'static str, Bytes)], message: &[u8]) -> Answer {
        let answer = async {
            let mut exchange = self.start("localhost", path, headers, frame(0, message), shape != Shape::Bidi).await?;
            let message = exchange.next().await?;
            if let Some(message) = message.clone().filter(|_| shape != Shape::Unary) {
                return Ok(Ok(message));
            }
            Ok::<_, Broken>(match exchange.end().await? {
                Some((0, _)) => Ok(message.unwrap_or_default()),
                other => Err(other.unwrap_or((0, "no status".to_owned()))),
            })
        };
        match timeout(self.patience, answer).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(broken)) => Err((0, format!("broken: {broken}"))),
            Err(_) => Err((0, format!("no answer within {:?}", self.patience))),
        }
    }

    /// Sends the head of a call and `body`, and waits for the head of the response. `headers` may replace gRPC's own.
    pub(crate) async fn start(
        &self,
        host: &str,
        path: &str,
        headers: &[(&'static str, impl AsRef<[u8]>)],
        body: Bytes,
        is_last: bool,
    ) -> Result<Exchange, Broken> {
        let mut request = Request::post(format!("http://{host}{path}")).body(())?;
        let fields = request.headers_mut();
        fields.insert("content-type", HeaderValue::from_static("application/grpc"));
        fields.insert("te", HeaderValue::from_static("trailers"));
        for (name, value) in headers {
            fields.insert(*name, HeaderValue::from_bytes(value.as_ref())?);
        }
        let (response, mut requests) = self.sender.clone().ready().await?.send_request(request, false)?;
        // The server may have refused already, and may say so by a reset.
        let _ = requests.send_data(body, is_last);
        let (head, responses) = response.await?.into_parts();
        let trailers = Some(head.headers).filter(|headers| headers.contains_key("grpc-status"));
        Ok(Exchange { requests, http_status: head.status.as_u16(), trailers, responses, buffer: BytesMut::new() })
    }
}

/// A call whose response has begun.
pub(crate) struct Exchange {
    pub requests: SendStream<Bytes>,
    pub http_status: u16,
    /// Set once the call has ended and all its messages are read.
    pub trailers: Option<HeaderMap>,
    responses: RecvStream,
    buffer: BytesMut,
}

impl Exchange {
    /// The next message, or `None` at the end of the call.
    pub async fn next(&mut self) -> Result<Option<Bytes>, h2::Error> {
        while self.trailers.is_none() {
            let length = self.buffer.get(1..5).map(|mut length| 5 + length.get_u32() as usize);
            if let Some(length) = length.filter(|length| *length <= self.buffer.len()) {
                return Ok(Some(self.buffer.split_to(length).split_off(5).freeze()));
            }
            if let Some(data) = self.responses.data().await.transpose()? {
                let _ = self.responses.flow_control().release_capacity(data.len());
                self.buffer.extend_from_slice(&data);
            } else {
                self.trailers = Some(self.responses.trailers().await?.unwrap_or_default());
            }
        }
        Ok(None)
    }

    /// Skips the remaining messages, and returns gRPC's code and text.
    pub async fn end(&mut self) -> Result<Option<(u16, String)>, h2::Error> {
        while self.next().await?.is_some() {}
        Ok(self.trailers.as_ref().and_then(status))
    }
}

pub(crate) fn status(headers: &HeaderMap) -> Option<(u16, String)> {
    let code = headers.get("grpc-status")?.to_str().ok()?.parse().ok()?;
    let text = headers.get("grpc-message").map_or(&b""[..], HeaderValue::as_bytes);
    Some((code, percent_decode(text).decode_utf8_lossy().into_owned()))
}
