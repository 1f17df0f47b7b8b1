//! Reads the pieces of a [`LongMessage`] a little ahead of the transport that sends them.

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
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep};

use crate::error::Error;
use crate::request::Sink;
use crate::response::{LongMessage, Piece, ResponseMemory};

/// A window has room for so many of the largest piece, and for at most `PIECES_MAX` smaller ones.
const PIECES_AHEAD: usize = 3;
const PIECES_MAX: usize = 32;
/// If others wait for memory, a window stops reading ahead after this time. After as long again, it drops what its
/// client has not taken.
const TIME_SLICE: Duration = Duration::from_millis(500);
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
    /// The content of the first of them.
    ready: VecDeque<Bytes>,
    /// How much of the very first is sent.
    offset: usize,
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
        let stored = message.pieces.iter().filter(|piece| piece.stored_len() > 0).count();
        let plan = memory.kept.count(WINDOW_OVERHEAD_BYTES + stored * PIECE_OVERHEAD_BYTES);
        let buffer = Rc::new(RefCell::new(Buffer { message, sink, ..Buffer::default() }));
        let (shared, memory) = (buffer.clone(), memory.clone());
        let task = tokio::task::spawn_local(async move {
            let error = tokio::select! {
                biased;
                error = fill(&shared, &memory) => error,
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

    /// Takes up to `bytes_max` of [`Self::bytes_left`]. The result keeps a whole piece in memory, so use it at once.
    pub fn take(&self, bytes_max: usize) -> Poll<Result<Bytes, Error>> {
        let buffer = &mut *self.buffer.borrow_mut();
        if let Some(error) = &buffer.error {
            return Poll::Ready(Err(error.clone()));
        }
        let Some(piece) = buffer.ready.front().filter(|_| buffer.has_begun) else {
            buffer.is_wanted = true;
            buffer.task.iter().for_each(Waker::wake_by_ref);
            return Poll::Pending;
        };
        let taken = piece.slice(buffer.offset..piece.len().min(buffer.offset.saturating_add(bytes_max)));
        buffer.offset += taken.len();
        buffer.message.bytes -= taken.len();
        buffer.sink.iter().for_each(Sink::note_progress);
        if buffer.offset == piece.len() {
            buffer.offset = 0;
            buffer.ready.pop_front();
            buffer.message.pieces.pop_front();
            buffer.task.iter().for_each(Waker::wake_by_ref);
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

/// Reserves memory whenever the transport lacks bytes, and reads into it. Returns only if a read fails.
async fn fill(buffer: &RefCell<Buffer>, memory: &ResponseMemory) -> Error {
    let flow = buffer.borrow().message.reader.as_ref().map(|reader| reader.flow()).unwrap_or_default();
    loop {
        let bytes = poll_fn(|cx| {
            let mut buffer = buffer.borrow_mut();
            buffer.task = Some(cx.waker().clone());
            if !buffer.is_wanted || buffer.message.is_empty() {
                return Poll::Pending;
            }
            let lengths = buffer.message.pieces.iter().map(Piece::stored_len);
            Poll::Ready(lengths.clone().sum::<usize>().min(PIECES_AHEAD * lengths.max().unwrap_or(0)))
        })
        .await;
        // A get takes the route of a short response for as long as that has room, and does not queue behind lists.
        let is_short = bytes == 0 || (buffer.borrow().message.is_quick && !memory.is_tight());
        let _reservation = if is_short { memory.kept.count(bytes) } else { memory.windows.reserve(flow, bytes).await };
        if let Err(error) = read_ahead(buffer, memory, bytes).await {
            return error;
        }
        buffer.borrow_mut().ready.clear();
    }
}

/// Keeps `bytes_max` of pieces read, until the message is sent or others need the memory.
async fn read_ahead(shared: &RefCell<Buffer>, memory: &ResponseMemory, bytes_max: usize) -> Result<(), Error> {
    let mut slices = interval_at(Instant::now() + TIME_SLICE, TIME_SLICE);
    slices.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut reads, mut is_yielding, mut was_read) = (FuturesOrdered::new(), false, false);
    poll_fn(|cx| {
        while slices.poll_tick(cx).is_ready() {
            is_yielding = memory.windows.has_waiters() || (shared.borrow().message.is_quick && memory.is_tight());
            // The client has had a whole slice for these pieces, so each reservation makes progress.
            if is_yielding && was_read {
                return Poll::Ready(Ok(()));
            }
            was_read = is_yielding && reads.is_empty();
        }
        {
            let Buffer { message, ready, has_begun, .. } = &mut *shared.borrow_mut();
            let mut bytes = 0;
            let fitting = message.pieces.iter().take(PIECES_MAX).take_while(|piece| {
                bytes += piece.stored_len();
                bytes <= bytes_max && !is_yielding
            });
            reads.extend(fitting.skip(ready.len() + reads.len()).map(|piece| message.read(piece.clone())));
            while let Poll::Ready(Some(piece)) = reads.poll_next_unpin(cx) {
                *has_begun |= reads.is_empty() || message.pieces[ready.len()].stored_len() > 0;
                ready.push_back(piece?);
            }
            if ready.is_empty() || !*has_begun {
                return if reads.is_empty() { Poll::Ready(Ok(())) } else { Poll::Pending };
            }
        }
        notify(shared);
        Poll::Pending
    })
    .await
}

async fn wait_for_stall(buffer: &RefCell<Buffer>) {
    // The client of a stream may still be reading the message before this one.
    let position = |buffer: &Buffer| (buffer.message.bytes, buffer.sink.as_ref().and_then(Sink::progress));
    let (opened, mut progress) = (Instant::now(), (Instant::now(), position(&buffer.borrow())));
    while progress.0.elapsed() < STALL_TIME_MAX && opened.elapsed() < SEND_TIME_MAX {
        sleep(STALL_CHECK_INTERVAL).await;
        let buffer = buffer.borrow();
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
    (buffer.message.pieces, buffer.ready) = Default::default();
    (buffer.error, buffer.is_wanted) = (Some(error), true);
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
