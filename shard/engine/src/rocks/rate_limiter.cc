// A RocksDB rate limiter that leaves the waiting to rate_limiter.rs. RocksDB's C interface cannot define one.

#include "rocksdb/rate_limiter.h"

#include <cstdint>
#include <memory>

#include "rocksdb/env.h"
#include "rocksdb/options.h"

// rate_limiter.rs defines and documents these functions.
extern "C" {
struct BasaltBudget;
void basalt_budget_release(const BasaltBudget* budget);
void basalt_budget_wait(const BasaltBudget* budget, uint64_t bytes, bool is_flush);
}

namespace {

using rocksdb::Env;

class Limiter final : public rocksdb::RateLimiter {
 public:
  explicit Limiter(const BasaltBudget* budget) : budget_(budget, basalt_budget_release) {}

  using RateLimiter::Request;

  void Request(const int64_t bytes, const Env::IOPriority priority) override {
    basalt_budget_wait(budget_.get(), static_cast<uint64_t>(bytes), priority != Env::IO_LOW);
  }

  int64_t GetSingleBurstBytes() const override { return 1U << 20U; }

  // The budget keeps the rate and the totals. With a rate of 0, RocksDB derives no other option from it.
  void SetBytesPerSecond(int64_t /*rate*/) override {}
  int64_t GetBytesPerSecond() const override { return 0; }
  int64_t GetTotalBytesThrough(const Env::IOPriority /*priority*/) const override { return 0; }
  int64_t GetTotalRequests(const Env::IOPriority /*priority*/) const override { return 0; }

 private:
  std::unique_ptr<const BasaltBudget, decltype(&basalt_budget_release)> budget_;
};

}  // namespace

// `options` is a `rocksdb_options_t`, whose only member is a `rocksdb::Options`.
extern "C" void basalt_use_budget(rocksdb::Options* options, const BasaltBudget* budget) {
  options->rate_limiter = std::make_shared<Limiter>(budget);
}
