//! The decoders of frames and messages without a member, for the fuzzers in `tests/fuzz`. The functions here are
//! generic or inline, so the program gets no code from them.

use bytes::Bytes;
use openraft::raft::{AppendEntriesRequest, AppendResult, TransferLeaderRequest, VoteRequest, VoteResponse};

use super::frame::{self, FRAME_BYTES_MAX, Frame, FrameReader};
use super::hello::{Answer, Hello, TAG_ANSWER, TAG_HELLO};
use super::interface::{PeerIo, PeerStream};
use super::message::{self, HeartbeatAnswer, Pong, Wire};
use crate::batch::ProposeError;
use crate::types::TypeConfig;

/// The number of types that [`recode`] knows.
pub const MESSAGE_TYPES: u8 = 12;

/// Encodes a whole frame.
#[inline]
pub fn encode_frame(tag: u8, payload: &[u8]) -> Bytes {
    frame::encode(tag, payload)
}

/// Returns the tag and the payload of each frame of `stream`, up to the first error.
pub async fn read_frames(stream: impl PeerIo + 'static) -> Vec<(u8, Bytes)> {
    let (read, _write) = tokio::io::split(Box::new(stream) as PeerStream);
    let (mut reader, mut frames) = (FrameReader::new(read, FRAME_BYTES_MAX), Vec::new());
    while let Ok(Some(Frame { tag, payload })) = reader.next().await {
        frames.push((tag, payload));
    }
    frames
}

/// Decodes `payload` as the type of message with this number, and encodes it again. `None` if it is refused.
#[inline]
pub fn recode(message_type: u8, payload: Bytes) -> Option<Bytes> {
    fn wire<M: Wire>(payload: Bytes) -> Option<Bytes> {
        Some(M::decode(payload).ok()?.encode())
    }
    let payload_of = |frame: Bytes| frame.slice(frame::HEADER_BYTES..);
    match message_type {
        0 => Some(payload_of(Hello::decode(&Frame { tag: TAG_HELLO, payload }).ok()?.encode())),
        1 => Some(payload_of(Answer::decode(&Frame { tag: TAG_ANSWER, payload }).ok()?.encode())),
        2 => {
            let (session, number, request) = message::decode_append(payload).ok()?;
            Some(message::encode_append(session, number, request).concat().into())
        }
        3 => wire::<AppendResult<TypeConfig>>(payload),
        4 => wire::<AppendEntriesRequest<TypeConfig>>(payload),
        5 => wire::<HeartbeatAnswer>(payload),
        6 => wire::<VoteRequest<TypeConfig>>(payload),
        7 => wire::<VoteResponse<TypeConfig>>(payload),
        8 => wire::<TransferLeaderRequest<TypeConfig>>(payload),
        9 => wire::<Result<u64, ProposeError>>(payload),
        10 => message::decode_refused(payload).ok().map(|(sequence, why)| message::encode_refused(sequence, why)),
        11 => Pong::take(&mut payload.clone()).ok().map(|pong| pong.encode()),
        _ => None,
    }
}
