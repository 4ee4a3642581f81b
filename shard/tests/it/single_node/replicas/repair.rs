//! A peer that waits for a snapshot while its region splits.

use std::assert_matches;

use executor::{Class, sleep};
use proto::basalt::ReplicaRequest;
use proto::metapb::PeerRole::Voter;
use proto::metapb::{Region, RegionEpoch};
use shard::{ApplyingRecord, PeerRecord, RegionError};

use super::harness::{LATENCY, Machine, REGION, region};

#[test]
fn a_repair_does_not_erase_the_range_that_was_split_off_unless_the_leader_insists() {
    Machine::new(1).run(async |stores| {
        let (whole, shard) = (region(REGION, &[Voter; 3]), stores.shard(1));
        stores.create_peer(1, &whole).await;
        let request =
            ReplicaRequest { region: Some(whole.clone()), sources: vec![whole.peers[1].id], ..Default::default() };
        executor::spawn_local(Class::Background, async move { shard::maintenance::rebuild(&shard, &request).await });
        sleep(LATENCY).await;

        let half = Region {
            start_key: "m".into(),
            region_epoch: Some(RegionEpoch { conf_ver: 1, version: 2 }),
            ..whole.clone()
        };
        let peer = PeerRecord {
            region: Some(half.clone()),
            peer_id: half.peers[0].id,
            applied_index: 20,
            applied_term: 6,
            ..Default::default()
        };
        let record = ApplyingRecord { peer: Some(peer), ..Default::default() };
        let install = async || shard::snapshot::install_snapshot(&stores.shard(1), record.clone()).await;
        let first = install().await;
        assert_matches!(first, Err(RegionError::ServerIsBusy { .. }));
        assert_eq!(stores.region_on(1), whole);
        // By now the peer waits again.
        sleep(std::time::Duration::from_secs(10)).await;
        assert_eq!(install().await, Ok(()));
        assert_eq!(stores.region_on(1), half);
    });
}
