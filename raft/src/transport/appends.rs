//! The leader's side of a stream of appends (AppendEntries requests) to one member. The module `network` makes an
//! [`AppendStream`] whenever openraft begins to replicate, and `inbound` is the other end.
//!
//! Three limits hold appends back. The `window` follows the link, and counts bytes until they have arrived. The bytes
//! and the number of unanswered appends follow the member's disk, and bound its memory.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::OptionFuture;
use futures_util::{Stream, StreamExt, stream};
use openraft::OptionalSend;
use openraft::base::{BoxFuture, BoxStream};
use openraft::entry::EntryPayload;
use openraft::errors::{NetworkError, RPCError};
use openraft::raft::{AppendEntriesRequest, AppendError};
use tokio::sync::mpsc;

use super::connection::{Appended, Connection};
use super::frame::FrameError;
use super::message::{self, tag};
use super::peers::Peer;
use crate::runtime;
use crate::shared::Shared;
use crate::types::{RaftEntry, RaftLogId, TypeConfig, log_id};

pub(super) type Append = AppendEntriesRequest<TypeConfig>;
pub(super) type AppendResult = openraft::raft::AppendResult<TypeConfig>;
pub(super) type RpcError = RPCError<TypeConfig>;

/// The number of unanswered appends to a member nearby. On the follower, openraft's buffer holds the same number.
const APPENDS_NEARBY: u64 = 64;
/// A distant member may have one more for each such part of its round trip: a batch and a commit notice every
/// millisecond.
const APPEND_INTERVAL: Duration = Duration::from_micros(500);
/// The most unanswered appends to any member.
pub(super) const APPENDS_MAX: u64 = 1024;

/// An append that has arrived and is not answered closes its connection after one to two times this number of election
/// timeouts. So does one that makes no progress on its way.
const TIMEOUT_ELECTIONS: u32 = 5;

pub(super) fn lost(why: impl std::error::Error + 'static) -> RpcError {
    RPCError::Network(NetworkError::new(&why))
}

/// A stream of appends and their answers, in order.
///
/// An append that ends at the same entry as the one before is a *commit notice*. Its answer would tell nothing new, so
/// none is awaited. It gets one only if it fails, or from a member of version 0.2.0.
pub(super) struct AppendStream<S> {
    peer: Arc<Peer>,
    shared: Arc<Shared>,
    /// The term in which this member leads.
    term: u64,
    connection: Arc<Connection>,
    session: u64,
    answers: mpsc::UnboundedReceiver<Appended>,
    /// None once openraft has ended the stream.
    input: Option<S>,
    /// What is left of a request that was too large for the window.
    rest: Option<Append>,
    unanswered: VecDeque<Unanswered>,
    unanswered_bytes: u64,
    unanswered_bytes_max: u64,
    /// Offsets in the connection: where this stream began, how far the member has received it, and where the last
    /// append ends. An earlier stream may still be on its way, so `received` may be below `began`.
    began: u64,
    received: u64,
    pushed: u64,
    window_bytes: u64,
    appends_max: u64,
    sent: u64,
    /// The least number that the next answer may have.
    next_answer: u64,
    /// Where the last append has ended, once there was one.
    last_sent: Option<Option<RaftLogId>>,
    /// No append is taken from openraft until this has ended, so that entries for a replica gather. It is boxed because
    /// the stream's future is copied for each answer.
    pause: Option<BoxFuture<'static, ()>>,
    next_check: BoxFuture<'static, ()>,
    /// At the last check: the number of the oldest unanswered append, and the offset up to which it had arrived.
    checked: Option<(u64, u64)>,
}

/// An append whose answer is awaited.
struct Unanswered {
    number: u64,
    bytes: u64,
    /// The offset of its end in the connection.
    end: u64,
}

impl<S> AppendStream<S> {
    pub(super) fn new(peer: Arc<Peer>, shared: Arc<Shared>, connection: Arc<Connection>, input: S) -> Self {
        let (session, answers) = connection.begin_appends();
        let (began, window_bytes) = (connection.outbox.pushed_bytes(), peer.window.lock().bytes());
        let unanswered_bytes_max = peer.window.lock().bytes_max;
        Self {
            next_check: Box::pin(runtime::sleep(TIMEOUT_ELECTIONS * shared.election)),
            appends_max: appends_max(peer.stats.round_trip()),
            peer,
            shared,
            term: 0,
            connection,
            session,
            answers,
            input: Some(input),
            rest: None,
            unanswered: VecDeque::new(),
            unanswered_bytes: 0,
            unanswered_bytes_max,
            began,
            received: 0,
            pushed: began,
            window_bytes,
            sent: 0,
            next_answer: 0,
            last_sent: None,
            pause: None,
            checked: None,
        }
    }
}

impl<S: Stream<Item = Append> + OptionalSend + Unpin + 'static> AppendStream<S> {
    pub(super) fn into_stream<'s>(self) -> BoxStream<'s, Result<AppendResult, RpcError>> {
        Box::pin(stream::unfold(Some(Box::new(self)), |stream| async move {
            let mut stream = stream?;
            let next = stream.next().await?;
            let continues = matches!(next, Ok(Ok(_)));
            Some((next, continues.then_some(stream)))
        }))
    }

    /// Sends appends until an answer arrives, and returns it. None when everything is sent and answered.
    async fn next(&mut self) -> Option<Result<AppendResult, RpcError>> {
        loop {
            let may_send = self.may_send();
            if let Some(rest) = self.rest.take_if(|_| may_send) {
                self.send(rest);
                continue;
            }
            if self.input.is_none() && self.unanswered.is_empty() {
                return None;
            }
            let is_paused = self.pause.is_some();
            tokio::select! {
                biased;
                said = self.answers.recv() => match said {
                    Some(Appended::Answer(number, result)) => return Some(self.answered(number, result)),
                    Some(Appended::Received(offset)) => self.note_received(offset),
                    None => return Some(Err(lost(self.connection.lost()))),
                },
                request = next_of(&mut self.input), if may_send && !is_paused && self.input.is_some() => match request {
                    Some(request) => self.send(request),
                    None => self.input = None,
                },
                _ = OptionFuture::from(self.pause.as_mut()), if is_paused => self.pause = None,
                () = &mut self.next_check => {
                    if let Err(error) = self.check() {
                        return Some(Err(error));
                    }
                }
            }
        }
    }

    fn may_send(&self) -> bool {
        // On the follower, commit notices wait behind an unanswered append, so they count.
        self.unanswered.front().is_none_or(|oldest| {
            self.sent - oldest.number < self.appends_max
                && self.unanswered_bytes < self.unanswered_bytes_max
                && self.bytes_under_way() < self.window_bytes
        })
    }

    fn bytes_under_way(&self) -> u64 {
        self.pushed.saturating_sub(self.received.max(self.began))
    }

    /// Closes the connection if the oldest append has made no progress since the last check. A member whose disk hangs
    /// still answers pings, and openraft cannot release the log behind an unanswered append.
    fn check(&mut self) -> Result<(), RpcError> {
        let timeout = TIMEOUT_ELECTIONS * self.shared.election;
        let progress = self.unanswered.front().map(|oldest| (oldest.number, self.received.min(oldest.end)));
        if progress.is_some() && progress == self.checked {
            self.connection.close(&format!("an append was not answered for {timeout:?}"));
            return Err(lost(self.connection.lost()));
        }
        self.checked = progress;
        self.next_check = Box::pin(runtime::sleep(timeout));
        Ok(())
    }

    fn send(&mut self, mut request: Append) {
        self.term = request.vote.leader_id.term;
        // With half of the window, one append is answered while the next one travels.
        self.rest = split_off(&mut request, self.window_bytes / 2);
        let end = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
        let parts = message::encode_append(self.session, self.sent, request);
        // If the connection has ended, so has the stream of answers.
        self.connection.outbox.push(tag::APPEND, &parts);
        self.pushed = self.connection.outbox.pushed_bytes();
        if self.last_sent.replace(end) != Some(end) {
            let bytes = parts.iter().map(Bytes::len).sum::<usize>() as u64;
            self.unanswered.push_back(Unanswered { number: self.sent, bytes, end: self.pushed });
            self.unanswered_bytes += bytes;
        }
        self.sent += 1;
        if self.peer.pacing.is_replica()
            && end.as_ref().map(log_id) >= self.shared.last_log_id()
            && let Some(until) = self.peer.pacing.note_append(runtime::now())
        {
            let peer = self.peer.clone();
            self.pause = Some(Box::pin(async move { peer.pacing.pause(until).await }));
        }
    }

    /// Records that the member has received the connection up to `offset`, and adjusts the limits.
    fn note_received(&mut self, offset: u64) {
        let before = self.bytes_under_way();
        self.received = self.received.max(offset);
        let (traffic, mut window) = (self.peer.stats.lock(), self.peer.window.lock());
        window.note_arrived(before - self.bytes_under_way(), before, &traffic.recent_round_trips);
        (self.window_bytes, self.appends_max) = (window.bytes(), appends_max(traffic.round_trip()));
    }

    fn answered(&mut self, number: u64, result: AppendResult) -> Result<AppendResult, RpcError> {
        let skips_one = self.unanswered.front().is_some_and(|oldest| number > oldest.number);
        if !(self.next_answer..self.sent).contains(&number) || skips_one {
            let error = FrameError::Malformed("an answer to an append that was not asked for next");
            self.connection.close(&error.to_string());
            return Err(lost(error));
        }
        self.next_answer = number + 1;
        if let Some(answered) = self.unanswered.pop_front_if(|oldest| oldest.number == number) {
            self.unanswered_bytes -= answered.bytes;
            self.note_received(answered.end);
        }
        match &result {
            Ok(matching) => self.peer.note_acknowledged(self.term, matching.as_ref().map_or(0, |id| id.index() + 1)),
            Err(AppendError::Conflict { log_id, .. }) => self.peer.note_missing(self.term, log_id.index()),
            Err(AppendError::HigherVote(_)) => {}
        }
        Ok(result)
    }
}

fn appends_max(round_trip: Option<Duration>) -> u64 {
    let more = round_trip.unwrap_or_default().as_micros() as u64 / APPEND_INTERVAL.as_micros() as u64;
    (APPENDS_NEARBY + more).min(APPENDS_MAX)
}

/// Leaves about `bytes_max` of entries in `request`, but at least one entry. Returns the request for the others.
fn split_off(request: &mut Append, bytes_max: u64) -> Option<Append> {
    let mut bytes = 0;
    let is_beyond = |entry: &RaftEntry| {
        if let EntryPayload::Normal(batch) = &entry.payload {
            bytes += batch.payload_bytes() as u64;
        }
        bytes > bytes_max
    };
    let kept = request.entries.iter().position(is_beyond)?.max(1);
    let entries = Some(request.entries.split_off(kept)).filter(|entries| !entries.is_empty())?;
    let prev_log_id = request.entries.last().map(|entry| entry.log_id);
    Some(Append { vote: request.vote, prev_log_id, entries, leader_commit: request.leader_commit })
}

async fn next_of<S: Stream + Unpin>(input: &mut Option<S>) -> Option<S::Item> {
    match input {
        Some(input) => input.next().await,
        None => None,
    }
}
