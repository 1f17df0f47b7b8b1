//! Transfers a running store to another cluster, and preserves every revision. A migration from etcd, the move of a
//! tenant, the split of a fleet's tenant and their rollbacks are all intents of one state machine. So is a
//! [`Shadow`], which only follows and compares.
//!
//! ```text
//! directory   intent ------------------------------> result ------------> done      (only in a fleet)
//! source              serves ... frozen, HANDED OVER          deleted, or purged
//! target              filled, follows             opened
//! ```
//!
//! The handover in the source's log alone decides which side serves. All progress is recorded in the clusters, so an
//! operation can be canceled by dropping its future, and is resumed by running it again.
//!
//! Reading order: `state` has the vocabulary, `machine` the pure function that chooses each step, and `driver` the loop
//! around it. `session` executes the steps at two `site`s. `copier` moves the data, with the remaining modules.
//! [`Migration`] is the entry point outside a fleet.

mod arrival;
mod backlog;
mod bookmarks;
mod compare;
mod copier;
pub(crate) mod driver;
mod event;
mod leases;
pub(crate) mod machine;
mod migration;
mod pace;
mod replay;
pub(crate) mod session;
mod shadow;
pub(crate) mod site;
pub(crate) mod state;
mod target;
#[cfg(test)]
mod tests;
mod transaction;
mod users;

use std::time::Duration;

use daymark_client::{ClientError, Refusal};

pub(crate) use arrival::check_splittable;
pub use event::Event;
pub use migration::{Completion, Migration, NewTenant, SaveSnapshot, Seed, adopt};
pub use shadow::{Footprint, Shadow, ShadowEnd};

use crate::{Error, ErrorKind};

/// The time between two progress events.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// The pause between attempts to reach the new cluster. It is short because leases there may expire two seconds after
/// its start, and must be renewed before that.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How a transfer has ended.
#[derive(Copy, Clone, Debug, PartialEq)]
pub enum Outcome {
    /// This operation has made the cutover. Writes have waited this long.
    Switched(Duration),
    /// An earlier operation had made it.
    Completed,
    /// The transfer was rolled back, and the source serves.
    GivenUp,
    /// There was nothing to do.
    Unneeded,
}

/// Whether the copy retries after `error`. A compaction is no obstacle, because the retry reads a later revision.
fn is_transient(error: &Error) -> bool {
    error.kind() == ErrorKind::Unavailable
        || error.client_error().and_then(ClientError::refusal) == Some(Refusal::Compacted)
}
