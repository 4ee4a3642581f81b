//! Compiles `protos/*.proto` to Rust without `protoc`.
//!
//! prost-build generates the messages. [`services::Generator`] generates the services, because Basalt's handlers are
//! `!Send` and independent of the transport.

#[path = "build/commands.rs"]
mod commands;
#[path = "build/omitted.rs"]
mod omitted;
#[path = "build/services.rs"]
mod services;

use prost::Message;
use std::error::Error;
use std::path::{Path, PathBuf};

macro_rules! secret_messages {
    ($($package:ident::$message:ident),* $(,)?) => {
        const SECRET_MESSAGES: &[&str] = &[$(concat!(".", stringify!($package), ".", stringify!($message))),*];
    };
}
include!("build/secret_messages.rs");

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=protos");
    println!("cargo::rerun-if-changed=build");
    println!("cargo::rerun-if-changed=omitted-fields.txt");

    let files = proto_files(Path::new("protos"))?;
    let descriptors = protox::Compiler::new(["protos"])?.include_imports(true).open_files(files)?.file_descriptor_set();

    let out_dir = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out_dir.join("descriptors.bin"), descriptors.encode_to_vec())?;

    let commands = commands::generate(&descriptors).ok_or("tikvpb has no BatchCommandsRequest.Request")?;
    std::fs::write(out_dir.join("commands.rs"), commands)?;

    let mut config = prost_build::Config::new();
    let decoders = omitted::generate(&descriptors, &std::fs::read_to_string("omitted-fields.txt")?, &mut config)?;
    std::fs::write(out_dir.join("omitted.rs"), decoders)?;

    config
        // The formatter would break the lines that `reorder_attributes` looks for.
        .format(false)
        .bytes(["."])
        .btree_map(["."])
        // A scan returns thousands of pairs. The error is rare and many times larger than the other fields.
        .boxed(".kvrpcpb.KvPair.error")
        .skip_debug(SECRET_MESSAGES.iter().map(|name| name.replace(".Gcs", ".GCS")))
        .service_generator(Box::new(services::Generator))
        .compile_fds(descriptors.clone())?;
    for file in &descriptors.file {
        let path = out_dir.join(format!("{}.rs", file.package()));
        let source = omitted::reorder_attributes(&std::fs::read_to_string(&path)?);
        std::fs::write(path, source.ok_or("prost-build's output has changed its form")?)?;
    }
    Ok(())
}

/// Returns the `.proto` files in `dir`, sorted by name.
fn proto_files(dir: &Path) -> Result<Vec<PathBuf>, Box<dyn Error>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "proto") {
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
}
