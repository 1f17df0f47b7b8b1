// Checks all blocks of one table file. RocksDB's C interface can do that only for a database whose handle the bindings
// keep to themselves.

#include <cstdio>

#include "rocksdb/convenience.h"
#include "rocksdb/env.h"
#include "rocksdb/options.h"

// Returns whether the file is intact. Otherwise `error`, which has room for `error_bytes`, gets RocksDB's message.
extern "C" bool daymark_verify_table(const char* path, char* error, size_t error_bytes) {
  const rocksdb::Status status = rocksdb::VerifySstFileChecksum(rocksdb::Options(), rocksdb::EnvOptions(), path);
  std::snprintf(error, error_bytes, "%s", status.ToString().c_str());
  return status.ok();
}
