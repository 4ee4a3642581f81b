//! Compiles `file_system.cc` against the headers in `librocksdb-sys`, whose version a prebuilt RocksDB also has.

use std::error::Error;
use std::path::Path;

const SOURCE: &str = "src/rocks/file_system.cc";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={SOURCE}");
    let headers = Path::new(&std::env::var("DEP_ROCKSDB_CARGO_MANIFEST_DIR")?).join("rocksdb/include");
    cc::Build::new()
        .cpp(true)
        .std("c++20")
        .define("NDEBUG", None)
        // A RocksDB that is compiled from source has no type information to link against.
        .flag("-fno-rtti")
        .flag("-isystem")
        .flag(headers)
        .file(SOURCE)
        .try_compile("basalt_file_system")?;
    Ok(())
}
