//! Shares the parts of a log backup between cores. Core 0 owns them, and runs one task for each use.

use std::rc::Rc;
use std::time::Duration;

use base::CoreId;
use bytes::Bytes;
use executor::{Class, PoolDrop};

use crate::router::control::Control;
use crate::router::core::CoreHost;
use crate::router::message::{Reply, reply};

/// How long an unused part stays in memory.
const IDLE_TIME: Duration = Duration::from_secs(30);

/// Keeps a part in the node's budget until it is dropped.
pub struct SharedPart {
    /// The unpacked part.
    pub contents: Bytes,
    _in_use: Reply<()>,
}

impl SharedPart {
    /// Returns the part `id`, and runs `download` unless another caller has. That takes `bytes`, of `bytes_max` for all parts.
    ///
    /// # Errors
    /// Those of `download`.
    pub async fn get<E>(
        host: &CoreHost,
        id: Bytes,
        (bytes, bytes_max): (u64, u64),
        download: impl Future<Output = Result<Bytes, E>>,
    ) -> Result<SharedPart, E> {
        // A caller that leaves drops its senders, which ends the waits for them.
        let ((admit, admitted), (fill, filled), (_in_use, released)) = (reply(), reply(), reply());
        let serve = async move |owner: Rc<CoreHost>| {
            admit.send(acquire(&owner, &id, bytes, bytes_max).await);
            if let Some(contents) = filled.wait().await {
                owner.log_parts.borrow_mut().fill(&id, contents);
                owner.log_parts_changed.notify();
            }
            released.wait().await;
            release(&owner, &id).await;
        };
        let start = move |owner: &Rc<CoreHost>| drop(executor::spawn_local(Class::Foreground, serve(owner.clone())));
        host.control(CoreId(0), Control::Call(Box::new(start)));
        if let Some(contents) = admitted.wait().await.flatten() {
            return Ok(SharedPart { contents, _in_use });
        }
        let contents = download.await?;
        fill.send(contents.clone());
        Ok(SharedPart { contents, _in_use })
    }

    /// Frees the parts that are not in use.
    pub async fn free_idle(host: &CoreHost) {
        host.run_on(CoreId(0), async |owner: Rc<CoreHost>| evict(&owner, u64::MAX)).await;
    }
}

/// Returns `None` if the caller must download the part.
async fn acquire(owner: &CoreHost, id: &Bytes, bytes: u64, bytes_max: u64) -> Option<Bytes> {
    loop {
        if let Some(known) = owner.log_parts.borrow_mut().acquire(id, bytes, bytes_max) {
            return known;
        }
        owner.log_parts_changed.notified().await;
    }
}

async fn release(owner: &CoreHost, id: &Bytes) {
    owner.log_parts.borrow_mut().release(id);
    owner.log_parts_changed.notify();
    let uses = owner.log_parts.borrow().uses();
    executor::sleep(IDLE_TIME).await;
    evict(owner, uses);
}

fn evict(owner: &CoreHost, uses: u64) {
    let idle = owner.log_parts.borrow_mut().evict(uses);
    drop(PoolDrop::new(!idle.is_empty(), idle));
}
