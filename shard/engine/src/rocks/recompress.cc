// Lists the reads of SSTs and rewrites single ones, for recompress.rs. RocksDB's C interface cannot do either.

#include <cstdint>
#include <cstring>
#include <map>
#include <string>

#include "rocksdb/db.h"
#include "rocksdb/metadata.h"
#include "rocksdb/options.h"
#include "rocksdb/table_properties.h"

// recompress.rs documents this type and the functions. `db` is a `rocksdb_t` and `cf` a
// `rocksdb_column_family_handle_t`. Each begins with the pointer that it wraps.
struct BasaltListedSst {
  uint64_t number;
  uint64_t bytes;
  uint64_t reads;
  int level;
  bool is_zstd;
};

extern "C" void basalt_list_ssts(rocksdb::DB* const* db, rocksdb::ColumnFamilyHandle* const* cf, void* out,
                                 void (*receive)(void* out, BasaltListedSst sst)) {
  rocksdb::TablePropertiesCollection tables;
  if (!(*db)->GetPropertiesOfAllTables(*cf, &tables).ok()) {
    return;
  }
  std::map<std::string, bool> is_zstd;
  for (const auto& [path, table] : tables) {
    is_zstd[path.substr(path.rfind('/') + 1)] = table->compression_name == "ZSTD";
  }
  rocksdb::ColumnFamilyMetaData tree;
  (*db)->GetColumnFamilyMetaData(*cf, &tree);
  for (const auto& level : tree.levels) {
    for (const auto& file : level.files) {
      if (const auto found = is_zstd.find(file.relative_filename); found != is_zstd.end()) {
        receive(out, {file.file_number, file.size, file.num_reads_sampled, level.level, found->second});
      }
    }
  }
}

extern "C" bool basalt_rewrite_sst(rocksdb::DB* const* db, rocksdb::ColumnFamilyHandle* const* cf, uint64_t number,
                                   int level, bool uses_zstd, char** error) {
  rocksdb::CompactionOptions options;
  // This option is unsafe only with compression options that suit one algorithm, and Basalt sets none.
  options.compression = uses_zstd ? rocksdb::kZSTD : rocksdb::kLZ4Compression;
  options.max_subcompactions = 1;
  const rocksdb::Status status = (*db)->CompactFiles(options, *cf, {std::to_string(number) + ".sst"}, level);
  // Another compaction has taken the file, or has moved or replaced it.
  const bool is_obsolete = status.IsAborted() || status.IsInvalidArgument();
  if (!status.ok() && !is_obsolete && !status.IsShutdownInProgress()) {
    *error = strdup(status.ToString().c_str());
  }
  return status.ok();
}
