// A RocksDB file system that times the reads of lookups. They take microseconds from the page cache, and other threads
// would only add to that. Once they take longer, they come from the disk, and are worth making side by side.
//
// A long list needs most of each file, but in the order of its keys. So when it keeps missing in a file, the file is read
// through into the page cache. That takes one request of the disk for each few hundred of the list's own.

#include <algorithm>
#include <atomic>
#include <chrono>
#include <cstdint>
#include <memory>
#include <mutex>
#include <string>
#include <utility>

#include "rocksdb/env.h"
#include "rocksdb/file_system.h"

// See fit.rs.
extern "C" bool daymark_may_read_through();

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

// A file is read through after a miss for each so many of its bytes, which take a cloud disk about as long as one request.
// So reading it costs about as much as the misses already have, and a short list reads only what it needs.
constexpr uint64_t kBytesPerMiss = 64 << 10;
constexpr uint64_t kMissesMin = 16;
// One request of this size is under way at a time, so a sync of the log waits for at most one.
constexpr size_t kThroughBytes = 1 << 20;
// If a file is cold again sooner than this, the memory does not hold it.
constexpr int64_t kThroughPauseNanos = 60'000'000'000;

std::mutex reading_through;

// Threads may overwrite each other's updates. That only loses samples.
std::atomic<int64_t> mean_nanos{0};
std::atomic<int64_t> last_read{0};

int64_t Now() {
  const auto now = std::chrono::steady_clock::now().time_since_epoch();
  return std::chrono::duration_cast<std::chrono::nanoseconds>(now).count();
}

class TimedFile final : public rocksdb::FSRandomAccessFileOwnerWrapper {
 public:
  TimedFile(std::unique_ptr<rocksdb::FSRandomAccessFile> file, uint64_t bytes)
      : FSRandomAccessFileOwnerWrapper(std::move(file)), bytes_(bytes) {}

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
    // A large value takes that long from the page cache, too, and its own read is as good as a read through.
    if (ended - begun > kSlowNanos && bytes < kBytesPerMiss / 2 && daymark_may_read_through()) {
      NoteMiss(ended);
    }
    return status;
  }

  // One Read after the other, as the file itself does without io_uring.
  IOStatus MultiRead(rocksdb::FSReadRequest* reads, size_t count, const IOOptions& options,
                     IODebugContext* debug) override {
    return FSRandomAccessFile::MultiRead(reads, count, options, debug);
  }

 private:
  void NoteMiss(int64_t now) const {
    if (now - last_miss_.exchange(now, std::memory_order_relaxed) > kValidNanos) {
      misses_.store(0, std::memory_order_relaxed);
    }
    if (misses_.fetch_add(1, std::memory_order_relaxed) < std::max(kMissesMin, bytes_ / kBytesPerMiss)) {
      return;
    }
    const std::unique_lock<std::mutex> alone(reading_through, std::try_to_lock);
    if (!alone || now < next_through_) {
      return;
    }
    // Advice to read ahead would save the copy, but would queue the whole file before the log's next sync.
    const auto buffer = std::make_unique_for_overwrite<char[]>(kThroughBytes);
    rocksdb::Slice read;
    // A lookup that needs a damaged part reports it.
    for (uint64_t at = 0; at < bytes_ && target()->Read(at, kThroughBytes, {}, &read, buffer.get(), nullptr).ok();) {
      at += kThroughBytes;
    }
    misses_.store(0, std::memory_order_relaxed);
    next_through_ = Now() + kThroughPauseNanos;
  }

  const uint64_t bytes_;
  mutable std::atomic<uint64_t> misses_{0};
  mutable std::atomic<int64_t> last_miss_{0};
  // Guarded by `reading_through`.
  mutable int64_t next_through_ = 0;
};

class TimedFiles final : public rocksdb::FileSystemWrapper {
 public:
  using FileSystemWrapper::FileSystemWrapper;

  const char* Name() const override { return "daymark.TimedFiles"; }

  IOStatus NewRandomAccessFile(const std::string& name, const rocksdb::FileOptions& options,
                               std::unique_ptr<rocksdb::FSRandomAccessFile>* file, IODebugContext* debug) override {
    IOStatus status = target()->NewRandomAccessFile(name, options, file, debug);
    if (status.ok()) {
      // Without its size, a file is not read through.
      uint64_t bytes = 0;
      target()->GetFileSize(name, options.io_options, &bytes, debug).PermitUncheckedError();
      *file = std::make_unique<TimedFile>(std::move(*file), bytes);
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
