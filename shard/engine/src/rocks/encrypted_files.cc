// A RocksDB file system that encrypts new files and decrypts sequential reads, with encrypted_files.rs. Random reads are
// in file_system.cc. RocksDB sees only the plain text: no size or offset includes the header.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <string>
#include <string_view>
#include <utility>

#include "rocksdb/file_system.h"

// encrypted_files.rs defines and documents these functions.
extern "C" {
struct BasaltKeys;
struct BasaltKeystream;
using BasaltReceiver = void (*)(void* out, const char* bytes, size_t len);
const BasaltKeystream* basalt_keystream_start(const BasaltKeys* keys, void* header, BasaltReceiver receive);
void basalt_keystream_apply(const BasaltKeystream* keystream, uint64_t offset, char* bytes, size_t len);
void basalt_keystream_free(const BasaltKeystream* keystream);
uint64_t basalt_header_bytes(const BasaltKeys* keys, const char* path);
int basalt_read_encrypted(const BasaltKeys* keys, const char* path, void* out, BasaltReceiver receive);
}

namespace {

using rocksdb::FileOptions;
using rocksdb::FSWritableFile;
using rocksdb::IODebugContext;
using rocksdb::IOOptions;
using rocksdb::IOStatus;
using rocksdb::Slice;

// The results of `basalt_read_encrypted`.
constexpr int kPlain = 0;
constexpr int kDecrypted = 1;

void AssignString(void* out, const char* bytes, size_t len) { static_cast<std::string*>(out)->assign(bytes, len); }

// These hold no keys or values, and stay plain: the WAL is empty, and a `.dbtmp` file becomes one of the others.
bool IsExempt(std::string_view path) {
  const std::string_view name = path.substr(path.rfind('/') + 1);
  return name == "CURRENT" || name == "IDENTITY" || name.starts_with("OPTIONS-") || name.ends_with(".dbtmp") ||
         name.ends_with(".log");
}

// Each of these operations could use a part of the keystream twice.
IOStatus Overwrite() { return IOStatus::NotSupported("an encrypted file is written once, from start to end"); }

using Keystream = std::unique_ptr<const BasaltKeystream, decltype(&basalt_keystream_free)>;

class EncryptingFile final : public rocksdb::FSWritableFileOwnerWrapper {
 public:
  EncryptingFile(std::unique_ptr<FSWritableFile> file, Keystream keystream, uint64_t header_bytes)
      : FSWritableFileOwnerWrapper(std::move(file)), keystream_(std::move(keystream)), header_bytes_(header_bytes) {}

  IOStatus Append(const Slice& data, const IOOptions& options, IODebugContext* debug) override {
    // After a failure, the length of the file is unknown.
    if (status_.ok()) {
      buffer_.assign(data.data(), data.size());
      basalt_keystream_apply(keystream_.get(), size_, buffer_.data(), buffer_.size());
      status_ = target()->Append(buffer_, options, debug);
      size_ += status_.ok() ? data.size() : 0;
    }
    return status_;
  }

  IOStatus Append(const Slice& data, const IOOptions& options, const rocksdb::DataVerificationInfo& /*of_plain_text*/,
                  IODebugContext* debug) override {
    return Append(data, options, debug);
  }

  IOStatus PositionedAppend(const Slice& /*data*/, uint64_t /*offset*/, const IOOptions& /*options*/,
                            IODebugContext* /*debug*/) override {
    return Overwrite();
  }

  IOStatus PositionedAppend(const Slice& /*data*/, uint64_t /*offset*/, const IOOptions& /*options*/,
                            const rocksdb::DataVerificationInfo& /*info*/, IODebugContext* /*debug*/) override {
    return Overwrite();
  }

  IOStatus Truncate(uint64_t /*size*/, const IOOptions& /*options*/, IODebugContext* /*debug*/) override {
    return Overwrite();
  }

  uint64_t GetFileSize(const IOOptions& /*options*/, IODebugContext* /*debug*/) override { return size_; }

  IOStatus RangeSync(uint64_t offset, uint64_t len, const IOOptions& options, IODebugContext* debug) override {
    return target()->RangeSync(header_bytes_ + offset, len, options, debug);
  }

  IOStatus InvalidateCache(size_t offset, size_t len) override {
    return target()->InvalidateCache(header_bytes_ + offset, len);
  }

 private:
  Keystream keystream_;
  uint64_t header_bytes_;
  uint64_t size_ = 0;
  std::string buffer_;
  IOStatus status_;
};

class DecryptedFile final : public rocksdb::FSSequentialFile {
 public:
  explicit DecryptedFile(std::string contents) : contents_(std::move(contents)), unread_(contents_) {}

  IOStatus Read(size_t len, const IOOptions& /*options*/, Slice* result, char* scratch,
                IODebugContext* /*debug*/) override {
    *result = Slice(scratch, unread_.copy(scratch, len));
    return Skip(len);
  }

  IOStatus Skip(uint64_t len) override {
    unread_.remove_prefix(std::min<uint64_t>(len, unread_.size()));
    return IOStatus::OK();
  }

 private:
  std::string contents_;
  std::string_view unread_;
};

class EncryptedFiles final : public rocksdb::FileSystemWrapper {
 public:
  explicit EncryptedFiles(const BasaltKeys* keys) : FileSystemWrapper(rocksdb::FileSystem::Default()), keys_(keys) {}

  const char* Name() const override { return "BasaltEncryptedFiles"; }

  IOStatus NewWritableFile(const std::string& path, const FileOptions& options, std::unique_ptr<FSWritableFile>* result,
                           IODebugContext* debug) override {
    IOStatus status = target()->NewWritableFile(path, options, result, debug);
    if (!status.ok() || IsExempt(path)) {
      return status;
    }
    std::string header;
    Keystream keystream(basalt_keystream_start(keys_, &header, AssignString), basalt_keystream_free);
    if (keystream != nullptr) {
      std::unique_ptr<FSWritableFile> file = std::move(*result);
      status = file->Append(header, options.io_options, debug);
      if (status.ok()) {
        *result = std::make_unique<EncryptingFile>(std::move(file), std::move(keystream), header.size());
      }
    }
    return status;
  }

  // With Basalt's options, RocksDB reopens only its WAL, and calls neither of the next two methods.
  IOStatus ReopenWritableFile(const std::string& path, const FileOptions& options,
                              std::unique_ptr<FSWritableFile>* result, IODebugContext* debug) override {
    if (!IsExempt(path)) {
      return Overwrite();
    }
    return target()->ReopenWritableFile(path, options, result, debug);
  }

  IOStatus ReuseWritableFile(const std::string& /*path*/, const std::string& /*old_path*/,
                             const FileOptions& /*options*/, std::unique_ptr<FSWritableFile>* /*result*/,
                             IODebugContext* /*debug*/) override {
    return Overwrite();
  }

  IOStatus NewRandomRWFile(const std::string& /*path*/, const FileOptions& /*options*/,
                           std::unique_ptr<rocksdb::FSRandomRWFile>* /*result*/, IODebugContext* /*debug*/) override {
    return Overwrite();
  }

  IOStatus NewSequentialFile(const std::string& path, const FileOptions& options,
                             std::unique_ptr<rocksdb::FSSequentialFile>* result, IODebugContext* debug) override {
    IOStatus status = target()->NewSequentialFile(path, options, result, debug);
    if (!status.ok() || IsExempt(path)) {
      return status;
    }
    std::string received;
    const int outcome = basalt_read_encrypted(keys_, path.c_str(), &received, AssignString);
    if (outcome == kDecrypted) {
      *result = std::make_unique<DecryptedFile>(std::move(received));
    } else if (outcome != kPlain) {
      result->reset();
      status = IOStatus::IOError("cannot read " + path, received);
    }
    return status;
  }

  IOStatus GetFileSize(const std::string& path, const IOOptions& options, uint64_t* size,
                       IODebugContext* debug) override {
    IOStatus status = target()->GetFileSize(path, options, size, debug);
    if (status.ok() && !IsExempt(path)) {
      *size -= std::min(*size, basalt_header_bytes(keys_, path.c_str()));
    }
    return status;
  }

 private:
  const BasaltKeys* keys_;
};

}  // namespace

std::shared_ptr<rocksdb::FileSystem> BasaltEncryptedFiles(const BasaltKeys* keys) {
  return std::make_shared<EncryptedFiles>(keys);
}
