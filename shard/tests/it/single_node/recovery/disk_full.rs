//! Scenarios in which the disk has no space for flushes.

use std::time::Duration;

use bytes::Bytes;
use engine::Tier;
use executor::Class;
use mvcc::{Cf, Modify};
use proto::{kvrpcpb, metapb};
use shard::{DiskUsage, RegionError};

use super::harness::{RunningNode, STORE, SimBackend, context};

const TICK: Duration = Duration::from_millis(100);
/// Enough ticks for a flush to be retried more than once.
const TICKS: u32 = 30;
pub(super) const VALUE: usize = 3000;

pub(super) fn region() -> metapb::Region {
    metapb::Region {
        id: 7,
        region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version: 1 }),
        peers: vec![metapb::Peer { id: 71, store_id: STORE.0, ..Default::default() }],
        ..Default::default()
    }
}

fn key(number: usize) -> Bytes {
    format!("{number:04}").into()
}

/// Writes with `AllowedOnAlreadyFull`, the most permissive disk-full option.
pub(super) async fn write(node: &RunningNode<SimBackend>, number: usize) -> Result<(), RegionError> {
    let mut context = context(&region());
    context.set_disk_full_opt(kvrpcpb::DiskFullOpt::AllowedOnAlreadyFull);
    let change = Modify::Put { cf: Cf::Default, key: key(number), value: vec![7; VALUE].into() };
    node.shard(0).write(&context, vec![change], true, None).await.map(drop)
}

pub(super) fn has_key(node: &RunningNode<SimBackend>, number: usize) -> bool {
    let found = node.shard(0).ctx.engine.get(Cf::Default, &base::keys::data_key(&key(number)), Tier::Disk);
    found.is_ok_and(|value| value.is_some())
}

pub(super) async fn run_ticks(node: &RunningNode<SimBackend>) {
    for _ in 0..TICKS {
        node.host.shards().iter().for_each(|shard| shard.tick());
        executor::sleep(TICK).await;
    }
}

/// Fills the disk. Writes succeed until the log reaches its replay cap and are then rejected. The region keeps serving.
pub(crate) async fn fill_disk(node: RunningNode<SimBackend>) -> Result<(), String> {
    let shard = node.shard(0);
    shard::lifecycle::create_peer(&shard, region()).await.map_err(|error| error.to_string())?;
    node.wait_until_serving().await?;
    node.shared.backend.set_full(true);
    node.host.node.resources.disk.set(DiskUsage::Exhausted);
    let mut written = 0;
    let rejection = loop {
        match write(&node, written).await {
            Ok(()) => written += 1,
            Err(error) => break error,
        }
    };
    let bytes = (written * VALUE) as u64;
    let cap = node.shared.config.replay_cap_bytes;
    if rejection != (RegionError::DiskFull { stores: vec![STORE] }) || bytes < cap / 2 || bytes > 2 * cap {
        return Err(format!("{rejection} after {bytes} bytes"));
    }
    run_ticks(&node).await;
    node.wait_until_serving().await?;
    let refused = shard.ctx.metrics.flushes_refused_total.get();
    if refused < 2 || !(0..written).all(|number| has_key(&node, number)) {
        return Err(format!("expected at least 2 failed flushes (got {refused}) and all {written} writes"));
    }
    Ok(())
}

/// Restarts on the full disk. The shard resumes flushing by itself once space is free.
pub(crate) async fn free_disk(node: RunningNode<SimBackend>) -> Result<(), String> {
    node.wait_until_serving().await?;
    let shard = node.shard(0);
    let flushing = shard.clone();
    let flush = executor::spawn_local(Class::Background, async move { flushing.flush().await });
    run_ticks(&node).await;
    node.wait_until_serving().await?;
    if flush.is_done() || !has_key(&node, 0) {
        return Err("a flush succeeded on a full disk, or replay lost a write".into());
    }
    node.shared.backend.set_full(false);
    run_ticks(&node).await;
    if !flush.is_done() {
        return Err("the flush did not finish after space was freed".into());
    }
    flush.await.map_err(|error| error.to_string())?;
    write(&node, 0).await.map_err(|error| error.to_string())?;
    let unflushed = shard.ctx.metrics.log_unflushed_bytes.get();
    if unflushed > 2 * VALUE as u64 { Err(format!("{unflushed} bytes are not flushed")) } else { Ok(()) }
}
