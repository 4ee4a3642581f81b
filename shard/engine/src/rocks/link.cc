// Links external SSTs, or those of another database, into a database, for link.rs. The C interface lacks the calls.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <memory>
#include <set>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "rocksdb/db.h"
#include "rocksdb/metadata.h"
#include "rocksdb/options.h"
#include "rocksdb/table_properties.h"

// link.rs documents these types and the exported functions.
struct BasaltColumnFamily {
  // A `rocksdb_t` and a `rocksdb_column_family_handle_t`, each of which begins with the pointer that it wraps.
  rocksdb::DB* const* db;
  rocksdb::ColumnFamilyHandle* const* handle;
};

namespace {

using rocksdb::SstFileMetaData;

// A range tombstone may reach beyond the bounds of its file, where it would delete the data of other regions.
std::set<std::string> NamesWithoutRangeTombstones(BasaltColumnFamily cf, const rocksdb::Range& range) {
  rocksdb::TablePropertiesCollection tables;
  std::set<std::string> names;
  if ((*cf.db)->GetPropertiesOfTablesInRange(*cf.handle, &range, 1, &tables).ok()) {
    for (const auto& [path, properties] : tables) {
      if (properties->num_range_deletions == 0) {
        names.insert(path.substr(path.rfind('/') + 1));
      }
    }
  }
  return names;
}

// An ingested file has one sequence number, which only the manifest records. It becomes 0 in the other database, so
// such a file cannot lie above another.
bool FitsAbove(const SstFileMetaData& file, const std::vector<SstFileMetaData>& older) {
  return file.smallest_seqno != file.largest_seqno ||
         std::ranges::none_of(older, [&file](const SstFileMetaData& other) {
           return file.smallestkey <= other.largestkey && other.smallestkey <= file.largestkey;
         });
}

// Returns the files to link, oldest first.
std::vector<SstFileMetaData> Choose(BasaltColumnFamily cf, const rocksdb::Range& range) {
  rocksdb::ColumnFamilyMetaData tree;
  (*cf.db)->GetColumnFamilyMetaData(*cf.handle, &tree);
  const std::set<std::string> plain = NamesWithoutRangeTombstones(cf, range);
  std::vector<SstFileMetaData> chosen;
  for (size_t level = tree.levels.size(); level-- > 0;) {
    const auto& files = tree.levels[level].files;
    for (size_t at = files.size(); at-- > 0;) {
      const SstFileMetaData& file = files[at];
      const bool is_inside = range.start.compare(file.smallestkey) <= 0 && range.limit.compare(file.largestkey) > 0;
      if (is_inside && plain.contains(file.relative_filename) && !file.file_checksum.empty() &&
          FitsAbove(file, chosen)) {
        chosen.push_back(file);
      }
    }
  }
  return chosen;
}

}  // namespace

extern "C" rocksdb::FileIngestionHandle* basalt_link_prepare(BasaltColumnFamily source, BasaltColumnFamily target,
                                                             const char* start, size_t start_len, const char* end,
                                                             size_t end_len, uint64_t* bytes) {
  rocksdb::IngestExternalFileArg arg;
  arg.column_family = *target.handle;
  arg.options.allow_db_generated_files = true;
  arg.options.link_files = true;
  arg.options.failed_move_fall_back_to_copy = false;
  arg.options.snapshot_consistency = false;
  arg.options.allow_blocking_flush = false;
  // The recorded checksums carry over, so the scrub still finds a file that is already corrupt.
  arg.options.verify_file_checksum = false;
  for (const SstFileMetaData& file : Choose(source, rocksdb::Range({start, start_len}, {end, end_len}))) {
    arg.external_files.push_back(file.directory + "/" + file.relative_filename);
    arg.files_checksums.push_back(file.file_checksum);
    arg.files_checksum_func_names.push_back(file.file_checksum_func_name);
    *bytes += file.size;
  }
  std::unique_ptr<rocksdb::FileIngestionHandle> prepared;
  const bool is_prepared = *bytes > 0 && (*target.db)->PrepareFileIngestion({arg}, &prepared).ok();
  return is_prepared ? prepared.release() : nullptr;
}

extern "C" bool basalt_link_commit(BasaltColumnFamily target, rocksdb::FileIngestionHandle* prepared, char** error) {
  std::unique_ptr<rocksdb::FileIngestionHandle> owned(prepared);
  const rocksdb::Status status = (*target.db)->CommitFileIngestionHandle(std::move(owned));
  // These come from the search for overlaps, before anything has changed.
  const bool is_refused = status.IsInvalidArgument() || status.IsTryAgain() || status.IsCorruption();
  if (!status.ok() && !is_refused) {
    *error = strdup(status.ToString().c_str());
  }
  return status.ok();
}

extern "C" rocksdb::FileIngestionHandle* basalt_ingest_prepare(BasaltColumnFamily target, const char* const* paths,
                                                               size_t count, bool is_isolated, char** error) {
  rocksdb::IngestExternalFileArg arg;
  arg.column_family = *target.handle;
  arg.options.move_files = true;
  arg.options.snapshot_consistency = is_isolated;
  for (const char* path : std::span(paths, count)) {
    arg.external_files.emplace_back(path);
  }
  std::unique_ptr<rocksdb::FileIngestionHandle> prepared;
  const rocksdb::Status status = (*target.db)->PrepareFileIngestion({arg}, &prepared);
  if (!status.ok()) {
    *error = strdup(status.ToString().c_str());
  }
  return prepared.release();
}

extern "C" void basalt_ingest_commit(BasaltColumnFamily target, rocksdb::FileIngestionHandle* prepared, char** error) {
  std::unique_ptr<rocksdb::FileIngestionHandle> owned(prepared);
  const rocksdb::Status status = (*target.db)->CommitFileIngestionHandle(std::move(owned));
  if (!status.ok()) {
    *error = strdup(status.ToString().c_str());
  }
}
