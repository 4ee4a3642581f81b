// A RocksDB environment whose new files are buffers of sst_stream.rs. RocksDB's C interface can write SSTs only to disk.

#include <cstddef>
#include <cstdint>
#include <memory>
#include <string>

#include "rocksdb/env.h"
#include "rocksdb/file_system.h"
#include "rocksdb/options.h"

// sst_stream.rs defines and documents this function.
extern "C" {
struct BasaltBuffer;
void basalt_buffer_append(const BasaltBuffer* buffer, const char* bytes, size_t len);
}

namespace {

using rocksdb::IODebugContext;
using rocksdb::IOOptions;
using rocksdb::IOStatus;

class BufferFile final : public rocksdb::FSWritableFile {
 public:
  explicit BufferFile(const BasaltBuffer* buffer) : buffer_(buffer) {}

  using FSWritableFile::Append;

  IOStatus Append(const rocksdb::Slice& data, const IOOptions& /*options*/, IODebugContext* /*debug*/) override {
    basalt_buffer_append(buffer_, data.data(), data.size());
    size_ += data.size();
    return IOStatus::OK();
  }

  IOStatus Close(const IOOptions& /*options*/, IODebugContext* /*debug*/) override { return IOStatus::OK(); }

  IOStatus Flush(const IOOptions& /*options*/, IODebugContext* /*debug*/) override { return IOStatus::OK(); }

  IOStatus Sync(const IOOptions& /*options*/, IODebugContext* /*debug*/) override { return IOStatus::OK(); }

  uint64_t GetFileSize(const IOOptions& /*options*/, IODebugContext* /*debug*/) override { return size_; }

 private:
  const BasaltBuffer* buffer_;
  uint64_t size_ = 0;
};

class BufferFileSystem final : public rocksdb::FileSystemWrapper {
 public:
  explicit BufferFileSystem(const BasaltBuffer* buffer)
      : FileSystemWrapper(rocksdb::FileSystem::Default()), buffer_(buffer) {}

  const char* Name() const override { return "BasaltBuffer"; }

  IOStatus NewWritableFile(const std::string& /*path*/, const rocksdb::FileOptions& /*options*/,
                           std::unique_ptr<rocksdb::FSWritableFile>* result, IODebugContext* /*debug*/) override {
    *result = std::make_unique<BufferFile>(buffer_);
    return IOStatus::OK();
  }

  // A writer that fails deletes its file.
  IOStatus DeleteFile(const std::string& /*path*/, const IOOptions& /*options*/, IODebugContext* /*debug*/) override {
    return IOStatus::OK();
  }

 private:
  const BasaltBuffer* buffer_;
};

}  // namespace

// `options` is a `rocksdb_options_t`, whose only member is a `rocksdb::Options`.
extern "C" rocksdb::Env* basalt_buffer_env_create(rocksdb::Options* options, const BasaltBuffer* buffer) {
  options->env = rocksdb::NewCompositeEnv(std::make_shared<BufferFileSystem>(buffer)).release();
  return options->env;
}

extern "C" void basalt_buffer_env_destroy(rocksdb::Env* env) { delete env; }
