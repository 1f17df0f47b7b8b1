// A RocksDB file system that times the reads of lookups. They take microseconds from the page cache, and other threads
// would only add to that. Once they take longer, they come from the disk, and are worth making side by side.

#include <algorithm>
#include <atomic>
#include <chrono>
#include <cstdint>
#include <memory>
#include <string>
#include <utility>

#include "rocksdb/env.h"
#include "rocksdb/file_system.h"

namespace {

using rocksdb::IODebugContext;
using rocksdb::IOOptions;
using rocksdb::IOStatus;

// A read from the page cache takes a tenth of this, one from the fastest disks twice as much.
constexpr int64_t kSlowNanos = 40'000;
// A thread may lose its core during a read. One such read alone does not make the mean slow.
constexpr int64_t kSampleNanosMax = 400'000;
// The mean is that of about so many reads, and counts for so long after the last one.
constexpr int64_t kSamples = 16;
constexpr int64_t kValidNanos = 10'000'000'000;

// Threads may overwrite each other's updates. That only loses samples.
std::atomic<int64_t> mean_nanos{0};
std::atomic<int64_t> last_read{0};

int64_t Now() {
  const auto now = std::chrono::steady_clock::now().time_since_epoch();
  return std::chrono::duration_cast<std::chrono::nanoseconds>(now).count();
}

class TimedFile final : public rocksdb::FSRandomAccessFileOwnerWrapper {
 public:
  using FSRandomAccessFileOwnerWrapper::FSRandomAccessFileOwnerWrapper;

  IOStatus Read(uint64_t offset, size_t bytes, const IOOptions& options, rocksdb::Slice* result, char* scratch,
                IODebugContext* debug) const override {
    // Merges and cursors read ahead, so their reads say nothing about those of lookups.
    using Activity = rocksdb::Env::IOActivity;
    if (options.io_activity != Activity::kGet && options.io_activity != Activity::kMultiGet) {
      return target()->Read(offset, bytes, options, result, scratch, debug);
    }
    const int64_t begun = Now();
    IOStatus status = target()->Read(offset, bytes, options, result, scratch, debug);
    const int64_t ended = Now(), mean = mean_nanos.load(std::memory_order_relaxed);
    mean_nanos.store(mean + (std::min(ended - begun, kSampleNanosMax) - mean) / kSamples, std::memory_order_relaxed);
    last_read.store(ended, std::memory_order_relaxed);
    return status;
  }

  // One Read after the other, as the file itself does without io_uring.
  IOStatus MultiRead(rocksdb::FSReadRequest* reads, size_t count, const IOOptions& options,
                     IODebugContext* debug) override {
    return FSRandomAccessFile::MultiRead(reads, count, options, debug);
  }
};

class TimedFiles final : public rocksdb::FileSystemWrapper {
 public:
  using FileSystemWrapper::FileSystemWrapper;

  const char* Name() const override { return "daymark.TimedFiles"; }

  IOStatus NewRandomAccessFile(const std::string& name, const rocksdb::FileOptions& options,
                               std::unique_ptr<rocksdb::FSRandomAccessFile>* file, IODebugContext* debug) override {
    IOStatus status = target()->NewRandomAccessFile(name, options, file, debug);
    if (status.ok()) {
      *file = std::make_unique<TimedFile>(std::move(*file));
    }
    return status;
  }
};

}  // namespace

std::shared_ptr<rocksdb::FileSystem> DaymarkTimedFiles() {
  return std::make_shared<TimedFiles>(rocksdb::FileSystem::Default());
}

extern "C" bool daymark_reads_are_slow() {
  return mean_nanos.load(std::memory_order_relaxed) > kSlowNanos &&
         Now() - last_read.load(std::memory_order_relaxed) < kValidNanos;
}
