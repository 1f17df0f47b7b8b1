//! The handshake at the start of every connection between members. The member that connects sends a [`Hello`] with the
//! ids of both members and the purpose of the connection. The other member sends an [`Answer`], which may contain a
//! [`Refusal`]. This file defines both messages and implements the connecting side. The module `accept` implements the
//! other side. `docs/formats/peer.md` describes the encoding.

use std::fmt;
use std::io;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tokio::io::{AsyncWriteExt, WriteHalf};

use super::frame::{self, FRAME_BYTES_MAX, Frame, FrameError, FrameReader};
use super::interface::PeerStream;
use crate::attempt::ConnectionId;

/// The first bytes of the payload of every hello and answer. They must not change.
pub(crate) const MAGIC: [u8; 8] = *b"DAYMARKP";

/// The version of the protocol between members. A member refuses a hello of another version, and names its own version
/// in the answer.
pub(crate) const PROTOCOL: u16 = 1;

/// The major and minor number of the oldest release whose members work together with this one: the last release.
const OLDEST_PEER: (u32, u32) = (0, 7);

/// Maximum size of a hello or an answer. It is small, because before the handshake the other end may be anybody.
pub(crate) const HELLO_BYTES_MAX: usize = 1024;

pub(super) const TAG_HELLO: u8 = 1;
pub(super) const TAG_ANSWER: u8 = 2;
const VERSION_BYTES_MAX: usize = 255;

/// The purpose of a connection. The numbers are part of the wire format.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Kind {
    /// Log entries from the leader.
    Append = 1,
    /// Votes, heartbeats and leader transfers, which must not wait behind large messages.
    Control = 2,
    /// One snapshot from the leader.
    Snapshot = 3,
    /// From a follower to the leader: batches of commands to propose, and requests for a read index.
    Forward = 4,
    /// Requests that are not Raft messages, from the server of one member to the server of another.
    Call = 5,
    /// Requests of a process that is not a member yet, and so knows no cluster id.
    Ask = 6,
    /// One snapshot for the member that connects, whose state is damaged.
    Fetch = 7,
    /// For the member that accepts it, which cannot connect itself, to use as if it had opened it; see `reverse`.
    Reverse = 8,
}

impl Kind {
    fn of(number: u8) -> Option<Self> {
        [Self::Append, Self::Control, Self::Snapshot, Self::Forward, Self::Call, Self::Ask, Self::Fetch, Self::Reverse]
            .into_iter()
            .find(|kind| *kind as u8 == number)
    }

    /// The name of the kind in log lines.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Append => "append",
            Self::Control => "control",
            Self::Snapshot => "snapshot",
            Self::Forward => "forward",
            Self::Call => "call",
            Self::Ask => "ask",
            Self::Fetch => "fetch",
            Self::Reverse => "reverse",
        }
    }
}

/// The first message on a connection, sent by the member that connects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Hello {
    /// The sender's [`PROTOCOL`].
    pub(crate) protocol: u16,
    /// The purpose of the connection, or `Err` with the number from the wire if that number is not a known `Kind`.
    pub(crate) kind: Result<Kind, u8>,
    /// The sender's cluster. This and the two member ids are 0 for [`Kind::Ask`].
    pub(crate) cluster_id: u64,
    /// The id of the member that connects.
    pub(crate) sender: u64,
    /// The id of the member that the sender wants to reach.
    pub(crate) target: u64,
    /// The sender's version of Daymark. It is empty for [`Kind::Ask`].
    pub(crate) version: String,
    /// See [`Calls::take_over_id`](crate::Calls::take_over_id).
    pub(crate) take_over_id: Option<u64>,
}

/// Why a member refuses a connection. The numbers are part of the wire format.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Refusal {
    /// The two members belong to different clusters.
    OtherCluster = 1,
    /// The hello is meant for another member, or its sender has the same id as the receiver.
    OtherTarget = 2,
    /// The sender was removed from the cluster.
    Removed = 3,
    /// The protocol versions differ, or the sender is [`TooOld`].
    Protocol = 4,
    /// The receiver does not know the [`Kind`] of connection.
    Kind = 5,
    /// The receiver has too many connections, or its Raft node is not running.
    Busy = 6,
    /// The states of the two members come from different take-overs of etcd's data.
    OtherTakeOver = 7,
}

impl Refusal {
    fn of(number: u8) -> Option<Self> {
        [
            Self::OtherCluster,
            Self::OtherTarget,
            Self::Removed,
            Self::Protocol,
            Self::Kind,
            Self::Busy,
            Self::OtherTakeOver,
        ]
        .into_iter()
        .find(|refusal| *refusal as u8 == number)
    }

    /// Advice for the operator.
    pub(crate) fn remedy(self) -> &'static str {
        match self {
            Self::OtherCluster => {
                "its --initial-cluster or --initial-cluster-token differs, --initial-cluster-state=existing was forgotten, or it \
                 was not restored from the same snapshot: stop the member that is wrong, remove its data directory and start it \
                 with the right flags"
            }
            Self::OtherTarget => "give each member a peer URL of its own, and correct the URL with a member update",
            Self::Removed => "add it as a new member, with an empty data directory",
            Self::Protocol | Self::Kind => "run versions of daymark that are at most one release apart",
            Self::Busy => {
                "the connection is tried again; if this goes on, see the log of the member that refuses, and check \
                 what else connects to its peer port"
            }
            Self::OtherTakeOver => {
                "one of the two runs on a data directory that is left from an earlier take-over, or was empty: stop that \
                 member, and give it the --data-dir that etcd used last"
            }
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::OtherCluster => "the member belongs to another cluster",
            Self::OtherTarget => "another member answers at this address",
            Self::Removed => "this member was removed from the cluster",
            Self::Protocol => "the member does not speak this protocol version",
            Self::Kind => "the member does not know this kind of connection",
            Self::Busy => "the member is starting or stopping, or has too many connections",
            Self::OtherTakeOver => "the member has the data of another take-over from etcd",
        })
    }
}

/// The reply to a [`Hello`]. Apart from `refusal`, the fields describe the member that answers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Answer {
    /// `None` if the connection is accepted.
    pub(crate) refusal: Option<Refusal>,
    pub(crate) protocol: u16,
    pub(crate) cluster_id: u64,
    pub(crate) member_id: u64,
    /// The version of Daymark. It is empty from a process whose Raft node does not run.
    pub(crate) version: String,
    /// Such a process may send none, which reads as 0.
    pub(crate) connection_id: ConnectionId,
}

/// The version of a member that is older than [`OLDEST_PEER`]. Neither side of a connection accepts such a member.
#[derive(Debug, thiserror::Error)]
#[error(
    "it runs Daymark {0}, which is too old to share a cluster with this version; upgrade all members to {major}.{minor} \
     first, or stop all of them and start them with this version",
    major = OLDEST_PEER.0,
    minor = OLDEST_PEER.1
)]
pub(crate) struct TooOld(String);

impl TooOld {
    /// `None` unless `version` names such a release.
    pub(crate) fn of(version: &str) -> Option<Self> {
        let mut numbers = version.split('.').map(|number| number.parse().ok());
        ((numbers.next()??, numbers.next()??) < OLDEST_PEER).then(|| Self(version.into()))
    }
}

impl Hello {
    /// Encodes the hello as a whole frame: a header with length, checksum and message type, and then the payload.
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(64);
        out.put_slice(&MAGIC);
        out.put_u16_le(self.protocol);
        out.put_u8(self.kind.map_or_else(|number| number, |kind| kind as u8));
        out.put_u64_le(self.cluster_id);
        out.put_u64_le(self.sender);
        out.put_u64_le(self.target);
        put_version(&mut out, &self.version);
        // An HTTP server at the peer URL answers only after the end of a line.
        out.put_u8(b'\n');
        if let Some(id) = self.take_over_id {
            out.put_u64_le(id);
        }
        frame::encode(TAG_HELLO, &out)
    }

    /// Decodes a hello. Ignores bytes after the known fields, because a later protocol may add fields there.
    pub(crate) fn decode(frame: &Frame) -> Result<Self, FrameError> {
        let mut rest = check(frame, TAG_HELLO, 35)?;
        let protocol = rest.get_u16_le();
        let kind = rest.get_u8();
        let (cluster_id, sender, target) = (rest.get_u64_le(), rest.get_u64_le(), rest.get_u64_le());
        let version = take_version(&mut rest)?;
        let take_over_id = rest.strip_prefix(b"\n").and_then(|mut rest| rest.try_get_u64_le().ok());
        Ok(Self { protocol, kind: Kind::of(kind).ok_or(kind), cluster_id, sender, target, version, take_over_id })
    }
}

impl Answer {
    /// Encodes the answer as a whole frame.
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(64);
        out.put_slice(&MAGIC);
        out.put_u8(self.refusal.map_or(0, |refusal| refusal as u8));
        out.put_u16_le(self.protocol);
        out.put_u64_le(self.cluster_id);
        out.put_u64_le(self.member_id);
        put_version(&mut out, &self.version);
        out.put_u64_le(self.connection_id.0);
        frame::encode(TAG_ANSWER, &out)
    }

    pub(crate) fn decode(frame: &Frame) -> Result<Self, FrameError> {
        let mut rest = check(frame, TAG_ANSWER, 27)?;
        let refusal = match rest.get_u8() {
            0 => None,
            number => Some(Refusal::of(number).ok_or(FrameError::Malformed("a refusal with an unknown number"))?),
        };
        let (protocol, cluster_id, member_id) = (rest.get_u16_le(), rest.get_u64_le(), rest.get_u64_le());
        let version = take_version(&mut rest)?;
        let connection_id = ConnectionId(rest.try_get_u64_le().unwrap_or_default());
        Ok(Self { refusal, protocol, cluster_id, member_id, version, connection_id })
    }
}

/// The bytes behind the magic. The payload must have more than `bytes_min` bytes.
fn check(frame: &Frame, tag: u8, bytes_min: usize) -> Result<&[u8], FrameError> {
    match frame.payload.strip_prefix(&MAGIC) {
        Some(rest) if frame.tag == tag && frame.payload.len() > bytes_min => Ok(rest),
        Some(_) => Err(FrameError::Malformed("malformed handshake")),
        None => Err(FrameError::Malformed("it does not begin like a member of Daymark")),
    }
}

fn put_version(out: &mut BytesMut, version: &str) {
    let bytes = version.as_bytes();
    let bytes = &bytes[..bytes.len().min(VERSION_BYTES_MAX)];
    out.put_u8(bytes.len() as u8);
    out.put_slice(bytes);
}

fn take_version(rest: &mut &[u8]) -> Result<String, FrameError> {
    let cut = FrameError::Malformed("a hello that ends too early");
    let Some((length, behind)) = rest.split_first() else { return Err(cut) };
    let Some((text, behind)) = behind.split_at_checked(usize::from(*length)) else { return Err(cut) };
    *rest = behind;
    Ok(String::from_utf8_lossy(text).into_owned())
}

/// Why a connection to another member could not be opened.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OpenError {
    #[error("connecting failed: {0}")]
    Dial(io::Error),
    #[error(
        "it has accepted the connection, but has not answered the handshake within {0:?}: its process is frozen, a \
         proxy waits for HTTP, or a round trip takes too long for --election-timeout"
    )]
    TimedOut(Duration),
    #[error(
        "an HTTP server answers at its peer URL, such as a reverse proxy or a member of etcd; members need a plain TCP \
         path to --listen-peer-urls"
    )]
    Http,
    #[error("it speaks TLS, but its peer URL begins with http://; correct the URL with a member update")]
    Tls,
    #[error("{0}")]
    Frame(#[from] FrameError),
    #[error("{0}")]
    TooOld(TooOld),
    #[error("it ended the connection before it answered")]
    Ended,
    #[error("{refusal} (it is member {member_id:x} of cluster {cluster_id:x}, version {version}); {}", refusal.remedy())]
    Refused { refusal: Refusal, member_id: u64, cluster_id: u64, version: String },
}

impl OpenError {
    /// The refusal, if it comes from the member that `hello` was meant for.
    pub(crate) fn refusal_of(&self, hello: &Hello) -> Option<Refusal> {
        let Self::Refused { refusal, member_id, cluster_id, .. } = self else { return None };
        ((*member_id, *cluster_id) == (hello.target, hello.cluster_id)).then_some(*refusal)
    }
}

/// The two halves of a stream, ready for frames.
pub(crate) type Halves = (FrameReader, WriteHalf<PeerStream>);

/// A connection that the other member has accepted.
pub(crate) struct Accepted {
    pub(crate) reader: FrameReader,
    pub(crate) writer: WriteHalf<PeerStream>,
    /// See [`Answer::connection_id`].
    pub(crate) id: ConnectionId,
}

/// Sends `hello` on a new stream and waits for the answer.
pub(crate) async fn handshake(stream: PeerStream, hello: &Hello) -> Result<Accepted, OpenError> {
    let (read, mut write) = tokio::io::split(stream);
    write.write_all(&hello.encode()).await.map_err(FrameError::Io)?;
    write.flush().await.map_err(FrameError::Io)?;
    let mut reader = FrameReader::new(read, HELLO_BYTES_MAX);
    let frame = match reader.next().await {
        Ok(frame) => frame.ok_or(OpenError::Ended)?,
        Err(error) => return Err(foreign_protocol(reader.buffered()).unwrap_or(error.into())),
    };
    let Answer { refusal, protocol, cluster_id, member_id, version, connection_id } = Answer::decode(&frame)?;
    if let Some(refusal) = refusal {
        return Err(OpenError::Refused { refusal, member_id, cluster_id, version });
    }
    if let Some(too_old) = TooOld::of(&version) {
        return Err(OpenError::TooOld(too_old));
    }
    if protocol > PROTOCOL {
        return Err(FrameError::Malformed("it answers with a protocol version that was not asked for").into());
    }
    reader.set_payload_bytes_max(FRAME_BYTES_MAX);
    Ok(Accepted { reader, writer: write, id: connection_id })
}

/// Recognises the first bytes of what other servers answer to a hello. Without a valid request line, some HTTP servers
/// send their error page without a header.
fn foreign_protocol(first: &[u8]) -> Option<OpenError> {
    match first {
        [b'H', b'T', b'T', b'P', ..] | [b'<', b'!' | b'h' | b'H', b'A'..=b'z', ..] => Some(OpenError::Http),
        [0x15, 3, 0..=4, ..] => Some(OpenError::Tls),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn other_servers_are_named() {
        let hello = Hello {
            protocol: 1,
            kind: Ok(Kind::Control),
            cluster_id: 1,
            sender: 2,
            target: 3,
            version: "".into(),
            take_over_id: None,
        };
        let alert = [0x15, 3, 3, 0, 2, 2, 50];
        for (answer, named) in [
            (&b"HTTP/1.1 400 Bad Request\r\n"[..], "HTTP server"),
            (b"<html>\r\n<head>", "HTTP server"),
            (&alert, "TLS"),
        ] {
            let (near, mut far) = tokio::io::duplex(1024);
            far.write_all(answer).await.unwrap();
            far.shutdown().await.unwrap();
            let error = handshake(Box::new(near), &hello).await.map(drop).unwrap_err();
            assert!(error.to_string().contains(named), "{error}");
        }
    }

    #[tokio::test]
    async fn the_welcome_of_an_old_member_is_not_accepted() {
        let (near, mut far) = tokio::io::duplex(1024);
        let version = "0.6.0".into();
        let connection_id = ConnectionId(0);
        let welcome = Answer { refusal: None, protocol: 1, cluster_id: 1, member_id: 3, version, connection_id };
        far.write_all(&welcome.encode()).await.unwrap();
        let error = crate::ask(Box::new(near), Bytes::new(), Duration::from_secs(1)).await.unwrap_err().to_string();
        assert!(error.contains("it runs Daymark 0.6.0") && error.contains("upgrade all members to 0.7"), "{error}");
    }

    fn frame(bytes: &Bytes) -> Frame {
        Frame { tag: bytes[8], payload: bytes.slice(9..) }
    }

    #[test]
    fn hellos_and_answers_round_trip_with_frozen_bytes() {
        let hello = Hello {
            protocol: 1,
            kind: Ok(Kind::Forward),
            cluster_id: 7,
            sender: 8,
            target: 9,
            version: "0.1".into(),
            take_over_id: None,
        };
        let bytes = hello.encode();
        assert_eq!(Hello::decode(&frame(&bytes)).unwrap(), hello);
        let mut expected = b"DAYMARKP\x01\x00\x04".to_vec();
        for id in [7, 8, 9] {
            expected.extend_from_slice(&[id, 0, 0, 0, 0, 0, 0, 0]);
        }
        expected.extend_from_slice(b"\x030.1\n");
        assert_eq!(bytes[9..], expected);
        let taken_over = Hello { take_over_id: Some(6), ..hello };
        assert_eq!(taken_over.encode()[9..], [&expected[..], &6_u64.to_le_bytes()].concat());
        assert_eq!(Hello::decode(&frame(&taken_over.encode())).unwrap(), taken_over);
        for refusal in [None, Some(Refusal::Removed), Some(Refusal::Busy)] {
            let connection_id = ConnectionId(5);
            let answer =
                Answer { refusal, protocol: 1, cluster_id: 7, member_id: 9, version: "é".into(), connection_id };
            assert!(answer.encode().ends_with(&5_u64.to_le_bytes()));
            assert_eq!(Answer::decode(&frame(&answer.encode())).unwrap(), answer);
        }
    }

    #[test]
    fn truncated_and_foreign_hellos_are_refused() {
        let hello = Hello {
            protocol: 2,
            kind: Err(77),
            cluster_id: 1,
            sender: 2,
            target: 3,
            version: "9".repeat(300),
            take_over_id: None,
        };
        let bytes = hello.encode();
        let decoded = Hello::decode(&frame(&bytes)).unwrap();
        assert_eq!((decoded.kind, decoded.version.len()), (Err(77), 255));
        for length in 9..bytes.len() - 1 {
            assert!(Hello::decode(&frame(&bytes.slice(..length))).is_err(), "cut to {length}");
        }
        assert!(Hello::decode(&Frame { tag: 1, payload: Bytes::from_static(b"GET / HTTP/1.1") }).is_err());
        assert!(Answer::decode(&frame(&bytes)).is_err(), "a hello is no answer");
    }

    #[test]
    fn only_releases_before_the_last_one_are_too_old() {
        for version in ["0.1.0", "0.6.0", "0.6.12"] {
            assert!(TooOld::of(version).is_some(), "{version}");
        }
        for version in ["0.7.0", "0.8.0", "0.10.0", "1.0.0", ""] {
            assert!(TooOld::of(version).is_none(), "{version}");
        }
    }

    #[test]
    fn a_busy_refusal_names_its_causes_and_no_setting() {
        let refused = OpenError::Refused { refusal: Refusal::Busy, member_id: 9, cluster_id: 7, version: "0.1".into() };
        let text = refused.to_string();
        assert!(text.contains("starting or stopping") && text.contains("too many connections"), "{text}");
        assert!(!text.contains("raise"), "no setting raises the limit: {text}");
    }
}
