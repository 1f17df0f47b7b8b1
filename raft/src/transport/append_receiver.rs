//! The follower's side of a stream of appends. The module `inbound` passes each append to the connection's
//! [`AppendReceiver`], and `appends` is the other end.
//!
//! openraft accepts a follower's entries without waiting for the disk, so that the member can apply what a majority has
//! stored. The answers wait here until the entries are durable; see the module `durability`. The entries that wait for the
//! disk are bounded by bytes. Beyond that bound, the connection is not read.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::appends::{Append, AppendResult};
use super::frame::Outbox;
use super::message::{Wire, tag};
use crate::shared::Shared;
use crate::state_machine::DaymarkRaft;
use crate::types::RaftLogId;

/// Takes the appends of one connection, and answers them in order.
pub(super) struct AppendReceiver {
    shared: Arc<Shared>,
    outbox: Arc<Outbox>,
    session: Mutex<Session>,
    /// Notified when an answer begins to wait for the disk.
    has_waiting: Notify,
}

/// The current stream of appends. The leader ignores answers to earlier ones.
#[derive(Default)]
struct Session {
    id: Option<u64>,
    /// A stream ends with its first error, and later appends of it get no answer.
    has_ended: bool,
    /// The entry that the last answer has named, once there was one.
    last_matching: Option<Option<RaftLogId>>,
    /// The answers that have not been sent, each with the number of its append.
    waiting: VecDeque<(u64, AppendResult)>,
}

impl AppendReceiver {
    pub(super) fn new(shared: Arc<Shared>, outbox: Arc<Outbox>) -> Self {
        Self { shared, outbox, session: Mutex::default(), has_waiting: Notify::new() }
    }

    /// Passes an append to openraft once the log has room for it, and queues the answer. Returns openraft's result, or
    /// `None` if the stream or openraft has ended.
    pub(super) async fn take(&self, raft: &DaymarkRaft, id: u64, number: u64, request: Append) -> Option<AppendResult> {
        {
            let mut session = self.session.lock();
            if session.id != Some(id) {
                *session = Session { id: Some(id), ..Session::default() };
            }
            if session.has_ended {
                return None;
            }
        }
        if !request.entries.is_empty() {
            self.wait_for_room().await;
        }
        let result = raft.append_entries(request).await.ok()?;
        {
            let mut session = self.session.lock();
            let matching = result.as_ref().ok().copied();
            let is_repeat = matching.is_some() && std::mem::replace(&mut session.last_matching, matching) == matching;
            session.has_ended = result.is_err();
            if !is_repeat {
                session.waiting.push_back((number, result.clone()));
            }
        }
        if self.send_durable() {
            self.has_waiting.notify_one();
        }
        Some(result)
    }

    async fn wait_for_room(&self) {
        loop {
            let advanced = self.shared.durability.advanced();
            if !self.shared.is_log_behind() {
                return;
            }
            // The log's thread makes room when it takes the next writes, and this is notified when they are durable.
            advanced.await;
        }
    }

    /// Sends each answer as soon as the entries that it acknowledges are durable.
    pub(super) async fn answer_when_durable(&self) -> Infallible {
        loop {
            let advanced = self.shared.durability.advanced();
            match self.send_durable() {
                true => advanced.await,
                false => self.has_waiting.notified().await,
            }
        }
    }

    /// Sends the answers that may be sent now. Returns whether others still wait.
    ///
    /// An answer may be sent before the leader's term is durable, but only for entries of earlier terms, because the log
    /// writes a term before its entries. No leader commits by counting those.
    fn send_durable(&self) -> bool {
        let is_due = |(_, result): &mut (u64, AppendResult)| match result {
            Ok(Some(matching)) => self.shared.is_durable(matching.index),
            Ok(None) | Err(_) => true,
        };
        let mut session = self.session.lock();
        let id = session.id.unwrap_or_default();
        while let Some((number, result)) = session.waiting.pop_front_if(is_due) {
            self.outbox.push(tag::APPENDED, &[id.encode(), number.encode(), result.encode()]);
        }
        !session.waiting.is_empty()
    }
}
