//! One shard on the engine's twin, which is killed and opened again.

mod collector;
mod mail;
mod recovery;
mod size;
mod storage;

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
