//! Compiles the C++ sources against the headers in `librocksdb-sys`, whose version a prebuilt RocksDB also has.

use std::error::Error;
use std::path::Path;

const SOURCES: [&str; 15] = [
    "src/rocks/encrypted_files.cc",
    "src/rocks/file_checksum.cc",
    "src/rocks/file_system.cc",
    "src/rocks/full_disk.cc",
    "src/rocks/limits.cc",
    "src/rocks/link.cc",
    "src/rocks/memtable/memtable.cc",
    "src/rocks/partitioner.cc",
    "src/rocks/properties.cc",
    "src/rocks/rate_limiter.cc",
    "src/rocks/recent.cc",
    "src/rocks/recompress.cc",
    "src/rocks/reservation.cc",
    "src/rocks/sst_reader.cc",
    "src/rocks/sst_stream.cc",
];

fn main() -> Result<(), Box<dyn Error>> {
    for source in SOURCES {
        println!("cargo::rerun-if-changed={source}");
    }
    let rocksdb = Path::new(&std::env::var("DEP_ROCKSDB_CARGO_MANIFEST_DIR")?).join("rocksdb");
    cc::Build::new()
        .cpp(true)
        .std("c++23")
        .define("NDEBUG", None)
        // A RocksDB that is compiled from source has no type information to link against.
        .flag("-fno-rtti")
        .flag("-isystem")
        .flag(rocksdb.join("include"))
        // A memtable needs some internal headers.
        .flag("-isystem")
        .flag(rocksdb)
        .files(SOURCES)
        .try_compile("basalt_rocksdb")?;
    Ok(())
}
