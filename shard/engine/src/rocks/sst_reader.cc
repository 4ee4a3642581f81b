// Reads an SST outside any database, for sst_reader.rs. RocksDB's C interface has no SstFileReader.

#include <cstddef>
#include <memory>
#include <string>

#include "rocksdb/comparator.h"
#include "rocksdb/iterator.h"
#include "rocksdb/options.h"
#include "rocksdb/sst_file_reader.h"
#include "rocksdb/table_properties.h"

namespace {

constexpr size_t kReadAheadBytes = size_t{256} << 10U;

// An iterator hides everything but puts, so a scan would lose the rest silently.
rocksdb::Status CheckProperties(const rocksdb::TableProperties& properties) {
  if (properties.num_deletions > 0 || properties.num_range_deletions > 0 || properties.num_merge_operands > 0) {
    return rocksdb::Status::Corruption("the SST has deletions or merge operands, and only puts are supported");
  }
  if (properties.comparator_name != rocksdb::BytewiseComparator()->Name()) {
    return rocksdb::Status::Corruption("the keys of the SST are not in bytewise order");
  }
  return rocksdb::Status::OK();
}

}  // namespace

struct BasaltSstReader {
  rocksdb::SstFileReader file;
  // Null unless the file is open. Declared after the file, so that it is destroyed first.
  std::unique_ptr<rocksdb::Iterator> iterator;
  rocksdb::Status status;
  std::string message;
};

// sst_reader.rs documents this type and these functions.
struct BasaltSstEntry {
  const char* key;
  size_t key_len;
  const char* value;
  size_t value_len;
};

// `options` is a `rocksdb_options_t`, whose only member is a `rocksdb::Options`.
extern "C" BasaltSstReader* basalt_reader_open(const rocksdb::Options* options, const char* path) {
  auto* reader = new BasaltSstReader{rocksdb::SstFileReader(*options), nullptr, {}, {}};
  reader->status = reader->file.Open(path);
  if (reader->status.ok()) {
    reader->status = CheckProperties(*reader->file.GetTableProperties());
  }
  if (reader->status.ok()) {
    rocksdb::ReadOptions read;
    read.verify_checksums = true;
    read.fill_cache = false;
    read.readahead_size = kReadAheadBytes;
    reader->iterator.reset(reader->file.NewIterator(read));
  }
  return reader;
}

extern "C" void basalt_reader_close(BasaltSstReader* reader) { delete reader; }

extern "C" bool basalt_reader_advance(BasaltSstReader* reader, const char* target, size_t target_len,
                                      BasaltSstEntry* entry) {
  rocksdb::Iterator* iterator = reader->iterator.get();
  if (!reader->status.ok()) {
    return false;
  }
  if (target != nullptr) {
    iterator->Seek(rocksdb::Slice(target, target_len));
  } else if (iterator->Valid()) {
    iterator->Next();
  }
  if (!iterator->Valid()) {
    reader->status = iterator->status();
    return false;
  }
  const rocksdb::Slice key = iterator->key();
  const rocksdb::Slice value = iterator->value();
  *entry = {key.data(), key.size(), value.data(), value.size()};
  return true;
}

extern "C" const char* basalt_reader_error(BasaltSstReader* reader, bool* is_io_error) {
  if (reader->status.ok()) {
    return nullptr;
  }
  *is_io_error = reader->status.IsIOError();
  reader->message = reader->status.ToString();
  return reader->message.c_str();
}
