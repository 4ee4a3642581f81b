//! The state of one peer, and the logic that needs nothing but that peer and its shard's context.

mod agreement;
pub(crate) mod apply_hash;
pub(crate) mod checks;
pub(crate) mod comparison;
mod cut_off;
pub(crate) mod data_hash;
pub(crate) mod force;
mod health;
pub(crate) mod hibernation;
mod hibernation_steps;
pub(crate) mod import;
pub(crate) mod lag;
pub(crate) mod lease;
pub(crate) mod lost_log;
pub(crate) mod low_space;
pub(crate) mod messages;
pub(crate) mod meta;
pub(crate) mod migration_permit;
pub(crate) mod pessimistic_locks;
mod promise;
pub(crate) mod proposal;
pub(crate) mod quorum;
pub(crate) mod repair;
mod replicas;
pub(crate) mod report;
#[cfg(test)]
mod scripts;
mod sparse;
pub(crate) mod state;
pub(crate) mod stats;
pub(crate) mod undecided;
mod verdict;

pub(crate) use agreement::ticks_skipped_by;
pub(crate) use apply_hash::{ApplyExtra, ApplyHash, fold_region, reported_hash_at, snapshot_hash_report};
pub(crate) use checks::{RegionStatus, check_store, epoch_not_match};
pub(crate) use force::Force;
pub(crate) use health::Health;
pub(crate) use hibernation::Wakefulness;
pub(crate) use import::{ImportProposal, PausedImport};
pub(crate) use lease::{READ_INDEX_TIMEOUT, ReadReply, no_vote_period, no_vote_ticks};
pub(crate) use meta::{
    INITIAL_INDEX, PeerMeta, build_peer_record, erase_range, meta_from_record, range_of, with_own_keys,
};
pub(crate) use proposal::{Proposal, Replies, Responder, Retry, Waiter, WriteResponse, header};
pub(crate) use quorum::is_quorum;
pub(crate) use repair::backoff;
pub(crate) use state::{Delta, PeerState, Phase};
pub(crate) use stats::{DEAD_BYTES_MIN, Measured, PeerChecks, WriteStats};
