//! `eraftpb`, the messages of raft-rs, as prost types.
//!
//! raft-rs 0.7 takes its messages from the crate `raft-proto`. The published crate runs `protoc` at build time, depends
//! on an old prost, a regex engine and a Rust parser, and stores entry data as `Vec<u8>`. This crate replaces it
//! through `[patch.crates-io]`. It has the same names and wire format but uses `bytes::Bytes`, so cloning an entry does
//! not copy its data.
//!
//! Only the items that raft-rs 0.7 and `raftstore` use are implemented.
//!
//! Field numbers follow the `eraftpb.proto` that TiKV is built with: `Message` has `commit_term = 15` and `priority =
//! 16`. The copy in kvproto is outdated and has `priority = 15`.

mod confchange;
mod confstate;
pub mod eraftpb;
mod legacy;

pub use confchange::{ConfChangeI, new_conf_change_single};
pub use confstate::conf_state_eq;

/// Everything that raft-rs re-exports in its own prelude.
pub mod prelude {
    pub use crate::eraftpb::{
        ConfChange, ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState, Entry, EntryType,
        HardState, Message, MessageType, Snapshot, SnapshotMetadata,
    };
}
