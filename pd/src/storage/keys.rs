//! The data keys that the journal's files need, and the removal of all others.

use encryption::{Encryption, KeyHold, KeyId};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

const REMOVAL_INTERVAL: Duration = Duration::from_secs(2);

/// Holds by the number of a journal file. An image has the number of the first file that follows it.
#[derive(Default)]
pub(super) struct JournalKeys(RefCell<BTreeMap<(u64, KeyId), KeyHold>>);

impl JournalKeys {
    /// Holds keys for as long as file `number` exists.
    pub(super) fn hold(&self, number: u64, keys: impl IntoIterator<Item = KeyHold>) {
        self.0.borrow_mut().extend(keys.into_iter().map(|key| ((number, key.id()), key)));
    }

    /// Releases the keys of the files before `number`, whose deletion is durable.
    pub(super) fn release_before(&self, number: u64) {
        self.0.borrow_mut().retain(|(file, _), _| *file >= number);
    }

    /// Rotates the data key and removes unused ones, until it is dropped. Owning `self` keeps the holds until then.
    pub(super) async fn maintain(self: Rc<Self>, encryption: Encryption, dir: PathBuf) {
        let remove = async {
            let mut is_failing = false;
            while encryption.has_keys() {
                executor::sleep(REMOVAL_INTERVAL).await;
                // A member encrypts only records, so there are no files to search.
                let failure = encryption.remove_unused_keys(&dir, async || Ok(BTreeSet::new())).await.err();
                if let Some(error) = failure.as_ref().filter(|_| !is_failing) {
                    tracing::warn!(%error, "failed to remove unused data keys; they stay until an attempt succeeds");
                }
                is_failing = failure.is_some();
            }
        };
        futures_util::join!(encryption.clone().rotate_periodically(dir.clone()), remove);
    }
}
