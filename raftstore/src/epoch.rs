//! Region epoch checks: which of `version` and `conf_ver` each command checks and changes.

use proto::metapb::{Region, RegionEpoch};
use proto::raft_cmdpb::AdminCmdType;

/// The kind of a command, for epoch checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandKind {
    /// A read or a write of data.
    Data,
    /// An SST ingestion. It also checks `conf_ver`, because a peer that was added after the upload lacks the files.
    Ingest,
    /// An admin command.
    Admin(AdminCmdType),
}

/// The epoch fields that a kind of command checks and changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EpochRule {
    /// The command's version must be the region's.
    pub check_version: bool,
    /// The command's `conf_ver` must be the region's.
    pub check_conf_ver: bool,
    /// The command increases the version.
    pub changes_version: bool,
    /// The command increases `conf_ver`.
    pub changes_conf_ver: bool,
}

/// The command's epoch does not match the region's.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[error("command epoch {request:?} does not match region {}: {:?}", current.id, current.region_epoch)]
pub struct EpochMismatch {
    /// The command's epoch.
    pub request: RegionEpoch,
    /// The current region.
    pub current: Box<Region>,
}

/// Returns the rule for a kind of command.
///
/// Follows `admin_cmd_epoch_lookup` of TiKV 8.5. Reads and writes check only the version.
pub fn rule(kind: CommandKind) -> EpochRule {
    use AdminCmdType::*;
    let of = |check_version, check_conf_ver, changes_version, changes_conf_ver| EpochRule {
        check_version,
        check_conf_ver,
        changes_version,
        changes_conf_ver,
    };
    let CommandKind::Admin(kind) = kind else {
        return of(true, kind == CommandKind::Ingest, false, false);
    };
    #[allow(deprecated, reason = "old logs contain Split")]
    match kind {
        Split | BatchSplit => of(true, true, true, false),
        PrepareMerge => of(true, true, true, true),
        CommitMerge | RollbackMerge => of(true, true, true, false),
        ChangePeer | ChangePeerV2 | BatchSwitchWitness => of(false, true, false, true),
        PrepareFlashback | FinishFlashback => of(true, true, false, false),
        InvalidAdmin | CompactLog | TransferLeader | ComputeHash | VerifyHash | UpdateGcPeer => EpochRule::default(),
    }
}

/// Checks that the epoch fields that `kind` depends on equal the region's.
///
/// Runs when a command is proposed and again when it is applied, so it must be deterministic.
///
/// # Errors
/// [`EpochMismatch`] with the current region.
pub fn check_epoch(request: &RegionEpoch, region: &Region, kind: CommandKind) -> Result<(), EpochMismatch> {
    let rule = rule(kind);
    let current = epoch_of(region);
    let stale = (rule.check_version && request.version != current.version)
        || (rule.check_conf_ver && request.conf_ver != current.conf_ver);
    if stale {
        return Err(EpochMismatch { request: *request, current: Box::new(region.clone()) });
    }
    Ok(())
}

/// Returns the epoch of a region, or zeros if it has none.
pub fn epoch_of(region: &Region) -> RegionEpoch {
    region.region_epoch.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_checks_its_epoch_fields() {
        let region =
            Region { id: 1, region_epoch: Some(RegionEpoch { conf_ver: 3, version: 7 }), ..Default::default() };
        let passes = |conf_ver, version, kind| check_epoch(&RegionEpoch { conf_ver, version }, &region, kind).is_ok();
        let admin = CommandKind::Admin;
        assert!(passes(1, 7, CommandKind::Data));
        assert!(!passes(3, 6, CommandKind::Data));
        assert!(!passes(3, 8, CommandKind::Data), "a newer epoch is a mismatch too");
        assert!(passes(3, 7, CommandKind::Ingest));
        assert!(!passes(2, 7, CommandKind::Ingest) && !passes(3, 6, CommandKind::Ingest));
        assert!(passes(3, 1, admin(AdminCmdType::ChangePeerV2)));
        assert!(!passes(2, 7, admin(AdminCmdType::ChangePeerV2)));
        assert!(!passes(2, 7, admin(AdminCmdType::BatchSplit)));
        assert!(!passes(3, 6, admin(AdminCmdType::BatchSplit)));
        assert!(passes(3, 7, admin(AdminCmdType::BatchSplit)));
        assert!(passes(0, 0, admin(AdminCmdType::CompactLog)));
    }
}
