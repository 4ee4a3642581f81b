//! An import on a shard whose Raft loop is busy.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::{RegionId, ShardId};
use executor::Class;
use mvcc::Cf;
use mvcc::txn::TimeStamp;
use proto::import_sstpb::SstMeta;
use proto::metapb::Region;
use shard::lifecycle::create_peer;
use shard::staging::StagingWriter;
use shard::{Shard, ShardConfig};

use super::gc::region;
use super::replaced_ranges::{Node, run};

/// Returns a region of the keys that start with `id`.
fn numbered(id: u64) -> Region {
    let [start_key, end_key] = [id, id + 1].map(|bound| bound.to_be_bytes().to_vec().into());
    Region { id, start_key, end_key, ..region() }
}

/// Stages a file with one key of `region`.
fn stage(node: &Node, shard: &Shard, region: &Region) -> SstMeta {
    let (staging, engine, uuid) = (node.resources.staging.clone(), shard.ctx.engine.clone(), vec![7; 16]);
    staging.load(&engine, "/import".into()).expect("an empty directory");
    let writer = StagingWriter::new(staging, engine, shard.ctx.config.import, Arc::new(region.clone()), &uuid);
    let mut writer = writer.expect("a writer");
    writer.put(Cf::Default, &region.start_key, b"value").expect("a valid key");
    writer.finish().expect("stage the file");
    let (region_id, region_epoch) = (region.id, region.region_epoch);
    SstMeta { uuid: uuid.into(), cf_name: Cf::Default.name().into(), region_id, region_epoch, ..Default::default() }
}

/// Each creation makes the Raft loop await the log in the middle of a turn, before its apply pass.
async fn keep_creating_peers(shard: Rc<Shard>, first_id: u64) {
    for id in first_id..u64::MAX {
        create_peer(&shard, numbered(id)).await.expect("create a peer");
    }
}

/// Follower reads and the coprocessor cache rely on the index that a read reports.
#[test]
fn an_imports_index_is_readable_before_its_response() {
    for seed in 0..4 {
        let mut config = ShardConfig::default();
        config.import.inline_bytes = 0;
        run(seed, config, async move |node: Node| {
            let (shard, id) = (node.host.shard(ShardId(1)).expect("the empty shard"), RegionId(10));
            create_peer(&shard, numbered(id.0)).await.expect("create the peer");
            node.host.update_routes(&[(id, Some(ShardId(1)))]);
            executor::sleep(Duration::from_secs(1)).await;
            let (context, _) = shard.context_of(id).expect("just created");
            let readable = || shard.read(&context, TimeStamp::MAX).expect("read").applied_index;
            let (before, sst) = (readable(), stage(&node, &shard, &numbered(id.0)));
            for task in 1..=8 {
                executor::spawn_local(Class::Foreground, keep_creating_peers(shard.clone(), task << 32));
            }
            shard::import::ingest(&node.host, context.clone(), &[sst], None::<std::future::Ready<u64>>)
                .await
                .expect("import");
            assert_eq!(readable(), before + 1, "seed {seed}");
        });
    }
}
