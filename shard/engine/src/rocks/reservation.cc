// Calls of a write buffer manager that RocksDB's C interface lacks. reservation.rs documents them.

#include <cstddef>

#include "rocksdb/options.h"
#include "rocksdb/write_buffer_manager.h"

// `options` is a `rocksdb_options_t`, whose only member is a `rocksdb::Options`.
extern "C" void basalt_resize_reservation(const rocksdb::Options* options, size_t before, size_t after) {
  if (after > before) {
    options->write_buffer_manager->ReserveMem(after - before);
  } else {
    options->write_buffer_manager->FreeMem(before - after);
  }
}
