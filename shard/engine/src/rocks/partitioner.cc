// Ends the SSTs of a compaction at the bounds that partitioner.rs keeps. RocksDB's C interface cannot express this.

#include <cstddef>
#include <cstdint>
#include <memory>
#include <string>
#include <utility>

#include "rocksdb/options.h"
#include "rocksdb/sst_partitioner.h"

// partitioner.rs defines and documents these functions.
extern "C" {
struct BasaltBounds;
void basalt_bounds_release(const BasaltBounds* bounds);
void basalt_bounds_next(const BasaltBounds* bounds, const char* key, size_t len, void* next,
                        void (*assign)(void* next, const char* bound, size_t len));
}

namespace {

using Bounds = std::shared_ptr<const BasaltBounds>;
using rocksdb::Slice;

// A smaller SST goes on across a bound, and then ends at this size.
constexpr uint64_t kFileBytesMin = uint64_t{4} << 20U;

class Partitioner final : public rocksdb::SstPartitioner {
 public:
  Partitioner(Bounds bounds, const Slice& first) : bounds_(std::move(bounds)), next_(BoundAfter(first)) {}

  const char* Name() const override { return "Basalt"; }

  rocksdb::PartitionerResult ShouldPartition(const rocksdb::PartitionerRequest& request) override {
    // The entries of one key stay in one SST.
    if (request.current_output_file_size < kFileBytesMin || !Reaches(*request.current_user_key, next_) ||
        *request.prev_user_key == *request.current_user_key) {
      return rocksdb::kNotRequired;
    }
    next_ = BoundAfter(*request.current_user_key);
    return rocksdb::kRequired;
  }

  bool CanDoTrivialMove(const Slice& first, const Slice& last) override { return !Reaches(last, BoundAfter(first)); }

 private:
  static bool Reaches(const Slice& key, const std::string& bound) { return !bound.empty() && key.compare(bound) >= 0; }

  // Returns an empty string if there is none.
  std::string BoundAfter(const Slice& key) const {
    std::string next;
    basalt_bounds_next(bounds_.get(), key.data(), key.size(), &next, [](void* out, const char* bound, size_t len) {
      static_cast<std::string*>(out)->assign(bound, len);
    });
    return next;
  }

  Bounds bounds_;
  std::string next_;
};

class Factory final : public rocksdb::SstPartitionerFactory {
 public:
  explicit Factory(const BasaltBounds* bounds) : bounds_(bounds, basalt_bounds_release) {}

  const char* Name() const override { return "Basalt"; }

  std::unique_ptr<rocksdb::SstPartitioner> CreatePartitioner(
      const rocksdb::SstPartitioner::Context& context) const override {
    return std::make_unique<Partitioner>(bounds_, context.smallest_user_key);
  }

 private:
  Bounds bounds_;
};

}  // namespace

// `options` is a `rocksdb_options_t`, whose only member is a `rocksdb::Options`.
extern "C" void basalt_use_partitioner(rocksdb::Options* options, const BasaltBounds* bounds) {
  options->sst_partitioner_factory = std::make_shared<Factory>(bounds);
}
