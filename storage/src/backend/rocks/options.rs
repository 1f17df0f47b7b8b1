//! The configuration of RocksDB. [`RocksOptions`] holds the few settings that the server chooses. When `RocksBackend`
//! opens a database, `database_options` and `family_options` turn these settings into RocksDB's options: the sizes of
//! files and caches, and the pace of compactions. In this file a
//! compaction is RocksDB's merging of files, not etcd's Compact request.

use std::ffi::{CStr, c_char};
use std::path::PathBuf;
use std::sync::{Arc, Once};

use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, BlockBasedTablePinningTier, Cache, DBCompressionType, Env, InfoLogger,
    LogLevel, Options, WriteBufferManager,
};

use super::filters::{Filters, Garbage};
use crate::backend::{Family, memtable};
use crate::priority;

/// Size of the first level below the flushed files, on a large volume. Each further level is ten times as large.
const LEVEL_BYTES_MAX: u64 = 384 << 20;
/// Size of that level on a small volume, unless that is more than a sixteenth of the volume.
const LEVEL_BYTES_SMALL: u64 = 48 << 20;
/// A file has this part of that size: 64 MiB on a large volume, so that a large store has few files.
const FILES_PER_LEVEL: u64 = 6;

/// Compression by level: flushed files are not compressed.
const COMPRESSION_PER_LEVEL: [DBCompressionType; 2] = [DBCompressionType::None, DBCompressionType::Lz4];

/// Number of flushed files that are compacted at once, or fewer that together are as large as the
/// first level. Each compaction rewrites most of the overlapping files and needs as much free
/// space. Each additional file costs a point read another filter.
const FLUSHED_FILES_MERGED: i32 = 10;

/// After stepping over so many old versions of a key, a cursor seeks past the rest. That seeks in every file, and takes about
/// as long as these steps. With RocksDB's default of 8, it happens for each key that is in all flushed files, as Leases are.
const STEPS_BEFORE_SEEK: u64 = 32;

/// Write rate when compactions have fallen behind by 24 files, in bytes per second. RocksDB adjusts
/// it from there. The option can only be set by its text.
const DELAYED_WRITE_RATE: &str = "delayed_write_rate=67108864";

/// When a view ends, as after each scrape or snapshot, RocksDB would rewrite every file of the last level that was only moved
/// there, just to clear its sequence numbers. This delay exempts all files.
const NO_REWRITE_AFTER_VIEWS: &str = "bottommost_file_compaction_delay=4294967295";

/// A machine gets one thread for each compaction, and the rate below, for each so many cores, up to [`SHARES_MAX`] times.
const CORES_PER_SHARE: usize = 4;
const SHARES_MAX: usize = 4;
/// It gets further threads as far as the budget has this much for each.
const BUDGET_BYTES_PER_THREAD: usize = 64 << 20;

/// On busy cores, a compaction gets a third as much time as a thread that serves clients. It must not get much less, as with
/// RocksDB's own low priority: flushed files would pile up until writes stop.
const COMPACTION_NICE: i32 = 5;

/// Maximum rate of flushes and compactions. A disk answers a sync of the log only when everything that it has received
/// is durable. Where this was measured, that took 1.3 ms per MiB, so a flush of 90 MB at once delayed all writes by 100
/// ms. Therefore the disk gets small portions, at a higher rate than compactions need in the long run.
const BACKGROUND_BYTES_PER_SECOND: i64 = 256 << 20;
/// Interval at which the rate limiter grants the next portion.
const BACKGROUND_REFILL_MICROS: i64 = 4000;
/// A new file is passed to the disk in portions of this size.
const BACKGROUND_SYNC_BYTES: u64 = 256 << 10;

/// Number of parts of the table cache, as a power of two. Each part has its own limit and files are
/// assigned randomly. With RocksDB's default of 64 parts with 8 files each, some parts are too
/// small from some 300 files on, and their files are opened again for each read.
const OPEN_FILES_SHARD_BITS: i32 = 2;

/// The name of the listener in `no_waiting.cc`.
const NO_WAITING: &CStr = c"daymark.NoWaiting";
/// The name of the environment in `quotas.cc`.
const QUOTAS: &CStr = c"daymark.Quotas";

unsafe extern "C" {
    fn daymark_quotas_register(name: *const c_char);
    fn daymark_no_waiting_register(name: *const c_char);
}

/// Options of a [`RocksBackend`](super::RocksBackend).
#[derive(Clone, Debug)]
pub struct RocksOptions {
    /// The directory; created if missing.
    pub dir: PathBuf,
    /// Size of the block cache and the memtables together. Index and filter blocks are in the cache, and memtables are
    /// charged to it. Beyond this budget, RocksDB needs memory only for open files, iterators and compaction buffers.
    pub memory_budget_bytes: usize,
    /// Memory beyond that budget, which allows more threads for a compaction.
    pub merge_bytes: usize,
    /// Maximum number of open files. Each one takes a few kilobytes in addition to the budget.
    pub files_open_max: i32,
    /// The cores of the machine. They decide the threads and the rate of flushes and compactions.
    pub cores: usize,
    /// Whether writes wait for free space once a flush or a compaction has found the disk full. If false, writes fail
    /// with [`StorageError::Full`](crate::StorageError::Full) at once.
    pub waits_for_space: bool,
    /// Whether flushed files of `Family::Current`, the column family with the newest record of each key, are
    /// compressed. Normally they are not, because a compaction soon rewrites them. The import of an etcd snapshot sets
    /// this option, because it writes keys in order. RocksDB can then move the flushed files to deeper levels without
    /// rewriting them, but only if all levels use the same compression.
    pub compresses_flushes: bool,
}

impl RocksOptions {
    /// The default of `memory_budget_bytes`. In a small store, nearly all of the budget caches current values.
    pub const MEMORY_BUDGET_BYTES: usize = 256 << 20;
    /// Maximum size of the memtables. After a crash their content is replayed from the Raft log. At this size that is
    /// some 150,000 puts of 256 B, which take under 0.5 s. Larger memtables mean fewer compactions, smaller ones
    /// faster restarts.
    const MEMTABLE_BYTES_MAX: usize = 68 << 20;
    /// Minimum size of the memtables.
    const MEMTABLE_BYTES_MIN: usize = 4 << 20;
    /// The memtables take at most the size of the volume divided by this, because ten flushes and
    /// the files that they are compacted with have to fit several times.
    const MEMTABLE_VOLUME_DIVISOR: u64 = 32;

    /// The default options for a directory.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self {
            dir: dir.into(),
            memory_budget_bytes: Self::MEMORY_BUDGET_BYTES,
            merge_bytes: 0,
            files_open_max: 512,
            cores: crate::cores::count(),
            waits_for_space: true,
            compresses_flushes: false,
        }
    }

    /// Chooses the sizes for a file system of `volume_bytes`. A compaction needs up to twice the size of the first
    /// level, and must fit into the space that a member keeps free on a volume of that size.
    pub(super) fn sizes(&self, volume_bytes: u64) -> Sizes {
        let level_bytes = (volume_bytes / 64).clamp(LEVEL_BYTES_SMALL, LEVEL_BYTES_MAX).min(volume_bytes / 16);
        Sizes { memtable_bytes: self.memtable_bytes(volume_bytes), level_bytes: level_bytes.max(4 << 20) }
    }

    /// Returns the total size of the memtables on a file system of `volume_bytes`: two thirds of the budget, between
    /// `MEMTABLE_BYTES_MIN` and `MEMTABLE_BYTES_MAX`. Large memtables mean fewer flushes and thus fewer compactions.
    /// Each compaction may rewrite the whole first level below the flushed files. But a small file system gets smaller
    /// memtables, because it lacks the space for larger compactions.
    pub(super) fn memtable_bytes(&self, volume_bytes: u64) -> usize {
        let of_volume = usize::try_from(volume_bytes / Self::MEMTABLE_VOLUME_DIVISOR).unwrap_or(usize::MAX);
        let bytes_max = Self::MEMTABLE_BYTES_MAX.min(of_volume).max(Self::MEMTABLE_BYTES_MIN);
        (self.memory_budget_bytes / 3 * 2).clamp(Self::MEMTABLE_BYTES_MIN, bytes_max)
    }
}

/// The sizes that depend on the volume.
pub(super) struct Sizes {
    /// All memtables together.
    pub memtable_bytes: usize,
    /// The first level below the flushed files.
    pub level_bytes: u64,
}

/// Builds the options that apply to the whole database. `memtables` limits the memory of all memtables together.
pub(super) fn database_options(
    options: &RocksOptions,
    memtables: &WriteBufferManager,
) -> std::result::Result<Options, rocksdb::Error> {
    let mut o = Options::default().get_options_from_string(DELAYED_WRITE_RATE)?.get_options_from_string(quotas())?;
    if !options.waits_for_space {
        o = o.get_options_from_string(no_waiting())?;
    }
    let shares = (options.cores / CORES_PER_SHARE).clamp(1, SHARES_MAX) as i32;
    // At most two memtables wait for their flush.
    let flushes = (shares + 1) / 2;
    o = o.get_options_from_string(format!("max_background_flushes={flushes};max_background_compactions=1"))?;
    o.create_if_missing(true);
    o.create_missing_column_families(true);
    // After a crash all families have the same state, so that the log can be replayed from the applied id.
    o.set_atomic_flush(true);
    o.set_write_buffer_manager(memtables);
    o.set_paranoid_checks(true);
    // Our environment uses the threads of this default one.
    let mut env = Env::new()?;
    env.set_high_priority_background_threads(flushes);
    env.set_low_priority_background_threads(1);
    // One compaction runs at a time, because a member keeps free space for one. Its parts run side by side.
    let threads = (options.cores / CORES_PER_SHARE)
        .min((options.memory_budget_bytes + options.merge_bytes) / BUDGET_BYTES_PER_THREAD);
    o.set_max_subcompactions((threads as u32).max(shares as u32));
    // Our memtable allows only one writer.
    o.set_allow_concurrent_memtable_write(false);
    o.set_enable_write_thread_adaptive_yield(false);
    o.set_unordered_write(false);
    o.set_max_open_files(options.files_open_max);
    o.set_table_cache_num_shard_bits(OPEN_FILES_SHARD_BITS);
    // The thread that drops the last cursor on replaced files or on a memtable may be a net thread
    // or the apply thread. The flush thread frees them instead.
    o.set_avoid_unnecessary_blocking_io(true);
    // Flushes come first, except for one request in ten.
    o.set_ratelimiter(i64::from(shares) * BACKGROUND_BYTES_PER_SECOND, BACKGROUND_REFILL_MICROS, 10);
    o.set_bytes_per_sync(BACKGROUND_SYNC_BYTES);
    // This buffer is small enough to stay in the cache of a core until it is written.
    o.set_writable_file_max_buffer_size(64 << 10);
    o.set_max_manifest_file_size(16 << 20);
    // The start reads no tables, so that it does not take longer with more files.
    o.set_skip_stats_update_on_db_open(true);
    o.set_info_logger(InfoLogger::new_callback_logger(LogLevel::Warn, log));
    o.set_stats_dump_period_sec(0);
    o.set_stats_persist_period_sec(0);
    Ok(o)
}

/// Passes RocksDB's messages to the member's log, which never blocks. RocksDB logs a write stall with its mutex held. If
/// it wrote that to its own file on a hung disk, every thread that asks for a size or tries a write would hang, too.
fn log(level: LogLevel, text: &str) {
    match level {
        LogLevel::Error | LogLevel::Fatal => tracing::warn!(text, "RocksDB reports an error"),
        LogLevel::Warn => tracing::info!(text, "RocksDB reports"),
        // The header lists all options.
        LogLevel::Debug | LogLevel::Info | LogLevel::Header => {}
    }
}

impl super::RocksBackend {
    /// Lets compactions yield the CPU to clients. This holds for all databases of the process, which share the thread.
    pub fn lower_compaction_priority(&self) {
        priority::lower_named("rocksdb:low", COMPACTION_NICE);
    }
}

/// Registers the listener with RocksDB; returns the option that sets it.
fn no_waiting() -> String {
    static REGISTERED: Once = Once::new();
    // SAFETY: the name ends with a zero byte; the function copies it.
    REGISTERED.call_once(|| unsafe { daymark_no_waiting_register(NO_WAITING.as_ptr()) });
    format!("listeners={}", NO_WAITING.to_string_lossy())
}

/// Registers the environment with RocksDB; returns the option that sets it.
fn quotas() -> String {
    static REGISTERED: Once = Once::new();
    // SAFETY: the name ends with a zero byte; the function copies it.
    REGISTERED.call_once(|| unsafe { daymark_quotas_register(QUOTAS.as_ptr()) });
    format!("env={}", QUOTAS.to_string_lossy())
}

/// Builds the options of one column family. The memory of the memtables and the block `cache` are shared by all
/// families.
pub(super) fn family_options(
    options: &RocksOptions,
    family: Family,
    sizes: &Sizes,
    cache: &Cache,
    garbage: &Arc<Garbage>,
) -> std::result::Result<Options, rocksdb::Error> {
    let mut o = Options::default().get_options_from_string(memtable::option())?;
    o = o.get_options_from_string(NO_REWRITE_AFTER_VIEWS)?;
    // The write buffer manager decides for all families together, so that no family is flushed alone.
    o.set_write_buffer_size(sizes.memtable_bytes);
    // One memtable is filled, one is flushed and one may wait. This bounds the replay after a crash.
    o.set_max_write_buffer_number(3);
    o.set_compression_type(DBCompressionType::Lz4);
    o.set_level_compaction_dynamic_level_bytes(true);
    o.set_target_file_size_base(sizes.level_bytes / FILES_PER_LEVEL);
    o.set_max_bytes_for_level_base(sizes.level_bytes);
    // About the input of one compaction, and so the space that it needs before it removes the old files. RocksDB's
    // default is 25 files. A compaction of flushed files reads all overlapping files of the first level, so a value
    // below the level's size would not lower the space that is needed.
    o.set_max_compaction_bytes(sizes.level_bytes);
    o.set_compaction_filter_factory(Filters { family, garbage: garbage.clone() });
    // Each flush creates a file in every family. Only those of current keys and of tenants are large and overlap.
    // The other families must not stop writes while the only compaction works on these.
    let files = if matches!(family, Family::Current | Family::Tenants) { 24 } else { 240 };
    o.set_level_zero_file_num_compaction_trigger(FLUSHED_FILES_MERGED);
    o.set_level_zero_slowdown_writes_trigger(files);
    o.set_level_zero_stop_writes_trigger(files + 16);
    o.set_max_sequential_skip_in_iterations(STEPS_BEFORE_SEEK);
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(cache);
    table.set_cache_index_and_filter_blocks(true);
    table.set_cache_index_and_filter_blocks_with_high_priority(true);
    table.set_unpartitioned_pinning_tier(BlockBasedTablePinningTier::FlushAndSimilar);
    table.set_format_version(6);
    match family {
        Family::Current | Family::Tenants => {
            // Flushed files are soon compacted, and compressed then. The other families need the
            // same compression in all levels, because their files are moved down unchanged.
            if !options.compresses_flushes {
                o.set_compression_per_level(&COMPRESSION_PER_LEVEL);
            }
            // New keys are looked up before they are written. At 14 bits per key a filter answers that without reading
            // a block in all but one of 700 cases. At 10 bits it is one of 100 for each file, and under a load of new
            // keys these useless blocks filled most of the cache.
            table.set_bloom_filter(14.0, false);
            table.set_whole_key_filtering(true);
            table.set_optimize_filters_for_memory(true);
            o.set_memtable_whole_key_filtering(true);
            // Each insert writes to a random line of this filter, so it should fit into the cache of a core: some 400
            // KiB with the default budget, and still 20 bits or more per key with values of 256 bytes.
            o.set_memtable_prefix_bloom_ratio(0.006);
            // This size is small enough for point reads, and large enough that a scan touches few blocks.
            table.set_block_size(8 << 10);
        }
        // History is written in key order, so its files do not overlap and are moved down without being read. Watchers
        // read it in order, but a read at an old revision needs single records, and decompresses a block for each.
        Family::Undo => table.set_block_size(4 << 10),
        Family::Next => {
            table.set_bloom_filter(10.0, false);
            table.set_block_size(16 << 10);
        }
        // A value of a few KB is a block of its own, so the index of a file is large. In parts, a lookup that misses the
        // cache reads 4 KiB of it.
        Family::Large => {
            table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
            table.set_pin_top_level_index_and_filter(true);
        }
        Family::Lease | Family::Meta => {}
    }
    o.set_block_based_table_factory(&table);
    Ok(o)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;
    use crate::backend::RocksBackend;

    /// The file in which RocksDB records its options.
    fn options_file(waits_for_space: bool) -> String {
        options_file_with(waits_for_space, 2)
    }

    fn options_file_with(waits_for_space: bool, cores: usize) -> String {
        let dir = tempfile::tempdir().unwrap();
        drop(RocksBackend::open(RocksOptions { waits_for_space, cores, ..RocksOptions::new(dir.path()) }).unwrap());
        let names = fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path());
        let newest = names.filter(|path| path.to_string_lossy().contains("OPTIONS-")).max().unwrap();
        fs::read_to_string(newest).unwrap()
    }

    fn number(text: &str, section: &str, name: &str) -> u64 {
        let section = text.split_once(&format!("[{section}]")).unwrap().1.split_once("\n[").unwrap().0;
        let line = section.lines().find_map(|line| line.trim().strip_prefix(name)?.strip_prefix('='));
        line.unwrap().parse().unwrap()
    }

    /// RocksDB would write to it with its mutex held.
    #[test]
    fn rocksdb_has_no_log_file_on_a_disk_that_may_hang() {
        let dir = tempfile::tempdir().unwrap();
        let _backend = RocksBackend::open(RocksOptions::new(dir.path())).unwrap();
        assert!(dir.path().join("CURRENT").exists());
        assert!(!dir.path().join("LOG").exists());
    }

    /// RocksDB spreads the open tables over parts of its cache by hash, and bounds each part. Small parts would evict
    /// tables long before the cache is full.
    #[test]
    fn each_part_of_the_table_cache_holds_a_hundred_tables() {
        let text = options_file(true);
        let number = |name| number(&text, "DBOptions", name);
        assert!(number("max_open_files") >> number("table_cache_numshardbits") >= 100);
    }

    #[test]
    fn a_scan_does_not_seek_for_a_key_that_is_in_all_flushed_files() {
        let (text, section) = (options_file(true), format!("CFOptions \"{}\"", Family::Current.name()));
        let number = |name| number(&text, &section, name);
        let versions = number("level0_slowdown_writes_trigger") + number("max_write_buffer_number");
        assert!(number("max_sequential_skip_in_iterations") > versions);
    }

    #[test]
    fn writes_wait_for_space_unless_configured_otherwise() {
        let name = NO_WAITING.to_str().unwrap();
        assert!(options_file(false).contains(name) && !options_file(true).contains(name));
    }

    #[test]
    fn flushes_and_compactions_grow_with_the_cores() {
        let threads = |cores| {
            let text = options_file_with(true, cores);
            ["max_background_flushes", "max_subcompactions"].map(|name| number(&text, "DBOptions", name))
        };
        assert_eq!([2, 8, 16, 192].map(threads), [[1, 1], [1, 2], [2, 4], [2, 4]]);
    }

    #[test]
    fn memtables_fit_the_volume() {
        let bytes = |volume_mib: u64| RocksOptions::new("/db").memtable_bytes(volume_mib << 20);
        assert_eq!([64, 256, 1024, 1 << 20].map(bytes), [4 << 20, 8 << 20, 32 << 20, 68 << 20]);
        let little = RocksOptions { memory_budget_bytes: 0, ..RocksOptions::new("/db") };
        assert_eq!(little.memtable_bytes(u64::MAX), 4 << 20);
    }

    #[test]
    fn levels_fit_the_volume() {
        let mib = |volume_mib: u64| RocksOptions::new("/db").sizes(volume_mib << 20).level_bytes >> 20;
        assert_eq!([256, 1024, 5120, 1 << 20].map(mib), [16, 48, 80, 384]);
    }

    #[test]
    fn compactions_are_bounded_in_every_family() {
        let text = options_file(true);
        for family in Family::ALL {
            let section = format!("CFOptions \"{}\"", family.name());
            let bytes = |name| number(&text, &section, name);
            let (compaction, level) = (bytes("max_compaction_bytes"), bytes("max_bytes_for_level_base"));
            assert!(compaction <= 384 << 20, "{family:?}");
            assert!(level <= compaction && 2 * bytes("target_file_size_base") <= level, "{family:?}");
        }
    }

    /// At the lowest priority, compactions get no CPU on a busy machine, and writes stop until they have caught up.
    #[test]
    fn compactions_yield_to_clients_but_keep_a_share() {
        let nice = |task: &Path| -> i64 {
            let stat = fs::read_to_string(task.join("stat")).unwrap();
            let after_name = stat.rsplit_once(')').unwrap().1;
            after_name.split_whitespace().nth(16).unwrap().parse().unwrap()
        };
        let dir = tempfile::tempdir().unwrap();
        let backend = RocksBackend::open(RocksOptions::new(dir.path())).unwrap();
        backend.lower_compaction_priority();
        let tasks = fs::read_dir("/proc/self/task").unwrap().map(|entry| entry.unwrap().path());
        let is_compaction =
            |task: &PathBuf| fs::read_to_string(task.join("comm")).is_ok_and(|name| name == "rocksdb:low\n");
        let threads: Vec<_> = tasks.filter(is_compaction).collect();
        assert!(!threads.is_empty(), "RocksDB names its threads");
        let own = nice(Path::new("/proc/self"));
        assert!(threads.iter().all(|task| nice(task) == (own + 5).min(19)));
    }
}
