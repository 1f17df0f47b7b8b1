//! Forwards the traffic of a `Link`, the test proxy in `link.rs`, to the server. The link hands each accepted
//! connection to [`Relay::serve`]. HTTP/2 is forwarded call by call, so that a [`Trap`] can intercept a single gRPC
//! write. All other protocols are copied as bytes.

use std::{
    convert::Infallible,
    error::Error,
    future::pending,
    io::Cursor,
    sync::{Arc, Mutex, PoisonError},
};

use bytes::Bytes;
use daymark_client::api::etcdserverpb::{TxnRequest, request_op};
use http_body_util::{BodyExt, Either, Full};
use hyper::{
    Request, Response,
    body::Incoming,
    client::conn::http2::{self as upstream, SendRequest},
    server::conn::http2 as downstream,
    service::service_fn,
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite},
    net::TcpStream,
    sync::{Notify, oneshot},
};

/// The first bytes of an HTTP/2 client.
const PREFACE: [u8; 3] = *b"PRI";
/// A gRPC message follows a flag for compression and a length.
const MESSAGE_OFFSET: usize = 5;
/// The maximum, because streams that nobody reads must not block the other calls on their connection.
const CONNECTION_WINDOW_BYTES: u32 = i32::MAX as u32;

/// The body of a request: a stream, or a message that the relay has read.
type Body = Either<Incoming, Full<Bytes>>;
/// The relay reports no failure. It closes the connection, which is what the client would see without a relay.
type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// An instruction to intercept the next matching write and to break its connection. The write is either delayed or
/// loses its answer.
#[derive(Debug)]
pub(crate) struct Trap {
    /// The bytes that the request must contain to match. An empty text matches every write.
    pub(crate) text: Vec<u8>,
    /// `Some` delays the write: the connection breaks first, and the server gets the write when this receiver is
    /// signaled. `None` loses the answer: the connection breaks after the server has answered.
    pub(crate) released: Option<oneshot::Receiver<()>>,
    /// Signaled when the server has answered the intercepted write.
    pub(crate) answered: oneshot::Sender<()>,
}

/// The server's address and the pending traps, which all connections of one link share.
#[derive(Debug)]
pub(crate) struct Relay {
    target: String,
    /// In the order in which they were set. The oldest trap that matches a write intercepts it.
    traps: Mutex<Vec<Trap>>,
}

impl Relay {
    /// Creates a relay to the server at `target`, a `host:port`.
    pub(crate) fn to(target: &str) -> Self {
        Self { target: target.to_owned(), traps: Mutex::default() }
    }

    /// Adds a trap, which waits for a matching write on any connection.
    pub(crate) fn set(&self, trap: Trap) {
        self.traps.lock().unwrap_or_else(PoisonError::into_inner).push(trap);
    }

    /// Connects to the server, and forwards traffic between it and `client`. Returns, and so closes the connection,
    /// when either side ends it or a trap breaks it.
    pub(crate) async fn serve(self: Arc<Self>, mut client: TcpStream) -> Outcome<()> {
        let (mut server, mut first) = (self.connect().await?, [0; PREFACE.len()]);
        client.set_nodelay(true)?;
        client.read_exact(&mut first).await?;
        let (from_client, to_client) = client.into_split();
        let mut client = tokio::io::join(Cursor::new(first).chain(from_client), to_client);
        if first == PREFACE {
            return self.serve_calls(client, server).await;
        }
        tokio::io::copy_bidirectional(&mut client, &mut server).await?;
        Ok(())
    }

    async fn serve_calls(
        self: Arc<Self>,
        client: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        server: TcpStream,
    ) -> Outcome<()> {
        let ((sender, to_server), broken) = (handshake(server).await?, Arc::new(Notify::new()));
        let service = service_fn(|request| {
            let (relay, sender, broken) = (self.clone(), sender.clone(), broken.clone());
            async move {
                match relay.call(request, sender, broken.clone()).await {
                    Ok(response) => Ok::<_, Infallible>(response),
                    Err(_) => {
                        broken.notify_one();
                        pending().await
                    }
                }
            }
        });
        let to_client = downstream::Builder::new(TokioExecutor::new())
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_concurrent_streams(None)
            .max_pending_accept_reset_streams(usize::MAX)
            .serve_connection(TokioIo::new(client), service);
        tokio::select! {
            biased;
            () = broken.notified() => Ok(()),
            ended = to_server => Ok(ended?),
            ended = to_client => Ok(ended?),
        }
    }

    /// Passes one call on. Never returns for a call that a trap catches.
    async fn call(
        self: Arc<Self>,
        request: Request<Incoming>,
        mut sender: SendRequest<Body>,
        broken: Arc<Notify>,
    ) -> Outcome<Response<Incoming>> {
        let is_write: fn(&[u8]) -> bool = match request.uri().path() {
            "/etcdserverpb.KV/Put" | "/etcdserverpb.KV/DeleteRange" => |_| true,
            "/etcdserverpb.KV/Txn" => |message| TxnRequest::decode(message).is_ok_and(|txn| has_write(&txn)),
            _ => return Ok(sender.send_request(request.map(Either::Left)).await?),
        };
        let (head, body) = request.into_parts();
        // A client may cancel a call while it sends the message. That ends this task, but not the connection.
        let Ok(body) = body.collect().await.map(|body| body.to_bytes()) else { return pending().await };
        let message = body.get(MESSAGE_OFFSET..).filter(|message| body[0] == 0 && is_write(message));
        let trap = message.and_then(|message| self.take_trap(message));
        let request = Request::from_parts(head, Either::Right(Full::new(body)));
        let Some(trap) = trap else { return Ok(sender.send_request(request).await?) };
        // The write outlives this task and its connection.
        tokio::spawn(async move {
            if let Some(released) = trap.released {
                broken.notify_one();
                let Ok(()) = released.await else { return };
            }
            if self.deliver(request).await.is_ok() {
                let _ = trap.answered.send(());
            }
            broken.notify_one();
        });
        pending().await
    }

    fn take_trap(&self, message: &[u8]) -> Option<Trap> {
        let mut traps = self.traps.lock().unwrap_or_else(PoisonError::into_inner);
        let contains = |text: &[u8]| text.is_empty() || message.windows(text.len()).any(|part| part == text);
        let position = traps.iter().position(|trap| contains(&trap.text))?;
        Some(traps.remove(position))
    }

    /// Sends a request on a connection of its own, and waits for the whole answer.
    async fn deliver(&self, request: Request<Body>) -> Outcome<()> {
        let (mut sender, connection) = handshake(self.connect().await?).await?;
        tokio::spawn(connection);
        sender.send_request(request).await?.into_body().collect().await?;
        Ok(())
    }

    async fn connect(&self) -> Outcome<TcpStream> {
        let server = TcpStream::connect(&self.target).await?;
        server.set_nodelay(true)?;
        Ok(server)
    }
}

async fn handshake(server: TcpStream) -> Outcome<(SendRequest<Body>, impl Future<Output = hyper::Result<()>>)> {
    let mut builder = upstream::Builder::new(TokioExecutor::new());
    Ok(builder.initial_connection_window_size(CONNECTION_WINDOW_BYTES).handshake(TokioIo::new(server)).await?)
}

/// Whether any branch of a transaction puts or deletes.
fn has_write(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|operation| match &operation.request {
        Some(request_op::Request::RequestPut(_) | request_op::Request::RequestDeleteRange(_)) => true,
        Some(request_op::Request::RequestTxn(nested)) => has_write(nested),
        Some(request_op::Request::RequestRange(_)) | None => false,
    })
}
