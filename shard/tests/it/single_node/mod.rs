//! One shard on the engine's twin, which is killed and opened again.

mod gc;
mod idle_regions;
mod mailbox;
mod recovery;
mod region_isolation;

use std::sync::Arc;

use base::{ClusterId, StoreId, TokenBucket};
use executor::MailSender;
use shard::{ApiMode, CoreMail, NodeShared};

/// What the cores of a node know that have these mailboxes.
fn node(store: StoreId, mail: Vec<MailSender<CoreMail>>) -> Arc<NodeShared> {
    Arc::new(NodeShared {
        cluster: ClusterId(1),
        store,
        mail,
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
