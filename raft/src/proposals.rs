//! Delivers this member's command batches to the leader's log. A command batch holds the commands for one log entry,
//! and is called a proposal until it has an id. The module `driver` runs the three tasks of this module on the thread
//! "raft", which also runs openraft.
//!
//! [`propose`] registers each batch in [`Pending`](crate::pending::Pending), the table of uncommitted batches. If this
//! member is the leader, `propose` passes the batch to openraft. Otherwise the batch is held, that is, it waits in
//! `Pending` until [`send_held`] sends it to the leader. A batch that may have reached a leader's log is never sent
//! again, because its commands could be applied twice. If its connection ends, [`fence_lost_connections`] finds out
//! whether it has.

use std::sync::Arc;
use std::time::Duration;

use openraft::errors::ClientWriteError;
use openraft::raft::ClientWriteResult;

use crate::attempt::{ConnectionId, Route};
use crate::batch::{Proposal, ProposeError, RefusalHandler, SealedBatch};
use crate::inbox::Inbox;
use crate::runtime;
use crate::shared::Shared;
use crate::state_machine::DaymarkRaft;
use crate::transport::connection::Connection;
use crate::transport::message::{Fence, Wire, tag};
use crate::transport::peers::Peers;
use crate::types::{BatchResponder, RaftLogId, TypeConfig};

/// Bytes of batches that wait to be written to the connection to the leader. One batch may exceed this.
const FORWARD_BYTES_MAX: usize = 8 << 20;

/// Pause after a failed connection, unless the leader changes first.
const CONNECT_PAUSE: Duration = Duration::from_millis(20);

/// Interval of the checks whether there is space for the next batch.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(1);

/// Receives the server's proposals one by one, and appends them to the log if this member leads. Otherwise leaves them
/// to [`send_held`]. A proposal first waits until the log's write queue and `Pending` have space. The proposal fails if
/// all its clients stop waiting before that. This task runs until openraft ends or the channel closes, and returns the
/// reason.
///
/// The channel needs no bound, because the server limits its batches in flight.
pub(crate) async fn propose(raft: DaymarkRaft, shared: Arc<Shared>, mut proposals: Inbox<Proposal>) -> String {
    while let Some(proposal) = proposals.recv().await {
        let bytes = proposal.payload_bytes();
        let has_space = || !shared.is_log_behind() && shared.pending.has_space_for(bytes);
        while !proposal.is_given_up() && !has_space() {
            runtime::sleep(SPACE_CHECK_INTERVAL).await;
        }
        if proposal.is_given_up() {
            proposal.fail(ProposeError::TimedOut);
            continue;
        }
        let view = shared.leadership.view();
        let term = if view.is_leader { view.term } else { 0 };
        if let Some(batch) = shared.pending.admit(proposal, term)
            && let Err(fatal) = append(&raft, &shared, batch, term, shared.pending.clone()).await
        {
            return fatal;
        }
    }
    "nobody can propose any more".into()
}

/// Passes a batch to openraft, without waiting for its commit. If openraft refuses the batch, for example because this
/// member does not lead, `origin` is notified later. An error means that openraft has ended.
///
/// The batch enters the log only in `term`, because its member proposes the commands again once that term is over.
pub(crate) async fn append(
    raft: &DaymarkRaft,
    shared: &Shared,
    batch: SealedBatch,
    term: u64,
    origin: Arc<dyn RefusalHandler>,
) -> Result<(), String> {
    if shared.leadership.holds_proposals() {
        // The batch's member keeps it for the next leader, and also offers it here again in case the transfer fails.
        origin.refused(batch.id().sequence, ProposeError::NoLeader);
        return Ok(());
    }
    if let Some(stamp) = shared.stamps.due(shared.leadership.term()) {
        let responder = BatchResponder::new(shared.stamps.clone(), 0, refusal_of);
        Box::pin(raft.client_write_ff(stamp, Some(responder))).await.map_err(|fatal| fatal.to_string())?;
    }
    let responder = BatchResponder::new(origin, batch.id().sequence, refusal_of);
    raft.write(batch).responder(responder).with_leader(term).await.map_err(|fatal| fatal.to_string())
}

/// Returns an error if the batch certainly did not enter the log. A batch that was appended and then removed from this
/// log may still be in other logs, so its outcome is unknown until the next leader commits.
fn refusal_of(result: ClientWriteResult<TypeConfig>) -> Option<ProposeError> {
    match result {
        Ok(_) | Err(ClientWriteError::LogEntryDiscarded(_)) => None,
        Err(_) => Some(ProposeError::NoLeader),
    }
}

/// Sends the held batches to the current leader, which may by now be this member. Runs until openraft ends, and returns
/// the reason.
pub(crate) async fn send_held(raft: DaymarkRaft, shared: Arc<Shared>, peers: Arc<Peers>) -> String {
    loop {
        shared.pending.wait_for_held().await;
        let (leader, term) = shared.leadership.wait_for_leader().await;
        if leader == shared.member_id {
            while let Some(batch) = shared.pending.take_held(term, Route::Local) {
                if let Err(fatal) = append(&raft, &shared, batch, term, shared.pending.clone()).await {
                    return fatal;
                }
            }
            continue;
        }
        let forwarding = async {
            match peers.peer(leader).forward.connection().await {
                Ok(connection) => forward(&shared, &connection, term).await,
                Err(_) => runtime::sleep(CONNECT_PAUSE).await,
            }
        };
        shared.leadership.while_leading(leader, term, forwarding).await;
    }
}

/// Sends the held batches to the leader of `term`, as long as the connection lasts.
async fn forward(shared: &Shared, connection: &Connection, term: u64) {
    let route = Route::Connection { number: connection.number, id: connection.id };
    loop {
        connection.outbox.wait_for_space(FORWARD_BYTES_MAX).await;
        if !connection.is_open() {
            return;
        }
        let Some(batch) = shared.pending.take_held(term, route) else { return };
        if !connection.outbox.push(tag::PROPOSE, &[term.encode(), batch.payload()]) {
            // The connection has just ended.
            return shared.pending.return_held(batch.id().sequence);
        }
    }
}

/// Has the leader fence each connection that has ended with batches on it. Without that, the batches would wait for
/// the end of a term that may last for weeks. Never returns.
pub(crate) async fn fence_lost_connections(shared: Arc<Shared>, peers: Arc<Peers>) -> String {
    loop {
        let (term, lost) = shared.pending.wait_for_unfenced().await;
        let view = shared.leadership.view();
        // In a later term, its first entry settles the batches.
        let fenced = match view.leader.filter(|_| view.term == term) {
            Some(leader) => {
                shared.leadership.while_leading(leader, term, ask_for_fence(&peers, leader, term, lost)).await
            }
            None => None,
        };
        match fenced.flatten() {
            Some(last_index) => shared.pending.note_fenced(term, lost, last_index),
            None => shared.leadership.wait_for_change(CONNECT_PAUSE).await,
        }
    }
}

/// Returns the index at which the log of `leader` ended when it had fenced the connection `lost`.
async fn ask_for_fence(peers: &Peers, leader: u64, term: u64, lost: ConnectionId) -> Option<u64> {
    let connection = peers.peer(leader).forward.connection().await.ok()?;
    let answer = connection.request(tag::FENCE, Fence { term, connection: lost }.encode()).await.ok()?;
    Some(Option::<RaftLogId>::decode(answer).ok()??.index)
}
