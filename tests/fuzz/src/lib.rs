//! Fuzz targets for Basalt's own decoders.
//!
//! Each [`Target`] takes any bytes and must not panic, hang or allocate without bound. `make fuzz` runs them under
//! libFuzzer, through the entry points in `libfuzzer/`. This crate's tests run them on their seeds and on seeded mutations.

mod allocator;
mod blocks;
mod grpc;
mod memory_disk;
mod pd_journal;
mod plans;
mod protobuf;
mod raft_command;
mod raft_log;

use std::path::Path;

/// A decoder under test.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// The name of its entry point in `libfuzzer/`.
    pub name: &'static str,
    /// Decodes the input and checks the result. Returns whether the decoder accepted the input.
    pub run: fn(&[u8]) -> bool,
    /// Valid inputs, made by the project's encoders.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

/// The shallow protobuf parser, compared with prost.
pub const PROTOBUF: Target = Target { name: "protobuf", run: protobuf::run, seeds: protobuf::seeds };
/// gRPC's message framing, gzip and header values.
pub const GRPC: Target = Target { name: "grpc", run: grpc::run, seeds: grpc::seeds };
/// The Raft log's blocks and records, their recovery, and the commands in its entries.
pub const RAFT_LOG: Target = Target { name: "raft_log", run: raft_log::run, seeds: raft_log::seeds };
/// The PD journal and image, and the start of a member from them.
pub const PD_JOURNAL: Target = Target { name: "pd_journal", run: pd_journal::run, seeds: pd_journal::seeds };
/// The coprocessor's plans, and the rows and index entries that they read.
pub const COPROCESSOR: Target = Target { name: "coprocessor", run: plans::run, seeds: plans::seeds };
/// All targets.
pub const TARGETS: [Target; 5] = [PROTOBUF, GRPC, RAFT_LOG, PD_JOURNAL, COPROCESSOR];

impl Target {
    /// Runs one input of the fuzzer, for which only a panic matters.
    pub fn fuzz(&self, input: &[u8]) {
        (self.run)(input);
    }

    /// Writes the seeds into the directory that `BASALT_FUZZ_CORPUS` names, if it is set.
    ///
    /// # Panics
    /// If a file cannot be written.
    pub fn write_seeds(&self) {
        let Some(corpus) = std::env::var_os("BASALT_FUZZ_CORPUS") else { return };
        for (number, seed) in (self.seeds)().iter().enumerate() {
            let path = Path::new(&corpus).join(format!("seed-{number}"));
            std::fs::write(&path, seed).unwrap_or_else(|error| panic!("failed to write {}: {error}", path.display()));
        }
    }
}
