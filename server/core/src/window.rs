//! Reads a [`LongMessage`] ahead of the transport that sends it, by about as much as its client takes in a second.
//!
//! Nothing is reserved, and nobody waits for memory. What was read ahead can be read again. So if all windows together
//! hold too much, those whose clients have been idle longest forget it at once.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesOrdered;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::error::Error;
use crate::eviction::Waiter;
use crate::request::Sink;
use crate::response::{LongMessage, PIECE_BYTES, Piece, PieceRead, ResponseMemory};

/// A window holds at least one frame, and at most so many of the largest piece, in at most `PARTS_MAX` parts.
const AHEAD_BYTES_MIN: usize = 16 << 10;
const PIECES_AHEAD: usize = 3;
const PARTS_MAX: usize = 32;
/// It reads what its client takes in this time. The second holds once half of the memory for that is in use.
const AHEAD_TIMES: [Duration; 2] = [Duration::from_secs(1), Duration::from_millis(20)];
/// A message keeps compacted history on the disk. So it fails if its client reads nothing for `STALL_TIME_MAX`, or is not
/// done after `SEND_TIME_MAX`, which allows the largest message at 5 Mbit/s.
const STALL_TIME_MAX: Duration = Duration::from_secs(300);
const SEND_TIME_MAX: Duration = Duration::from_secs(3600);
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The memory of a window with its task, and of the plan of one piece.
const WINDOW_OVERHEAD_BYTES: usize = 2 << 10;
const PIECE_OVERHEAD_BYTES: usize = 256;

/// A message that is being sent. It has a task of its own, because it has to give up its memory and its pin just when
/// the transport is blocked. Nothing is read until the transport asks.
pub struct Window {
    buffer: Rc<RefCell<Buffer>>,
    task: JoinHandle<()>,
}

#[derive(Default)]
struct Buffer {
    /// The pieces that are not completely sent.
    message: LongMessage,
    memory: Option<Arc<ResponseMemory>>,
    /// Consecutive parts of these pieces: first those that were read, and then those that are being read.
    ready: VecDeque<Bytes>,
    reads: FuturesOrdered<PieceRead>,
    /// Where they begin in the first piece, and their length.
    start: usize,
    parts_bytes: usize,
    /// How much of the first part is sent, and since when it waits for the client.
    taken: usize,
    offered: Option<Instant>,
    /// The bound of `parts_bytes`, and its own bound. It is 0 until the transport asks.
    ahead_bytes: usize,
    ahead_bytes_max: usize,
    /// Nothing is sent before the first read has ended, so that most errors come instead of a message, not within one.
    has_begun: bool,
    /// Whether the transport waits for the next bytes.
    is_wanted: bool,
    error: Option<Error>,
    task: Option<Waker>,
    on_ready: Option<Rc<dyn Fn()>>,
    sink: Option<Sink>,
}

impl Window {
    /// If the message is one of a stream, its `sink` learns whether the client reads.
    pub fn open(message: LongMessage, memory: &Arc<ResponseMemory>, sink: Option<Sink>) -> Self {
        let stored = message.pieces.iter().filter(|piece| matches!(piece, Piece::Stored { .. })).count();
        let plan = memory.count(WINDOW_OVERHEAD_BYTES + stored * PIECE_OVERHEAD_BYTES + message.uncounted_bytes);
        let ahead_bytes_max = PIECES_AHEAD * message.pieces.iter().map(Piece::byte_len).fold(PIECE_BYTES, usize::max);
        let (waiter, memory) = (Waiter::new(memory.read_ahead()), Some(memory.clone()));
        let buffer = Rc::new(RefCell::new(Buffer { message, memory, ahead_bytes_max, sink, ..Buffer::default() }));
        let shared = buffer.clone();
        let task = tokio::task::spawn_local(async move {
            let error = tokio::select! {
                biased;
                error = fill(&shared, waiter) => error,
                () = wait_for_stall(&shared) => Error::AnswerUnread,
            };
            drop(plan);
            fail(&shared, error);
        });
        Self { buffer, task }
    }

    /// The bytes that the transport has not taken.
    pub fn bytes_left(&self) -> usize {
        self.buffer.borrow().message.bytes
    }

    /// Whether the message waits for the member, and not for its client.
    pub fn is_behind(&self) -> bool {
        self.buffer.borrow().is_wanted
    }

    /// Why the rest of the message cannot be sent.
    pub fn error(&self) -> Option<Error> {
        self.buffer.borrow().error.clone()
    }

    /// Sets what the window's task calls when [`Self::take`] is no longer pending, or the message has failed.
    pub fn on_ready(&self, call: impl Fn() + 'static) {
        self.buffer.borrow_mut().on_ready = Some(Rc::new(call));
    }

    /// Takes up to `bytes_max` of [`Self::bytes_left`]. The result keeps a whole part in memory, so use it at once.
    pub fn take(&self, bytes_max: usize) -> Poll<Result<Bytes, Error>> {
        let buffer = &mut *self.buffer.borrow_mut();
        if let Some(error) = &buffer.error {
            return Poll::Ready(Err(error.clone()));
        }
        let Some(part) = buffer.ready.front().filter(|_| buffer.has_begun) else {
            buffer.is_wanted = true;
            buffer.wake();
            return Poll::Pending;
        };
        let taken = part.slice(buffer.taken..part.len().min(buffer.taken.saturating_add(bytes_max)));
        buffer.taken += taken.len();
        buffer.message.bytes -= taken.len();
        buffer.sink.iter().for_each(Sink::note_progress);
        if buffer.taken == part.len() {
            buffer.finish_part();
        }
        Poll::Ready(Ok(taken))
    }

    /// As [`Self::take`], for a task.
    pub fn poll_take(&self, cx: &Context<'_>, bytes_max: usize) -> Poll<Result<Bytes, Error>> {
        let taken = self.take(bytes_max);
        if taken.is_pending() {
            let waker = cx.waker().clone();
            self.on_ready(move || waker.wake_by_ref());
        }
        taken
    }

    /// Waits for the next bytes. With a `bytes_max` of 0, it only waits until some are ready.
    pub async fn next(&self, bytes_max: usize) -> Result<Bytes, Error> {
        poll_fn(|cx| self.poll_take(cx, bytes_max)).await
    }
}

impl Drop for Window {
    fn drop(&mut self) {
        self.task.abort();
        self.buffer.take();
    }
}

impl Buffer {
    fn wake(&self) {
        self.task.iter().for_each(Waker::wake_by_ref);
    }

    fn is_crowded(&self) -> bool {
        self.memory.as_ref().is_some_and(|memory| memory.read_ahead().weight() > memory.bytes_max() / 8)
    }

    /// Drops the first part, which is sent, and follows the speed at which the client has taken it.
    fn finish_part(&mut self) {
        let (len, now) = (std::mem::take(&mut self.taken), Instant::now());
        self.ready.pop_front();
        (self.start, self.parts_bytes) = (self.start + len, self.parts_bytes - len);
        if self.message.pieces.pop_front_if(|piece| piece.byte_len() == self.start).is_some() {
            self.start = 0;
        }
        let took = self.offered.map_or(Duration::ZERO, |offered| now - offered).as_nanos() + 1;
        let fitting = len.max(AHEAD_BYTES_MIN) as u128 * AHEAD_TIMES[usize::from(self.is_crowded())].as_nanos() / took;
        let most = self.ahead_bytes_max.min(2 * self.ahead_bytes);
        self.ahead_bytes = (fitting.min(most as u128) as usize).max(AHEAD_BYTES_MIN);
        self.offered = self.ready.front().map(|_| now);
        self.wake();
    }

    /// Drops what was read ahead. Nothing is read until the transport asks again.
    fn forget(&mut self) {
        self.start += std::mem::take(&mut self.taken);
        (self.ready, self.reads, self.parts_bytes, self.offered, self.ahead_bytes) = Default::default();
        self.wake();
    }

    /// Begins the reads that fit, and collects those that have ended.
    fn poll_reads(&mut self, cx: &mut Context<'_>) -> Result<(), Error> {
        if self.is_wanted && self.ahead_bytes == 0 {
            let first = if self.is_crowded() { self.ahead_bytes_max / PIECES_AHEAD } else { self.ahead_bytes_max };
            self.ahead_bytes = if self.has_begun { AHEAD_BYTES_MIN } else { first };
        }
        let mut from = self.start + self.parts_bytes;
        for piece in &self.message.pieces {
            let len = piece.byte_len().saturating_sub(from);
            if len > 0 {
                let part = len.min(self.ahead_bytes);
                let has_room = self.ready.len() + self.reads.len() < PARTS_MAX;
                if part == 0 || self.parts_bytes + part > self.ahead_bytes || !has_room {
                    break;
                }
                self.reads.push_back(self.message.read(piece, from..from + part));
                self.parts_bytes += part;
                if part < len {
                    break;
                }
            }
            from = from.saturating_sub(piece.byte_len());
        }
        while let Poll::Ready(Some(part)) = self.reads.poll_next_unpin(cx) {
            let is_stored = matches!(self.message.pieces.get(self.ready.len()), Some(Piece::Stored { .. }));
            self.has_begun |= is_stored || self.reads.is_empty();
            self.ready.push_back(part?);
        }
        if self.has_begun && !self.ready.is_empty() {
            self.offered.get_or_insert_with(Instant::now);
        }
        Ok(())
    }
}

/// Reads ahead, and forgets what it has read when `waiter` is evicted. Returns only if a read fails.
async fn fill(shared: &RefCell<Buffer>, mut waiter: Waiter) -> Error {
    poll_fn(|cx| {
        let mut buffer = shared.borrow_mut();
        buffer.task = Some(cx.waker().clone());
        if let Err(error) = buffer.poll_reads(cx) {
            return Poll::Ready(error);
        }
        let (held_bytes, is_ready) = (buffer.ready.iter().map(Bytes::len).sum(), buffer.offered.is_some());
        drop(buffer);
        // The transport is woken first, so it gets its turn even if this evicts the window itself.
        if is_ready {
            notify(shared);
        }
        if waiter.poll_evicted(held_bytes, cx).is_ready() {
            waiter.leave();
            shared.borrow_mut().forget();
        }
        Poll::Pending
    })
    .await
}

/// Returns when the client has had its time. Meanwhile, it takes back what the client leaves lying.
async fn wait_for_stall(buffer: &RefCell<Buffer>) {
    // The client of a stream may still be reading the message before this one.
    let position = |buffer: &Buffer| (buffer.message.bytes, buffer.sink.as_ref().and_then(Sink::progress));
    let (opened, mut progress) = (Instant::now(), (Instant::now(), position(&buffer.borrow())));
    while progress.0.elapsed() < STALL_TIME_MAX && opened.elapsed() < SEND_TIME_MAX {
        sleep(STALL_CHECK_INTERVAL).await;
        let mut buffer = buffer.borrow_mut();
        let taken = progress.1.0 - buffer.message.bytes;
        let is_lying = buffer.offered.is_some_and(|offered| offered.elapsed() >= STALL_CHECK_INTERVAL / 2);
        if is_lying && buffer.parts_bytes > 4 * taken.max(AHEAD_BYTES_MIN) {
            buffer.forget();
        }
        // The time that a stream waits for the member is not its client's fault.
        buffer.sink.iter().filter(|_| buffer.is_wanted).for_each(Sink::note_progress);
        if buffer.is_wanted || position(&buffer) != progress.1 {
            progress = (Instant::now(), position(&buffer));
        }
    }
}

/// Drops the pieces, and with them their pin.
fn fail(shared: &RefCell<Buffer>, error: Error) {
    let mut buffer = shared.borrow_mut();
    // No later message may be sent, and they have pins, too.
    buffer.sink.iter().for_each(|sink| sink.abort(error.clone()));
    buffer.forget();
    (buffer.message.pieces, buffer.error, buffer.is_wanted) = (VecDeque::new(), Some(error), true);
    drop(buffer);
    notify(shared);
}

fn notify(shared: &RefCell<Buffer>) {
    let mut buffer = shared.borrow_mut();
    if let (true, Some(call)) = (std::mem::take(&mut buffer.is_wanted), buffer.on_ready.clone()) {
        drop(buffer);
        call();
    }
}

#[cfg(test)]
mod tests;
