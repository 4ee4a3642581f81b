//! A region's flashback state. While its data is restored to an earlier version, a region rejects other commands.
//!
//! ```text
//!  ── any command ── PrepareFlashback ── flashback commands only ── FinishFlashback ── any command ──▶
//! ```
//!
//! The state is part of `metapb.Region`, so snapshots, restarts and heartbeats carry it. The epoch does not change.

use crate::command::FLASHBACK;
use crate::epoch::CommandKind;
use proto::metapb::Region;
use proto::raft_cmdpb::AdminCmdType;

/// Returns the region after PrepareFlashback. The flashback at `start_ts` replaces any that is in progress.
pub fn prepare(region: &Region, start_ts: u64) -> Region {
    Region { is_in_flashback: true, flashback_start_ts: start_ts, ..region.clone() }
}

/// Returns the region after FinishFlashback.
pub fn finish(region: &Region) -> Region {
    Region { is_in_flashback: false, flashback_start_ts: 0, ..region.clone() }
}

/// Returns whether the region accepts a command: its `FLASHBACK` flag must match the region's flashback state.
///
/// Runs when a command is applied, so it must be deterministic.
///
/// Follows `check_flashback_state` of TiKV 8.5.
pub fn accepts(region: &Region, kind: CommandKind, flags: u64) -> bool {
    match kind {
        CommandKind::Admin(AdminCmdType::PrepareFlashback | AdminCmdType::FinishFlashback) => true,
        // The merge source has applied PrepareMerge, so it cannot apply PrepareFlashback. Its range enters the
        // flashback when this region, the target, absorbs it.
        CommandKind::Admin(AdminCmdType::CommitMerge) => true,
        _ => region.is_in_flashback == (flags & FLASHBACK != 0),
    }
}
