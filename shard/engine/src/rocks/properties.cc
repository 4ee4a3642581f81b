// Stores and loads the table property of properties.rs. RocksDB's C interface cannot do either.

#include <cstddef>
#include <cstdint>
#include <memory>
#include <string>

#include "rocksdb/db.h"
#include "rocksdb/options.h"
#include "rocksdb/table_properties.h"

// properties.rs defines and documents these functions.
extern "C" {
struct BasaltCollector;
using BasaltReceive = void (*)(void* out, const char* bytes, size_t len);
BasaltCollector* basalt_collector_create(bool is_write_cf);
void basalt_collector_destroy(BasaltCollector* collector);
void basalt_collector_add(BasaltCollector* collector, const char* key, size_t key_len, const char* value,
                          size_t value_len);
void basalt_collector_encode(BasaltCollector* collector, void* out, BasaltReceive receive);
}

namespace {

constexpr const char* kProperty = "basalt.properties.1";

class Collector final : public rocksdb::TablePropertiesCollector {
 public:
  explicit Collector(bool is_write_cf) : state_(basalt_collector_create(is_write_cf), basalt_collector_destroy) {}

  const char* Name() const override { return "Basalt"; }

  rocksdb::Status AddUserKey(const rocksdb::Slice& key, const rocksdb::Slice& value, rocksdb::EntryType type,
                             rocksdb::SequenceNumber /*sequence*/, uint64_t /*file_size*/) override {
    if (type == rocksdb::kEntryPut) {
      basalt_collector_add(state_.get(), key.data(), key.size(), value.data(), value.size());
    }
    return rocksdb::Status::OK();
  }

  rocksdb::Status Finish(rocksdb::UserCollectedProperties* properties) override {
    basalt_collector_encode(state_.get(), &(*properties)[kProperty], [](void* out, const char* bytes, size_t len) {
      static_cast<std::string*>(out)->assign(bytes, len);
    });
    return rocksdb::Status::OK();
  }

  rocksdb::UserCollectedProperties GetReadableProperties() const override { return {}; }

 private:
  std::unique_ptr<BasaltCollector, decltype(&basalt_collector_destroy)> state_;
};

class Factory final : public rocksdb::TablePropertiesCollectorFactory {
 public:
  explicit Factory(bool is_write_cf) : is_write_cf_(is_write_cf) {}

  const char* Name() const override { return "Basalt"; }

  rocksdb::TablePropertiesCollector* CreateTablePropertiesCollector(Context /*context*/) override {
    return new Collector(is_write_cf_);
  }

 private:
  bool is_write_cf_;
};

}  // namespace

// `options` is a `rocksdb_options_t`, whose only member is a `rocksdb::Options`.
extern "C" void basalt_use_collector(rocksdb::Options* options, bool is_write_cf) {
  options->table_properties_collector_factories.push_back(std::make_shared<Factory>(is_write_cf));
}

// `db` is a `rocksdb_t` and `cf` a `rocksdb_column_family_handle_t`. Each begins with the pointer that it wraps.
extern "C" bool basalt_load_properties(rocksdb::DB* const* db, rocksdb::ColumnFamilyHandle* const* cf,
                                       const char* start, size_t start_len, const char* end, size_t end_len, void* out,
                                       BasaltReceive receive) {
  const rocksdb::Range range({start, start_len}, {end, end_len});
  rocksdb::TablePropertiesCollection tables;
  if (!(*db)->GetPropertiesOfTablesInRange(*cf, &range, 1, &tables).ok()) {
    return false;
  }
  bool is_complete = true;
  for (const auto& [path, table] : tables) {
    const auto found = table->user_collected_properties.find(kProperty);
    if (found == table->user_collected_properties.end()) {
      is_complete = false;
    } else {
      receive(out, found->second.data(), found->second.size());
    }
  }
  return is_complete;
}
