// A RocksDB environment that reports an exceeded quota of the file system as a full disk. RocksDB repeats a flush or a
// compaction that has found the disk full, but takes EDQUOT for a fatal error and refuses all later writes.

#include <cerrno>
#include <cstring>
#include <memory>
#include <string>
#include <utility>

#include "rocksdb/env.h"
#include "rocksdb/file_system.h"
#include "rocksdb/utilities/object_registry.h"

// See read_times.cc.
std::shared_ptr<rocksdb::FileSystem> DaymarkTimedFiles();

namespace {

using rocksdb::IODebugContext;
using rocksdb::IOOptions;
using rocksdb::IOStatus;
using rocksdb::Slice;

// A status has no error number, only its text.
IOStatus Translate(IOStatus status) {
  if (status.ok() || status.ToString().find(std::strerror(EDQUOT)) == std::string::npos) {
    return status;
  }
  IOStatus full = IOStatus::NoSpace(status.ToString());
  full.SetRetryable(true);
  return full;
}

class File final : public rocksdb::FSWritableFileOwnerWrapper {
 public:
  using FSWritableFileOwnerWrapper::FSWritableFileOwnerWrapper;

  IOStatus Append(const Slice& data, const IOOptions& options, IODebugContext* debug) override {
    return Translate(target()->Append(data, options, debug));
  }

  IOStatus Append(const Slice& data, const IOOptions& options, const rocksdb::DataVerificationInfo& checksum,
                  IODebugContext* debug) override {
    return Translate(target()->Append(data, options, checksum, debug));
  }

  // A network file system may report the quota only at these calls.
  IOStatus Sync(const IOOptions& options, IODebugContext* debug) override {
    return Translate(target()->Sync(options, debug));
  }

  IOStatus Fsync(const IOOptions& options, IODebugContext* debug) override {
    return Translate(target()->Fsync(options, debug));
  }

  IOStatus RangeSync(uint64_t offset, uint64_t bytes, const IOOptions& options, IODebugContext* debug) override {
    return Translate(target()->RangeSync(offset, bytes, options, debug));
  }

  IOStatus Close(const IOOptions& options, IODebugContext* debug) override {
    return Translate(target()->Close(options, debug));
  }
};

class Files final : public rocksdb::FileSystemWrapper {
 public:
  using FileSystemWrapper::FileSystemWrapper;

  const char* Name() const override { return "daymark.Files"; }

  IOStatus NewWritableFile(const std::string& name, const rocksdb::FileOptions& options,
                           std::unique_ptr<rocksdb::FSWritableFile>* file, IODebugContext* debug) override {
    IOStatus status = Translate(target()->NewWritableFile(name, options, file, debug));
    if (status.ok()) {
      *file = std::make_unique<File>(std::move(*file));
    }
    return status;
  }
};

}  // namespace

extern "C" void daymark_quotas_register(const char* name) {
  // Databases hold a plain pointer, so the environment lives as long as the process.
  rocksdb::Env* env = rocksdb::NewCompositeEnv(std::make_shared<Files>(DaymarkTimedFiles())).release();
  rocksdb::ObjectLibrary::Default()->AddFactory<rocksdb::Env>(
      name, [env](const std::string&, std::unique_ptr<rocksdb::Env>*, std::string*) { return env; });
}
