//! The background task that revokes expired leases. The [`Lessor`] tracks the deadlines of leases. The task regularly
//! asks it which leases have expired, and proposes their revocation to Raft. The task also proposes checkpoints. A
//! checkpoint records the remaining time of a lease with a long TTL, so that the next leader does not restart the full
//! TTL. Every member runs the task, but only the leader proposes.

use daymark_core::command::{LeaseCheckpoint, LeaseExpire};
use daymark_raft::Handle;
use daymark_state::published::{DiskSpace, Published};
use daymark_storage::{Result, StorageError};

use super::LEASE_CHECK_INTERVAL;
use super::lessor::Lessor;

/// Most leases that one check ends. etcd ends 500, each with its own log entry. Here many leases share an entry, and
/// other commands can come between two such entries.
const EXPIRED_PER_CHECK_MAX: usize = 5_000;
/// Leases in one command.
const LEASES_PER_COMMAND_MAX: usize = 500;
/// Most commands with checkpoints that one check proposes.
const CHECKPOINTS_PER_CHECK_MAX: usize = 100;
/// Checks between two attempts to end leases that wait for disk space.
const RETRY_CHECKS: u32 = 10;

/// A command that [`run`] asks its `propose` callback to replicate.
pub enum Proposal {
    /// Revokes expired leases. The callback may skip some leases, and the task proposes those again later. The callback
    /// returns the id of a skipped lease only if the disk has no space for deleting that lease's keys.
    Expire(LeaseExpire),
    /// Records the remaining time of leases.
    Checkpoint(LeaseCheckpoint),
}

/// The result of a proposal: the ids of the expired leases that were skipped for lack of disk space.
pub type Proposed = std::result::Result<Vec<i64>, daymark_core::error::Error>;

/// While this member leads, revokes expired leases and proposes checkpoints for long leases that have not expired.
/// `propose` replicates a command and waits for its result. `run` returns only if the storage fails.
///
/// Only one proposal is in flight at a time. So a revocation that is in flight is not proposed again. And if many
/// leases expire at once, other commands can enter the log between the revocations.
pub async fn run(
    lessor: &Lessor,
    published: &Published,
    raft: &Handle,
    propose: impl AsyncFn(Proposal) -> Proposed,
) -> StorageError {
    let mut deferred = DeferredEnds::default();
    // A tenant's task is started for its first lease, whose time begins with this look.
    if published.tenant.is_some()
        && let Err(error) = look_now(lessor, raft)
    {
        return error;
    }
    loop {
        let term = match look(lessor, raft).await {
            // The end of a lease adds to history, so it waits for disk space, and for the end of a switch.
            Ok(Some(term)) if published.disk_space() != DiskSpace::Exhausted && published.fence.load().is_none() => {
                term
            }
            Ok(_) => continue,
            Err(error) => return error,
        };
        let proposed = async {
            expire(lessor, term, &propose, &mut deferred).await?;
            checkpoint(lessor, term, &propose).await
        };
        // A proposal may wait for a quorum that does not answer, and the lessor must notice that.
        let looking = async {
            loop {
                if let Err(error) = look(lessor, raft).await {
                    break Err(error);
                }
            }
        };
        let done: Result<()> = tokio::select! {
            done = proposed => done,
            failed = looking => failed,
        };
        if let Err(error) = done {
            return error;
        }
    }
}

/// Waits for the next check, and returns the term if this member leads. Followers follow the lease
/// changes, too, so that a new leader can begin at once.
async fn look(lessor: &Lessor, raft: &Handle) -> Result<Option<u64>> {
    tokio::time::sleep(LEASE_CHECK_INTERVAL).await;
    look_now(lessor, raft)
}

fn look_now(lessor: &Lessor, raft: &Handle) -> Result<Option<u64>> {
    let status = raft.status();
    let term = status.is_leader.then_some(status.term);
    if term.is_none() {
        lessor.rest();
    }
    lessor.look(term)?;
    Ok(term)
}

/// Decides when to retry and to log leases whose end waits for disk space.
#[derive(Default)]
struct DeferredEnds {
    checks: u32,
    is_reported: bool,
}

impl DeferredEnds {
    /// Tries these leases again at every tenth check, because each attempt reads their keys.
    fn on_check(&mut self, lessor: &Lessor) -> Result<()> {
        self.checks += 1;
        if self.checks >= RETRY_CHECKS {
            self.checks = 0;
            lessor.try_held_back()?;
        }
        Ok(())
    }

    /// Logs when the first lease begins to wait, and when none waits any more.
    fn report(&mut self, leases: usize) {
        if (leases > 0) == self.is_reported {
            return;
        }
        self.is_reported = leases > 0;
        match self.is_reported {
            true => tracing::warn!(
                leases,
                "the disk has no space for deleting the keys of expired leases: they stay until it has"
            ),
            false => tracing::info!("no lease waits for disk space any more"),
        }
    }
}

/// Ends the leases that are due, in a few log entries at most.
async fn expire(
    lessor: &Lessor,
    term: u64,
    propose: &impl AsyncFn(Proposal) -> Proposed,
    deferred: &mut DeferredEnds,
) -> Result<()> {
    deferred.on_check(lessor)?;
    let mut left = EXPIRED_PER_CHECK_MAX;
    let mut proposed = Vec::new();
    while left > 0 {
        let mut due = lessor.take_expired(term, left.min(LEASES_PER_COMMAND_MAX))?;
        if due.is_empty() {
            break;
        }
        left -= due.len();
        let (ids, grants) = due.iter().map(|due| (due.id, due.grant)).unzip();
        let result = propose(Proposal::Expire(LeaseExpire { ids, grants, term, keys_max: 0 })).await;
        let has_failed = result.is_err();
        match result {
            Ok(without_space) => lessor.hold_back(due.extract_if(.., |due| without_space.contains(&due.id))),
            Err(error) => tracing::warn!(%error, leases = due.len(), "ending leases failed, to be tried again"),
        }
        proposed.append(&mut due);
        if has_failed {
            break;
        }
    }
    deferred.report(lessor.held_back());
    lessor.finish_expiry(&proposed)
}

/// Writes the checkpoints that are due. A failed one is repeated at the next interval.
async fn checkpoint(lessor: &Lessor, term: u64, propose: &impl AsyncFn(Proposal) -> Proposed) -> Result<()> {
    for _ in 0..CHECKPOINTS_PER_CHECK_MAX {
        let due = LeaseCheckpoint { term, ..lessor.take_checkpoints(term, LEASES_PER_COMMAND_MAX)? };
        let count = due.ids.len();
        if count == 0 {
            return Ok(());
        }
        if let Err(error) = propose(Proposal::Checkpoint(due)).await {
            tracing::warn!(%error, leases = count, "the checkpoint of leases failed");
            return Ok(());
        }
    }
    Ok(())
}
