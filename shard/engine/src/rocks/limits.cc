// Changes of limits that RocksDB's C interface lacks. limits.rs documents them.

#include <algorithm>
#include <string>

#include "rocksdb/advanced_cache.h"
#include "rocksdb/db.h"
#include "rocksdb/env.h"
#include "rocksdb/options.h"

// `options` is a `rocksdb_options_t`, whose only member is a `rocksdb::Options`.
extern "C" void basalt_empty_row_cache(const rocksdb::Options* options) { options->row_cache->EraseUnRefEntries(); }

// `db` is a `rocksdb_t`, whose only member is a pointer to the database.
extern "C" bool basalt_set_background_jobs(rocksdb::DB* const* db, int jobs) {
  const bool is_set = (*db)->SetDBOptions({{"max_background_jobs", std::to_string(jobs)}}).ok();
  // RocksDB gives flushes a quarter of the jobs. It adds threads by itself, but never ends one.
  const int flushes = std::max(1, jobs / 4);
  (*db)->GetEnv()->SetBackgroundThreads(flushes, rocksdb::Env::Priority::HIGH);
  (*db)->GetEnv()->SetBackgroundThreads(std::max(1, jobs - flushes), rocksdb::Env::Priority::LOW);
  return is_set;
}
