//! The part of a member's configuration that request handling needs. The member builds one [`Settings`] at its start,
//! from its flags and the size of the machine. Request handlers get this `Settings` instead of `Config`, the whole
//! configuration.

use std::time::Duration;

use daymark_core::limits;

/// Limits, timeouts and options for handling requests. They do not change while the member runs.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The maximum size of a request that goes through Raft (`--max-request-bytes`).
    pub max_request_bytes: usize,
    /// The maximum size of a response.
    pub response_bytes_max: usize,
    /// The maximum number of operations in a transaction (`--max-txn-ops`).
    pub max_txn_ops: usize,
    /// A delete needs memory for the key-value pairs that it removes. This limit on that memory applies to a single
    /// delete, and also to the sum of all deletes in progress. The memory limit of the process may allow less.
    pub delete_memory_bytes_max: u64,
    /// The election timeout.
    pub election: Duration,
    /// The quota for the stored data. Above it, the member refuses writes that add data. A negative number means no
    /// limit.
    pub quota_bytes: i64,
    /// The bcrypt cost factor for hashing passwords.
    pub bcrypt_cost: u32,
    /// Whether lease revocations have priority (the feature gate `PriorityRequest`). If so, the member still accepts
    /// them when its queue of writes is too long for other writes.
    pub revokes_first: bool,
    /// The maximum number of learners in the cluster (`--max-learners`).
    pub learners_max: usize,
    /// Whether membership changes that endanger the quorum are refused (`--strict-reconfig-check`).
    pub strict_changes: bool,
}

impl Default for Settings {
    fn default() -> Self {
        let election = Duration::from_millis(1000);
        Self {
            max_request_bytes: 1_572_864,
            response_bytes_max: limits::RESPONSE_BYTES_MAX,
            max_txn_ops: 128,
            delete_memory_bytes_max: u64::MAX,
            election,
            quota_bytes: 2 << 30,
            bcrypt_cost: 10,
            revokes_first: false,
            learners_max: 1,
            strict_changes: true,
        }
    }
}

impl Settings {
    /// How long a request may wait for Raft: 5 s plus two election timeouts, so that the request outlasts an election.
    pub fn request_timeout(&self) -> Duration {
        Duration::from_secs(5) + 2 * self.election
    }

    /// The shortest TTL of a lease in seconds: 1.5 election timeouts, rounded up, so that a lease outlives an election.
    pub fn lease_ttl_secs_min(&self) -> i64 {
        (self.election.as_millis() * 3).div_ceil(2000) as i64
    }
}
