//! The bounds of a member in one list. Each is defined beside the code that enforces it, and those that several parts
//! share in `daymark-core`.

pub use daymark_core::limits::*;
pub use daymark_member::access::{
    LEASE_KEYS_BYTES_MAX, LEASE_KEYS_INLINE_BYTES_MAX, TOKEN_USES_IN_LIFE, TOKEN_WAIT, TOKEN_WAITS_MAX,
};
pub use daymark_member::background::LEASE_CHECK_INTERVAL;
pub use daymark_member::background::disk_space::VOLUME_BYTES_MIN;
pub use daymark_member::background::upkeep::{
    LOG_KEPT_BYTES_MAX, LOG_KEPT_VOLUME_SHARE, REPLAY_BYTES_MAX, SNAPSHOT_LOG_BYTES_MIN, SNAPSHOT_LOG_STATES,
};
pub use daymark_member::config::{QUOTA_BYTES, REQUEST_BYTES_MAX, STREAMS_PER_CONNECTION_MAX};
pub use daymark_member::member::{
    APPLIED_BYTES_MAX, DISK_SPACE_INTERVAL, KEY_COUNTS_INTERVAL, LEASE_CHECKPOINT_INTERVAL, PUBLISH_RETRY_PAUSE,
    RELEASE_WAIT_INTERVAL, RELEASE_WAIT_MAX, WAL_QUEUE_BYTES_MAX, WAL_SEGMENT_BYTES, WATCH_BACKLOG_BYTES_MAX,
};
pub use daymark_member::peers::ask::{ASK_AGAIN_MAX, ASK_AGAIN_PAUSE, ASK_TIMEOUT, ASK_TIMEOUT_OF_FOUNDERS};
pub use daymark_member::peers::serve::PEER_QUESTIONS_MAX;
pub use daymark_member::propose::COMMAND_BATCH_COUNT_MAX;
pub use daymark_member::propose::batcher::{
    COMMAND_BATCH_AGE_SHARE, COMMAND_BATCH_RESERVED_BYTES_MAX, COMMAND_BATCHES_IN_FLIGHT_MAX,
};
pub use daymark_member::propose::deletes::{
    DELETE_READ_FIRST_BYTES, DELETED_KEY_DISK_BYTES, DELETED_KEY_MEMORY_BYTES, LEASE_KEYS_COUNTED_INLINE_MAX,
};
pub use daymark_member::read::rehearsal::{TXN_READ_BYTES_PER_STEP, TXN_READ_STEPS_EACH};
pub use daymark_member::read::{READ_INDEX_SLOW, READ_TRIES_MAX};
pub use daymark_member::services::auth::AUTHENTICATE_TRIES_MAX;
pub use daymark_member::services::cluster::CHANGE_SEEN_TIMEOUT;
pub use daymark_member::services::corruption::{HASH_AGAIN_PAUSE, HASH_MAJORITY_WAIT, HASH_RECORDS_WAIT};
pub use daymark_member::services::kv::TXN_READ_STEPS_MAX;
pub use daymark_member::services::lease::RENEWALS_AT_ONCE_MAX;
pub use daymark_member::services::queue::{QUEUE_PAUSE_MAX, QUEUE_PAUSE_MIN, WITHDRAWAL_BYTES, WITHDRAWALS_BYTES_MAX};
pub use daymark_member::services::reconfigure::{LEARNER_WAIT, STEADY_MEMBER_TIME};
pub use daymark_member::services::snapshot::{
    EXPORT_SPACE_PARTS, SNAPSHOT_LOW_SPACE_MAX, SNAPSHOT_SPACE_CHECKS, SNAPSHOTS_MAX,
};
pub use daymark_member::services::{CHANGE_RETRY_PAUSE, INNER_WATCH_BYTES_MAX, STREAM_FIRST_PAIRS};
pub use daymark_net::{
    ANSWER_MEMORY_INLINE, INFLATED_BYTES_MAX, PARTIAL_REQUESTS_BYTES_MAX, POOL_STOP_TIMEOUT, STREAMS_OF_THREAD_MAX,
    UNREAD_BYTES_MAX,
};
pub use daymark_state::watch::watcher::WATCHER_BYTES;
pub use daymark_state::watch::{REVISIONS_AT_ONCE_MAX, WATCHERS_OF_STREAM_BYTES_MAX, WATCHERS_OF_THREAD_BYTES_MAX};
