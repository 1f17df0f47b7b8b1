//! A wrapper for an established TLS stream, so that the code above it can treat it like an unencrypted socket. The
//! client library and the connections between members wrap their streams in [`Secure`] after the handshake.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Wraps the TLS stream `S`, reports an abrupt close as a normal end of the stream, and rewrites TLS errors into
/// helpful messages.
///
/// Many programs close their socket without sending TLS's `close_notify`. It is safe to ignore that, because HTTP and
/// the protocol between members can tell by themselves whether a message is complete.
///
/// Errors need rewriting even after the handshake, because with TLS 1.3 a client learns only from its first read that
/// its certificate was refused.
pub struct Secure<S> {
    stream: S,
    explain: fn(io::Error) -> io::Error,
}

impl<S> Secure<S> {
    /// Wraps a stream after its handshake. Errors from reading, writing and flushing are passed through `explain`,
    /// which may replace them with more helpful ones.
    pub fn new(stream: S, explain: fn(io::Error) -> io::Error) -> Self {
        Self { stream, explain }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Secure<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(match ready!(Pin::new(&mut self.stream).poll_read(cx, buffer)) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
            read => read.map_err(self.explain),
        })
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Secure<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Poll::Ready(ready!(Pin::new(&mut self.stream).poll_write(cx, bytes)).map_err(self.explain))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Poll::Ready(ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, parts)).map_err(self.explain))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(ready!(Pin::new(&mut self.stream).poll_flush(cx)).map_err(self.explain))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
