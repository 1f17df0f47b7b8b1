//! Encodes and decodes the payloads of the frames that members exchange after the handshake: openraft's requests and
//! responses, read indexes, and refusals of forwarded batches. Most of these messages implement [`Wire`]. Snapshots
//! have their own messages, in the module `snapshot`. Members of different versions must understand each other, so the
//! encoding must not change (`docs/formats/peer.md`).

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, VoteRequest, VoteResponse,
};

use daymark_storage::LogId;
use daymark_storage::wal::{EntryKind, LogEntry};

use super::frame::FrameError;
use crate::attempt::ConnectionId;
use crate::batch::ProposeError;
use crate::entry::{raft_entry, wal_entry};
use crate::types::{LeaderId, RaftEntry, RaftLogId, RaftVote, TypeConfig, log_id, raft_log_id};

/// The tags of frames, which give the type of the message. Members use a separate connection for each kind of traffic.
/// Tags are unique across all kinds, so the receiver notices a frame on the wrong connection.
pub(crate) mod tag {
    /// Checks that the other member is alive. Allowed on every connection. It is empty, or begins with
    /// [flags](super::ping_flag).
    pub(crate) const PING: u8 = 8;
    /// The answer to `PING`, a [`Pong`](super::Pong). Also sent unasked while bytes keep arriving.
    pub(crate) const PONG: u8 = 9;
    /// Log entries from the leader.
    pub(crate) const APPEND: u8 = 16;
    /// The answer to `APPEND`.
    pub(crate) const APPENDED: u8 = 17;
    pub(crate) const VOTE: u8 = 32;
    pub(crate) const PRE_VOTE: u8 = 33;
    pub(crate) const HEARTBEAT: u8 = 34;
    /// The leader's announcement that it transfers leadership.
    pub(crate) const TRANSFER: u8 = 35;
    /// The answer to `VOTE`, `PRE_VOTE`, `HEARTBEAT` or `TRANSFER`.
    pub(crate) const CONTROL_ANSWER: u8 = 36;
    /// The answer to `PROPOSE` if the batch was not proposed.
    pub(crate) const REFUSED: u8 = 65;
    /// A follower's request for a read index.
    pub(crate) const READ: u8 = 66;
    /// The answer to `READ`.
    pub(crate) const READ_AT: u8 = 67;
    /// A term, and a command batch that a follower forwards to the leader of that term. The leader answers only if it
    /// refuses the batch.
    pub(crate) const PROPOSE: u8 = 68;
    /// A follower's request to take no more batches from a connection that it has lost; see [`Fence`](super::Fence).
    pub(crate) const FENCE: u8 = 69;
    /// The answer to `FENCE`: the leader's last log id, or none if it does not lead in that term.
    pub(crate) const FENCED: u8 = 70;
    /// A call: a request from one member's server to another's, for example to renew a lease. Raft does not read it.
    pub(crate) const CALL: u8 = 80;
    /// The answer to `CALL`.
    pub(crate) const CALLED: u8 = 81;
}

/// The bits of the first byte of a `PING`.
pub(crate) mod ping_flag {
    /// The answer repeats the payload, so that a large packet travels in both directions.
    pub(crate) const ECHO: u8 = 1;
    /// The sender's requests wait for the leader; see `election/service.rs`.
    pub(crate) const COMPLAINT: u8 = 2;
}

/// The byte in a `CALLED` frame that says how the call ended.
pub(crate) mod call_outcome {
    /// The server's answer follows.
    pub(crate) const ANSWERED: u8 = 0;
    /// The server dropped the request without an answer.
    pub(crate) const NOT_SERVED: u8 = 1;
    /// Too many calls are in progress on the connection.
    pub(crate) const BUSY: u8 = 2;
}

/// Size of term, index, kind and length of an entry.
const ENTRY_HEAD_BYTES: usize = 21;

/// Size of an encoded vote: term, candidate id, and openraft's flag `committed` (the candidate has won).
pub(crate) const VOTE_BYTES: usize = 17;

type Append = AppendEntriesRequest<TypeConfig>;

const CUT: FrameError = FrameError::Malformed("a message that ends too early");
const LEFT_OVER: FrameError = FrameError::Malformed("bytes behind the end of a message");

fn need(rest: &impl Buf, bytes: usize) -> Result<(), FrameError> {
    if rest.remaining() < bytes { Err(CUT) } else { Ok(()) }
}

/// A type that is sent between members, as a whole message or as a part of one.
pub(crate) trait Wire: Sized {
    /// Appends the encoded value to `out`.
    fn put(&self, out: &mut BytesMut);

    /// Decodes a value from the front of `rest`, and advances `rest` past it.
    fn take(rest: &mut Bytes) -> Result<Self, FrameError>;

    /// Encodes a whole message.
    fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(64);
        self.put(&mut out);
        out.freeze()
    }

    /// Decodes a whole message. Fails if bytes are left over.
    fn decode(mut payload: Bytes) -> Result<Self, FrameError> {
        let message = Self::take(&mut payload)?;
        if payload.is_empty() { Ok(message) } else { Err(LEFT_OVER) }
    }
}

/// A sign of life from the member that has accepted a connection. The echo of a ping may follow it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Pong {
    /// Its wall clock, in whole milliseconds.
    pub(crate) clock: SystemTime,
    /// The bytes that it has read from this connection since the handshake.
    pub(crate) received_bytes: u64,
    /// It cannot connect to the other member, and asks for reverse connections.
    pub(crate) wants_reverse: bool,
}

impl Wire for Pong {
    fn put(&self, out: &mut BytesMut) {
        out.put_u64_le(self.clock.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64);
        self.received_bytes.put(out);
        self.wants_reverse.put(out);
    }

    fn take(rest: &mut Bytes) -> Result<Self, FrameError> {
        let clock = UNIX_EPOCH + Duration::from_millis(u64::take(rest)?);
        Ok(Self { clock, received_bytes: u64::take(rest)?, wants_reverse: u8::take(rest)? & 1 != 0 })
    }
}

impl Wire for bool {
    fn put(&self, out: &mut BytesMut) {
        out.put_u8(u8::from(*self));
    }

    fn take(rest: &mut Bytes) -> Result<Self, FrameError> {
        match u8::take(rest)? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(FrameError::Malformed("neither yes nor no")),
        }
    }
}

impl Wire for u8 {
    fn put(&self, out: &mut BytesMut) {
        out.put_u8(*self);
    }

    fn take(rest: &mut Bytes) -> Result<Self, FrameError> {
        Ok(rest.try_get_u8()?)
    }
}

impl Wire for u64 {
    fn put(&self, out: &mut BytesMut) {
        out.put_u64_le(*self);
    }

    fn take(rest: &mut Bytes) -> Result<Self, FrameError> {
        Ok(rest.try_get_u64_le()?)
    }
}

impl Wire for RaftVote {
    fn put(&self, out: &mut BytesMut) {
        self.leader_id.term.put(out);
        self.leader_id.voted_for.put(out);
        self.committed.put(out);
    }

    fn take(rest: &mut Bytes) -> Result<Self, FrameError> {
        let leader_id = LeaderId { term: u64::take(rest)?, voted_for: u64::take(rest)? };
        Ok(Self { leader_id, committed: bool::take(rest)? })
    }
}

impl Wire for Option<RaftLogId> {
    fn put(&self, out: &mut BytesMut) {
        self.is_some().put(out);
        if let Some(id) = self.as_ref().map(log_id) {
            id.term.put(out);
            id.index.put(out);
        }
    }

    fn take(rest: &mut Bytes) -> Result<Self, FrameError> {
        if !bool::take(rest)? {
            return Ok(None);
        }
        Ok(Some(raft_log_id(LogId { term: u64::take(rest)?, index: u64::take(rest)? })))
    }
}

/// A heartbeat, or an append without its entries.
impl Wire for Append {
    fn put(&self, out: &mut BytesMut) {
        self.vote.put(out);
        self.prev_log_id.put(out);
        self.leader_commit.put(out);
    }

    fn take(rest: &mut Bytes) -> Result<Self, FrameError> {
        let vote = RaftVote::take(rest)?;
        if !vote.committed {
            return Err(FrameError::Malformed("an append or a heartbeat of somebody who does not lead"));
        }
        Ok(Self { vote, prev_log_id: Wire::take(rest)?, leader_commit: Wire::take(rest)?, entries: Vec::new() })
    }
}

/// The answer to a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HeartbeatAnswer {
    Accepted,
    /// The member follows the leader, but lacks the entry that the leader believes it to have.
    Conflict,
    HigherVote(RaftVote),
}

impl From<AppendResult<TypeConfig>> for HeartbeatAnswer {
    fn from(result: AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(_) => Self::Accepted,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

impl Wire for HeartbeatAnswer {
    fn put(&self, out: &mut BytesMut) {
        match self {
            Self::Accepted => 0_u8.put(out),
            Self::Conflict => 2_u8.put(out),
            Self::HigherVote(vote) => {
                3_u8.put(out);
                vote.put(out);
            }
        }
    }

    fn take(rest: &mut Bytes) -> Result<Self, FrameError> {
        match u8::take(rest)? {
            0 => Ok(Self::Accepted),
            2 => Ok(Self::Conflict),
            3 => Ok(Self::HigherVote(Wire::take(rest)?)),
            _ => Err(FrameError::Malformed("an unknown answer to a heartbeat")),
        }
    }
}

/// The answer to one append of a stream.
impl Wire for AppendResult<TypeConfig> {
    fn put(&self, out: &mut BytesMut) {
        match self {
            Ok(matching) => {
                0_u8.put(out);
                matching.put(out);
            }
            Err(AppendError::Conflict { log_id: at, .. }) => {
                1_u8.put(out);
                Some(*at).put(out);
            }
            Err(AppendError::HigherVote(vote)) => {
                2_u8.put(out);
                vote.put(out);
            }
        }
    }

    fn take(rest: &mut Bytes) -> Result<Self, FrameError> {
        match u8::take(rest)? {
            0 => Ok(Ok(Wire::take(rest)?)),
            1 => {
                let at: Option<RaftLogId> = Wire::take(rest)?;
                Ok(Err(AppendError::Conflict { log_id: at.ok_or(CUT)?, hint: None }))
            }
            2 => Ok(Err(AppendError::HigherVote(Wire::take(rest)?))),
            _ => Err(FrameError::Malformed("an unknown answer to an append")),
        }
    }
}

/// A request says only whether a leader has asked the candidate to take over. That was the leader of the term before,
/// whose id a decoded request lacks until [`name_transferring_leader`] adds it.
impl Wire for VoteRequest<TypeConfig> {
    fn put(&self, out: &mut BytesMut) {
        self.vote.put(out);
        self.last_log_id.put(out);
        self.leadership_transfer_from.is_some().put(out);
    }

    fn take(rest: &mut Bytes) -> Result<Self, FrameError> {
        let mut request = Self::new(Wire::take(rest)?, Wire::take(rest)?);
        let leader_id = LeaderId { term: request.vote.leader_id.term.saturating_sub(1), voted_for: 0 };
        request.leadership_transfer_from = bool::take(rest)?.then_some(RaftVote { leader_id, committed: true });
        Ok(request)
    }
}

/// Completes a decoded `request` if it comes from a transfer by `followed`, the leader of the receiving member. A term
/// has only one leader, so the term decides. The transfer of any other leader must not end the lease of this one.
pub(crate) fn name_transferring_leader(request: &mut VoteRequest<TypeConfig>, followed: Option<LeaderId>) {
    let term = request.leadership_transfer_from.map(|from| from.leader_id.term);
    let leader = followed.filter(|leader| Some(leader.term) == term);
    request.leadership_transfer_from = leader.map(|leader_id| RaftVote { leader_id, committed: true });
}

impl Wire for VoteResponse<TypeConfig> {
    fn put(&self, out: &mut BytesMut) {
        self.vote.put(out);
        self.vote_granted.put(out);
        self.last_log_id.put(out);
    }

    fn take(rest: &mut Bytes) -> Result<Self, FrameError> {
        let (vote, is_granted) = (RaftVote::take(rest)?, bool::take(rest)?);
        Ok(Self::new(vote, Wire::take(rest)?, is_granted))
    }
}

impl Wire for TransferLeaderRequest<TypeConfig> {
    fn put(&self, out: &mut BytesMut) {
        self.from_leader().put(out);
        self.to_node_id().put(out);
        self.last_log_id().copied().put(out);
    }

    fn take(rest: &mut Bytes) -> Result<Self, FrameError> {
        Ok(Self::new(Wire::take(rest)?, Wire::take(rest)?, Wire::take(rest)?))
    }
}

/// Asks the leader of `term` to append no more batches that arrive on `connection`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fence {
    pub(crate) term: u64,
    pub(crate) connection: ConnectionId,
}

impl Wire for Fence {
    fn put(&self, out: &mut BytesMut) {
        self.term.put(out);
        self.connection.0.put(out);
    }

    fn take(rest: &mut Bytes) -> Result<Self, FrameError> {
        Ok(Self { term: u64::take(rest)?, connection: ConnectionId(u64::take(rest)?) })
    }
}

/// The answer to a request for a read index.
impl Wire for Result<u64, ProposeError> {
    fn put(&self, out: &mut BytesMut) {
        self.map_or_else(why_number, |_| 0).put(out);
        self.unwrap_or_default().put(out);
    }

    fn take(rest: &mut Bytes) -> Result<Self, FrameError> {
        let (why, index) = (u8::take(rest)?, u64::take(rest)?);
        if why == 0 { Ok(Ok(index)) } else { why_of(why).map(Err) }
    }
}

/// Set in every session number. Without it, a follower of 0.7.0 also answers commit notices, the appends that only carry a
/// new commit index.
pub(crate) const SESSION_SKIPS_REPEATS: u64 = 1 << 63;

/// Encodes an append request. Returns the frame's payload in several parts, so that the entries need not be copied
/// here.
///
/// openraft sends appends in streams, without waiting for each answer. `session` identifies the stream within the
/// connection, and `number` is the position of this append in the stream.
pub(crate) fn encode_append(session: u64, number: u64, request: Append) -> Vec<Bytes> {
    let mut head = BytesMut::with_capacity(96 + request.entries.len() * ENTRY_HEAD_BYTES);
    head.put_u64_le(session);
    head.put_u64_le(number);
    request.put(&mut head);
    head.put_u32_le(u32::try_from(request.entries.len()).expect("entries of an append are bounded"));
    let mut parts = Vec::with_capacity(1 + request.entries.len());
    parts.push(Bytes::new());
    for entry in request.entries {
        let LogEntry { id, kind, payload } = wal_entry(entry);
        head.put_u64_le(id.term);
        head.put_u64_le(id.index);
        head.put_u8(kind_number(kind));
        head.put_u32_le(u32::try_from(payload.len()).expect("entries are bounded far below"));
        parts.push(payload);
    }
    parts[0] = head.freeze();
    parts
}

fn kind_number(kind: EntryKind) -> u8 {
    match kind {
        EntryKind::Blank => 0,
        EntryKind::Commands => 1,
        EntryKind::Membership => 2,
    }
}

/// Decodes the result of [`encode_append`] into session, number and request.
pub(crate) fn decode_append(payload: Bytes) -> Result<(u64, u64, Append), FrameError> {
    let mut rest = payload;
    let (session, number) = (u64::take(&mut rest)?, u64::take(&mut rest)?);
    let mut request = Append::take(&mut rest)?;
    let count = rest.try_get_u32_le()? as usize;
    need(&rest, count.saturating_mul(ENTRY_HEAD_BYTES))?;
    let mut heads = rest.split_to(count * ENTRY_HEAD_BYTES);
    request.entries.reserve_exact(count);
    for _ in 0..count {
        let id = LogId { term: heads.get_u64_le(), index: heads.get_u64_le() };
        let kind = match heads.get_u8() {
            0 => EntryKind::Blank,
            1 => EntryKind::Commands,
            2 => EntryKind::Membership,
            _ => return Err(FrameError::Malformed("an entry of an unknown kind")),
        };
        let length = heads.get_u32_le() as usize;
        need(&rest, length)?;
        let entry = LogEntry { id, kind, payload: rest.split_to(length) };
        request
            .entries
            .push(raft_entry(entry).map_err(|_| FrameError::Malformed("an entry whose payload does not fit"))?);
    }
    if !rest.is_empty() {
        return Err(LEFT_OVER);
    }
    check_order(request.prev_log_id.as_ref(), &request.entries)?;
    Ok((session, number, request))
}

/// Checks that the entries follow `prev` and each other without a gap, which openraft relies on.
fn check_order(prev: Option<&RaftLogId>, entries: &[RaftEntry]) -> Result<(), FrameError> {
    let mut next = prev.map_or(0, |prev| prev.index.saturating_add(1));
    let mut term = prev.map_or(0, |prev| log_id(prev).term);
    for entry in entries {
        let id = log_id(&entry.log_id);
        if id.index != next || id.term < term {
            return Err(FrameError::Malformed("entries that do not follow each other"));
        }
        (next, term) = (next.saturating_add(1), id.term);
    }
    Ok(())
}

fn why_number(why: ProposeError) -> u8 {
    match why {
        ProposeError::NoLeader => 1,
        ProposeError::LeaderChanged => 2,
        // Only the sender of a request can know that it was lost.
        ProposeError::TimedOut | ProposeError::LeaderLost => 3,
        ProposeError::TooManyRequests => 4,
        ProposeError::Stopped => 5,
        ProposeError::DiskFull => 6,
    }
}

fn why_of(number: u8) -> Result<ProposeError, FrameError> {
    Ok(match number {
        1 => ProposeError::NoLeader,
        2 => ProposeError::LeaderChanged,
        3 => ProposeError::TimedOut,
        4 => ProposeError::TooManyRequests,
        // The leader stops, not this member.
        5 => ProposeError::LeaderChanged,
        6 => ProposeError::DiskFull,
        _ => return Err(FrameError::Malformed("an unknown reason")),
    })
}

/// Encodes the leader's refusal of a forwarded batch. `sequence` is the number by which the forwarding member
/// identifies the batch.
pub(crate) fn encode_refused(sequence: u64, why: ProposeError) -> Bytes {
    let mut out = BytesMut::with_capacity(9);
    sequence.put(&mut out);
    why_number(why).put(&mut out);
    out.freeze()
}

/// Decodes the result of [`encode_refused`] into the sequence number and the reason. A refusal must guarantee that the
/// batch was not proposed. Decoding fails if the reason leaves that open, as a timeout does.
pub(crate) fn decode_refused(mut payload: Bytes) -> Result<(u64, ProposeError), FrameError> {
    let sequence = u64::take(&mut payload)?;
    match why_of(u8::decode(payload)?)? {
        why @ (ProposeError::NoLeader | ProposeError::TooManyRequests | ProposeError::DiskFull) => Ok((sequence, why)),
        _ => Err(FrameError::Malformed("a refusal of a batch that may have been proposed")),
    }
}

#[cfg(test)]
mod tests {
    use openraft::entry::EntryPayload;

    use super::*;
    use crate::batch::SealedBatch;

    fn id(term: u64, index: u64) -> RaftLogId {
        raft_log_id(LogId { term, index })
    }

    fn vote(committed: bool) -> RaftVote {
        RaftVote { leader_id: LeaderId { term: 3, voted_for: 9 }, committed }
    }

    fn append() -> Append {
        let batch = SealedBatch::from_payload(Bytes::from(vec![7; 5000])).unwrap();
        let entries = vec![
            RaftEntry { log_id: id(2, 6), payload: EntryPayload::Blank },
            RaftEntry { log_id: id(3, 7), payload: EntryPayload::Normal(batch) },
        ];
        Append { vote: vote(true), prev_log_id: Some(id(2, 5)), entries, leader_commit: None }
    }

    fn whole(parts: Vec<Bytes>) -> Bytes {
        Bytes::from(parts.concat())
    }

    #[test]
    fn a_pong_round_trips_with_bytes_behind_it() {
        let clock = UNIX_EPOCH + Duration::from_millis(1_700_000_000_123);
        let pong = Pong { clock, received_bytes: 7, wants_reverse: true };
        let bytes = pong.encode();
        assert_eq!(bytes, [&1_700_000_000_123_u64.to_le_bytes()[..], &7_u64.to_le_bytes(), &[1]].concat());
        assert_eq!(Pong::take(&mut [&bytes[..], b"later"].concat().into()).unwrap(), pong);
        assert!(Pong::take(&mut bytes.slice(..16)).is_err());
        assert!(Pong::take(&mut Bytes::from_static(&[0xff; 17])).is_ok(), "no clock overflows");
    }

    #[test]
    fn only_the_followed_leader_authorizes_a_transfer() {
        let leader = |term| LeaderId { term, voted_for: 5 };
        let mut sent = VoteRequest::new(vote(false), None);
        sent.leadership_transfer_from = Some(RaftVote { leader_id: leader(2), committed: true });
        let authorized = |request: &VoteRequest<TypeConfig>, followed| {
            let mut received = VoteRequest::decode(request.encode()).unwrap();
            name_transferring_leader(&mut received, followed);
            received.leadership_transfer_from
        };
        assert_eq!(authorized(&sent, Some(leader(2))), sent.leadership_transfer_from);
        assert_eq!(authorized(&sent, Some(leader(1))).or(authorized(&sent, Some(leader(3)))), None);
        assert_eq!(authorized(&sent, None), None);
        assert_eq!(authorized(&VoteRequest::new(vote(false), None), Some(leader(2))), None);
    }

    #[test]
    fn an_append_round_trips_and_truncated_ones_are_refused() {
        let bytes = whole(encode_append(4, 5, append()));
        let (session, number, request) = decode_append(bytes.clone()).unwrap();
        assert_eq!((session, number, format!("{request:?}")), (4, 5, format!("{:?}", append())));
        for length in (0..200).chain(bytes.len() - 10..bytes.len()) {
            assert!(decode_append(bytes.slice(..length)).is_err(), "cut to {length}");
        }
        let mut longer = bytes.to_vec();
        longer.push(0);
        assert!(decode_append(longer.into()).is_err());
    }

    #[test]
    fn entries_with_a_hole_or_a_falling_term_are_malformed() {
        let mut hole = append();
        hole.prev_log_id = Some(id(2, 4));
        assert!(decode_append(whole(encode_append(0, 0, hole))).is_err());
        let mut falling = append();
        falling.prev_log_id = Some(id(4, 5));
        assert!(decode_append(whole(encode_append(0, 0, falling))).is_err());
    }

    #[test]
    fn answers_and_votes_round_trip() {
        fn check<T: Wire + PartialEq + std::fmt::Debug>(message: T) {
            let bytes = message.encode();
            assert!((0..bytes.len()).all(|length| T::decode(bytes.slice(..length)).is_err()), "{message:?}");
            assert!(T::decode([&bytes[..], &[0]].concat().into()).is_err(), "{message:?}");
            assert_eq!(T::decode(bytes).unwrap(), message);
        }
        check::<AppendResult<TypeConfig>>(Ok(None));
        check::<AppendResult<TypeConfig>>(Ok(Some(id(1, 2))));
        check::<AppendResult<TypeConfig>>(Err(AppendError::Conflict { log_id: id(3, 4), hint: None }));
        check::<AppendResult<TypeConfig>>(Err(AppendError::HigherVote(vote(false))));
        check(HeartbeatAnswer::Accepted);
        check(HeartbeatAnswer::Conflict);
        check(HeartbeatAnswer::HigherVote(vote(true)));
        check(VoteRequest::new(vote(false), Some(id(2, 8))));
        check(VoteResponse::new(vote(true), None, true));
        check(TransferLeaderRequest::new(vote(true), 4, Some(id(3, 9))));
        check(Fence { term: 3, connection: ConnectionId(u64::MAX) });
        check::<Result<u64, ProposeError>>(Ok(7));
        check::<Result<u64, ProposeError>>(Err(ProposeError::NoLeader));
        for why in [ProposeError::TooManyRequests, ProposeError::DiskFull] {
            assert_eq!(decode_refused(encode_refused(8, why)).unwrap(), (8, why));
        }
        assert!(decode_refused(encode_refused(8, ProposeError::LeaderChanged)).is_err(), "nobody knows that");
    }
}
