//! The bounds that an operator may have to know: memory, disk space, connections, and how the memory budget is split.
//! The file also has the bounds that several modules share. The module that owns a queue or cache enforces the bound.
//!
//! A net thread serves many client connections. Each net thread has a pool of other threads for long reads. A command
//! is a write request, and a command batch is several of them in one Raft entry. Apply is the thread that executes
//! committed commands, and an applied batch holds the resulting watch events. The backend is RocksDB, and the state is
//! the data in it. The log is the Raft log on disk. A read barrier waits until the member has applied Raft's read
//! index. In names, "answer" means the response to a call. A pair is a key with its value.

use std::time::Duration;

// Requests.

/// How far a gRPC message may exceed `--max-request-bytes`, as in etcd.
pub const MESSAGE_OVERHEAD_BYTES: usize = 512 * 1024;
/// The largest effective value of `--max-request-bytes`. A request and the rest of its command batch must fit into one
/// log entry.
pub const REQUEST_BYTES_MAX: usize = 30 << 20;
/// The largest response that protobuf decoders accept: 2^31 - 1.
pub const RESPONSE_BYTES_MAX: usize = i32::MAX as usize;
/// The most compares and operations of a transaction, nested ones included. `ops_max` is `--max-txn-ops`. etcd allows
/// this many with two levels of nesting, but has no bound on the total with more levels. The total needs a bound,
/// because a decoded compare or operation takes up to a hundred times the memory of its encoding.
pub fn txn_parts_max(ops_max: usize) -> usize {
    ops_max.saturating_mul(ops_max.saturating_add(1)).saturating_mul(2)
}
/// The default quota for the size of the data.
pub const QUOTA_BYTES: u64 = 2 << 30;

// Connections.

/// The most net threads of one member. More would not raise the throughput, because one thread applies all writes.
pub const NET_THREADS_MAX: usize = 64;
/// The memory of an idle client connection with TLS and a watch. All connections together may take a quarter of the
/// machine's memory.
pub const CONNECTION_BYTES: u64 = 32 << 10;
/// Open files that client connections may not use: some for RocksDB, 256 for other members, some for peer connections
/// that have not identified themselves, and 128 for the log, listeners and threads.
pub const FILES_RESERVED: u64 = BACKEND_FILES_MIN + 256 + PENDING_PEERS_MAX as u64 + 128;
/// Open files of RocksDB: the number that is always reserved, and the most if the limit of open files is high. The
/// maximum keeps all tables of a 128 GiB store open, at 64 MiB each.
pub const BACKEND_FILES_MIN: u64 = 512;
pub const BACKEND_FILES_MAX: u64 = 2048;
/// The most streams of one connection, even if `--max-concurrent-streams` is higher. A proxy for 5,000 Kubernetes nodes
/// with two dozen watches each needs this many.
pub const STREAMS_PER_CONNECTION_MAX: u32 = 131_072;
/// Streaming calls of one net thread, some 5 kB each; more are refused. It is enough for one connection with
/// [`STREAMS_PER_CONNECTION_MAX`] streams.
pub const STREAMS_OF_THREAD_MAX: usize = 131_072;
/// Bytes that one net thread has received on streams but has not processed. They pile up when clients keep sending and
/// do not read the responses. Above this bound, connections close the streams that hold most of these bytes. The bound
/// is enough for four million lease renewals.
pub const UNREAD_BYTES_MAX: usize = 64 << 20;
/// How long a net thread may work on one connection, or on passing applied batches to watchers, without a break. After
/// this time, it runs its other tasks before it continues.
pub const TURN_TIME_MAX: Duration = Duration::from_millis(5);
/// Before a net thread answers a progress request or cancels a watcher, it delivers the events that are applied but not
/// delivered yet. The thread pauses after this many revisions, because new ones may arrive all the time. The thread
/// delivers the rest after its other tasks have run.
pub const REVISIONS_AT_ONCE_MAX: i64 = 4096;
/// Memory for large requests of one net thread, until they are answered. It is enough for 40 requests of 1.5 MB.
/// Further requests wait, and their HTTP/2 flow-control windows stay closed.
pub const LARGE_REQUESTS_BYTES_MAX: usize = 64 << 20;
/// Memory for small requests of one net thread that have not arrived completely. Above this bound, the requests that
/// have waited longest for their clients are evicted. The bound is enough for 10,000 clients that are each halfway
/// through a request of 4 KiB.
pub const PARTIAL_REQUESTS_BYTES_MAX: usize = 64 << 20;
/// Memory for large decompressed messages of one net thread, enough for 40 of 1.5 MB. Further ones wait.
pub const INFLATED_BYTES_MAX: usize = 64 << 20;

/// The most client connections, given the process's limit of open files and the machine's memory. 8 GiB allow 65,536,
/// enough for 5,000 nodes with a dozen agents each. Some files are reserved ([`FILES_RESERVED`]), because the member
/// stops if the log cannot open its next segment. If `files_max` is low, clients still get a quarter of the files,
/// because RocksDB rarely uses all of its share.
pub fn connections_max(files_max: u64, machine_bytes: u64) -> u64 {
    // While a snapshot replaces the state, both are open.
    let reserved = FILES_RESERVED + 2 * (backend_files_max(files_max) - BACKEND_FILES_MIN);
    files_max.saturating_sub(reserved).max(files_max / 4).min(machine_bytes / 4 / CONNECTION_BYTES)
}

/// The number of files that RocksDB may open if the process may open `files_max`.
pub fn backend_files_max(files_max: u64) -> u64 {
    (files_max / 32).clamp(BACKEND_FILES_MIN, BACKEND_FILES_MAX)
}

// Streams.

/// Bytes of encoded messages that wait for the client of one stream. Above this bound, the stream produces no more
/// messages until the client has read some.
pub const STREAM_QUEUE_BYTES_MAX: usize = 256 * 1024;
/// Bytes of encoded events that wait in all watch streams of a net thread together. Above this bound, a stream gets its
/// next message only when its queue is empty. It takes 256 full queues ([`STREAM_QUEUE_BYTES_MAX`]) to reach the bound.
pub const WATCH_BACKLOG_BYTES_MAX: usize = 64 << 20;
/// Bytes of encoded events queued in the internal watch of a Lock, Campaign or Observe call. One message may exceed it.
pub const INNER_WATCH_BYTES_MAX: usize = 64 * 1024;
/// When the caller of a lock or election disconnects, the member deletes the caller's key. Without a leader, the member
/// retries the deletion. This is a net thread's memory for such callers, enough for some 16,000. For further callers,
/// the deletion is tried once.
pub const WITHDRAWALS_BYTES_MAX: usize = 32 << 20;
/// The memory of one such disconnected caller, without its key and token.
pub const WITHDRAWAL_BYTES: usize = 2048;
/// The pause between two attempts to delete the key of a disconnected caller, or to read the keys of the callers that
/// wait for a lock. The pause doubles up to `QUEUE_PAUSE_MAX`, which is shorter than the time that a request waits for
/// a leader.
pub const QUEUE_PAUSE_MIN: Duration = Duration::from_millis(100);
pub const QUEUE_PAUSE_MAX: Duration = Duration::from_secs(5);

// Proposing and applying writes.

/// Command batches of one net thread that are proposed and not answered: one is written to the log while the previous
/// one is applied. Later commands join the next batch, so batches grow with the load. A lone client never waits for an
/// earlier batch. With more batches in flight, each would be smaller, and each batch wakes Raft, the log writer and
/// apply once.
pub const COMMAND_BATCHES_IN_FLIGHT_MAX: usize = 2;
/// A command batch with this many bytes is full.
pub const COMMAND_BATCH_BYTES_MAX: usize = 1 << 20;
/// The most memory that a new command batch reserves. Up to this bound, a batch reserves the size of the previous
/// batch.
pub const COMMAND_BATCH_RESERVED_BYTES_MAX: usize = 256 << 10;
/// A command batch with this many commands is full.
pub const COMMAND_BATCH_COUNT_MAX: usize = 1024;
/// The request timeout divided by this number is the longest time for which a waiting batch accepts new commands. Later
/// commands begin a new batch. All commands of a batch time out together, so a command that joined an old batch would
/// have little time left.
pub const COMMAND_BATCH_AGE_SHARE: u32 = 3;
/// Bytes of the commands of one net thread that wait to be proposed; more are refused. Large requests can take only
/// half of this ([`LARGE_REQUESTS_BYTES_MAX`]). The rest is enough for 64,000 small ones.
pub const COMMANDS_WAITING_BYTES_MAX: usize = 2 * LARGE_REQUESTS_BYTES_MAX;
/// With the feature gate `PriorityRequest`, this bound replaces `COMMANDS_WAITING_BYTES_MAX` for revocations of leases.
/// This bound is higher, because the keys of a disconnected client remain until its lease is revoked.
pub const REVOKES_WAITING_BYTES_MAX: usize = 2 * COMMANDS_WAITING_BYTES_MAX;
/// The interval at which a net thread looks for timed-out commands, and passes events to watchers even if nothing has
/// woken the thread.
pub const NET_TICK: Duration = Duration::from_millis(100);

/// Bytes of applied batches that wait for one net thread to pass their events to its watchers: three seconds of 5,000
/// updates of 1 KiB a second. Further batches are not queued, and their events are read from history.
pub const APPLIED_BYTES_MAX: usize = 32 << 20;

// Reads.

/// A read barrier that takes longer is logged and counted, as in etcd.
pub const READ_INDEX_SLOW: Duration = Duration::from_millis(500);
/// Bytes of key-value pairs that a range reads on the net thread. Longer ranges are read on the pool.
pub const RANGE_INLINE_BYTES_MAX: usize = 32 << 10;
/// Records (stored keys and their old versions) that a read may visit on the net thread, which takes about a
/// millisecond. A large record counts as several. A read that needs more runs on the pool. Counting the keys of a range
/// visits only records near its two ends; an index (see `KEY_COUNTS_INTERVAL`) has the number of keys in between.
pub const RANGE_INLINE_STEPS_MAX: usize = 4096;

/// How often the keys that were created and deleted are entered into the key count index. That index divides the
/// keyspace into intervals and stores the number of keys in each, so that the `count` of a Range response does not
/// require reading the whole range.
pub const KEY_COUNTS_INTERVAL: Duration = Duration::from_millis(50);

// Transactions that write.

/// Records that the ranges and historical reads of a writing transaction may visit, which takes a quarter of a second.
/// The member counts these records before it proposes the transaction, because all other writes wait while apply runs
/// the transaction.
pub const TXN_READ_STEPS_MAX: usize = 1 << 20;
/// For [`TXN_READ_STEPS_MAX`], this many bytes of pairs count as one more record, and each read counts as
/// `TXN_READ_STEPS_EACH` records. These weights reflect the time that the work takes.
pub const TXN_READ_BYTES_PER_STEP: usize = 512;
pub const TXN_READ_STEPS_EACH: usize = 16;
/// Bytes of pairs in the response of a writing transaction, including those for `prev_kv`. All other writes wait while
/// apply builds the response. The bound is enough for 40 values of 1.5 MB. All members must have the same bound, see
/// `docs/formats/commands.md`.
pub const TXN_ANSWER_BYTES_MAX: usize = 64 << 20;

// Responses.

/// The memory of a pair in addition to its key and value, while a response is built.
pub const PAIR_OVERHEAD_BYTES: usize = 256;
/// Responses whose pairs need more memory are encoded on the pool: 2 MiB of large values, or 16,384 small pairs.
/// Encoding them on the net thread would delay other requests by more than a millisecond.
pub const ANSWER_MEMORY_INLINE: usize = 4 << 20;
/// The interval at which a connection checks the responses that wait for their client. The responses are dropped if the
/// client has read less than `ANSWER_PROGRESS_BYTES` since the last check and the memory for responses is running low.
/// Every client reads at least that much at once.
pub const ANSWER_CHECK_INTERVAL: Duration = Duration::from_secs(60);
pub const ANSWER_PROGRESS_BYTES: usize = 16 << 10;
/// The least and the most memory for all responses to reads.
pub const ANSWERS_BYTES_MIN: usize = 256 << 20;
pub const ANSWERS_BYTES_MAX: usize = 16 << 30;

/// Returns the memory for all responses to reads, and the memory for one response, which is half of that. All responses
/// get half of the machine's memory, between `ANSWERS_BYTES_MIN` and `ANSWERS_BYTES_MAX`. So a list of several hundred
/// megabytes is served on every machine that has the memory.
pub fn answer_budget(machine_bytes: u64) -> (usize, usize) {
    let all = usize::try_from(machine_bytes / 2).unwrap_or(usize::MAX).clamp(ANSWERS_BYTES_MIN, ANSWERS_BYTES_MAX);
    (all, all / 2)
}

// Deletes.

/// One delete of many keys may use half of the machine's memory, but at least this much.
pub const DELETE_MEMORY_BYTES_MIN: u64 = 256 << 20;
/// The memory that a delete needs for each key until the delete is written, in addition to twice the size of the key
/// and its value.
pub const DELETED_KEY_MEMORY_BYTES: u64 = 800;
/// The disk space that a deleted key takes in history and in the current state, in addition to the size of the key and
/// its value.
pub const DELETED_KEY_DISK_BYTES: u64 = 128;

/// If a delete removes at least this many bytes, the member reads the keys before it proposes the delete. Then apply
/// finds the keys in memory, and other writes do not wait for the disk.
pub const DELETE_READ_FIRST_BYTES: u64 = 16 << 20;

/// Memory for one delete.
pub fn delete_memory(machine_bytes: u64) -> u64 {
    (machine_bytes / 2).max(DELETE_MEMORY_BYTES_MIN)
}

// Long reads and the pool.

/// The size of the pieces in which long ranges are read. After each piece, the read ends if its client has
/// disconnected.
pub const RANGE_PIECE_BYTES: usize = 256 << 10;
/// Pairs in the first piece of a RangeStream, as in etcd. The piece is small enough to be read on the net thread,
/// without waiting for the pool.
pub const STREAM_FIRST_PAIRS: usize = 10;
/// Threads in the pool of one net thread.
pub const POOL_THREADS: usize = 4;
/// Reads that run at the same time on the pool of one net thread. One thread of the pool is left for watchers that
/// catch up.
pub const POOL_READS_MAX: usize = POOL_THREADS - 1;
/// How long a stopping net thread waits for running work on the pool.
pub const POOL_STOP_TIMEOUT: Duration = Duration::from_secs(1);
/// How many times a read of the current revision is tried if a compaction removes that revision meanwhile.
pub const READ_TRIES_MAX: usize = 8;

// The log.

/// The size of a segment (one file) of the log, which must hold the largest entry. Larger segments would slow down a
/// start, which reads the newest segment. They would also take more disk space, because at least two or three exist at
/// a time.
pub const WAL_SEGMENT_BYTES: u64 = daymark_raft::limits::BATCH_BYTES_MAX as u64 + (1 << 20);
/// Bytes of entries that wait to be written to the log. Raft accepts fewer bytes of proposals than this, so an append
/// is never refused.
pub const WAL_QUEUE_BYTES_MAX: u64 = 256 << 20;
/// The backend is flushed when more than this many bytes of the log are applied but not durable in the backend. This
/// bounds the replay after a crash.
pub const REPLAY_BYTES_MAX: u64 = 32 << 20;
/// The interval of the periodic work on the disk, see `background/upkeep.rs`.
pub const UPKEEP_INTERVAL: Duration = Duration::from_millis(250);

/// How long a stopping member waits until Raft has released (given up) the log entries that are durable in the backend.
/// The next start has to read the entries that are not released.
pub const RELEASE_WAIT_MAX: Duration = Duration::from_millis(250);
/// How often a stopping member checks whether the log is released.
pub const RELEASE_WAIT_INTERVAL: Duration = Duration::from_millis(2);

/// The most log that is kept for a member that lags behind the leader. The next start reads all of it.
pub const LOG_KEPT_BYTES_MAX: u64 = 2 << 30;
/// The kept log takes at most this part of the volume: an eighth.
pub const LOG_KEPT_VOLUME_SHARE: u64 = 8;
/// While a member receives a snapshot, the leader keeps the log that follows the snapshot. That log may be this many
/// times as large as the state. That is enough even if clients write four times as fast as the snapshot is transferred.
/// If the log grows larger, the member needs a newer snapshot.
pub const SNAPSHOT_LOG_STATES: u64 = 4;
/// However small the state is, the log for a member that receives a snapshot may be this large, if the disk has the
/// space. It is enough for 90 seconds of writes at 45 MiB/s.
pub const SNAPSHOT_LOG_BYTES_MIN: u64 = 4 << 30;

// Disk space.

/// The interval at which the free disk space is checked. The reserve ([`DISK_RESERVE_SHARE`]) must be enough for all
/// writes between two checks.
pub const DISK_SPACE_INTERVAL: Duration = Duration::from_millis(100);
/// The reserve is the free space below which writes that add data are refused. It is the size of the volume divided by
/// this number (5 %), within the bounds below.
pub const DISK_RESERVE_SHARE: u64 = 20;
/// The least reserve of free disk space. It is enough for a segment of the log, a flush of the memtables, some merges
/// (RocksDB compactions), and the writes until the next check.
pub const DISK_RESERVE_BYTES_MIN: u64 = 256 << 20;
/// The largest reserve of free disk space, however large the volume is.
pub const DISK_RESERVE_BYTES_MAX: u64 = 1 << 30;
/// The reserve is at most the size of the volume divided by this number. A small volume needs less reserve, because the
/// member then has smaller memtables and keeps less log.
pub const DISK_RESERVE_SMALL_SHARE: u64 = 3;
/// Deletes are refused below this free space, because they add to history. The remaining space is for compacting the
/// history, which has to write before it frees space.
pub const DISK_HARD_RESERVE_BYTES: u64 = 128 << 20;
/// On a volume smaller than this, the member logs a warning, but starts. The log takes nearly all of such a volume, so
/// writes will soon be refused.
pub const VOLUME_BYTES_MIN: u64 = 160 << 20;

/// Returns two bounds on the free space of a volume. Below the first, writes that add data are refused. Below the
/// second, deletes are refused, too.
pub fn disk_reserves(volume_bytes: u64) -> (u64, u64) {
    let share = (volume_bytes / DISK_RESERVE_SHARE).clamp(DISK_RESERVE_BYTES_MIN, DISK_RESERVE_BYTES_MAX);
    let reserve = share.min(volume_bytes / DISK_RESERVE_SMALL_SHARE);
    (reserve, DISK_HARD_RESERVE_BYTES.min(reserve / 2))
}
/// An estimate of the disk space that a merge (a RocksDB compaction) needs, because a merge writes new files before it
/// removes the old ones. The estimate does not limit what RocksDB writes. If the data is smaller than this, the size of
/// the data is used instead. With less space to spare, the member refuses Defragment and starts no merge to drop
/// deleted records.
pub const MERGE_BYTES_MAX: u64 = 768 << 20;

// Leases.

/// Renewals of one LeaseKeepAlive stream that are in progress at the same time. Further requests of the stream wait.
/// Each renewal that is forwarded to the leader counts against the leader's [`PEER_QUESTIONS_MAX`].
pub const RENEWALS_AT_ONCE_MAX: usize = 16;
/// The interval at which the leader looks for expired leases.
pub const LEASE_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// One command revokes several expired leases. The command is full once its leases have this many keys together.
/// Further leases go into later commands. Other writes wait while apply deletes the keys, some 40 ms for this many. The
/// bound does not split a lease, so a command may exceed it.
pub const LEASE_KEYS_PER_COMMAND: u64 = 4096;
/// The interval of lease checkpoints if these are enabled, as in etcd.
pub const LEASE_CHECKPOINT_INTERVAL: Duration = Duration::from_secs(300);
/// A renewal requires the permission to write every key of the lease. The check reads this many bytes of keys, and then
/// lets the net thread run other tasks before it continues.
pub const LEASE_KEYS_INLINE_BYTES_MAX: usize = 64 << 10;
/// Before leases are revoked, their keys are counted to reserve memory and disk space for the delete. The net thread
/// counts up to this many leases and keys together, which takes at most a millisecond. If there are more, another
/// thread counts them.
pub const LEASE_KEYS_COUNTED_INLINE_MAX: usize = 256;
/// Bytes of keys in a LeaseTimeToLive response: some 500,000 usual keys. A request for more fails. Kubernetes attaches
/// at most a thousand keys to a lease.
pub const LEASE_KEYS_BYTES_MAX: usize = 64 << 20;

// Auth.

/// How many times a login is tried if users or roles change while its password is checked.
pub const AUTHENTICATE_TRIES_MAX: usize = 8;
/// A call such as Lock waits for other clients. Meanwhile, the member renews the caller's auth token this many times
/// within the token's lifetime. So the token is valid when the wait ends.
pub const TOKEN_USES_IN_LIFE: u32 = 3;
/// Calls of one net thread whose refusal is being delayed by [`TOKEN_WAIT`]. Further ones are refused without the
/// delay. Anybody can make up a token that causes the delay, so the number needs a bound.
pub const TOKEN_WAITS_MAX: usize = 64;
/// A simple auth token contains the index of the log entry that issued it. If this member has not applied that index
/// even after a read barrier, the member refuses the token after this delay. Such a token is made up, or was issued
/// before a restore. etcd waits for the index until the client gives up, mostly after five seconds. This delay is
/// shorter, so the client gets the refusal and logs in again.
pub const TOKEN_WAIT: Duration = Duration::from_secs(1);

// Snapshots.

/// `Snapshot` calls that are served at the same time, such as a scheduled backup and a manual one. Others wait.
pub const SNAPSHOTS_MAX: usize = 2;
/// A `Snapshot` call fails once the free disk space has been below the reserve for this time.
pub const SNAPSHOT_LOW_SPACE_MAX: Duration = Duration::from_secs(60);
/// How often the disk space is checked within `SNAPSHOT_LOW_SPACE_MAX`.
pub const SNAPSHOT_SPACE_CHECKS: u32 = 60;
/// Memory in which a `Snapshot` call sorts the keys by revision, with their values if these fit. More data is sorted in
/// files.
pub const EXPORT_SORT_BYTES: usize = 32 << 20;
/// The files for that sort may use this part of the free space above the reserve: a quarter. Values that do not fit are
/// read twice, which is slower.
pub const EXPORT_SPACE_PARTS: u64 = 4;

// Peer connections and membership changes.

/// Connections on the peer listeners that have not identified themselves. When one more arrives, the member closes the
/// oldest. The bound is ample: in a cluster of seven, the other members open at most 30 at a time.
pub const PENDING_PEERS_MAX: usize = 256;
/// A member counts as healthy in a membership change once it has answered the leader for this long. etcd requires five
/// seconds since the member has connected, and scripts wait that long. The leader notices a new member only by a
/// heartbeat, a little later, so this is half a second less.
pub const STEADY_MEMBER_TIME: Duration = Duration::from_millis(4500);
/// The pause before a membership change is repeated because another one came first.
pub const CHANGE_RETRY_PAUSE: Duration = Duration::from_millis(50);
/// How long a promotion waits until the learner has the last entries. The wait must be shorter than the timeouts of
/// clients (kubeadm: two seconds). A client that has timed out would repeat the request, and fail because the learner
/// is already promoted.
pub const LEARNER_WAIT: Duration = Duration::from_millis(300);
/// A follower forwards membership changes to the leader. If the leader's answer is lost, the follower waits this long
/// for the change to appear in its own member list.
pub const CHANGE_SEEN_TIMEOUT: Duration = Duration::from_millis(500);

// Corruption checks.

/// How long a member waits until it has applied the revision whose hash another member has requested.
pub const HASH_WAIT: Duration = Duration::from_secs(2);
/// For the corruption check at the start of a member. If another member reports a different hash, the starting member
/// keeps asking those that have not answered, to find a majority with its own hash. If there is no such majority after
/// this time, the start fails.
pub const HASH_MAJORITY_WAIT: Duration = Duration::from_secs(120);
/// In the check at the start, the pause before the members that have not answered are asked again.
pub const HASH_AGAIN_PAUSE: Duration = Duration::from_secs(2);
/// For the periodic corruption check (`--corrupt-check-time`), in which each member reads all of its stored keys and
/// values from the disk to hash them. This is how long the leader waits for the hash of another member. A member that
/// takes longer is not compared in that round.
pub const HASH_RECORDS_WAIT: Duration = Duration::from_secs(3600);

// Asking and waiting for other members.

/// The interval at which a waiting caller checks whether there is a leader.
pub const LEADER_POLL: Duration = Duration::from_millis(20);
/// Requests of other members that are being answered. Further requests are dropped, and their senders repeat them. Most
/// requests are forwarded lease renewals that take a millisecond each, so even at 100,000 a second only a hundred are
/// in progress.
pub const PEER_QUESTIONS_MAX: usize = 4096;
/// The pause before a member repeats the publication of its name and client URLs.
pub const PUBLISH_RETRY_PAUSE: Duration = Duration::from_millis(200);
/// How long one peer may take to return the member list, as in etcd.
pub const ASK_TIMEOUT: Duration = Duration::from_secs(10);
/// As [`ASK_TIMEOUT`], for a founder: an initial member of a new cluster. This timeout is shorter, because a founder
/// can start without the answer.
pub const ASK_TIMEOUT_OF_FOUNDERS: Duration = Duration::from_secs(1);
/// How long a new member repeats a request to its peers while their answers are incomplete, such as a member list that
/// is shorter than `--initial-cluster`.
pub const ASK_AGAIN_MAX: Duration = Duration::from_secs(5);
/// The pause between two requests for the member list.
pub const ASK_AGAIN_PAUSE: Duration = Duration::from_millis(500);
/// After a member has waited this long, it logs what it is waiting for. Elections and ordinary starts take less time.
pub const WAIT_LOGGED_AFTER: Duration = Duration::from_secs(5);
/// The interval at which a waiting member repeats that log line.
pub const WAIT_LOG_INTERVAL: Duration = Duration::from_secs(30);

// Peer URLs.

/// The most peer URLs of one member. A member has one URL for each network and scheme.
pub const PEER_URLS_MAX: usize = 64;
/// The greatest length of a peer URL. A host name has at most 253 bytes.
pub const PEER_URL_BYTES_MAX: usize = 1024;

// Watch.

/// The interval at which a net thread checks whether the member has a leader, for streams that require one. The thread
/// then also updates the metrics of its watchers.
pub const STREAM_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Memory for the watchers of one stream. Each needs [`WATCHER_BYTES`] and its key range, so there is enough for some
/// 240,000 with usual keys. Further ones are refused.
pub const WATCHERS_OF_STREAM_BYTES_MAX: usize = 256 << 20;
/// Memory for the watchers of all streams of one net thread. It is enough for about a million, or 200 for each of 5,000
/// nodes.
pub const WATCHERS_OF_THREAD_BYTES_MAX: usize = 1 << 30;
/// The memory that is charged for a watcher, without its key range. This is the worst case, right after the tables of
/// watchers have grown. Before the tables grow, a watcher takes some 200 bytes, or 100 if many have the same range.
pub const WATCHER_BYTES: usize = 1024;

// The memory budget.

/// The caches' parts of the memory budget (`--daymark-memory-budget-bytes`). Their sum is [`CACHED_FIFTHS`] fifths of
/// the budget. The rest is for the program, its connections, usual requests, RocksDB compactions, and free memory of
/// the allocator. Large requests need additional memory, which has bounds of its own.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct MemorySplit {
    /// RocksDB's block cache and memtables.
    pub backend_bytes: u64,
    /// The cache of hot records: the stored keys and values that are used often.
    pub record_cache_bytes: u64,
    /// The newest log entries.
    pub wal_tail_bytes: u64,
    /// Applied batches for watchers. All net threads keep the same ones, so they count once.
    pub ring_bytes: u64,
}

/// The least memory budget. RocksDB stalls with less.
pub const MEMORY_BUDGET_BYTES_MIN: u64 = 96 << 20;
/// The largest default budget.
pub const MEMORY_BUDGET_BYTES_DEFAULT: u64 = 400 << 20;
/// Fifths of the budget that are caches and buffers. The other fifths cover the rest of the process, which needs up to
/// 145 MiB under full load with a large store.
pub const CACHED_FIFTHS: u64 = 3;
/// The most memory for the newest log entries, some 50,000 small puts. Followers mostly need only these entries; older
/// ones are read from the disk. In a cluster of one, the member keeps no entries in memory.
pub const WAL_TAIL_BYTES_MAX: u64 = 16 << 20;

/// The effective memory budget: `given_bytes` or, if that is 0, a quarter of the machine's memory up to
/// [`MEMORY_BUDGET_BYTES_DEFAULT`]. It is at least [`MEMORY_BUDGET_BYTES_MIN`].
pub fn memory_budget(given_bytes: u64, machine_bytes: u64) -> u64 {
    let wanted = match given_bytes {
        0 => (machine_bytes / 4).min(MEMORY_BUDGET_BYTES_DEFAULT),
        given => given,
    };
    wanted.max(MEMORY_BUDGET_BYTES_MIN)
}

/// Splits a budget. Of the part for caches, hot records get a quarter. Applied batches get an eighth, and the newest
/// log entries at most an eighth. The backend gets the rest. Hot records have a cache of their own, because a record
/// needs a thirtieth of the memory of the RocksDB block that holds it.
pub fn split_memory(budget_bytes: u64) -> MemorySplit {
    let cached = budget_bytes / 5 * CACHED_FIFTHS;
    let (record_cache_bytes, ring_bytes) = (cached / 4, cached / 8);
    let wal_tail_bytes = (cached / 8).min(WAL_TAIL_BYTES_MAX);
    MemorySplit {
        backend_bytes: cached - record_cache_bytes - ring_bytes - wal_tail_bytes,
        record_cache_bytes,
        wal_tail_bytes,
        ring_bytes,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_stay_within_the_budget() {
        for budget in [MEMORY_BUDGET_BYTES_MIN, MEMORY_BUDGET_BYTES_DEFAULT, (1 << 30) + 7] {
            let split = split_memory(budget);
            let sum = split.backend_bytes + split.record_cache_bytes + split.wal_tail_bytes + split.ring_bytes;
            assert_eq!(sum, budget / 5 * CACHED_FIFTHS, "{split:?}");
        }
    }

    #[test]
    fn connections_leave_files_and_memory_for_the_member() {
        for (files, gibibytes, connections) in [
            (0, 8, 0),
            (512, 8, 128),
            (1024, 8, 256),
            (4096, 8, 2944),
            (65_536, 8, 61_312),
            (1 << 20, 8, 65_536),
            (1 << 20, 1, 8192),
            (u64::MAX, 64, 524_288),
        ] {
            assert_eq!(connections_max(files, gibibytes << 30), connections, "{files} files, {gibibytes} GiB");
        }
    }

    #[test]
    fn the_budget_follows_the_machine_within_bounds() {
        assert_eq!(memory_budget(0, 64 << 30), MEMORY_BUDGET_BYTES_DEFAULT);
        assert_eq!(memory_budget(0, 1 << 30), 256 << 20);
        assert_eq!(memory_budget(0, 1 << 20), MEMORY_BUDGET_BYTES_MIN);
        assert_eq!(memory_budget(1 << 30, 1 << 20), 1 << 30);
    }
}
