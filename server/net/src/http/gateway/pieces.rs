//! Splits the WebSocket messages of a client of the JSON gateway into small pieces. The module `websocket` puts a
//! [`MessageSplitter`] between the socket and the WebSocket library, tungstenite.
//!
//! The library returns only whole messages, and keeps a buffer as large as the largest one. The member's limits on the
//! memory of requests do not count that buffer, so the splitter keeps it small by presenting each piece as a whole
//! message. The splitter writes new frame headers and leaves the payload as it is.

use std::io::{self, Cursor};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BufMut, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_tungstenite::tungstenite::Error as SocketError;
use tokio_tungstenite::tungstenite::protocol::frame::FrameHeader;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};

use super::websocket::PIECE_BYTES_MAX;

/// A client's frame that contains only a line end. Its mask is zero.
const LINE_END: &[u8] = &[0x82, 0x81, 0, 0, 0, 0, b'\n'];

/// Wraps a socket, so that each WebSocket message of the client is read in pieces. Each piece is a binary message of at
/// most [`PIECE_BYTES_MAX`] bytes. After the last piece comes a message with only a newline, which marks the end of the
/// client's message. Writes pass through unchanged.
pub(super) struct MessageSplitter<S> {
    socket: S,
    /// Bytes that were read and not split yet. Between two reads, this is at most an incomplete frame header.
    read: BytesMut,
    /// Frames that were split and that the library has not read yet.
    pieces: BytesMut,
    /// The header of the frame that is being received, and the number of its missing bytes.
    frame: Option<(FrameHeader, u64)>,
}

impl<S> MessageSplitter<S> {
    /// Wraps `socket`. `received` holds bytes that were already read from the socket. They are split first.
    pub fn new(socket: S, received: &[u8]) -> Self {
        Self { socket, read: BytesMut::from(received), pieces: BytesMut::new(), frame: None }
    }

    /// Splits the bytes that were read.
    fn split(&mut self) -> Result<(), SocketError> {
        loop {
            let (mut head, mut left) = match self.frame.take() {
                Some(frame) => frame,
                None => {
                    let mut read = Cursor::new(&self.read[..]);
                    let Some((head, length)) = FrameHeader::parse(&mut read)? else { return Ok(()) };
                    let head_bytes = read.position() as usize;
                    self.read.advance(head_bytes);
                    if !is_split(&head) {
                        head.format(length, &mut (&mut self.pieces).writer())?;
                    }
                    (head, length)
                }
            };
            let length = left.min(self.read.len().min(PIECE_BYTES_MAX) as u64) as usize;
            if is_split(&head) && length > 0 {
                let head = FrameHeader { is_final: true, opcode: OpCode::Data(Data::Binary), ..head };
                head.format(length as u64, &mut (&mut self.pieces).writer())?;
            }
            self.pieces.extend_from_slice(&self.read[..length]);
            self.read.advance(length);
            left -= length as u64;
            if left > 0 {
                if let Some(mask) = &mut head.mask {
                    // The next piece may begin in the middle of the mask.
                    mask.rotate_left(length % 4);
                }
                self.frame = Some((head, left));
                if self.read.is_empty() {
                    return Ok(());
                }
            } else if is_split(&head) && head.is_final {
                self.pieces.extend_from_slice(LINE_END);
            }
        }
    }
}

/// Whether a frame is split. Control frames are not, because they are small. Frames without a mask are not, because the
/// library refuses them.
fn is_split(head: &FrameHeader) -> bool {
    matches!(head.opcode, OpCode::Data(_)) && head.mask.is_some()
}

impl<S: AsyncRead + Unpin> AsyncRead for MessageSplitter<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        loop {
            this.split().map_err(io::Error::other)?;
            if !this.pieces.is_empty() {
                let length = this.pieces.len().min(buffer.remaining());
                buffer.put_slice(&this.pieces[..length]);
                this.pieces.advance(length);
                return Poll::Ready(Ok(()));
            }
            // An idle socket keeps no buffers.
            (this.read, this.pieces) = (BytesMut::from(&this.read[..]), BytesMut::new());
            let mut bytes = [0; PIECE_BYTES_MAX];
            let mut read = ReadBuf::new(&mut bytes);
            ready!(Pin::new(&mut this.socket).poll_read(cx, &mut read))?;
            if read.filled().is_empty() {
                return Poll::Ready(Ok(()));
            }
            this.read.extend_from_slice(read.filled());
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for MessageSplitter<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().socket).poll_write(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().socket).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use tokio_tungstenite::tungstenite::protocol::Role;
    use tokio_tungstenite::tungstenite::protocol::frame::Frame;
    use tokio_tungstenite::tungstenite::protocol::frame::coding::Control;
    use tokio_tungstenite::tungstenite::{Message, WebSocket};

    use super::*;

    /// A frame as a client sends it.
    fn frame(opcode: OpCode, is_final: bool, payload: &str) -> Vec<u8> {
        let head = FrameHeader { is_final, opcode, mask: Some([1, 2, 3, 4]), ..FrameHeader::default() };
        let mut out = Vec::new();
        Frame::from_payload(head, Bytes::copy_from_slice(payload.as_bytes())).format(&mut out).expect("written");
        out
    }

    #[test]
    fn a_message_comes_in_pieces_and_a_line_end() {
        let long = "123456789".repeat(1001);
        let sent = [
            frame(OpCode::Data(Data::Text), false, "[0,"),
            frame(OpCode::Control(Control::Ping), true, "ping"),
            frame(OpCode::Data(Data::Continue), false, ""),
            frame(OpCode::Data(Data::Continue), true, &long),
            frame(OpCode::Data(Data::Binary), true, ""),
            frame(OpCode::Data(Data::Binary), true, "5"),
        ]
        .concat();
        for step in [1, 3, 1000, sent.len()] {
            let mut pieces = MessageSplitter::new((), &[]);
            for part in sent.chunks(step) {
                pieces.read.extend_from_slice(part);
                pieces.split().expect("frames");
            }
            let nothing_more = Cursor::new(Vec::<u8>::new());
            let mut socket = WebSocket::from_partially_read(nothing_more, pieces.pieces.to_vec(), Role::Server, None);
            let (mut text, mut pings) = (String::new(), 0);
            while let Ok(message) = socket.read() {
                match message {
                    Message::Binary(piece) => {
                        assert!(piece.len() <= PIECE_BYTES_MAX);
                        text.push_str(std::str::from_utf8(&piece).expect("digits"));
                    }
                    Message::Ping(_) => pings += 1,
                    other => panic!("{other:?}"),
                }
            }
            assert_eq!((text, pings), (format!("[0,{long}\n\n5\n"), 1));
        }
    }
}
