// Changes how RocksDB reacts to a full disk; full_disk.rs has the reasons. RocksDB's C interface cannot express this.

#include <cstdint>
#include <limits>
#include <memory>
#include <string>

#include "rocksdb/file_system.h"
#include "rocksdb/listener.h"
#include "rocksdb/options.h"
#include "rocksdb/sst_file_manager.h"

namespace {

// RocksDB repeats a failed flush only once a memtable of the maximum size would fit, whatever the actual size. With
// this file system it tries every five seconds.
class UnlimitedSpace final : public rocksdb::FileSystemWrapper {
 public:
  UnlimitedSpace() : FileSystemWrapper(rocksdb::FileSystem::Default()) {}

  const char* Name() const override { return "BasaltUnlimitedSpace"; }

  rocksdb::IOStatus GetFreeSpace(const std::string& /*path*/, const rocksdb::IOOptions& /*options*/, uint64_t* bytes,
                                 rocksdb::IODebugContext* /*debug*/) override {
    *bytes = std::numeric_limits<uint64_t>::max();
    return rocksdb::IOStatus::OK();
  }
};

class NoSpaceListener final : public rocksdb::EventListener {
 public:
  void OnBackgroundError(rocksdb::BackgroundErrorReason reason, rocksdb::Status* error) override {
    if (!error->IsNoSpace()) {
      return;
    }
    if (reason == rocksdb::BackgroundErrorReason::kCompaction) {
      // The database is unchanged. A failed write of the manifest has another reason, except in recompress.rs.
      *error = rocksdb::Status::OK();
    } else if (error->severity() < rocksdb::Status::kHardError) {
      // Without paranoid checks, RocksDB would neither report a failed flush nor repeat it.
      *error = rocksdb::Status(*error, rocksdb::Status::kHardError);
    }
  }
};

}  // namespace

// `options` is a `rocksdb_options_t`, whose only member is a `rocksdb::Options`.
extern "C" void basalt_survive_full_disk(rocksdb::Options* options) {
  // A preallocation takes 4 MiB for a manifest and 35 MiB for an SST of any size, or else all the space that is left.
  options->allow_fallocate = false;
  options->listeners.push_back(std::make_shared<NoSpaceListener>());
  options->sst_file_manager.reset(
      rocksdb::NewSstFileManager(options->env, std::make_shared<UnlimitedSpace>(), options->info_log));
}
