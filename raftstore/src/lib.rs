//! Multi-Raft as a pure state machine that turns inputs into effects. It uses no I/O, clock or threads.
//!
//! - [`Peer`] is one replica of a region. It consumes [`Input`]s and produces [`Effect`]s.
//! - [`command`] encodes the payload of Raft entries exactly as TiKV does.
//! - [`epoch`], [`split`], [`membership`], [`merge`] and [`flashback`] check commands and compute the new region
//!   metadata. They are pure functions, because all replicas must get the same result.
//! - [`unsafe_recovery`] computes the metadata of a region that is rebuilt without its quorum.
//! - [`verdict`] says what may happen to replicas whose data differs.
//! - [`state`] encodes the region state in the `raft` CF.
//!
//! Only this crate depends on raft-rs 0.7. Its messages come from the local `raft-proto` crate, which uses `Bytes`
//! instead of `Vec<u8>`. [`command::encode_write`] encodes an entry once. raft-rs's log, the entry cache,
//! [`Effect::Persist`], [`Effect::Send`] and [`Effect::Apply`] then share that buffer. It is copied only into the log
//! block, each follower's frame and the engine's write batch. A follower slices entries out of the received frame.

pub mod command;
mod config;
pub mod epoch;
pub mod flashback;
mod init;
mod io;
mod log_bridge;
mod log_view;
pub mod membership;
pub mod merge;
mod peer;
mod proposals;
mod round_trip;
mod send_order;
pub mod split;
pub mod state;
pub mod unsafe_recovery;
mod validate;
pub mod verdict;

pub use config::RaftConfig;
pub use init::{InitError, PeerInit, RAFT_INIT_LOG_INDEX, RAFT_INIT_LOG_TERM, conf_state, initial_hard_state};
pub use io::{Committed, Effect, Input, RejectReason, Role, RoleKind};
pub use log_view::LogPosition;
pub use peer::{Peer, PeerLoad, is_transfer, read_context};
/// The messages of raft-rs.
pub use raft_proto::eraftpb;
pub use round_trip::RoundTrip;
