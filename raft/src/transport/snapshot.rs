//! Both ends of a snapshot transfer. A leader calls [`send`] when a member needs entries that were already dropped from
//! the log, and that member calls [`receive`]. A snapshot is a set of files, listed in a manifest. Each transfer has
//! its own connection. If that connection is lost, the next transfer of the same snapshot resumes where the last one
//! stopped. A "vote" below is openraft's: a term and its leader or candidate.
//!
//! ```text
//!  leader                                      receiver
//!    Offer: vote, manifest               ->      looks for an earlier, incomplete transfer of this snapshot
//!                                        <-    Have: file, offset      where to continue
//!                                              or Done: vote           needs no snapshot, or has a newer vote
//!                                              or Busy                 a snapshot is being checked or installed
//!    Data: file, offset, bytes           ->      writes the bytes
//!                                        <-    Busy                    each second, while bytes arrive
//!    End                                 ->      syncs, checks and installs the snapshot
//!                                        <-    Busy                    repeated meanwhile
//!                                        <-    Done: vote              or Refused: why
//! ```
//! The encoding is described in `docs/formats/snapshot.md`.

pub(crate) mod fetch;

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use openraft::errors::{NetworkError, ReplicationClosed, StreamingError, Unreachable};
use openraft::raft::SnapshotResponse;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use daymark_storage::codec::crc32c;
use daymark_storage::snapshot::{
    MANIFEST_BYTES_MAX, Manifest, OutgoingSnapshot, Received, SnapshotPosition, SnapshotStore,
};
use daymark_storage::wal::Wal;
use daymark_storage::{LogId, StorageError};

use super::interface::PeerStream;
use super::message::{VOTE_BYTES, Wire};
use super::snapshot_rate::Pace;
use crate::membership;
use crate::runtime::{self, Offload};
use crate::types::{RaftVote, SnapshotMeta, TypeConfig, log_id, raft_log_id};

/// Bytes that are read, sent and written at once.
const PIECE_BYTES: usize = 256 << 10;

/// How often a member that makes, checks or installs a snapshot reports that it is still working.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);

/// How long a transfer may make no progress.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// The snapshot data as openraft sees it. On the sender this value is empty, because the database on disk serves as the
/// snapshot, and `send` makes the files only when it needs them. On the receiver this value holds the received files.
#[derive(Default)]
pub struct StateAsSnapshot(Option<(Received, Offload)>);

impl StateAsSnapshot {
    /// Takes the received files; `None` on the sender.
    pub(crate) fn into_received(mut self) -> Option<Received> {
        self.0.take().map(|(received, _)| received)
    }
}

impl Drop for StateAsSnapshot {
    /// openraft drops snapshots on its own thread, which must not wait for the removal of the files.
    fn drop(&mut self) {
        if let Some((received, offload)) = self.0.take() {
            offload.drop(received);
        }
    }
}

/// This member's snapshot files, and the means to work on them without blocking the thread that runs openraft.
#[derive(Clone)]
pub struct Snapshots {
    /// Makes outgoing snapshots and stores incoming ones.
    pub store: Arc<SnapshotStore>,
    /// Runs the blocking calls of `store` on other threads.
    pub offload: Offload,
}

impl Snapshots {
    /// Runs short work that waits for the disk.
    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&SnapshotStore) -> daymark_storage::Result<T> + Send + 'static,
    ) -> Result<T, Failure> {
        let store = self.store.clone();
        Ok(self.offload.run(move || work(&store)).await??)
    }

    /// Runs long work at low priority.
    async fn run_in_background<T: Send + 'static>(
        &self,
        work: impl FnOnce(&SnapshotStore) -> daymark_storage::Result<T> + Send + 'static,
    ) -> Result<T, Failure> {
        let store = self.store.clone();
        Ok(self.offload.run_in_background(move || work(&store)).await??)
    }
}

/// openraft's snapshot: its last log id and membership, and a [`StateAsSnapshot`].
pub type RaftSnapshot = openraft::alias::SnapshotOf<TypeConfig, StateAsSnapshot>;

// The kinds of frames. The numbers are part of the wire format.
const OFFER: u8 = 1;
const HAVE: u8 = 2;
const DATA: u8 = 3;
const END: u8 = 4;
const BUSY: u8 = 5;
const DONE: u8 = 6;
const REFUSED: u8 = 7;

/// Size of length and checksum in front of each frame.
const HEAD_BYTES: usize = 8;
/// The largest frame: an offer.
const FRAME_BYTES_MAX: usize = MANIFEST_BYTES_MAX + 64;

/// Why a transfer has failed.
#[derive(Debug, thiserror::Error)]
enum Failure {
    /// The connection was lost. The transfer can continue later.
    #[error("{0}")]
    Connection(#[from] io::Error),
    /// An error of this member's storage.
    #[error("{0}")]
    Storage(#[from] StorageError),
    /// The files have arrived as the sender has read them, but have damage that its own check has missed.
    #[error(
        "the sender's database is damaged: move the leadership away from it, and replace it; its copy here says: {0}"
    )]
    DamagedSender(StorageError),
    /// The other member's reason.
    #[error("the other member refused: {0}")]
    Refused(String),
    /// The other member violates the protocol.
    #[error("the other member sent {0}")]
    Protocol(&'static str),
}

/// Sends a snapshot that is at least as new as `snapshot` over `stream`, on which the handshake is done. Returns a
/// response that contains the receiver's vote.
///
/// `vote` is this leader's vote, and `peer` names the receiver in log lines. `log` is this member's write-ahead log;
/// only tests pass `None`. The transfer slows down while that log syncs slowly. The transfer ends early when `cancel`
/// completes; the receiver then keeps its partial files for a while.
pub async fn send(
    mut stream: PeerStream,
    snapshots: &Snapshots,
    log: Option<&Wal>,
    peer: &str,
    vote: RaftVote,
    snapshot: RaftSnapshot,
    cancel: impl Future<Output = ReplicationClosed>,
) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
    let least = snapshot.meta.last_log_id.as_ref().map(log_id);
    let sent = send_all(&mut stream, snapshots, log, peer, vote, least);
    let result = tokio::select! {
        closed = cancel => return Err(closed.into()),
        result = sent => result,
    };
    result.map(SnapshotResponse::new).map_err(|failure| {
        tracing::warn!(peer, error = %failure, "sending a snapshot ended early");
        match failure {
            Failure::Connection(error) => NetworkError::new(&error).into(),
            // The next attempt comes after a pause that grows, because the cause may last.
            other => Unreachable::from_string(other.to_string()).into(),
        }
    })
}

async fn send_all(
    stream: &mut PeerStream,
    snapshots: &Snapshots,
    log: Option<&Wal>,
    peer: &str,
    vote: RaftVote,
    least: Option<LogId>,
) -> Result<RaftVote, Failure> {
    let random = runtime::random_u64();
    let making = snapshots.run_in_background(move |store| store.snapshot(least, random));
    let made = busy_while(stream, making).await?;
    let manifest = &made.manifest;
    let bytes = manifest.total_bytes();
    write_frame(stream, OFFER, &[&vote.encode()[..], &manifest.encode()].concat()).await?;
    let at = match read_frame(stream).await? {
        (HAVE, mut payload) => take_position(&mut payload).ok_or(Failure::Protocol("a place that cannot be read"))?,
        (DONE, payload) => {
            made.note_taken();
            return take_vote(payload);
        }
        (BUSY, _) => {
            // The snapshot was sent before, over a connection that was lost. The other member will continue with the
            // log behind it.
            made.note_taken();
            runtime::sleep(BUSY_INTERVAL).await;
            return Err(io::Error::other("the other member is still checking or installing a snapshot").into());
        }
        (kind, payload) => return Err(unexpected(kind, &payload)),
    };
    made.note_taken();
    let (applied, files) = (manifest.applied, manifest.files.len());
    tracing::info!(peer, %applied, files, bytes, from_file = at.file, from_offset = at.offset, "sending a snapshot");
    let begun = runtime::now();
    send_files(stream, snapshots, &made, at, Pace::new(bytes, peer, log)).await?;
    write_frame(stream, END, b"").await?;
    loop {
        match read_frame(stream).await? {
            (BUSY, _) => {}
            (DONE, payload) => {
                let (answer, took_ms) = (take_vote(payload)?, begun.elapsed().as_millis() as u64);
                made.note_taken();
                match answer == vote {
                    true => tracing::info!(peer, %applied, bytes, took_ms, "the snapshot is installed"),
                    false => tracing::info!(peer, %applied, bytes, "the snapshot was given up: another member leads"),
                }
                return Ok(answer);
            }
            (kind, payload) => {
                // The files may have been damaged since they were verified. The next snapshot is verified anew.
                let store = snapshots.store.clone();
                snapshots.offload.run(move || store.discard(made)).await?;
                return Err(unexpected(kind, &payload));
            }
        }
    }
}

async fn send_files(
    stream: &mut PeerStream,
    snapshots: &Snapshots,
    made: &Arc<OutgoingSnapshot>,
    mut at: SnapshotPosition,
    mut pace: Pace<'_>,
) -> Result<(), Failure> {
    while let Some(file) = made.manifest.files.get(at.file as usize) {
        if at.offset >= file.bytes {
            at = SnapshotPosition { file: at.file + 1, offset: 0 };
            continue;
        }
        let source = made.clone();
        let bytes = snapshots.run(move |store| store.read(&source, at, PIECE_BYTES)).await?;
        let mut payload = BytesMut::with_capacity(12 + bytes.len());
        put_position(&mut payload, at);
        payload.put_slice(&bytes);
        pace.wait(bytes.len()).await;
        if let Err(error) = write_frame(stream, DATA, &payload).await {
            // The receiver may have sent the reason before it closed the connection.
            return Err(match read_past_busy(stream).await {
                Ok((kind, why)) => unexpected(kind, &why),
                Err(_) => error.into(),
            });
        }
        at.offset += bytes.len() as u64;
    }
    Ok(())
}

/// Receives a snapshot over `stream` and installs it through the callbacks in `member`. `peer` names the sender in log
/// lines. Returns whether this member's state is now at least as new as the snapshot. Errors are logged.
pub async fn receive<P, I, F>(mut stream: PeerStream, snapshots: &Snapshots, peer: &str, member: Receiver<P, I>) -> bool
where
    P: FnOnce() -> Option<(Option<u64>, RaftVote)>,
    I: FnOnce(RaftVote, RaftSnapshot) -> F,
    F: Future<Output = Result<RaftVote, String>>,
{
    let failure = match receive_all(&mut stream, snapshots, peer, member).await {
        Ok(is_reached) => return is_reached,
        Err(failure) => failure,
    };
    tracing::warn!(peer, error = %failure, "receiving a snapshot ended early");
    let (kind, mut why) = match failure {
        Failure::Connection(_) => return false,
        Failure::Storage(StorageError::SnapshotBusy) => (BUSY, String::new()),
        failure => (REFUSED, failure.to_string()),
    };
    why.truncate(why.floor_char_boundary(1000));
    // The connection may be lost already.
    let _ = write_frame(&mut stream, kind, why.as_bytes()).await;
    false
}

/// The two callbacks through which [`receive`] reaches this member's Raft node.
pub struct Receiver<P, I> {
    /// Returns this member's last committed index, if any, and this member's vote. Returns `None` while a snapshot is
    /// being installed, because the snapshot's last entry counts as committed long before the installation ends. This
    /// is a callback because the values must be current when the offer arrives. The offer may arrive minutes after the
    /// connection was opened.
    pub position: P,
    /// Passes the sender's vote and the received snapshot to openraft, and returns the vote that openraft answers with.
    pub install: I,
}

async fn receive_all<P, I, F>(
    stream: &mut PeerStream,
    snapshots: &Snapshots,
    peer: &str,
    member: Receiver<P, I>,
) -> Result<bool, Failure>
where
    P: FnOnce() -> Option<(Option<u64>, RaftVote)>,
    I: FnOnce(RaftVote, RaftSnapshot) -> F,
    F: Future<Output = Result<RaftVote, String>>,
{
    let (kind, mut offer) = read_past_busy(stream).await?;
    if kind != OFFER || offer.len() < VOTE_BYTES {
        return Err(unexpected(kind, &offer));
    }
    let vote = take_vote(offer.split_to(VOTE_BYTES))?;
    let manifest = Manifest::decode(&offer).map_err(|_| Failure::Protocol("a manifest that cannot be read"))?;
    let Receiver { position, install } = member;
    // The answer is `Busy` while a snapshot is being installed. After `Done`, the leader could promote this member to a
    // voter too early, and all writes would then wait for it.
    let (committed_index, own_vote) = position().ok_or(StorageError::SnapshotBusy)?;
    let is_past = committed_index >= Some(manifest.applied.index);
    if is_past || own_vote > vote {
        // Either this member has what the leader wants to send, or there is a newer leader.
        write_frame(stream, DONE, &own_vote.encode()).await?;
        return Ok(is_past);
    }
    let meta = meta_of(&manifest).map_err(|_| Failure::Protocol("a membership that cannot be read"))?;
    let (applied, bytes) = (manifest.applied, manifest.total_bytes());
    let (turn, at) = snapshots.run(move |store| store.receive(manifest)).await?;
    tracing::info!(peer, %applied, bytes, from_file = at.file, from_offset = at.offset, "receiving a snapshot");
    let mut payload = BytesMut::new();
    put_position(&mut payload, at);
    write_frame(stream, HAVE, &payload).await?;
    let begun = runtime::now();
    receive_files(stream, snapshots, turn).await?;
    let installing = async move {
        let checked = snapshots.run_in_background(move |store| Ok(store.check(store.complete(turn)?))).await?;
        let received = checked.map_err(|error| match error {
            StorageError::Corrupt { .. } => Failure::DamagedSender(error),
            other => other.into(),
        })?;
        let snapshot = RaftSnapshot { meta, snapshot: StateAsSnapshot(Some((received, snapshots.offload))) };
        install(vote, snapshot).await.map_err(|why| Failure::Connection(io::Error::other(why)))
    };
    let answer = busy_while(stream, installing).await?;
    let took_ms = begun.elapsed().as_millis() as u64;
    let is_installed = answer == vote;
    match is_installed {
        true => tracing::info!(peer, %applied, bytes, took_ms, "installed a snapshot"),
        false => tracing::info!(peer, %applied, bytes, "gave up a snapshot: its sender does not lead any more"),
    }
    write_frame(stream, DONE, &answer.encode()).await?;
    Ok(is_installed)
}

async fn receive_files(stream: &mut PeerStream, snapshots: &Snapshots, turn: u64) -> Result<(), Failure> {
    let mut reported = runtime::now();
    loop {
        // On a narrow link, the sender waits for the answer long before its last bytes have arrived.
        if reported.elapsed() >= BUSY_INTERVAL {
            write_frame(stream, BUSY, b"").await?;
            reported = runtime::now();
        }
        match read_frame(stream).await? {
            (DATA, mut payload) => {
                let at = take_position(&mut payload).ok_or(Failure::Protocol("data without a place"))?;
                snapshots.run(move |store| store.write(turn, at, &payload)).await?;
            }
            (END, _) => return Ok(()),
            (kind, payload) => return Err(unexpected(kind, &payload)),
        }
    }
}

/// Reads the next frame that says more than that the other member is still working.
async fn read_past_busy(stream: &mut PeerStream) -> io::Result<(u8, Bytes)> {
    loop {
        match read_frame(stream).await? {
            (BUSY, _) => {}
            frame => return Ok(frame),
        }
    }
}

/// Runs long work and sends [`BUSY`] meanwhile.
async fn busy_while<T>(stream: &mut PeerStream, work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    tokio::pin!(work);
    loop {
        tokio::select! {
            biased;
            done = &mut work => return done,
            () = runtime::sleep(BUSY_INTERVAL) => {}
        }
        // The work is completed even if the connection is lost.
        if write_frame(stream, BUSY, b"").await.is_err() {
            return work.await;
        }
    }
}

/// Converts a manifest to openraft's description of a snapshot: the last log id and the membership.
pub(crate) fn meta_of(manifest: &Manifest) -> Result<SnapshotMeta, membership::DecodeError> {
    let last_membership = membership::decode_stored(&manifest.membership)?;
    Ok(SnapshotMeta { last_log_id: Some(raft_log_id(manifest.applied)), last_membership })
}

fn unexpected(kind: u8, payload: &[u8]) -> Failure {
    match kind {
        REFUSED => Failure::Refused(String::from_utf8_lossy(payload).into_owned()),
        _ => Failure::Protocol("a frame that is not due"),
    }
}

fn take_vote(payload: Bytes) -> Result<RaftVote, Failure> {
    RaftVote::decode(payload).map_err(|_| Failure::Protocol("a vote that cannot be read"))
}

fn put_position(out: &mut BytesMut, have: SnapshotPosition) {
    out.put_u32_le(have.file);
    out.put_u64_le(have.offset);
}

fn take_position(payload: &mut Bytes) -> Option<SnapshotPosition> {
    (payload.len() >= 12).then(|| SnapshotPosition { file: payload.get_u32_le(), offset: payload.get_u64_le() })
}

/// Writes length of kind and payload, CRC-32C of both, kind, payload.
async fn write_frame(stream: &mut PeerStream, kind: u8, payload: &[u8]) -> io::Result<()> {
    let mut frame = BytesMut::with_capacity(HEAD_BYTES + 1 + payload.len());
    frame.put_u32_le(1 + payload.len() as u32);
    frame.put_u32_le(0);
    frame.put_u8(kind);
    frame.put_slice(payload);
    let crc = crc32c(&frame[HEAD_BYTES..]);
    frame[4..HEAD_BYTES].copy_from_slice(&crc.to_le_bytes());
    while frame.has_remaining() {
        if in_time(stream.write_buf(&mut frame)).await? == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
    }
    in_time(stream.flush()).await
}

async fn read_frame(stream: &mut PeerStream) -> io::Result<(u8, Bytes)> {
    let length = in_time(stream.read_u32_le()).await? as usize;
    let crc = in_time(stream.read_u32_le()).await?;
    let wrong = |what: &str| io::Error::new(io::ErrorKind::InvalidData, what.to_string());
    if !(1..=FRAME_BYTES_MAX).contains(&length) {
        return Err(wrong("a frame of an impossible length"));
    }
    // Grows as bytes arrive, so that a wrong length allocates no memory.
    let (mut body, mut rest) = (Vec::with_capacity(length.min(2 * PIECE_BYTES)), stream.take(length as u64));
    while body.len() < length {
        if in_time(rest.read_buf(&mut body)).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    if crc32c(&body) != crc {
        return Err(wrong("a frame with a wrong checksum"));
    }
    let mut body = Bytes::from(body);
    Ok((body.get_u8(), body))
}

/// Limits one read or write, never a whole frame: that may take any time while its bytes move.
async fn in_time<T>(work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let silence = || io::Error::new(io::ErrorKind::TimedOut, format!("nothing has moved for {SILENCE_MAX:?}"));
    runtime::timeout(SILENCE_MAX, work).await.unwrap_or_else(|| Err(silence()))
}
