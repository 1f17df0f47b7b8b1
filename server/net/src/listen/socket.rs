//! Defines the socket type that the HTTP/1, HTTP/2 and WebSocket servers use, and functions that close a socket
//! gracefully. `Socket` hides whether a connection uses TCP or a unix socket, and whether it is encrypted. The
//! closing functions make sure that the client can still read the last response.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

/// The bytes that every HTTP/2 connection begins with.
pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// How long a client may take to read the last bytes of a connection. The server then waits equally long for a silent
/// client to close the client's side.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The server may respond before a request has arrived completely, usually with an error. It then reads and discards up
/// to this many further bytes. The limit exceeds the maximum size of a JSON request. So a client whose request is
/// within that size can finish sending and then read the response.
pub(crate) const REFUSED_BODY_BYTES_MAX: usize = 64 << 20;

/// A connection over TCP or a unix socket, encrypted or not.
pub(crate) type Socket = Box<dyn Stream>;
/// A connection before its handshake, which another thread computes.
pub(crate) type PlainSocket = Box<dyn Stream + Send>;

/// A byte stream that can be read and written. It combines `AsyncRead` and `AsyncWrite`, so that `Socket` can be one
/// trait object.
pub trait Stream: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Stream for T {}

/// Writes `last`, the final bytes of the connection, shuts down the sending side, and then calls [`drain`].
pub(crate) async fn close(socket: &mut impl Stream, last: &[u8]) -> io::Result<()> {
    socket.write_all(last).await?;
    socket.shutdown().await?;
    drain(socket).await
}

/// Reads and discards what the client still sends, until the client closes the connection or has sent
/// [`REFUSED_BODY_BYTES_MAX`] bytes. Fails if the client is silent for [`CLOSE_TIMEOUT`]. Without this step, the server
/// could close a socket that has unread bytes. The system would then reset the connection, and the client could lose
/// the last response.
pub(crate) async fn drain(socket: &mut impl Stream) -> io::Result<()> {
    let (mut rest, mut left) = ([0; 4096], REFUSED_BODY_BYTES_MAX);
    while left > 0 {
        match timeout(CLOSE_TIMEOUT, socket.read(&mut rest)).await?? {
            0 => break,
            bytes => left = left.saturating_sub(bytes),
        }
    }
    Ok(())
}

/// Closes a connection whose TLS handshake has failed. The client gets time to read the TLS alert that gives the
/// reason.
pub async fn close_refused(mut socket: impl Stream) {
    let _ = timeout(CLOSE_TIMEOUT, close(&mut socket, &[])).await;
}
