// A RocksDB event listener that turns off automatic recovery from background errors. After a flush or compaction has
// found the disk full, writes then fail at once instead of waiting for free space. options.rs installs the listener if
// `RocksOptions::waits_for_space` is false.

#include <memory>
#include <string>
#include <utility>

#include "rocksdb/listener.h"
#include "rocksdb/utilities/object_registry.h"

namespace {

class NoWaiting final : public rocksdb::EventListener {
 public:
  explicit NoWaiting(std::string name) : name_(std::move(name)) {}

  const char* Name() const override { return name_.c_str(); }

  void OnErrorRecoveryBegin(rocksdb::BackgroundErrorReason, rocksdb::Status,
                            bool* auto_recovery) override {
    *auto_recovery = false;
  }

 private:
  const std::string name_;
};

}  // namespace

extern "C" void daymark_no_waiting_register(const char* name) {
  const std::string listener(name);
  rocksdb::ObjectLibrary::Default()->AddFactory<rocksdb::EventListener>(
      listener,
      [listener](const std::string&, std::unique_ptr<rocksdb::EventListener>* guard, std::string*) {
        guard->reset(new NoWaiting(listener));
        return guard->get();
      });
}
