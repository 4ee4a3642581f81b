// A RocksDB file system that passes reads of SSTs to file_system.rs. RocksDB's C interface cannot define one.

#include <atomic>
#include <cerrno>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <string>
#include <system_error>
#include <utility>

#include "rocksdb/env.h"
#include "rocksdb/file_system.h"
#include "rocksdb/options.h"

// file_system.rs defines and documents these functions.
extern "C" {
struct BasaltKeys;
struct BasaltSst;
const BasaltSst* basalt_sst_open(const BasaltKeys* keys, const char* path, uint64_t* size, int* header_error);
void basalt_sst_close(const BasaltSst* sst);
int64_t basalt_sst_read(const BasaltSst* sst, uint64_t offset, char* buffer, size_t len);
bool basalt_sst_read_cached(const BasaltSst* sst, uint64_t offset, char* buffer, size_t len);
void basalt_sst_read_ahead(const BasaltSst* sst, uint64_t offset, size_t len);
}

// encrypted_files.cc defines this function.
std::shared_ptr<rocksdb::FileSystem> BasaltEncryptedFiles(const BasaltKeys* keys);

namespace {

using rocksdb::IODebugContext;
using rocksdb::IOOptions;
using rocksdb::IOStatus;

// Only the reads of cores have a timeout.
bool MayWait(const IOOptions& options) { return options.timeout.count() == 0; }

// An error that concerns one file's content is corruption: a bad sector (EIO, ENODATA), a checksum of the device or the
// file system (EILSEQ, EBADMSG, EUCLEAN), or an impossible offset from a corrupt footer (EINVAL). So is the loss of a
// file that is opened for each read (ENOENT).
IOStatus ReadFailure(const std::string& path, int error) {
  const std::string what = "cannot read " + path;
  const std::string why = error == ENOKEY ? "its data key is not in data-keys; restore the newest data-keys of this node"
                                          : std::generic_category().message(error);
  const bool is_corrupt = error == EIO || error == ENODATA || error == EILSEQ || error == EBADMSG || error == EUCLEAN ||
                          error == EINVAL || error == ENOENT;
  return is_corrupt ? IOStatus::Corruption(what, why) : IOStatus::IOError(what, why);
}  // NOLINT(clang-analyzer-cplusplus.NewDeleteLeaks): the returned status owns its message.

class SstFile final : public rocksdb::FSRandomAccessFile {
 public:
  SstFile(const BasaltSst* sst, std::string path, uint64_t size)
      : sst_(sst, basalt_sst_close), path_(std::move(path)), size_(size) {}

  IOStatus Read(uint64_t offset, size_t len, const IOOptions& options, rocksdb::Slice* result, char* scratch,
                IODebugContext* /*debug*/) const override {
    *result = rocksdb::Slice(scratch, 0);
    if (!MayWait(options)) {
      if (!basalt_sst_read_cached(sst_.get(), offset, scratch, len)) {
        return IOStatus::TimedOut();
      }
      *result = rocksdb::Slice(scratch, len);
      return IOStatus::OK();
    }
    was_read_.store(true, std::memory_order_relaxed);
    const int64_t count = basalt_sst_read(sst_.get(), offset, scratch, len);
    if (count < 0) {
      return ReadFailure(path_, static_cast<int>(-count));
    }
    *result = rocksdb::Slice(scratch, static_cast<size_t>(count));
    return IOStatus::OK();
  }

  IOStatus Prefetch(uint64_t offset, size_t len, const IOOptions& options, IODebugContext* /*debug*/) override {
    // Before it reads the footer, RocksDB asks for all index and filter blocks, which a start does not need.
    if (MayWait(options) && was_read_.load(std::memory_order_relaxed)) {
      basalt_sst_read_ahead(sst_.get(), offset, len);
    }
    return IOStatus::OK();
  }

  IOStatus GetFileSize(uint64_t* result) override {
    *result = size_;
    return IOStatus::OK();
  }

 private:
  std::unique_ptr<const BasaltSst, decltype(&basalt_sst_close)> sst_;
  std::string path_;
  uint64_t size_;
  mutable std::atomic<bool> was_read_{false};
};

class FileSystem final : public rocksdb::FileSystemWrapper {
 public:
  explicit FileSystem(const BasaltKeys* keys) : FileSystemWrapper(BasaltEncryptedFiles(keys)), keys_(keys) {}

  const char* Name() const override { return "Basalt"; }

  // `SstFile` has no asynchronous reads, which the default file system may claim.
  void SupportedOps(int64_t& operations) override { operations = 1U << unsigned{rocksdb::kFSPrefetch}; }

  IOStatus NewRandomAccessFile(const std::string& path, const rocksdb::FileOptions& options,
                               std::unique_ptr<rocksdb::FSRandomAccessFile>* result, IODebugContext* debug) override {
    uint64_t size = 0;
    int header_error = 0;
    const BasaltSst* sst = basalt_sst_open(keys_, path.c_str(), &size, &header_error);
    if (header_error != 0) {
      return ReadFailure(path, header_error);
    }
    if (sst != nullptr) {
      *result = std::make_unique<SstFile>(sst, path, size);
      return IOStatus::OK();
    }
    // RocksDB's own attempt describes the failure. If it succeeds, its file would block the cores.
    IOStatus status = target()->NewRandomAccessFile(path, options, result, debug);
    result->reset();
    if (status.ok()) {
      return IOStatus::IOError("cannot open " + path);
    }
    return status;
  }

 private:
  const BasaltKeys* keys_;
};

}  // namespace

extern "C" rocksdb::Env* basalt_env_create(const BasaltKeys* keys) {
  return rocksdb::NewCompositeEnv(std::make_shared<FileSystem>(keys)).release();
}

// `options` is a `rocksdb_options_t`, whose only member is a `rocksdb::Options`.
extern "C" void basalt_use_env(rocksdb::Options* options, rocksdb::Env* env) { options->env = env; }
