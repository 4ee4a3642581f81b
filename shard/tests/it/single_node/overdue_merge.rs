//! A prepared merge whose target appears only after the merge has timed out.

use std::time::Duration;

use base::{RegionId, ShardId};
use proto::metapb;
use shard::lifecycle::create_peer;
use shard::{Operator, Shard, ShardConfig, admin};

use super::gc::region;
use super::replaced_ranges::{Node, run};

fn neighbour(id: u64, start: &'static str, end: &'static str) -> metapb::Region {
    let peers = vec![metapb::Peer { id: id + 1, ..region().peers[0] }];
    metapb::Region { id, start_key: start.into(), end_key: end.into(), peers, ..region() }
}

async fn tick_for(shard: &Shard, duration: Duration) {
    for _ in 0..shard.ctx.config.ticks_in(duration) {
        shard.tick();
        executor::sleep(shard.ctx.config.tick).await;
    }
}

/// Returns by how much the source's version has risen in the end, or `None` if the target has absorbed it.
fn merge_late(is_in_flashback: bool) -> Option<u64> {
    run(0, ShardConfig::default(), async move |node: Node| {
        let shard = node.host.shard(ShardId(1)).expect("the empty shard");
        let (source, target) = (neighbour(10, "a", "b"), neighbour(20, "b", "c"));
        let (region, epoch) = (RegionId(source.id), source.region_epoch.unwrap_or_default());
        let timeout = shard.ctx.config.merge_timeout;
        create_peer(&shard, source).await.expect("create the source");
        node.host.update_routes(&[(region, Some(ShardId(1)))]);
        tick_for(&shard, timeout).await;
        admin::spawn_operator(&node.host, Operator::Merge { region, epoch, target: Box::new(target.clone()) });
        tick_for(&shard, 2 * timeout).await;
        let target = metapb::Region { is_in_flashback, flashback_start_ts: is_in_flashback.into(), ..target };
        create_peer(&shard, target).await.expect("create the target");
        tick_for(&shard, timeout).await;
        shard.region_by_id(region).map(|source| source.region_epoch.unwrap_or_default().version - epoch.version)
    })
}

#[test]
fn an_overdue_merge_is_rolled_back() {
    assert_eq!(merge_late(false), Some(2), "PrepareMerge and RollbackMerge each raise the version");
}

#[test]
fn an_overdue_merge_into_a_flashback_is_committed() {
    assert_eq!(merge_late(true), None);
}
