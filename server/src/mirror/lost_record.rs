//! Keeps the cluster's role in `mirror-role.json`, so that a standby stays one when its PD is rebuilt.

use std::rc::Rc;
use std::sync::Arc;

use pd_client::{MirrorGap, MirrorRecord, MirrorRole, PdClient, PdClientError, StoredRange};

use crate::coordinator::Coordinator;
use crate::{Node, state_file};

const FILE: &str = "mirror-role.json";

pub(super) async fn load(node: &Node) -> Option<MirrorRecord> {
    state_file::load(&node.config.data_dir.join(FILE)).await
}

/// Saves the known record, without the user keys in it.
pub(super) async fn save(node: Arc<Node>, coordinator: Rc<Coordinator>) {
    if let Some(record) = coordinator.mirror.record() {
        // A skipped interval without holes lacks all keys, and a restored standby is compared anyway.
        let (pending, obstacle, holes, removals, doubts) = Default::default();
        let record = MirrorRecord { pending, obstacle, holes, removals, doubts, ..(*record).clone() };
        state_file::save(&node.config.data_dir.join(FILE), &record).await;
    }
    coordinator.mirror.is_saving.set(false);
}

/// Replaces the record that PD has, if any, by the newer one that the node knows. The progress and the gaps are lost, so
/// the mirror must compare all data.
pub(super) async fn restore(
    pd: &PdClient,
    known: &MirrorRecord,
    found: Option<MirrorRecord>,
) -> Result<(), PdClientError> {
    let mut record =
        MirrorRecord { revision: found.map_or(0, |found| found.revision), verified_at: 0, ..known.clone() };
    if record.role == MirrorRole::Standby {
        (record.frontier, record.checkpoint, record.is_first_copy) = (0, 0, false);
    } else if record.role != MirrorRole::Independent {
        pd.put_mirror_gap(MirrorGap::LOST_RECORD, StoredRange::default(), true).await?;
    }
    if pd.swap_mirror_record(&record).await?.is_some() {
        tracing::warn!(role = %record.role, "PD had lost the cluster's role in its mirror; this node has restored it");
    }
    Ok(())
}
