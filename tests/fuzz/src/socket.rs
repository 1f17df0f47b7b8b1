//! A socket in memory. It delivers given bytes in pieces, and keeps what is written.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Decides from the written bytes whether the other end closes its side, once it has sent everything.
type IsDone = Box<dyn FnMut(&[u8]) -> bool + Send>;

pub struct Socket {
    unread: Bytes,
    /// The most bytes of one read or write.
    piece_bytes: usize,
    /// Every other read and write is pending, so that other tasks run in between.
    read_waits: bool,
    write_waits: bool,
    is_done: IsDone,
    pub written: Arc<Mutex<Vec<u8>>>,
}

impl Socket {
    /// `pace` chooses the size of the pieces. The other end closes a few turns after its last piece.
    pub fn new(bytes: Vec<u8>, pace: u8) -> Self {
        let piece_bytes = [1 << 20, 1000, 61, 7][usize::from(pace % 4)].max(bytes.len() / 200);
        let mut turns = 0..8;
        let is_done = Box::new(move |_: &[u8]| turns.next().is_none());
        Self {
            unread: bytes.into(),
            piece_bytes,
            read_waits: false,
            write_waits: false,
            is_done,
            written: Arc::default(),
        }
    }

    pub fn closed_when(self, is_done: impl FnMut(&[u8]) -> bool + Send + 'static) -> Self {
        Self { is_done: Box::new(is_done), ..self }
    }
}

fn pending<T>(cx: &Context<'_>) -> Poll<T> {
    cx.waker().wake_by_ref();
    Poll::Pending
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.read_waits = !this.read_waits;
        if this.read_waits || this.unread.is_empty() && !(this.is_done)(&this.written.lock()) {
            return pending(cx);
        }
        let length = this.unread.len().min(this.piece_bytes).min(buffer.remaining());
        buffer.put_slice(&this.unread[..length]);
        this.unread.advance(length);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.write_waits = !self.write_waits;
        if self.write_waits {
            return pending(cx);
        }
        // Long responses would take too many turns in the smallest pieces.
        let length = bytes.len().min(self.piece_bytes.max(4096));
        self.written.lock().extend_from_slice(&bytes[..length]);
        Poll::Ready(Ok(length))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
