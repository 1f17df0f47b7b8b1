//! The bounds that several parts share, and how the machine's memory, files and disk space are split among them. A
//! bound of one part stands in that part, because a change here compiles the whole server again.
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
/// The largest response that protobuf decoders accept: 2^31 - 1.
pub const RESPONSE_BYTES_MAX: usize = i32::MAX as usize;
/// The most compares and operations of a transaction, nested ones included. `ops_max` is `--max-txn-ops`. etcd allows
/// this many with two levels of nesting, but has no bound on the total with more levels. The total needs a bound,
/// because a decoded compare or operation takes up to a hundred times the memory of its encoding.
pub fn txn_parts_max(ops_max: usize) -> usize {
    ops_max.saturating_mul(ops_max.saturating_add(1)).saturating_mul(2)
}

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
/// How long a net thread may work on one connection, or on passing applied batches to watchers, without a break. After
/// this time, it runs its other tasks before it continues.
pub const TURN_TIME_MAX: Duration = Duration::from_millis(5);
/// A connection also lets the others and Raft run once it has written this many bytes.
pub const TURN_WRITE_BYTES_MAX: usize = 256 << 10;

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

// Proposing and applying writes.

/// A command batch with this many bytes is full.
pub const COMMAND_BATCH_BYTES_MAX: usize = 1 << 20;
/// The interval at which a net thread looks for timed-out commands, and passes events to watchers even if nothing has
/// woken the thread.
pub const NET_TICK: Duration = Duration::from_millis(100);

// Reads.

/// Bytes of key-value pairs that a range reads on the net thread. Longer ranges are read on the pool.
pub const RANGE_INLINE_BYTES_MAX: usize = 32 << 10;
/// Records (stored keys and their old versions) that a read may visit on the net thread, which takes about a
/// millisecond. A large record counts as several. A read that needs more runs on the pool. Counting the keys of a range
/// visits only records near its two ends; an index (see `KEY_COUNTS_INTERVAL`) has the number of keys in between.
pub const RANGE_INLINE_STEPS_MAX: usize = 4096;

// Transactions that write.

/// Bytes of pairs in the response of a writing transaction, including those for `prev_kv`. All other writes wait while
/// apply builds the response. The bound is enough for 40 values of 1.5 MB. All members must have the same bound, see
/// `docs/formats/commands.md`.
pub const TXN_ANSWER_BYTES_MAX: usize = 64 << 20;

// Responses.

/// A response of up to this size is built at once, however tight memory is. A long message would take as much.
pub const SMALL_RESPONSE_BYTES: usize = 2 << 10;
/// The memory of a pair in addition to its key and value, while a response is built.
pub const PAIR_OVERHEAD_BYTES: usize = 256;
/// The interval at which a connection checks the responses that wait for their client. Those to reads are dropped if the
/// client has read less than `ANSWER_PROGRESS_BYTES` since the last check and the memory for responses is running low.
/// Every client reads at least that much at once.
pub const ANSWER_CHECK_INTERVAL: Duration = Duration::from_secs(60);
pub const ANSWER_PROGRESS_BYTES: usize = 16 << 10;

// Small machines.

/// The memory for one delete of many keys, or for a proxy's responses: half of the machine's. Below 480 MiB it is
/// less, because the program and its least caches need their part first.
pub fn large_work_memory(machine_bytes: u64) -> u64 {
    (machine_bytes.saturating_sub(MEMORY_BUDGET_BYTES_MIN) / 8 * 5).clamp(machine_bytes / 8, machine_bytes / 2)
}

// Long reads and the pool.

/// Threads in the pool of one net thread.
pub const POOL_THREADS: usize = 5;
/// Reads that run at the same time on the pool of one net thread. One thread of the pool is left for watchers that
/// catch up.
pub const POOL_READS_MAX: usize = POOL_THREADS - 2;

// The log.

/// The interval of the periodic work on the disk, see `background/upkeep.rs`.
pub const UPKEEP_INTERVAL: Duration = Duration::from_millis(250);

// Disk space.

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

/// Returns two bounds on the free space of a volume. Below the first, writes that add data are refused. Below the
/// second, deletes are refused, too.
pub fn disk_reserves(volume_bytes: u64) -> (u64, u64) {
    let share = (volume_bytes / DISK_RESERVE_SHARE).clamp(DISK_RESERVE_BYTES_MIN, DISK_RESERVE_BYTES_MAX);
    let reserve = share.min(volume_bytes / DISK_RESERVE_SMALL_SHARE);
    (reserve, DISK_HARD_RESERVE_BYTES.min(reserve / 2))
}

// Leases.

/// One command revokes several expired leases. The command is full once its leases have this many keys together.
/// Further leases go into later commands. Other writes wait while apply deletes the keys, some 40 ms for this many. The
/// bound does not split a lease, so a command may exceed it.
pub const LEASE_KEYS_PER_COMMAND: u64 = 4096;

// Snapshots.

/// Memory in which a `Snapshot` call sorts the keys by revision, with their values if these fit. More data is sorted in
/// files.
pub const EXPORT_SORT_BYTES: usize = 32 << 20;

// Peer connections and membership changes.

/// Connections on the peer listeners that have not identified themselves. When one more arrives, the member closes the
/// oldest. The bound is ample: in a cluster of seven, the other members open at most 30 at a time.
pub const PENDING_PEERS_MAX: usize = 256;

// Corruption checks.

/// How long a member waits until it has applied the revision whose hash another member has requested.
pub const HASH_WAIT: Duration = Duration::from_secs(2);

// Asking and waiting for other members.

/// The interval at which a waiting caller checks whether there is a leader.
pub const LEADER_POLL: Duration = Duration::from_millis(20);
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

// The memory budget.

/// The caches' parts of the memory budget (`--daymark-memory-budget-bytes`), see [`split_memory`].
/// The rest is for the program, its connections, usual requests, RocksDB compactions, and free memory of
/// the allocator. Large requests need additional memory, which has bounds of its own.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct MemorySplit {
    /// RocksDB's block cache and memtables.
    pub backend_bytes: u64,
    /// For further threads of RocksDB's compactions.
    pub merge_bytes: u64,
    /// The key indexes of all stores, then the filters of a large database, and then the value cache.
    pub read_cache_bytes: u64,
    /// The newest log entries.
    pub wal_tail_bytes: u64,
    /// Applied batches for watchers. All net threads keep the same ones, so they count once.
    pub ring_bytes: u64,
}

/// The least memory budget, unless that is more than half of the machine's memory. RocksDB stalls with less.
pub const MEMORY_BUDGET_BYTES_MIN: u64 = 96 << 20;
/// The default budget on machines from 1.6 to 3.2 GiB.
pub const MEMORY_BUDGET_BYTES_DEFAULT: u64 = 400 << 20;
/// Fifths of that budget that are caches and buffers. The other fifths cover the rest of the process, which needs up to
/// 145 MiB under full load with a large store.
pub const CACHED_FIFTHS: u64 = 3;
/// The most memory for the newest log entries, some 50,000 small puts. Followers mostly need only these entries; older
/// ones are read from the disk. In a cluster of one, the member keeps no entries in memory.
pub const WAL_TAIL_BYTES_MAX: u64 = 16 << 20;

/// The effective memory budget: `given_bytes` or, if that is 0, a quarter of the machine's memory up to
/// [`MEMORY_BUDGET_BYTES_DEFAULT`], and an eighth of a large machine. See also [`MEMORY_BUDGET_BYTES_MIN`].
/// It never exceeds half of the memory, which may have been lowered since the budget was chosen.
pub fn memory_budget(given_bytes: u64, machine_bytes: u64) -> u64 {
    let wanted = match given_bytes {
        0 => (machine_bytes / 8).max(MEMORY_BUDGET_BYTES_DEFAULT).min(machine_bytes / 4),
        given => given,
    };
    wanted.max(MEMORY_BUDGET_BYTES_MIN).min(machine_bytes / 2)
}

/// Splits a budget. Buffers and RocksDB's cache fill with any load, whereas the read caches take only what is of use. So
/// only those grow beyond [`MEMORY_BUDGET_BYTES_DEFAULT`], and a small store uses no more of a larger budget.
pub fn split_memory(budget_bytes: u64) -> MemorySplit {
    let beyond = budget_bytes.saturating_sub(MEMORY_BUDGET_BYTES_DEFAULT);
    let cached = (budget_bytes - beyond) / 5 * CACHED_FIFTHS;
    let (read_cache_bytes, ring_bytes) = (cached / 5 * 2, cached / 8);
    let wal_tail_bytes = (cached / 8).min(WAL_TAIL_BYTES_MAX);
    MemorySplit {
        backend_bytes: cached - read_cache_bytes - ring_bytes - wal_tail_bytes,
        merge_bytes: beyond / 6,
        read_cache_bytes: read_cache_bytes + beyond / 6 * 5,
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
            let sum = split.backend_bytes + split.read_cache_bytes + split.wal_tail_bytes + split.ring_bytes;
            assert!(sum >= budget / 5 * CACHED_FIFTHS, "{split:?}");
            assert!(budget - sum >= budget.min(MEMORY_BUDGET_BYTES_DEFAULT) / 5 * 2, "{split:?}");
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
    fn no_bound_outgrows_a_small_machine() {
        for machine in [64, 128, 192, 256, 512, 1024, 1 << 20].map(|mebibytes: u64| mebibytes << 20) {
            assert!(memory_budget(0, machine) + large_work_memory(machine) <= machine / 16 * 13, "{machine}");
        }
        assert_eq!(large_work_memory(2 << 30), 1 << 30);
    }

    #[test]
    fn the_budget_follows_the_machine_within_bounds() {
        assert_eq!([2, 8, 32].map(|gib| memory_budget(0, gib << 30)), [MEMORY_BUDGET_BYTES_DEFAULT, 1 << 30, 4 << 30]);
        assert_eq!(memory_budget(0, 1 << 30), 256 << 20);
        assert_eq!(memory_budget(0, 192 << 20), MEMORY_BUDGET_BYTES_MIN);
        assert_eq!([2048, 600].map(|mib| memory_budget(1 << 30, mib << 20)), [1 << 30, 300 << 20]);
    }
}
