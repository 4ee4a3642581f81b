//! Tests of shards on one simulated node, most of them across crashes and restarts.

mod gc;
mod idle_regions;
mod mailbox;
mod recovery;
mod region_isolation;

use std::sync::Arc;

use base::{ClusterId, StoreId, TokenBucket};
use executor::MailSender;
use shard::{ApiMode, CoreMessage, NodeShared};

/// Returns the shared state of a node whose cores have these mailboxes.
fn node_shared(store: StoreId, mailboxes: Vec<MailSender<CoreMessage>>) -> Arc<NodeShared> {
    Arc::new(NodeShared {
        cluster: ClusterId(1),
        store,
        mailboxes,
        api: ApiMode::V1,
        disk: Default::default(),
        storage: Default::default(),
        stalls: Default::default(),
        snapshot_io: Arc::new(TokenBucket::unbounded()),
        gc_io: Arc::new(TokenBucket::unbounded()),
        lock_bytes: Default::default(),
        small_snapshot_bytes: 0,
    })
}
