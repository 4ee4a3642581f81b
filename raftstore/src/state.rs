//! The apply state and region state of a peer, stored in the `raft` CF.
//!
//! The keys are [`base::keys::apply_state`] and [`base::keys::region_state`].

use crate::init::LogPosition;
use prost::{DecodeError, Message};
use proto::metapb::Region;
use proto::raft_serverpb::{MergeState, PeerState, RaftApplyState, RaftTruncatedState, RegionLocalState};

/// Encodes the apply state. It must be written in the same batch as the applied data.
///
/// A peer whose log was purged needs the applied term to start, but `RaftApplyState` has no field for it. The applied
/// position is therefore also stored in `commit_index` and `commit_term`, which TiKV defines as any committed entry.
pub fn encode_apply_state(applied: LogPosition, truncated: LogPosition) -> Vec<u8> {
    let state = RaftApplyState {
        applied_index: applied.index,
        truncated_state: Some(RaftTruncatedState { index: truncated.index, term: truncated.term }),
        last_commit_index: applied.index,
        commit_index: applied.index,
        commit_term: applied.term,
    };
    state.encode_to_vec()
}

/// The applied and truncated positions of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ApplyState {
    /// The last applied entry. The term is 0 if unknown, as in a state written by TiKV.
    pub applied: LogPosition,
    /// The last entry removed by a CompactLog command.
    pub truncated: LogPosition,
}

/// Decodes the output of [`encode_apply_state`].
///
/// # Errors
/// If the bytes are not a `RaftApplyState`.
pub fn decode_apply_state(bytes: &[u8]) -> Result<ApplyState, DecodeError> {
    let state = RaftApplyState::decode(bytes)?;
    let truncated = state.truncated_state.unwrap_or_default();
    let truncated = LogPosition { index: truncated.index, term: truncated.term };
    let index = state.applied_index;
    let term = if index == truncated.index {
        truncated.term
    } else if index == state.commit_index {
        state.commit_term
    } else {
        0
    };
    Ok(ApplyState { applied: LogPosition { index, term }, truncated })
}

/// Encodes a `RegionLocalState`. `merge` is for [`PeerState::MergeState`].
pub fn encode_region_state(state: PeerState, region: &Region, merge: Option<MergeState>) -> Vec<u8> {
    let state = RegionLocalState {
        state: state as i32,
        region: Some(region.clone()),
        merge_state: merge,
        ..Default::default()
    };
    state.encode_to_vec()
}

/// Decodes the output of [`encode_region_state`].
///
/// # Errors
/// If the bytes are not a `RegionLocalState`.
pub fn decode_region_state(bytes: &[u8]) -> Result<RegionLocalState, DecodeError> {
    RegionLocalState::decode(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_apply_state_keeps_the_term_of_the_applied_index() {
        let position = |index, term| LogPosition { index, term };
        let bytes = encode_apply_state(position(9, 7), position(5, 5));
        let state = decode_apply_state(&bytes).expect("decodes");
        assert_eq!((state.applied, state.truncated), (position(9, 7), position(5, 5)));
        assert!(decode_apply_state(&[0xff]).is_err());
    }

    #[test]
    fn a_state_written_by_tikv_may_lack_the_applied_term() {
        let state = RaftApplyState {
            applied_index: 9,
            truncated_state: Some(RaftTruncatedState { index: 5, term: 5 }),
            commit_index: 8,
            commit_term: 6,
            ..Default::default()
        };
        let state = decode_apply_state(&state.encode_to_vec()).expect("well formed");
        assert_eq!(state.applied, LogPosition { index: 9, term: 0 });
    }

    #[test]
    fn region_state_round_trips() {
        let region = Region { id: 4, start_key: "a".into(), ..Default::default() };
        let bytes = encode_region_state(PeerState::Tombstone, &region, None);
        let state = decode_region_state(&bytes).expect("decodes");
        assert_eq!(state.state(), PeerState::Tombstone);
        assert_eq!(state.region, Some(region));
    }
}
