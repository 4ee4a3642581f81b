//! A disk that has no room for flushes.

use std::time::Duration;

use bytes::Bytes;
use engine::Tier;
use executor::Class;
use mvcc::{Cf, Modify};
use proto::{kvrpcpb, metapb};
use shard::{DiskUsage, RegionError};

use super::harness::{Life, STORE, Twins, context};

const TICK: Duration = Duration::from_millis(100);
/// In so many ticks a flush is tried again more than once.
const TICKS: u32 = 30;
const VALUE: usize = 3000;

fn region() -> metapb::Region {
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

/// A write that is let through wherever any is.
async fn write(life: &Life<Twins>, number: usize) -> Result<(), RegionError> {
    let mut context = context(&region());
    context.set_disk_full_opt(kvrpcpb::DiskFullOpt::AllowedOnAlreadyFull);
    let change = Modify::Put { cf: Cf::Default, key: key(number), value: vec![7; VALUE].into() };
    life.shard(0).write(&context, vec![change], true, None).await.map(drop)
}

fn holds(life: &Life<Twins>, number: usize) -> bool {
    let found = life.shard(0).engine.get(Cf::Default, &base::keys::data_key(&key(number)), Tier::Disk);
    found.is_ok_and(|value| value.is_some())
}

async fn pass(life: &Life<Twins>) {
    for _ in 0..TICKS {
        life.host.shards().iter().for_each(|shard| shard.tick());
        executor::sleep(TICK).await;
    }
}

/// The disk fills. What is let through is written until the log may not get longer, and refused from then on; all else goes on.
pub(crate) async fn fills(life: Life<Twins>) -> Result<(), String> {
    let shard = life.shard(0);
    shard.create(region()).await.map_err(|error| error.to_string())?;
    life.serve().await?;
    life.world.store.set_full(true);
    life.host.node.disk.set(DiskUsage::Exhausted);
    let mut written = 0;
    let refusal = loop {
        match write(&life, written).await {
            Ok(()) => written += 1,
            Err(error) => break error,
        }
    };
    let bytes = (written * VALUE) as u64;
    let cap = life.world.config.replay_cap_bytes;
    if refusal != (RegionError::DiskFull { stores: vec![STORE] }) || bytes < cap / 2 || bytes > 2 * cap {
        return Err(format!("{refusal} after {bytes} bytes"));
    }
    pass(&life).await;
    life.serve().await?;
    let refused = shard.metrics.flushes_refused_total.get();
    if refused < 2 || !(0..written).all(|number| holds(&life, number)) {
        return Err(format!("{refused} flushes had no room; {written} writes are to be there"));
    }
    Ok(())
}

/// The node starts on the full disk, and goes on by itself once there is room.
pub(crate) async fn empties(life: Life<Twins>) -> Result<(), String> {
    life.serve().await?;
    let shard = life.shard(0);
    let flushing = shard.clone();
    let flush = executor::spawn_local(Class::Background, async move { flushing.flush().await });
    pass(&life).await;
    life.serve().await?;
    if flush.is_done() || !holds(&life, 0) {
        return Err("a full disk took a flush, or its replay lost a write".into());
    }
    life.world.store.set_full(false);
    pass(&life).await;
    if !flush.is_done() {
        return Err("no flush although there is room".into());
    }
    flush.await.map_err(|error| error.to_string())?;
    write(&life, 0).await.map_err(|error| error.to_string())?;
    let unflushed = shard.metrics.log_unflushed_bytes.get();
    if unflushed > 2 * VALUE as u64 { Err(format!("{unflushed} bytes are not flushed")) } else { Ok(()) }
}
