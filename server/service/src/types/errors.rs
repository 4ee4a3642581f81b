//! Converts region errors to `errorpb.Error`.

use proto::errorpb;

use shard::RegionError;

/// Sets every field that clients read. Texts that clients match are the same as TiKV's.
pub(crate) fn region_error(error: RegionError) -> errorpb::Error {
    let mut out = errorpb::Error { message: error.to_string(), ..Default::default() };
    match error {
        RegionError::StoreNotMatch { request, actual } => {
            out.store_not_match =
                Some(errorpb::StoreNotMatch { request_store_id: request.0, actual_store_id: actual.0 });
        }
        RegionError::RegionNotFound(region) | RegionError::NeedsReroute(region) => {
            out.message = format!("region {region} is not found");
            out.region_not_found = Some(errorpb::RegionNotFound { region_id: region.0 });
        }
        RegionError::MismatchPeerId { request, actual, .. } => {
            out.mismatch_peer_id =
                Some(errorpb::MismatchPeerId { request_peer_id: request.0, store_peer_id: actual.0 });
        }
        RegionError::NotLeader { region, leader } => {
            out.not_leader = Some(errorpb::NotLeader { region_id: region.0, leader });
        }
        RegionError::DataIsNotReady { region, peer } => {
            out.data_is_not_ready = Some(errorpb::DataIsNotReady { region_id: region.0, peer_id: peer.0, safe_ts: 0 });
        }
        // Only for commands that are safe to retry; see the `undetermined` module.
        RegionError::StaleCommand | RegionError::Undetermined => out.stale_command = Some(errorpb::StaleCommand {}),
        RegionError::EpochNotMatch { current, .. } => {
            out.epoch_not_match = Some(errorpb::EpochNotMatch { current_regions: current });
        }
        RegionError::KeyNotInRegion { key, region } => {
            out.key_not_in_region = Some(errorpb::KeyNotInRegion {
                key: key.into(),
                region_id: region.id,
                start_key: region.start_key.clone(),
                end_key: region.end_key.clone(),
            });
        }
        RegionError::ServerIsBusy { reason, backoff_ms } => {
            out.server_is_busy = Some(errorpb::ServerIsBusy { reason, backoff_ms, ..Default::default() });
        }
        RegionError::DeadlineExceeded => {
            out.message = "Deadline is exceeded".into();
            out.server_is_busy =
                Some(errorpb::ServerIsBusy { reason: "deadline is exceeded".into(), ..Default::default() });
        }
        RegionError::EntryTooLarge { region, entry_bytes } => {
            out.raft_entry_too_large =
                Some(errorpb::RaftEntryTooLarge { region_id: region.0, entry_size: entry_bytes });
        }
        RegionError::DiskFull { stores } => {
            let store_id = stores.iter().map(|store| store.0).collect();
            out.disk_full = Some(errorpb::DiskFull { store_id, reason: "the disk is full or almost full".into() });
        }
        RegionError::Merging(region) => {
            out.proposal_in_merging_mode = Some(errorpb::ProposalInMergingMode { region_id: region.0 });
        }
        RegionError::FlashbackInProgress { region, start_ts } => {
            out.flashback_in_progress =
                Some(errorpb::FlashbackInProgress { region_id: region.0, flashback_start_ts: start_ts });
        }
        RegionError::FlashbackNotPrepared(region) => {
            out.flashback_not_prepared = Some(errorpb::FlashbackNotPrepared { region_id: region.0 });
        }
        RegionError::RecoveryInProgress(region) => {
            out.recovery_in_progress = Some(errorpb::RecoveryInProgress { region_id: region.0 });
        }
        RegionError::MaxTimestampNotSynced(_) => {
            out.max_timestamp_not_synced = Some(errorpb::MaxTimestampNotSynced {});
        }
        RegionError::LogCorrupt(_) | RegionError::Diverged(_) | RegionError::InvalidMaxTs(_) | RegionError::Closing => {
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use base::{PeerId, RegionId, StoreId};
    use proto::metapb;

    use super::*;

    const REGION: RegionId = RegionId(7);

    /// Asserts that the converted error has exactly `fields`, and that its message contains `text`.
    fn check(error: RegionError, text: &str, fields: errorpb::Error) {
        let actual = region_error(error);
        assert!(!actual.message.is_empty() && actual.message.contains(text), "{actual:?}");
        assert_eq!(errorpb::Error { message: String::new(), ..actual }, fields);
    }

    fn region(id: u64, start_key: &'static str, end_key: &'static str) -> metapb::Region {
        let region_epoch = Some(metapb::RegionEpoch { conf_ver: 2, version: 3 });
        let peers = vec![metapb::Peer { id: id + 1, store_id: 1, ..Default::default() }];
        let (start_key, end_key) = (start_key.into(), end_key.into());
        metapb::Region { id, start_key, end_key, region_epoch, peers, ..Default::default() }
    }

    #[test]
    fn routing_errors_name_the_right_target() {
        let not_found =
            errorpb::Error { region_not_found: Some(errorpb::RegionNotFound { region_id: 7 }), ..Default::default() };
        check(RegionError::RegionNotFound(REGION), "region 7 is not found", not_found.clone());
        check(RegionError::NeedsReroute(REGION), "region 7 is not found", not_found);

        let error = RegionError::StoreNotMatch { request: StoreId(4), actual: StoreId(1) };
        let store_not_match = Some(errorpb::StoreNotMatch { request_store_id: 4, actual_store_id: 1 });
        check(error, "", errorpb::Error { store_not_match, ..Default::default() });

        let error = RegionError::MismatchPeerId { region: REGION, request: PeerId(9), actual: PeerId(8) };
        let mismatch_peer_id = Some(errorpb::MismatchPeerId { request_peer_id: 9, store_peer_id: 8 });
        check(error, "", errorpb::Error { mismatch_peer_id, ..Default::default() });

        for leader in [None, Some(metapb::Peer { id: 9, store_id: 2, ..Default::default() })] {
            let error = RegionError::NotLeader { region: REGION, leader };
            let not_leader = Some(errorpb::NotLeader { region_id: 7, leader });
            check(error, "", errorpb::Error { not_leader, ..Default::default() });
        }
    }

    #[test]
    fn stale_range_errors_carry_the_current_bounds() {
        let current = vec![region(7, "b", "d"), region(20, "a", "b")];
        let error = RegionError::EpochNotMatch { region: REGION, version: 3, conf_ver: 2, current: current.clone() };
        let epoch_not_match = Some(errorpb::EpochNotMatch { current_regions: current });
        check(error, "", errorpb::Error { epoch_not_match, ..Default::default() });

        let error = RegionError::KeyNotInRegion { key: b"e".to_vec(), region: Box::new(region(7, "b", "d")) };
        let key_not_in_region =
            Some(errorpb::KeyNotInRegion { key: "e".into(), region_id: 7, start_key: "b".into(), end_key: "d".into() });
        check(error, "", errorpb::Error { key_not_in_region, ..Default::default() });
    }

    #[test]
    fn transient_errors_set_their_fields() {
        let busy = |reason: &str, backoff_ms| errorpb::Error {
            server_is_busy: Some(errorpb::ServerIsBusy { reason: reason.into(), backoff_ms, ..Default::default() }),
            ..Default::default()
        };
        let error = RegionError::ServerIsBusy { reason: "raftstore is busy".into(), backoff_ms: 50 };
        check(error, "raftstore is busy", busy("raftstore is busy", 50));
        // Clients match either text.
        check(RegionError::DeadlineExceeded, "Deadline is exceeded", busy("deadline is exceeded", 0));

        let proposal_in_merging_mode = Some(errorpb::ProposalInMergingMode { region_id: 7 });
        let fields = errorpb::Error { proposal_in_merging_mode, ..Default::default() };
        check(RegionError::Merging(REGION), "", fields);

        let flashback_in_progress = Some(errorpb::FlashbackInProgress { region_id: 7, flashback_start_ts: 90 });
        let fields = errorpb::Error { flashback_in_progress, ..Default::default() };
        check(RegionError::FlashbackInProgress { region: REGION, start_ts: 90 }, "", fields);

        let flashback_not_prepared = Some(errorpb::FlashbackNotPrepared { region_id: 7 });
        let fields = errorpb::Error { flashback_not_prepared, ..Default::default() };
        check(RegionError::FlashbackNotPrepared(REGION), "", fields);

        let recovery_in_progress = Some(errorpb::RecoveryInProgress { region_id: 7 });
        let fields = errorpb::Error { recovery_in_progress, ..Default::default() };
        check(RegionError::RecoveryInProgress(REGION), "", fields);

        let data_is_not_ready = Some(errorpb::DataIsNotReady { region_id: 7, peer_id: 8, safe_ts: 0 });
        let fields = errorpb::Error { data_is_not_ready, ..Default::default() };
        check(RegionError::DataIsNotReady { region: REGION, peer: PeerId(8) }, "", fields);

        let max_timestamp_not_synced = Some(errorpb::MaxTimestampNotSynced {});
        let fields = errorpb::Error { max_timestamp_not_synced, ..Default::default() };
        check(RegionError::MaxTimestampNotSynced(REGION), "", fields);

        for error in [RegionError::StaleCommand, RegionError::Undetermined] {
            let stale_command = Some(errorpb::StaleCommand {});
            check(error, "", errorpb::Error { stale_command, ..Default::default() });
        }
    }

    #[test]
    fn size_errors_name_the_region_or_the_stores() {
        let raft_entry_too_large = Some(errorpb::RaftEntryTooLarge { region_id: 7, entry_size: 9_000_000 });
        let fields = errorpb::Error { raft_entry_too_large, ..Default::default() };
        check(RegionError::EntryTooLarge { region: REGION, entry_bytes: 9_000_000 }, "", fields);

        let reason = "the disk is full or almost full".into();
        let disk_full = Some(errorpb::DiskFull { store_id: vec![1, 4], reason });
        let fields = errorpb::Error { disk_full, ..Default::default() };
        check(RegionError::DiskFull { stores: vec![StoreId(1), StoreId(4)] }, "", fields);
    }

    #[test]
    fn errors_without_a_field_have_only_a_message() {
        check(RegionError::Closing, "TiKV is Closing", errorpb::Error::default());
        check(RegionError::InvalidMaxTs(99), "invalid max_ts update", errorpb::Error::default());
        check(RegionError::LogCorrupt(REGION), "region 7", errorpb::Error::default());
        check(RegionError::Diverged(REGION), "region 7", errorpb::Error::default());
    }
}
