//! Gets read indexes for linearizable reads (Raft's ReadIndex). The server serves a read once its applied state has
//! reached the read index; this wait is called the read barrier.
//!
//! `Handle::read_barrier` puts a request into the [`ReadQueue`]. The task [`answer_reads`] gets one read index from the
//! leader and answers all waiting requests with it. A cluster of one member takes a shortcut, see
//! [`ReadGate`](crate::read_gate::ReadGate).

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::LinearizerOption;
use openraft::errors::{LinearizableReadError, RaftError};
use tokio::sync::{mpsc, oneshot};

use crate::batch::ProposeError;
use crate::election::quorum_read;
use crate::inbox::Inbox;
use crate::runtime::{self, Instant};
use crate::shared::Shared;
use crate::state_machine::DaymarkRaft;
use crate::transport::message::{Wire, tag};
use crate::transport::peers::Peers;
use crate::types::{RaftLogId, log_id};

/// Pause before the leader is asked again, unless the leader changes before.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// A caller that waits for a read index.
pub(crate) struct ReadRequest {
    reply: oneshot::Sender<Result<u64, ProposeError>>,
    deadline: Instant,
}

/// The sending end of the queue that [`answer_reads`] serves. Usable from any thread.
#[derive(Clone)]
pub(crate) struct ReadQueue {
    timeout: Duration,
    requests: mpsc::UnboundedSender<ReadRequest>,
}

impl ReadQueue {
    /// Returns the queue and its receiving end. `timeout` limits how long a caller waits.
    pub(crate) fn new(timeout: Duration) -> (Self, Inbox<ReadRequest>) {
        let (requests, receiver) = Inbox::channel();
        (Self { timeout, requests }, receiver)
    }

    /// Requests a read index and waits for it.
    pub(crate) async fn read_index(&self) -> Result<u64, ProposeError> {
        let (reply, answer) = oneshot::channel();
        // If raft has ended the request is dropped, and its reply with it.
        let _ = self.requests.send(ReadRequest { reply, deadline: runtime::now() + self.timeout });
        answer.await.unwrap_or(Err(ProposeError::Stopped))
    }
}

/// Serves the queue of requests. Each call of `ask` gets one read index from the leader. That index answers all
/// requests that arrived before the call (Raft thesis, section 6.4). Later requests need the next call, because the
/// leader may have read its commit index before those requests were made.
///
/// Returns only when the queue is closed, with a text that gives this reason.
pub(crate) async fn answer_reads(
    shared: Arc<Shared>,
    mut requests: Inbox<ReadRequest>,
    ask: impl AsyncFn() -> Result<u64, ProposeError>,
) -> String {
    let mut waiting = VecDeque::new();
    loop {
        if waiting.is_empty() {
            let Some(first) = requests.recv().await else { return "nobody can read any more".into() };
            waiting.push_back(first);
        }
        while let Ok(request) = requests.try_recv() {
            waiting.push_back(request);
        }
        let time_left = waiting[0].deadline.saturating_duration_since(runtime::now());
        match runtime::timeout(time_left, ask()).await.unwrap_or(Err(ProposeError::TimedOut)) {
            // Reads are safe to retry. Callers that have arrived meanwhile take part in the next attempt.
            Err(why @ (ProposeError::NoLeader | ProposeError::LeaderChanged | ProposeError::TimedOut)) => {
                let now = runtime::now();
                let is_over = |request: &mut ReadRequest| request.deadline <= now || request.reply.is_closed();
                while let Some(over) = waiting.pop_front_if(is_over) {
                    let _ = over.reply.send(Err(why));
                }
                shared.leadership.wait_for_change(RETRY_PAUSE).await;
            }
            answer => waiting.drain(..).for_each(|request| _ = request.reply.send(answer)),
        }
    }
}

/// Asks the leader, which may be this member, for its read index.
pub(crate) async fn ask_leader(raft: &DaymarkRaft, shared: &Shared, peers: &Peers) -> Result<u64, ProposeError> {
    let (leader, term) = shared.leadership.wait_for_leader().await;
    let _wait = shared.service.begin_wait();
    let asking = async {
        match leader == shared.member_id {
            true => read_index(raft, peers).await,
            false => ask_member(peers, leader).await,
        }
    };
    shared.leadership.while_leading(leader, term, asking).await.unwrap_or(Err(ProposeError::LeaderChanged))
}

async fn ask_member(peers: &Peers, leader: u64) -> Result<u64, ProposeError> {
    let connection = peers.peer(leader).forward.connection().await.map_err(|_| ProposeError::NoLeader)?;
    let answer = connection.request(tag::READ, Bytes::new()).await.map_err(|_| ProposeError::NoLeader)?;
    Wire::decode(answer).unwrap_or_else(|error| {
        connection.close(&error.to_string());
        Err(ProposeError::NoLeader)
    })
}

/// On a leader: returns the read index, once the entry at that index is committed and a quorum has confirmed that this
/// member still leads. Fails on other members.
pub(crate) async fn read_index(raft: &DaymarkRaft, peers: &Peers) -> Result<u64, ProposeError> {
    match raft.get_read_linearizer(LinearizerOption::new(None, true)).await {
        Ok(linearizer) => {
            let id = log_id(linearizer.read_log_id().log_id());
            quorum_read::confirm(peers, id.term).await?;
            wait_for_first_commit(raft, id.term, peers.context.shared.election).await?;
            Ok(id.index)
        }
        Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_))) => Err(ProposeError::NoLeader),
        Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => Err(ProposeError::TimedOut),
        Err(RaftError::Fatal(_)) => Err(ProposeError::Stopped),
    }
}

/// Waits until this member, the leader of `term`, has committed its blank entry. Until then openraft's read index names
/// that entry, which the next leader may overwrite with a shorter log. A quiet cluster would never reach the index.
async fn wait_for_first_commit(raft: &DaymarkRaft, term: u64, timeout: Duration) -> Result<(), ProposeError> {
    let term_of = |committed: &Option<RaftLogId>| committed.as_ref().map(|id| log_id(id).term);
    let mut commits = raft.watch_commit_progress();
    match runtime::timeout(timeout, commits.wait_until(|committed| term_of(committed) >= Some(term))).await {
        Some(Ok(committed)) if term_of(&committed) == Some(term) => Ok(()),
        Some(Ok(_)) => Err(ProposeError::LeaderChanged),
        Some(Err(_)) => Err(ProposeError::Stopped),
        None => Err(ProposeError::TimedOut),
    }
}

/// Runs once after the start. On a follower, gets a first read index and stores it in `Shared::ready`.
/// `Handle::wait_ready` then returns that index, which the server must apply before it serves clients. On a leader, the
/// module `status` stores the index of the term's first entry instead.
pub(crate) async fn wait_until_ready(shared: Arc<Shared>, reads: ReadQueue) {
    while shared.ready.borrow().is_none() {
        let (leader, _) = shared.leadership.wait_for_leader().await;
        if leader == shared.member_id {
            shared.leadership.wait_for_change(shared.election).await;
        } else if let Ok(index) = reads.read_index().await {
            shared.ready.send_if_modified(|ready| {
                let is_first = ready.is_none();
                ready.get_or_insert(index);
                is_first
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::shared::AppliedProgress;

    #[tokio::test]
    async fn concurrent_callers_share_a_read_index() {
        let shared = Arc::new(Shared::new(1, Duration::from_secs(1), AppliedProgress::default()));
        let (queue, requests) = ReadQueue::new(Duration::from_secs(60));
        let asked = Cell::new(0);
        let ask = async || {
            asked.set(asked.get() + 1);
            // There is no leader at first.
            if asked.get() == 1 { Err(ProposeError::NoLeader) } else { Ok(40 + asked.get()) }
        };
        tokio::select! {
            _ = answer_reads(shared, requests, ask) => unreachable!("it runs as long as the queue exists"),
            answers = async { tokio::join!(queue.read_index(), queue.read_index()) } => assert_eq!(answers, (Ok(42), Ok(42))),
        }
        assert_eq!(queue.read_index().await, Err(ProposeError::Stopped));
    }

    /// The leader may have read its commit index before the later caller's last write.
    #[tokio::test]
    async fn a_caller_gets_no_index_that_was_asked_for_before_it() {
        let shared = Arc::new(Shared::new(1, Duration::from_secs(1), AppliedProgress::default()));
        let (queue, requests) = ReadQueue::new(Duration::from_secs(60));
        let (asked, [is_asked, has_called]) = (Cell::new(0), [(); 2].map(|()| tokio::sync::Notify::new()));
        let ask = async || {
            asked.set(asked.get() + 1);
            if asked.get() == 1 {
                is_asked.notify_one();
                has_called.notified().await;
            }
            Ok(asked.get())
        };
        let later = async {
            is_asked.notified().await;
            has_called.notify_one();
            queue.read_index().await
        };
        tokio::select! {
            _ = answer_reads(shared, requests, ask) => unreachable!("it runs as long as the queue exists"),
            answers = async { tokio::join!(queue.read_index(), later) } => assert_eq!(answers, (Ok(1), Ok(2))),
        }
    }
}
