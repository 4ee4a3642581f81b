//! A client with keys of its own, which repeats each request until the cluster serves it.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ::client::{Client, Error, Extent, LockPolicy};
use base::codec::memcomparable;
use bytes::Bytes;
use proto::command::RegionCommand;
use proto::kvrpcpb as kv;

use crate::sim::workload::History;

const PAUSE: Duration = Duration::from_millis(300);

pub(in crate::sim) struct Tenant {
    pub(in crate::sim) client: Client,
    pub(in crate::sim) history: Rc<History>,
    pub(in crate::sim) stop: Rc<Cell<bool>>,
}

/// Repeats `step` until the cluster serves it.
async fn insist<T>(step: impl AsyncFn() -> Result<T, Error>) -> T {
    loop {
        match Box::pin(step()).await {
            Ok(value) => return value,
            Err(error) => tracing::debug!(%error, "a tenant retries"),
        }
        executor::sleep(PAUSE).await;
    }
}

impl Tenant {
    /// Reads a key, and resolves its lock. With `may_force`, it acts as the administrator who commits a bad lock.
    pub(in crate::sim) async fn read(&self, key: &Bytes, may_force: bool) -> Bytes {
        let _hold = self.history.gc_holds.hold();
        loop {
            let version = self.timestamp().await;
            let response = self.call(key, kv::GetRequest { key: key.clone(), version, ..Default::default() }).await;
            let Some(error) = response.error else { return response.value };
            let resolve = self.client.resolve_locks(error.locked.as_slice(), LockPolicy::Force, Extent::Keys);
            if let (Err(Error::Refused { .. }), Some(lock), true) = (Box::pin(resolve).await, &error.locked, may_force)
            {
                drop(Box::pin(self.client.force_lock(lock, version)).await);
            }
            executor::sleep(PAUSE).await;
        }
    }

    pub(in crate::sim) async fn timestamp(&self) -> u64 {
        insist(async || self.client.timestamp().await).await
    }

    pub(in crate::sim) async fn call<C: RegionCommand>(&self, key: &[u8], command: C) -> C::Response {
        insist(async || self.client.call(&memcomparable(key), key, command.clone()).await).await.0
    }
}
