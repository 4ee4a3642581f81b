//! The ranges of a primary that have changed without rows in its feed, and that the mirror has yet to reconcile.

use bytes::Bytes;
use proto::mvccpb::KeyValue;
use serde::{Deserialize, Serialize};

use super::StoredRange;
use crate::etcd::{change, delete_prefix};
use crate::{PdClient, PdClientError};

const PREFIX: &str = "/basalt/mirror/gaps/";
/// With this many gaps, further ones are recorded as one that covers all keys. That bounds PD's memory.
const GAPS_MAX: i64 = 4096;
/// Longer bounds are rounded outwards.
const BOUND_BYTES_MAX: usize = 256;

/// A gap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorGap {
    /// Encoded keys.
    pub range: StoredRange,
    /// A timestamp from after the change; 0 while the change is running, or its outcome is unknown.
    pub closed_at: u64,
    /// Its key in etcd.
    #[serde(skip)]
    pub key: Bytes,
    /// The revision of its last change.
    #[serde(skip)]
    pub revision: i64,
}

impl MirrorGap {
    /// The name of the gap that stands for those which a rebuilt PD has lost.
    pub const LOST_RECORD: &str = "lost-record";

    /// Returns whether its name starts with `prefix`.
    pub fn is_named(&self, prefix: &str) -> bool {
        self.key.starts_with(&key_of(prefix))
    }

    /// A gap that is unreadable covers all keys.
    pub(super) fn decode(pair: &KeyValue) -> Option<MirrorGap> {
        let gap =
            pair.key.starts_with(PREFIX.as_bytes()).then(|| serde_json::from_slice(&pair.value).unwrap_or_default())?;
        Some(MirrorGap { key: pair.key.clone(), revision: pair.mod_revision, ..gap })
    }
}

fn key_of(name: &str) -> Bytes {
    format!("{PREFIX}{name}").into()
}

impl PdClient {
    /// Records that the encoded `range` is about to change, or that it has if `is_closed`. The call is not retried.
    pub async fn put_mirror_gap(&self, name: &str, range: StoredRange, is_closed: bool) -> Result<(), PdClientError> {
        let closed_at = if is_closed { self.timestamps(1).await? } else { 0 };
        let (mut changes, mut key, mut range) = (Vec::new(), key_of(name), range.widened(BOUND_BYTES_MAX));
        if self.etcd_count(PREFIX).await? >= GAPS_MAX {
            changes.push(change(&key, None));
            (key, range) = (key_of(if is_closed { "all-closed" } else { "all-open" }), StoredRange::default());
        }
        let value = serde_json::to_vec(&MirrorGap { range, closed_at, ..Default::default() })
            .expect("plain data is valid JSON");
        changes.push(change(&key, Some(value.into())));
        self.etcd_txn(Vec::new(), changes).await.map(drop)
    }

    /// Removes a gap whose change has had no effect. The call is not retried.
    pub async fn cancel_mirror_gap(&self, name: &str) -> Result<(), PdClientError> {
        self.etcd_txn(Vec::new(), vec![change(&key_of(name), None)]).await.map(drop)
    }

    /// Removes a gap that was reconciled, unless it has changed since it was read. The call is not retried.
    pub async fn remove_mirror_gap(&self, gap: &MirrorGap) -> Result<(), PdClientError> {
        self.etcd_swap(&gap.key, gap.revision, None).await.map(drop)
    }

    /// Removes all gaps, unless the record has left this `generation`.
    pub async fn clear_mirror_gaps(&self, generation: u64) -> Result<(), PdClientError> {
        while let Some(record) = self.mirror_record().await?.filter(|record| record.generation == generation) {
            let is_unchanged = crate::etcd::is_unchanged(&super::MirrorRecord::KEY.into(), record.revision);
            if self.etcd_txn(vec![is_unchanged], vec![delete_prefix(PREFIX)]).await? {
                break;
            }
        }
        Ok(())
    }
}
