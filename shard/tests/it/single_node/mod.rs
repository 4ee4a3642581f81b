//! Tests of shards on one simulated node, most of them across crashes and restarts.

mod gc;
mod idle_regions;
mod import;
mod mailbox;
mod overdue_merge;
mod recovery;
mod region_isolation;
mod region_size;
mod replaced_ranges;
mod replicas;

use std::rc::Rc;
use std::sync::Arc;

use base::{ClusterId, StoreId, TokenBucket};
use executor::MailboxSender;
use shard::{ApiMode, CoreMessage, Environment, NodeResources, NodeShared, RaftClient, ShardEvent};

/// Returns the shared state of a node whose cores have these mailboxes.
fn node_shared(store: StoreId, mailboxes: Vec<MailboxSender<CoreMessage>>) -> Arc<NodeShared> {
    Arc::new(NodeShared {
        cluster: ClusterId(1),
        store,
        mailboxes,
        api: ApiMode::V1,
        resources: unlimited(),
        small_snapshot_bytes: 0,
        snapshot_sst_bytes: 32 << 20,
    })
}

fn unlimited() -> Arc<NodeResources> {
    NodeResources::new(TokenBucket::unbounded(), TokenBucket::unbounded(), Default::default())
}

/// Returns the environment of a shard that runs without a node. A failure of the shard panics.
fn detached() -> Environment {
    let on_event = Rc::new(|shard, event| assert!(!matches!(event, ShardEvent::Failed(_)), "shard {shard}: {event:?}"));
    Environment { transport: Rc::new(RaftClient::default()), on_event, resources: unlimited(), latches: Rc::default() }
}
