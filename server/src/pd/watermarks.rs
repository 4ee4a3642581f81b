//! Keeps the watermarks of PD's counters in `pd-watermarks.json`, and registers the store again after PD is recovered.

use std::path::{Path, PathBuf};
use std::rc::Rc;

use pd_client::{PdClient, PdClientError, StoreStart, Watermarks};
use proto::metapb;
use serde::{Deserialize, Serialize};
use shard::read::cluster_time;

use super::heartbeat::on_pd_recovered;
use crate::coordinator::Coordinator;

const FILE: &str = "pd-watermarks.json";
const FORMAT: u32 = 1;

/// The contents of the file. See docs/reference/formats.md.
#[derive(Serialize, Deserialize)]
struct Stored {
    format: u32,
    cluster_id: u64,
    watermarks: Watermarks,
}

/// Reads the watermarks of a cluster. Returns `None` if the directory has none, or if they are unreadable.
pub(crate) async fn load(data_dir: &Path, cluster_id: u64) -> Option<Watermarks> {
    let path = data_dir.join(FILE);
    match executor::fs::read(&path).await.and_then(|text| parse(&text)) {
        Ok(stored) => (stored.cluster_id == cluster_id).then_some(stored.watermarks),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
        Err(error) => {
            tracing::warn!(%error, path = %path.display(), "ignoring unreadable watermarks");
            None
        }
    }
}

fn parse(text: &[u8]) -> std::io::Result<Stored> {
    let stored: Stored = serde_json::from_slice(text)?;
    if stored.format != FORMAT {
        return Err(std::io::Error::other(format!("unknown format {}", stored.format)));
    }
    Ok(stored)
}

async fn save(data_dir: &Path, cluster_id: u64, watermarks: Watermarks) -> std::io::Result<()> {
    let text = serde_json::to_vec_pretty(&Stored { format: FORMAT, cluster_id, watermarks })?;
    executor::fs::write_atomic(&data_dir.join(FILE), &text).await
}

/// Returns whether `current` has moved far enough from `saved` to be worth a write.
fn is_due(saved: Watermarks, current: Watermarks) -> bool {
    let others = Watermarks { timestamp_ms: saved.timestamp_ms, observed_at_ms: saved.observed_at_ms, ..current };
    others != saved || current.timestamp_ms.saturating_sub(saved.timestamp_ms) >= Watermarks::TIMESTAMP_STEP_MS
}

/// Polls PD's counters until the node stops. `store` and `start` are those of the node's registration.
pub(crate) async fn follow(
    coordinator: Rc<Coordinator>,
    data_dir: PathBuf,
    store: metapb::Store,
    start: Option<StoreStart>,
) {
    let Ok(pd) = coordinator.pd() else { return };
    // The node may have loaded a policy since it read the file.
    let (mut saved, mut is_failing) = (Watermarks { policy_version: 0, ..pd.watermarks() }, false);
    loop {
        if let Err(error) = poll(&coordinator, &pd, &store, start.as_ref()).await {
            tracing::debug!(%error, "failed to fetch PD's watermarks");
        }
        let current = pd.watermarks();
        if is_due(saved, current) {
            match save(&data_dir, pd.cluster_id(), current).await {
                Ok(()) => (saved, is_failing) = (current, false),
                Err(_) if is_failing => {}
                Err(error) => {
                    is_failing = true;
                    tracing::warn!(%error, "failed to save PD's watermarks, which a recovery of PD relies on; retrying");
                }
            }
        }
        let _ = executor::timeout(Watermarks::POLL_INTERVAL, coordinator.wake_watermarks.notified()).await;
    }
}

async fn poll(
    coordinator: &Coordinator,
    pd: &PdClient,
    store: &metapb::Store,
    start: Option<&StoreStart>,
) -> Result<(), PdClientError> {
    let mut current = pd.fetch_watermarks().await?;
    // A recovery takes the distance from this time for the timestamps' lead, so the node's own clock must not decide it.
    let voted = coordinator.host().ok().and_then(|host| cluster_time(&host.node.resources).now());
    if let Some(now) = voted {
        (current.observed_at_ms, current.is_time_voted) = (now.latest * 1000, true);
    }
    if current.incarnation > pd.watermarks().incarnation {
        // The registration carries the old watermarks to PD, so they are replaced only afterwards.
        let registered = pd.put_store(store.clone(), start).await;
        registered.inspect_err(|error| tracing::warn!(%error, "failed to register with the recovered PD"))?;
        tracing::info!(incarnation = current.incarnation, "registered with the recovered PD");
        on_pd_recovered(coordinator);
    }
    pd.raise_watermarks(current);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_is_readable_and_later_formats_are_not() {
        let text = r#"{"format":1,"cluster_id":7,"watermarks":{"incarnation":1,"id":2,"keyspace_id":3,
            "timestamp_ms":4,"observed_at_ms":5,"txn_safe_point":6}}"#;
        let expected = Watermarks {
            incarnation: 1,
            id: 2,
            keyspace_id: 3,
            timestamp_ms: 4,
            observed_at_ms: 5,
            is_time_voted: false,
            txn_safe_point: 6,
            policy_version: 0,
            policy_checksum: 0,
        };
        assert_eq!(parse(text.as_bytes()).expect("format 1").watermarks, expected);
        assert!(parse(text.replace(r#""format":1"#, r#""format":2"#).as_bytes()).is_err());
    }
}
