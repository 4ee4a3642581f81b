// A RocksDB memtable whose index is in mod.rs. RocksDB's C interface cannot define one.

#include <array>
#include <cstddef>
#include <memory>
#include <new>

// The internal headers need this.
#define ROCKSDB_PLATFORM_POSIX

#include "db/lookup_key.h"
#include "memory/arena.h"
#include "rocksdb/memtablerep.h"
#include "rocksdb/options.h"
#include "rocksdb/slice.h"
#include "util/coding.h"

// mod.rs defines and documents these.
extern "C" {
struct BasaltIndex;
struct BasaltRun {
  size_t len;
  size_t position;
  std::array<const char*, 31> entries;
};
BasaltIndex* basalt_memtable_new();
void basalt_memtable_free(BasaltIndex* index);
size_t basalt_memtable_bytes(const BasaltIndex* index);
void basalt_memtable_insert(const BasaltIndex* index, const char* entry);
void basalt_memtable_find(const BasaltIndex* index, const char* key, size_t len, bool is_after, BasaltRun* run);
}

namespace {

using rocksdb::GetLengthPrefixedSlice;
using rocksdb::MemTableRep;
using rocksdb::Slice;

// How many entries ahead a forward iteration loads into the CPU cache.
constexpr size_t kPrefetchDistance = 3;

class Cursor final : public MemTableRep::Iterator {
 public:
  explicit Cursor(const BasaltIndex* index) : index_(index) {}

  [[nodiscard]] bool Valid() const override { return run_.position < run_.len; }

  [[nodiscard]] const char* key() const override { return run_.entries[run_.position]; }

  void Next() override {
    if (run_.position + 1 == run_.len) {
      Find(GetLengthPrefixedSlice(key()), true);
    } else {
      ++run_.position;
    }
    if (run_.position + kPrefetchDistance < run_.len) {
      __builtin_prefetch(run_.entries[run_.position + kPrefetchDistance]);
    }
  }

  void Prev() override {
    if (run_.position == 0) {
      Find(GetLengthPrefixedSlice(key()), false);
    }
    StepBack();
  }

  void Seek(const Slice& internal_key, const char* memtable_key) override {
    Find(memtable_key == nullptr ? internal_key : GetLengthPrefixedSlice(memtable_key), false);
  }

  void SeekForPrev(const Slice& internal_key, const char* memtable_key) override {
    Find(memtable_key == nullptr ? internal_key : GetLengthPrefixedSlice(memtable_key), true);
    StepBack();
  }

  void SeekToFirst() override { Find(Slice(nullptr, 0), false); }

  void SeekToLast() override {
    Find(Slice(nullptr, 0), true);
    StepBack();
  }

 private:
  void Find(const Slice& key, bool is_after) { basalt_memtable_find(index_, key.data(), key.size(), is_after, &run_); }

  // Before the first entry, the cursor becomes invalid.
  void StepBack() { run_.position = run_.position == 0 ? run_.len : run_.position - 1; }

  const BasaltIndex* index_;
  BasaltRun run_{};
};

class Memtable final : public MemTableRep {
 public:
  Memtable(const KeyComparator& comparator, rocksdb::Allocator* allocator)
      : MemTableRep(allocator), comparator_(comparator) {}

  void Insert(rocksdb::KeyHandle entry) override { basalt_memtable_insert(index_.get(), static_cast<char*>(entry)); }

  bool Contains(const char* key) const override {
    Cursor cursor(index_.get());
    cursor.Seek(Slice(), key);
    return cursor.Valid() && comparator_(cursor.key(), key) == 0;
  }

  void Get(const rocksdb::LookupKey& key, void* argument, bool (*wants_more)(void*, const char*)) override {
    Cursor cursor(index_.get());
    cursor.Seek(key.internal_key(), nullptr);
    while (cursor.Valid() && wants_more(argument, cursor.key())) {
      cursor.Next();
    }
  }

  size_t ApproximateMemoryUsage() override { return basalt_memtable_bytes(index_.get()); }

  Iterator* GetIterator(rocksdb::Arena* arena) override {
    if (arena == nullptr) {
      return new Cursor(index_.get());
    }
    return new (arena->AllocateAligned(sizeof(Cursor))) Cursor(index_.get());
  }

 private:
  const KeyComparator& comparator_;
  std::unique_ptr<BasaltIndex, decltype(&basalt_memtable_free)> index_{basalt_memtable_new(), basalt_memtable_free};
};

class Factory final : public rocksdb::MemTableRepFactory {
 public:
  [[nodiscard]] const char* Name() const override { return "BasaltMemtable"; }

  using MemTableRepFactory::CreateMemTableRep;
  MemTableRep* CreateMemTableRep(const MemTableRep::KeyComparator& comparator, rocksdb::Allocator* allocator,
                                 const rocksdb::SliceTransform* /*prefixes*/, rocksdb::Logger* /*logger*/) override {
    return new Memtable(comparator, allocator);
  }
};

}  // namespace

// `options` is a `rocksdb_options_t`, whose only member is a `rocksdb::Options`.
extern "C" void basalt_use_memtable(rocksdb::Options* options) {
  options->memtable_factory = std::make_shared<Factory>();
}
