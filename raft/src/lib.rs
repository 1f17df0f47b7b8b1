//! Replicates the server's commands with Raft. This is the only crate that uses openraft directly.
//!
//! The server calls [`start`] and gets a [`Handle`], through which it proposes batches of commands and asks for read
//! indexes. Committed entries come back through the trait [`Apply`], which the server implements. The server executes
//! them on its apply thread. Commands are opaque bytes here: keys, revisions and clients are the server's business.
//!
//! ```text
//!  server --> handle --> proposals --> openraft --> log_store --> write-ahead log
//!                 |          |            |
//!                 |       pending         +--> state_machine --> apply (server)
//!                 |                       |
//!                 +--> read_barrier       +--> transport --> other members
//! ```
//!
//! `driver` starts the thread "raft", which runs openraft and this crate's tasks. `pending` keeps the batches that wait
//! for their commit. `election` works around weaknesses of openraft's elections. `shared` holds the state that all
//! these modules share.
//!
//! # Invariants
//!
//! - For log indexes, `released <= durable state <= applied <= committed <= last index`. `released` is the last entry
//!   that was dropped from the log, and `durable state` is the last entry whose effect is on disk.
//! - Each batch has a [`Waiter`], which stands for its callers. The waiter learns the outcome exactly once: from the
//!   apply thread, as a [`ProposeError`], or by getting its commands back because they will never be committed.
//! - No entry or vote is acknowledged to another member before it is durable.
//! - The thread "raft" never syncs a file and never waits for the database.

// Roughly in the order of use: most files use only files above them.
mod runtime;
mod watch_channel;

mod batch;
mod config;

mod types;

mod attempt;
mod durability;
mod entry;
mod inbox;
mod lag;
mod lateness;
mod leadership;
mod log_retention;
mod membership;
mod pending;
mod read_gate;
mod stamps;

mod shared;

mod log_store;
mod state_machine;

mod election;
mod transport;

mod bootstrap;
mod disk_block;
mod force_new_cluster;
mod leader_transfer;
mod membership_change;
mod proposals;
mod read_barrier;
mod status;

mod handle;

mod driver;

pub use batch::{BATCH_HEADER_BYTES, BatchId, CommandBatch, Observer, ProposeError, Stage, Waiter};
pub use bootstrap::{Bootstrap, StartError};
pub use daymark_base::host::Host;
pub use daymark_base::raft_error::{ChangeError, TransferError};
pub use driver::{End, Opened, RaftOptions, simulate, start};
pub use election::reachability::{Reachability, TooFar};
pub use handle::Handle;
pub use inbox::Inbox;
pub use lag::Lag;
pub use lateness::{LATENESS_SECS, Lateness};
pub use membership::{MemberInfo, MembershipInfo, encode_members, membership_of};
pub use membership_change::MemberChange;
pub use runtime::BoxFuture;
pub use shared::AppliedProgress;
pub use stamps::Clock;
pub use state_machine::{Applied, Apply, Committed, EntryBody, Installed};
pub use status::RaftStatus;
pub use transport::call::{answer_ask, ask};
pub use transport::interface::{CallError, CallReply, Calls, Dialer, PeerIo, PeerOptions, PeerStream, Unreachable};
pub use transport::snapshot::fetch::{FetchError, Offered, ask_for_state, fit_log};
pub use transport::stats::{
    PeerTraffic, ROUND_TRIP_BUCKETS, SNAPSHOT_BUCKETS, SnapshotTraffic, round_trip_bounds, snapshot_bounds,
};

/// Limits that the server has to know.
pub mod limits {
    pub use crate::batch::BATCH_BYTES_MAX;
    pub use crate::config::REMOVED_GRACE;
    pub use crate::log_retention::LOG_KEPT_FOR_PEERS_BYTES;
    pub use crate::membership_change::PROMOTION_LAG_MAX;
    pub use crate::shared::QUEUE_BYTES_MAX;
    pub use crate::transport::peers::REPLICAS_MAX;
}

/// For openraft's test suite, this crate's own tests and the fuzzers. Not for the server, which must not name
/// openraft's types.
#[doc(hidden)]
pub mod internals {
    pub use crate::log_store::{LogReader, LogStore};
    pub use crate::runtime::Offload;
    pub use crate::shared::Shared;
    pub use crate::state_machine::{SnapshotBuilder, StateMachine};
    pub use crate::transport::recode::{MESSAGE_TYPES, encode_frame, read_frames, recode};
    pub use crate::transport::snapshot::{RaftSnapshot, Receiver, Snapshots, StateAsSnapshot, receive, send};
    pub use crate::types::{MemberNode, RaftVote, TypeConfig};
}
