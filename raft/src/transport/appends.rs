//! The leader's side of a stream of appends (AppendEntries requests) to one member. The module `network` makes an
//! [`AppendStream`] whenever openraft begins to replicate, and `append_receiver` is the other end.
//!
//! The `window` holds appends back. It follows the link, and counts bytes until they have arrived. Answers wait for the
//! member's disk, and hold nothing back: a member whose disk hangs needs the entries to serve its clients, and stops
//! reading when its memory for them is used up.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use futures_util::{Stream, StreamExt, stream};
use openraft::OptionalSend;
use openraft::base::{BoxFuture, BoxStream};
use openraft::entry::EntryPayload;
use openraft::errors::{NetworkError, RPCError, Unreachable};
use openraft::raft::{AppendEntriesRequest, AppendError};
use tokio::sync::mpsc;

use super::commit_feed;
use super::connection::{Appended, Connection};
use super::frame::FrameError;
use super::message::{self, tag};
use super::peers::{Peer, Peers};
use crate::runtime;
use crate::types::{RaftEntry, RaftLogId, RaftVote, TypeConfig, log_id};

pub(super) type Append = AppendEntriesRequest<TypeConfig>;
pub(super) type AppendResult = openraft::raft::AppendResult<TypeConfig>;
pub(super) type RpcError = RPCError<TypeConfig>;

/// A member that has not answered openraft's last append within its round trip and this time gets the `commit_feed`.
const FEED_DELAY: Duration = Duration::from_millis(20);

pub(super) fn lost(why: impl std::error::Error + 'static) -> RpcError {
    RPCError::Network(NetworkError::new(&why))
}

pub(super) fn unreachable(why: String) -> RpcError {
    RpcError::Unreachable(Unreachable::from_string(why))
}

/// A stream of appends and their answers, in order.
///
/// An append that ends at the same entry as the one before is a *commit notice*. Its answer would tell nothing new, so
/// none is awaited. It gets one only if it fails.
pub(super) struct AppendStream<S> {
    peer: Arc<Peer>,
    peers: Arc<Peers>,
    /// The vote by which this member leads, once an append was sent.
    vote: Option<RaftVote>,
    connection: Arc<Connection>,
    session: u64,
    answers: mpsc::UnboundedReceiver<Appended>,
    input: Input<S>,
    /// What is left of a request that was too large for the window.
    rest: Option<Append>,
    unanswered: VecDeque<Unanswered>,
    /// Offsets in the connection: where this stream began, how far the member has received it, and where the last
    /// append ends. An earlier stream may still be on its way, so `received` may be below `began`.
    began: u64,
    received: u64,
    pushed: u64,
    window_bytes: u64,
    sent: u64,
    /// The least number that the next answer may have.
    next_answer: u64,
    /// Where the last append has ended, once there was one.
    last_sent: Option<Option<RaftLogId>>,
    /// No append is taken from openraft until this has ended, so that entries for a replica gather. It is boxed because
    /// the stream's future is copied for each answer.
    pause: Option<BoxFuture<'static, ()>>,
}

/// Where the appends come from.
enum Input<S> {
    Openraft(S),
    /// openraft has ended its stream after `asked` appends, and waits for their answers. `feed` has further appends.
    Ended {
        asked: u64,
        feed: Option<BoxStream<'static, Append>>,
    },
}

impl<S: Stream<Item = Append> + Unpin> Input<S> {
    /// The next append, or `None` if its source has just ended.
    async fn next(&mut self) -> Option<Append> {
        match self {
            Self::Openraft(input) => input.next().await,
            Self::Ended { feed: Some(feed), .. } => feed.next().await,
            Self::Ended { feed: None, .. } => std::future::pending().await,
        }
    }
}

/// An append whose answer is awaited.
struct Unanswered {
    number: u64,
    /// The offset of its end in the connection.
    end: u64,
}

impl<S> AppendStream<S> {
    pub(super) fn new(peer: Arc<Peer>, peers: Arc<Peers>, connection: Arc<Connection>, input: S) -> Self {
        let (session, answers) = connection.begin_appends();
        let (began, window_bytes) = (connection.outbox.pushed_bytes(), peer.window.lock().bytes());
        Self {
            peer,
            peers,
            vote: None,
            connection,
            session,
            answers,
            input: Input::Openraft(input),
            rest: None,
            unanswered: VecDeque::new(),
            began,
            received: 0,
            pushed: began,
            window_bytes,
            sent: 0,
            next_answer: 0,
            last_sent: None,
            pause: None,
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

    /// Sends appends until an answer arrives, and returns it. None when all of openraft's are sent and answered.
    async fn next(&mut self) -> Option<Result<AppendResult, RpcError>> {
        loop {
            let may_send = self.may_send();
            if let Some(rest) = self.rest.take_if(|_| may_send) {
                self.send(rest);
                continue;
            }
            if let Input::Ended { asked, .. } = self.input
                && self.unanswered.front().is_none_or(|oldest| oldest.number >= asked)
            {
                return None;
            }
            let is_paused = self.pause.is_some();
            tokio::select! {
                biased;
                said = self.answers.recv() => match said {
                    Some(Appended::Answer(number, result)) => return Some(self.answered(number, result)),
                    Some(Appended::Received(offset)) => {
                        self.note_received(offset);
                        self.ask_for_receipt();
                    }
                    None => return Some(Err(lost(self.connection.lost()))),
                },
                request = self.input.next(), if may_send && !is_paused => match request {
                    Some(request) => self.send(request),
                    None => self.end_input(),
                },
                _ = OptionFuture::from(self.pause.as_mut()), if is_paused => self.pause = None,
            }
        }
    }

    fn end_input(&mut self) {
        if let Input::Ended { feed, .. } = &mut self.input {
            *feed = None;
            return;
        }
        let delay = self.peer.stats.round_trip().unwrap_or_default() + FEED_DELAY;
        let feed = self.vote.zip(self.last_sent);
        let feed = feed.map(|(vote, last)| commit_feed::committed_after(self.peers.clone(), vote, last, delay).boxed());
        self.input = Input::Ended { asked: self.sent, feed };
    }

    fn may_send(&self) -> bool {
        self.unanswered.is_empty() || self.bytes_under_way() < self.window_bytes
    }

    fn bytes_under_way(&self) -> u64 {
        self.pushed.saturating_sub(self.received.max(self.began))
    }

    /// Asks how much has arrived before the window is full. The answers tell that too, but they wait for the disk.
    fn ask_for_receipt(&self) {
        if !self.unanswered.is_empty() && self.bytes_under_way() >= self.window_bytes / 2 {
            self.connection.ping();
        }
    }

    fn send(&mut self, mut request: Append) {
        self.vote = Some(request.vote);
        // With half of the window, one append is answered while the next one travels.
        self.rest = split_off(&mut request, self.window_bytes / 2);
        let end = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
        let parts = message::encode_append(self.session, self.sent, request);
        // If the connection has ended, so has the stream of answers.
        self.connection.outbox.push(tag::APPEND, &parts);
        self.pushed = self.connection.outbox.pushed_bytes();
        if self.last_sent.replace(end) != Some(end) {
            self.unanswered.push_back(Unanswered { number: self.sent, end: self.pushed });
        }
        self.sent += 1;
        self.ask_for_receipt();
        if self.peer.pacing.is_replica()
            && end.as_ref().map(log_id) >= self.peers.context.shared.last_log_id()
            && let Some(until) = self.peer.pacing.note_append(runtime::now())
        {
            let peer = self.peer.clone();
            self.pause = Some(Box::pin(async move { peer.pacing.pause(until).await }));
        }
    }

    /// Records that the member has received the connection up to `offset`, and adjusts the window.
    fn note_received(&mut self, offset: u64) {
        let before = self.bytes_under_way();
        self.received = self.received.max(offset);
        let (traffic, mut window) = (self.peer.stats.lock(), self.peer.window.lock());
        window.note_arrived(before - self.bytes_under_way(), before, &traffic.recent_round_trips);
        self.window_bytes = window.bytes();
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
            self.note_received(answered.end);
        }
        let term = self.vote.map_or(0, |vote| vote.leader_id.term);
        match &result {
            Ok(matching) => self.peer.note_acknowledged(term, matching.as_ref().map_or(0, |id| id.index() + 1)),
            Err(AppendError::Conflict { log_id, .. }) => self.peer.note_missing(term, log_id.index()),
            Err(AppendError::HigherVote(_)) => {}
        }
        Ok(result)
    }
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
