//! The controls of the checks. Each makes one thing wrong on purpose, in the members or in the clients, and names the
//! check that has to notice it.

use std::rc::Rc;

use daymark_core::command::{Kind, LeaseExpire};
use daymark_member::background::LEASE_CHECK_INTERVAL;
use daymark_member::background::expiry::{self, Proposal};
use daymark_member::frontend::{Frontend, Shared};
use tokio::time::sleep;

/// A kind of clients.
#[derive(Copy, Clone, PartialEq, Eq)]
pub enum Workload {
    Keys,
    Leases,
    Locks,
    Users,
    Visitors,
}

/// What is wrong on purpose.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Lie {
    /// Clients take whatever a member has for the newest there is.
    Stale,
    /// Members come back without what was on their disks.
    Amnesia,
    /// A member that has led goes on to end leases by its own deadlines.
    FormerLeader,
    /// No member ends leases.
    NoExpiry,
    /// An expired lease loses one key at a time.
    ExpiryInParts,
    /// Clients renew another lease than their own.
    OtherLease,
    /// Clients ask for the time of a lease, and take the answer for a renewal.
    NoRenewal,
    /// Clients hold a lock as soon as their key is in its queue.
    NoWait,
    /// Holders write without comparing their key.
    NoFence,
    /// The key of a holder is deleted, although it has not asked for that.
    Eviction,
    /// A key without a lease is the first of each queue.
    Blocker,
    /// Users read without a barrier, and only what succeeds is judged.
    StaleGrant,
    /// Users read without a barrier, and only refusals are judged.
    StaleRefusal,
    /// Users only write, and have a role that the model does not know.
    HiddenRole,
    /// Users send the other password than they believe.
    OtherPassword,
    /// Users send their token with another first letter.
    OtherToken,
    /// A neighbour lets everybody in.
    OpenNeighbour,
}

/// How a lie is noticed.
pub struct Control {
    pub lie: Lie,
    pub workload: Workload,
    /// Whether it shows only under faults.
    pub needs_faults: bool,
    /// A part of the message of the check that has to fail.
    pub message: &'static str,
}

const fn control(lie: Lie, workload: Workload, needs_faults: bool, message: &'static str) -> Control {
    Control { lie, workload, needs_faults, message }
}

pub const CONTROLS: [Control; 17] = [
    control(Lie::Stale, Workload::Keys, true, "was answered as of revision"),
    // Raft's own assertions may be the first to notice.
    control(Lie::Amnesia, Workload::Keys, true, ""),
    control(Lie::FormerLeader, Workload::Leases, true, "but it was promised until"),
    control(Lie::NoExpiry, Workload::Leases, false, "is abandoned and does not end"),
    control(Lie::ExpiryInParts, Workload::Leases, false, "with their lease in one revision"),
    control(Lie::OtherLease, Workload::Leases, false, "is said to be gone"),
    control(Lie::NoRenewal, Workload::Leases, false, "is said to have"),
    control(Lie::NoWait, Workload::Locks, false, "holds its lock while"),
    control(Lie::NoFence, Workload::Locks, false, "the fence goes back"),
    control(Lie::Eviction, Workload::Locks, false, "loses its place"),
    control(Lie::Blocker, Workload::Locks, false, "does not get its lock"),
    control(Lie::StaleGrant, Workload::Users, true, "succeeded without the right"),
    control(Lie::StaleRefusal, Workload::Users, true, "was refused although it had the right"),
    control(Lie::HiddenRole, Workload::Users, false, "is written without the right"),
    control(Lie::OtherPassword, Workload::Users, false, "contradicts the passwords"),
    control(Lie::OtherToken, Workload::Users, false, "was refused although its token is valid"),
    control(Lie::OpenNeighbour, Workload::Visitors, false, "is accepted in"),
];

impl Lie {
    pub fn named(name: &str) -> Self {
        let found = CONTROLS.iter().find(|control| format!("{:?}", control.lie) == name);
        found.unwrap_or_else(|| panic!("there is no lie called {name}")).lie
    }

    pub fn control(self) -> &'static Control {
        CONTROLS.iter().find(|control| control.lie == self).expect("each lie has a control")
    }
}

/// Ends the expired leases outside the tenants: as the product does, unless the lie is about that.
pub async fn run_lessor(frontend: Rc<Frontend>, lie: Option<Lie>) {
    let Shared { lessor, published, raft, .. } = &*frontend.shared;
    let expire = async |expire| frontend.proposer.propose_own(Kind::LeaseExpire, &expire).await.map(|_| Vec::new());
    match lie {
        Some(Lie::NoExpiry) => {}
        Some(Lie::ExpiryInParts) => {
            let propose = async |proposal| match proposal {
                Proposal::Expire(whole) => expire(LeaseExpire { keys_max: 1, ..whole }).await,
                Proposal::Checkpoint(_) => Ok(Vec::new()),
            };
            expiry::run(lessor, published, raft, propose).await;
        }
        Some(Lie::FormerLeader) => {
            let mut led = None;
            loop {
                sleep(LEASE_CHECK_INTERVAL).await;
                let status = raft.status();
                led = status.is_leader.then_some(status.term).or(led);
                let due = led.and_then(|term| lessor.take_expired(term, usize::MAX).ok()).unwrap_or_default();
                let (ids, grants) = due.iter().map(|due| (due.id, due.grant)).unzip();
                if !due.is_empty() {
                    // An entry of any term may carry the term 0.
                    let _ = expire(LeaseExpire { ids, grants, term: 0, keys_max: 0 }).await;
                    let _ = lessor.finish_expiry(&due);
                }
            }
        }
        _ => frontend.run_lessor().await,
    }
}
