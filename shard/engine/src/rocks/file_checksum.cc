// Whole-file checksums that file_checksum.rs computes. RocksDB's C interface cannot define them.

#include "rocksdb/file_checksum.h"

#include <cstddef>
#include <cstdint>
#include <memory>
#include <string>

#include "rocksdb/options.h"

extern "C" uint32_t basalt_crc32c_append(uint32_t crc, const char* bytes, size_t len);

namespace {

// The name and the big-endian form are those of RocksDB's own CRC-32C, which released manifests contain.
constexpr const char* kFunction = "FileChecksumCrc32c";

class Checksum final : public rocksdb::FileChecksumGenerator {
 public:
  const char* Name() const override { return kFunction; }

  void Update(const char* bytes, size_t len) override { crc_ = basalt_crc32c_append(crc_, bytes, len); }

  void Finalize() override {}

  std::string GetChecksum() const override {
    const auto byte = [this](unsigned shift) { return static_cast<char>(crc_ >> shift); };
    return {byte(24), byte(16), byte(8), byte(0)};
  }

 private:
  uint32_t crc_ = 0;
};

class Factory final : public rocksdb::FileChecksumGenFactory {
 public:
  const char* Name() const override { return "Basalt"; }

  std::unique_ptr<rocksdb::FileChecksumGenerator> CreateFileChecksumGenerator(
      const rocksdb::FileChecksumGenContext& context) override {
    const std::string& wanted = context.requested_checksum_func_name;
    return wanted.empty() || wanted == kFunction ? std::make_unique<Checksum>() : nullptr;
  }
};

}  // namespace

// `options` is a `rocksdb_options_t`, whose only member is a `rocksdb::Options`.
extern "C" void basalt_use_file_checksums(rocksdb::Options* options) {
  options->file_checksum_gen_factory = std::make_shared<Factory>();
}
