//! Removes the data keys that nothing needs.
//!
//! Only the newest key encrypts, so an older one gets no new data. What it has encrypted is found in two ways:
//!
//! - The owner of a *record* has a [`KeyHold`](crate::KeyHold) for as long as the record is on disk. The writer of a
//!   file has one until the file is in place.
//! - A finished *file* is found by a search of the directory, which starts after the last hold has ended.
//!
//! A search can miss a file that an ingestion links into another directory meanwhile. To escape two searches, a file
//! must be ingested during both. The second ingestion reads it first, and that lookup of its key cancels the removal.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};

use crate::data_key::DataKey;
use crate::keys::State;
use crate::rotation::store;
use crate::{Encryption, KeyError, KeyId};

const SEARCHES: usize = 2;

impl Encryption {
    /// Returns the keys, other than the newest, that nothing holds. Files may still need them.
    pub fn unheld_keys(&self) -> BTreeSet<KeyId> {
        self.unheld(|_| true)
    }

    fn unheld(&self, is_wanted: impl Fn(&DataKey) -> bool) -> BTreeSet<KeyId> {
        let Some(shared) = &self.0 else { return BTreeSet::new() };
        let is_free = |key: &&Arc<DataKey>| {
            let is_unheld = Arc::strong_count(key) == 1;
            // The flags that the last holder has set must be visible.
            fence(Ordering::Acquire);
            is_unheld && !key.is_kept.load(Ordering::SeqCst) && is_wanted(key)
        };
        shared.state().keys.iter().rev().skip(1).filter(is_free).map(|key| key.info.id).collect()
    }

    /// Removes the unheld keys that no file needs. `search` returns the keys of all files, and must leave the deletion
    /// of every other file durable. All records in `dir` must have their holds by now.
    ///
    /// # Errors
    /// A search fails, or the key files cannot be written. The process keeps all its keys.
    pub async fn remove_unused_keys(
        &self,
        dir: &Path,
        search: impl AsyncFn() -> io::Result<BTreeSet<KeyId>>,
    ) -> Result<(), KeyError> {
        let Some(shared) = &self.0 else { return Ok(()) };
        let _changing = shared.changing.lock().await;
        shared.state().keys.iter().for_each(|key| key.was_looked_up.store(false, Ordering::SeqCst));
        let mut unused = self.unheld_keys();
        for _ in 0..SEARCHES {
            let needed = search().await.map_err(|error| KeyError::Io { action: "search", path: dir.into(), error })?;
            unused = &(&unused - &needed) & &self.unheld(|key| !key.was_looked_up.load(Ordering::SeqCst));
            if unused.is_empty() {
                return Ok(());
            }
        }
        let mut state = State::clone(&shared.state());
        state.keys.retain(|key| !unused.contains(&key.info.id));
        state.retired.retain(|id| !unused.contains(id));
        store(shared, dir, state).await?;
        base::rare::reached("data key removed");
        for id in unused {
            tracing::info!(%id, "removed an unused data key");
        }
        Ok(())
    }
}
