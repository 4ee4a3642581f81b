//! The region state of a peer, stored in the `raft` CF under [`base::keys::region_state`].

use prost::Message;
use proto::metapb::Region;
use proto::raft_serverpb::{MergeState, PeerState, RegionLocalState};

/// Encodes a `RegionLocalState`. `merge_state` is for [`PeerState::Merging`].
pub fn encode_region_state(state: PeerState, region: &Region, merge_state: Option<MergeState>) -> Vec<u8> {
    let region = Some(region.clone());
    RegionLocalState { state: state as i32, region, merge_state, ..Default::default() }.encode_to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn region_state_round_trips() {
        let region = Region { id: 4, start_key: "a".into(), ..Default::default() };
        let bytes = encode_region_state(PeerState::Tombstone, &region, None);
        let state = RegionLocalState::decode(&bytes[..]).expect("decodes");
        assert_eq!(state.state(), PeerState::Tombstone);
        assert_eq!(state.region, Some(region));
    }
}
