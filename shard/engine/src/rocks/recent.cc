// An iterator with a table filter, which the binding lacks. recent.rs documents it.

#include <cstddef>
#include <cstdint>
#include <string>

#include "rocksdb/db.h"
#include "rocksdb/options.h"
#include "rocksdb/table_properties.h"

extern "C" bool basalt_has_newer_versions(const char* property, size_t len, uint64_t ts);

// Like a `rocksdb_iterator_t`, it begins with the pointer that it wraps.
struct BasaltRecent {
  rocksdb::Iterator* iterator;
  std::string end;
  rocksdb::Slice upper_bound;
};

// `db` is a `rocksdb_t` and `cf` a `rocksdb_column_family_handle_t`.
extern "C" BasaltRecent* basalt_recent_create(rocksdb::DB* const* db, rocksdb::ColumnFamilyHandle* const* cf,
                                              const char* end, size_t end_len, uint64_t ts) {
  auto* recent = new BasaltRecent{.iterator = nullptr, .end = {end, end_len}, .upper_bound = {}};
  recent->upper_bound = recent->end;
  rocksdb::ReadOptions options;
  options.fill_cache = false;
  options.total_order_seek = true;
  options.iterate_upper_bound = &recent->upper_bound;
  options.table_filter = [ts](const rocksdb::TableProperties& table) {
    const auto found = table.user_collected_properties.find("basalt.properties.1");
    return found == table.user_collected_properties.end() ||
           basalt_has_newer_versions(found->second.data(), found->second.size(), ts);
  };
  recent->iterator = (*db)->NewIterator(options, *cf);
  return recent;
}

extern "C" void basalt_recent_destroy(BasaltRecent* recent) {
  delete recent->iterator;
  delete recent;
}
