//! An outgoing connection to another member, after the handshake. The module `link` opens the [`Connection`] and calls
//! [`Connection::run`]. Other tasks use the connection to send Raft messages, requests of the server, and batches of
//! commands that a follower forwards to the leader. The connection routes each answer back to the waiting task. The
//! module `inbound` serves the other end.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use openraft::raft::AppendResult;
use parking_lot::Mutex;
use tokio::io::WriteHalf;
use tokio::sync::{mpsc, oneshot, watch};

use super::context::Context;
use super::frame::{Frame, FrameError, FrameReader, Outbox};
use super::hello::Kind;
use super::interface::PeerStream;
use super::liveness::{CHECKS, Check, Liveness, ROUND_CHECKS, Verdict};
use super::message::{self, Pong, Wire, ping_flag, tag};
use super::stats::PeerStats;
use crate::attempt::ConnectionId;
use crate::batch::RefusalHandler;
use crate::runtime::{self, Instant};
use crate::types::TypeConfig;

/// The size of a probe and of its answer. It fills a jumbo frame, so it fails wherever large packets are dropped.
pub(crate) const PROBE_BYTES: usize = 9 << 10;
static PROBE: [u8; PROBE_BYTES] = {
    let mut probe = [0; PROBE_BYTES];
    probe[0] = ping_flag::ECHO;
    probe
};

/// What the other member says about a stream of appends (Raft's AppendEntries).
pub(crate) enum Appended {
    /// The answer to the append with this number.
    Answer(u64, AppendResult<TypeConfig>),
    /// So many bytes of the connection have arrived.
    Received(u64),
}

/// A connection to another member.
///
/// Each request has a number, which its answer repeats, so answers may come in any order. Appends are a stream:
/// openraft sends them without waiting, and the answers come in order. openraft may begin a new stream on the same
/// connection. Answers to earlier streams are then dropped.
///
/// Each connection carries one `Kind` of traffic. It pings the other member, and closes when no byte arrives: see
/// [`Liveness`]. A connection of the kind `Control`, for heartbeats and votes, also measures round trips and compares
/// clocks. It has no large messages, and a ping waits for no disk, so the time is that of the network.
pub(crate) struct Connection {
    // Fixed.
    /// Unique among the connections that this member has opened; never 0.
    pub(crate) number: u64,
    /// The other member's name for this connection.
    pub(crate) id: ConnectionId,
    context: Arc<Context>,
    target: u64,
    kind: Kind,
    stats: Arc<PeerStats>,

    // Shared by its users and its task.
    /// The queue of frames that wait to be written to the socket.
    pub(crate) outbox: Outbox,
    /// Requests without an answer, by number. None once the connection has ended.
    waiting: Mutex<Option<HashMap<u64, Request>>>,
    appends: Mutex<Option<AppendStream>>,
    /// When the unanswered ping was sent.
    pinged: Mutex<Option<Instant>>,
    /// How many bytes the other member has reported as received, and where the last probe has ended.
    received: watch::Sender<u64>,
    probed: AtomicU64,
    next_number: AtomicU64,
    /// Why the connection has ended.
    ended: watch::Sender<Option<String>>,
}

struct Request {
    sent_at: Instant,
    answer: oneshot::Sender<Bytes>,
}

struct AppendStream {
    session: u64,
    answers: mpsc::UnboundedSender<Appended>,
}

/// The error of a request whose connection ended before the answer came. The string says why the connection ended.
#[derive(Debug, thiserror::Error)]
#[error("the connection was lost: {0}")]
pub(crate) struct Lost(pub(crate) String);

impl Connection {
    /// Creates a connection, which transfers nothing until [`run`](Self::run) is called. `kind` is the kind of messages
    /// that it carries to the member `target`.
    pub(crate) fn new(
        context: Arc<Context>,
        target: u64,
        kind: Kind,
        id: ConnectionId,
        stats: Arc<PeerStats>,
    ) -> Arc<Self> {
        Arc::new(Self {
            number: context.next_connection(),
            id,
            context,
            target,
            kind,
            stats,
            outbox: Outbox::default(),
            waiting: Mutex::new(Some(HashMap::new())),
            appends: Mutex::new(None),
            pinged: Mutex::new(None),
            received: watch::Sender::new(0),
            probed: AtomicU64::new(0),
            next_number: AtomicU64::new(0),
            ended: watch::Sender::new(None),
        })
    }

    pub(crate) fn is_open(&self) -> bool {
        self.ended.borrow().is_none()
    }

    /// The error for requests once the connection has ended.
    pub(crate) fn lost(&self) -> Lost {
        Lost(self.ended.borrow().clone().unwrap_or_else(|| "it is closing".into()))
    }

    /// Ends the connection, and fails every waiting request with the reason `why`.
    pub(crate) fn close(&self, why: &str) {
        self.ended.send_if_modified(|ended| {
            let is_first = ended.is_none();
            ended.get_or_insert_with(|| why.to_string());
            is_first
        });
        self.outbox.close();
        // This drops the senders, which notifies the receivers.
        self.waiting.lock().take();
        self.appends.lock().take();
    }

    /// Sends a request of the message type `tag`, and returns the body of the answer. This method has no timeout of its
    /// own.
    pub(crate) async fn request(&self, tag: u8, body: Bytes) -> Result<Bytes, Lost> {
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        let (sender, answer) = oneshot::channel();
        match &mut *self.waiting.lock() {
            Some(waiting) => waiting.insert(number, Request { sent_at: runtime::now(), answer: sender }),
            None => return Err(self.lost()),
        };
        let _remove = RemoveOnDrop { connection: self, number };
        self.outbox.push(tag, &[number.encode(), body]);
        answer.await.map_err(|_| self.lost())
    }

    /// Makes two round trips behind all that is queued, as a follower's request does. The first has a large ping and a large
    /// answer. The second is small, because TCP repairs the loss of a lone packet much later than one among many.
    ///
    /// A probe that was given up is awaited first, so that probes do not pile up on a narrow link.
    pub(crate) async fn probe(&self) -> Result<(), Lost> {
        for payload in [&PROBE[..], &[]] {
            self.wait_for_probe().await?;
            self.outbox.push(tag::PING, &[Bytes::from_static(payload)]);
            self.probed.store(self.outbox.pushed_bytes(), Ordering::Relaxed);
        }
        self.wait_for_probe().await
    }

    async fn wait_for_probe(&self) -> Result<(), Lost> {
        let end = self.probed.load(Ordering::Relaxed);
        let mut received = self.received.subscribe();
        let mut ended = self.ended.subscribe();
        let is_answered = tokio::select! {
            biased;
            _ = ended.wait_for(Option::is_some) => false,
            _ = received.wait_for(|received| *received >= end) => true,
        };
        if is_answered { Ok(()) } else { Err(self.lost()) }
    }

    /// Tells the other member that this one's requests wait for the leader.
    pub(crate) fn complain(&self) {
        self.outbox.push(tag::PING, &[ping_flag::COMPLAINT.encode()]);
    }

    /// The number of requests that still wait for their answer.
    pub(crate) fn requests_waiting(&self) -> usize {
        self.waiting.lock().as_ref().map_or(0, HashMap::len)
    }

    /// Begins a stream of appends. Returns the stream's session number and the receiver of the stream's answers. Each
    /// message of the stream carries the session number. Answers to earlier streams are dropped from now on.
    pub(crate) fn begin_appends(&self) -> (u64, mpsc::UnboundedReceiver<Appended>) {
        let session = self.next_number.fetch_add(1, Ordering::Relaxed) | message::SESSION_SKIPS_REPEATS;
        // Bounded, because the sender limits the appends in flight.
        let (answers, receiver) = mpsc::unbounded_channel();
        if self.is_open() {
            *self.appends.lock() = Some(AppendStream { session, answers });
        }
        if !self.is_open() {
            // It has ended between the two checks.
            self.appends.lock().take();
        }
        (session, receiver)
    }

    /// Sends and receives frames until the connection ends, and returns the reason.
    pub(crate) async fn run(self: &Arc<Self>, reader: FrameReader, writer: WriteHalf<PeerStream>) -> String {
        let moved = AtomicU64::new(0);
        let note_written = |bytes: usize| self.stats.lock().sent_bytes += bytes as u64;
        let why = tokio::select! {
            result = self.outbox.write_to(writer, note_written) => result.err(),
            result = self.read(reader, &moved) => result.err(),
            silence = self.watch(&moved) => Some(FrameError::silence(silence)),
        };
        self.close(&why.map_or_else(|| "closed by the other member".to_string(), |why| why.to_string()));
        if self.kind == Kind::Control {
            self.context.reverse.set_asking(self.target, false);
        }
        // If this member has closed the connection, its reason came first.
        self.lost().0
    }

    async fn read(&self, mut reader: FrameReader, moved: &AtomicU64) -> Result<(), FrameError> {
        loop {
            while let Some(frame) = reader.next_buffered()? {
                self.stats.lock().received_bytes += frame.payload.len() as u64;
                self.take(frame)?;
            }
            if !reader.fill().await? {
                return Ok(());
            }
            // A part of a frame counts, because a large one takes long on a narrow link.
            moved.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Pings, and returns how long the connection has been silent when it is dead.
    async fn watch(&self, moved: &AtomicU64) -> Duration {
        let shared = &self.context.shared;
        let interval = shared.election / CHECKS;
        let mut liveness = Liveness::new(self.kind == Kind::Control);
        if self.kind == Kind::Control {
            self.ping();
        }
        let mut round = None;
        loop {
            let (received, sent) = (moved.load(Ordering::Relaxed), self.outbox.pushed_bytes());
            let this_round = shared.ticks.next(interval).await / u64::from(ROUND_CHECKS);
            let check = Check {
                has_received: moved.load(Ordering::Relaxed) != received,
                has_sent: self.outbox.pushed_bytes() != sent,
                is_pinging: self.pinged.lock().is_some(),
                is_round: round.replace(this_round) != Some(this_round),
                is_late: self.stats.lock().lateness.seconds() > 0,
            };
            match liveness.check(check) {
                Verdict::Wait => {}
                Verdict::Ping => self.ping(),
                verdict @ (Verdict::Overdue | Verdict::Dead) => {
                    self.stats.note_answer(liveness.unanswered_checks() * interval, shared.election);
                    if verdict == Verdict::Dead {
                        return liveness.silent_checks() * interval;
                    }
                }
            }
        }
    }

    /// Sends a ping, unless one is still unanswered.
    pub(super) fn ping(&self) {
        let mut pinged = self.pinged.lock();
        if pinged.is_none() {
            *pinged = Some(runtime::now());
            self.outbox.push(tag::PING, &[]);
        }
    }

    fn note_pong(&self, pong: Pong) {
        let pinged = self.pinged.lock().take();
        self.received.send_replace(pong.received_bytes);
        if let Some(appends) = &*self.appends.lock() {
            // An error means that openraft has dropped the stream.
            let _ = appends.answers.send(Appended::Received(pong.received_bytes));
        }
        if let Some(at) = pinged.filter(|_| self.kind == Kind::Control) {
            let took = at.elapsed();
            self.stats.note_round_trip(took);
            self.stats.note_answer(took, self.context.shared.election);
            self.stats.note_clock(pong.clock);
            self.context.reverse.set_asking(self.target, pong.wants_reverse);
        }
    }

    fn take(&self, frame: Frame) -> Result<(), FrameError> {
        let mut payload = frame.payload;
        match frame.tag {
            tag::PONG => self.note_pong(Pong::take(&mut payload)?),
            tag::APPENDED => {
                let (session, number) = (u64::take(&mut payload)?, u64::take(&mut payload)?);
                let result = Wire::decode(payload)?;
                if let Some(appends) = &*self.appends.lock()
                    && appends.session == session
                {
                    // An error means that openraft has dropped the stream.
                    let _ = appends.answers.send(Appended::Answer(number, result));
                }
            }
            tag::CONTROL_ANSWER | tag::READ_AT | tag::FENCED | tag::CALLED => {
                let number = u64::take(&mut payload)?;
                let request = self.waiting.lock().as_mut().and_then(|waiting| waiting.remove(&number));
                if let Some(request) = request {
                    if self.kind == Kind::Control {
                        self.stats.note_answer(request.sent_at.elapsed(), self.context.shared.election);
                    }
                    // An error means that the caller has just stopped waiting.
                    let _ = request.answer.send(payload);
                }
            }
            tag::REFUSED => {
                let (sequence, why) = message::decode_refused(payload)?;
                self.context.shared.pending.clone().refused(sequence, why);
            }
            _ => return Err(FrameError::Malformed("an answer of an unknown kind")),
        }
        Ok(())
    }
}

/// Removes a request whose caller has stopped waiting.
struct RemoveOnDrop<'a> {
    connection: &'a Connection,
    number: u64,
}

impl Drop for RemoveOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(waiting) = &mut *self.connection.waiting.lock() {
            waiting.remove(&self.number);
        }
    }
}
