//! The socket type on which the HTTP/1, HTTP/2 and WebSocket servers work, and their functions for closing it
//! gracefully. [`Socket`] hides whether a connection uses TCP or a unix socket, and whether it is encrypted. The
//! closing functions make sure that the client can still read the last response.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

/// How long a client may take to read the last bytes of a connection. It is also how long the server then waits for a
/// silent client to close its side.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// How many bytes of a request are still read and discarded after the server has answered it early, usually with an
/// error. This is more than the largest JSON request that is accepted, so the sender of any such request gets to read
/// the response.
pub(crate) const REFUSED_BODY_BYTES_MAX: usize = 64 << 20;

/// A connection over TCP or a unix socket, encrypted or not.
pub(crate) type Socket = Box<dyn Stream>;

/// A byte stream that can be read and written. It combines Tokio's two traits, so that [`Socket`] can be one trait
/// object.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Stream for T {}

/// Writes `last`, the final bytes of the connection, shuts down the sending side, and then calls [`drain`].
pub(crate) async fn close(socket: &mut impl Stream, last: &[u8]) -> io::Result<()> {
    socket.write_all(last).await?;
    socket.shutdown().await?;
    drain(socket).await
}

/// Reads and discards what the client still sends, until it closes the connection or has sent
/// [`REFUSED_BODY_BYTES_MAX`] bytes. Fails if the client is silent for [`CLOSE_TIMEOUT`]. If the server closed a socket
/// with unread bytes, the system would reset the connection, and the client could lose the last response.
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

/// Closes a connection whose TLS handshake has failed. The client gets time to read the alert with the reason.
pub(crate) async fn close_refused(mut socket: impl Stream) {
    let _ = timeout(CLOSE_TIMEOUT, close(&mut socket, &[])).await;
}
