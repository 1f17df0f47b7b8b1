//! Proposes writes to Raft and waits for their results. Each net thread (a thread that serves client connections) has
//! one [`Proposer`]. A service, such as the KV service, passes a write request to the proposer. Such a request is
//! called a command. The service gets the result once this member has applied the command. If the command is not
//! applied in time, the service gets the same error as in etcd.
//!
//! [`batcher`] combines commands into batches, and [`combiner`] those of several threads into log entries. [`deletes`]
//! reserves memory and disk space before a large delete is proposed. Callers must check permissions first.

pub mod batcher;
pub mod combiner;
pub mod deletes;
mod distance;
mod size;

use std::any::Any;
use std::rc::Rc;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use daymark_core::command::{Identity, Kind};
use daymark_core::error::Error;
use daymark_core::request::Context;
use daymark_raft::Handle;
use daymark_state::check;
use daymark_state::published::Published;
use daymark_state::published::mailbox::CommandResult;
use prost::Message;

use crate::config::requests::Settings;
use batcher::{Batcher, ClosedBatch, RaftState, Submitted, Terms};
use combiner::Combiner;

/// A command batch with this many commands is full.
pub const COMMAND_BATCH_COUNT_MAX: usize = 1024;
/// The most that a batch weighs, however much memory the member has. Other writes wait while it is applied.
const COMMAND_BATCH_WEIGHT_MAX: u64 = 128 << 20;

/// Proposes the commands of one net thread and returns their results.
pub struct Proposer {
    /// Collects the commands into batches, each of which becomes one log entry.
    pub batcher: Rc<Batcher>,
    /// The id of the tenant that the commands are for.
    tenant: u64,
    published: Arc<Published>,
    raft: Handle,
    settings: Arc<Settings>,
}

impl Proposer {
    /// Creates the proposer of the net thread with the index `thread`. All threads pass the same `combiner`.
    pub fn new(
        published: Arc<Published>,
        raft: Handle,
        settings: Arc<Settings>,
        thread: usize,
        combiner: &OnceLock<Arc<Combiner>>,
    ) -> Self {
        let (mailbox, to_raft, shared) = (published.threads[thread].clone(), raft.clone(), published.clone());
        // Reservations may need memory at the same time.
        let weight_max =
            (deletes::within_limit(settings.delete_memory_bytes_max) / 2).min(COMMAND_BATCH_WEIGHT_MAX) as usize;
        let combiner = (published.threads.len() > 1).then(|| {
            let raft = raft.clone();
            combiner.get_or_init(|| Combiner::new(weight_max, move |entry| raft.propose(entry))).clone()
        });
        let propose = Box::new(move |batch: ClosedBatch| {
            match &combiner {
                Some(combiner) => combiner.submit(batch),
                None => to_raft.propose(batch.into()),
            }
            shared.activity.note();
        });
        let batcher = Batcher::new(mailbox, settings.request_timeout(), propose);
        batcher.set_weight_max(weight_max);
        let batcher =
            Rc::new(batcher.within(published.waiting_writes.clone()).with_revokes_first(settings.revokes_first));
        Self { batcher, tenant: published.tenant_id(), published, raft, settings }
    }

    /// Creates the proposer of the tenant of `published`, on the same thread.
    pub fn for_tenant(&self, published: Arc<Published>) -> Self {
        let (batcher, raft, settings) = (self.batcher.clone(), self.raft.clone(), self.settings.clone());
        Self { batcher, tenant: published.tenant_id(), published, raft, settings }
    }

    /// Proposes a client's request and waits for the result of applying it. `kind` says which type of request `message`
    /// is. `identity` is the authenticated user, if there is one.
    pub async fn propose(
        &self,
        context: &Context,
        kind: Kind,
        identity: Option<Identity>,
        message: &impl Message,
    ) -> CommandResult {
        self.answer(&mut self.submit(context, kind, 0, identity, message, None)?).await
    }

    /// Like [`Self::propose`], for a command that the member issues itself, such as an automatic compaction. The size
    /// limit for client requests does not apply.
    pub async fn propose_own(&self, kind: Kind, message: &impl Message) -> CommandResult {
        let result = self.batcher.submit(self.tenant, kind, 0, None, message, Terms::default())?.await;
        result.inspect_err(|error| self.count_failed(error))
    }

    /// The first half of [`Self::propose`]: checks the size of the request and queues the request. Pass the returned
    /// future to [`Self::answer`].
    ///
    /// `weight` counts towards [`Batcher::weight_max`]. `reserved` is a guard for resources that the command needs, and
    /// is dropped when the command is done.
    pub fn submit(
        &self,
        context: &Context,
        kind: Kind,
        weight: usize,
        identity: Option<Identity>,
        message: &impl Message,
        reserved: Option<Box<dyn Any>>,
    ) -> Result<Submitted, Error> {
        check::size(message, self.settings.max_request_bytes)?;
        // An operator's commands, such as a compaction, may be the remedy for an overload.
        let deadline = match kind {
            Kind::Put | Kind::Txn | Kind::DeleteRange | Kind::LeaseGrant => self.batcher.admit(context.deadline)?,
            _ => None,
        };
        let terms = Terms {
            reserved,
            deadline,
            may_have_gone: context.caller.may_have_gone.clone(),
            trace: context.trace.clone(),
        };
        self.batcher.submit(self.tenant, kind, weight, identity.as_ref(), message, terms)
    }

    /// Waits for the result of a submitted command. After a timeout, the error names the likely cause, as in etcd. The
    /// command may then still take effect.
    pub async fn answer(&self, submitted: &mut Submitted) -> CommandResult {
        let since = submitted.since();
        submitted.await.map_err(|error| {
            self.count_failed(&error);
            match error {
                Error::TimedOut => {
                    let raft = self.raft.status();
                    timeout_cause(since.elapsed(), raft.leader_for, raft.leader_came_back, self.settings.election)
                }
                error => error,
            }
        })
    }

    /// Tells the batcher whether Raft can take a batch now. Call it after each change of Raft's status.
    pub fn follow_raft(&self) {
        self.batcher.set_raft_state(match (self.raft.is_blocked_by_disk(), self.raft.is_leaderless()) {
            (true, _) => RaftState::BlockedByDisk,
            (false, true) => RaftState::Leaderless,
            (false, false) => RaftState::Ready,
        });
        self.published.activity.note();
    }

    /// Counts a command that did not reach apply, or whose outcome is unknown.
    fn count_failed(&self, error: &Error) {
        if let Error::NoLeader
        | Error::DeadlineExceeded
        | Error::Stopped
        | Error::TimedOut
        | Error::TimedOutByLeaderLoss
        | Error::TimedOutByConnection = error
        {
            self.published.failures.proposal();
        }
    }
}

/// The error of a command that was not answered in time. As in etcd, the error depends on what happened to the leader
/// after the command was submitted. If this member lost its leader and found the same one again, the connection was
/// lost. If a leader was found within two election timeouts, the command may have been lost with the previous leader.
fn timeout_cause(waited: Duration, leader_for: Option<Duration>, came_back: bool, election: Duration) -> Error {
    match leader_for.and_then(|time| waited.checked_sub(time)) {
        Some(_) if came_back => Error::TimedOutByConnection,
        Some(without) if without <= 2 * election => Error::TimedOutByLeaderLoss,
        _ => Error::TimedOut,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_of_a_timeout_is_that_of_etcd() {
        let secs = Duration::from_secs;
        for (leader_for, came_back, error) in [
            (None, false, Error::TimedOut),
            (Some(100), false, Error::TimedOut),
            (Some(100), true, Error::TimedOut),
            (Some(6), false, Error::TimedOutByLeaderLoss),
            (Some(5), false, Error::TimedOutByLeaderLoss),
            (Some(4), false, Error::TimedOut),
            (Some(4), true, Error::TimedOutByConnection),
        ] {
            assert_eq!(timeout_cause(secs(7), leader_for.map(secs), came_back, secs(1)), error, "{leader_for:?}");
        }
    }
}
