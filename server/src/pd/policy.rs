//! Follows the authorization policy in PD. The last one stays in force while PD is unavailable, or has an older one.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use auth::{POLICY_KEY, Policy};
use net::Authorizer;
use pd_client::Watermarks;
use proto::mvccpb::KeyValue;

use crate::coordinator::Coordinator;
use crate::error::{NodeError, pd_error};

/// With two round trips to PD and the check interval of streams, a change takes effect within 2 s.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, thiserror::Error)]
enum UpdateError {
    #[error(transparent)]
    Unavailable(#[from] NodeError),
    #[error("PD has version {version} of the policy, but this node has seen version {seen}")]
    Outdated { version: u64, seen: u64 },
}

/// Identifies a value of the policy's key, also across a rebuild of PD.
type Revisions = (i64, i64, i64);

fn revisions(record: Option<&KeyValue>) -> Revisions {
    record.map_or((0, 0, 0), |record| (record.create_revision, record.mod_revision, record.version))
}

pub(crate) async fn follow(coordinator: Rc<Coordinator>, authorizer: Arc<Authorizer>) {
    let (mut loaded, mut is_failing) = (None, false);
    loop {
        let result = update(&coordinator, &authorizer, &mut loaded).await;
        if let Some(error) = result.as_ref().err().filter(|_| !is_failing) {
            tracing::warn!(%error, "failed to fetch the authorization policy; the last one stays in force");
        }
        is_failing = result.is_err();
        executor::sleep(POLL_INTERVAL).await;
    }
}

async fn update(
    coordinator: &Coordinator,
    authorizer: &Authorizer,
    loaded: &mut Option<Revisions>,
) -> Result<(), UpdateError> {
    let pd = coordinator.pd()?;
    let fetch = async |keys_only| Box::pin(pd.etcd_poll(POLICY_KEY, keys_only)).await.map_err(pd_error);
    if loaded.is_some() && *loaded == Some(revisions(fetch(true).await?.as_ref())) {
        return Ok(());
    }
    let seen = pd.watermarks();
    let record = fetch(false).await?;
    // A recovered PD learns that its policy is outdated only when this node registers with it.
    if Box::pin(pd.fetch_watermarks()).await.map_err(pd_error)?.incarnation > seen.incarnation {
        coordinator.wake_watermarks.notify();
        return Ok(());
    }
    let stored = record.as_ref().map(|record| &record.value[..]);
    let version = Policy::version_of(stored).unwrap_or(seen.policy_version);
    if version < seen.policy_version {
        return Err(UpdateError::Outdated { version, seen: seen.policy_version });
    }
    authorizer.load(stored);
    *loaded = Some(revisions(record.as_ref()));
    let policy_checksum = stored.map_or(0, Policy::checksum_of);
    pd.raise_watermarks(Watermarks { policy_version: version, policy_checksum, ..Watermarks::default() });
    coordinator.wake_watermarks.notify();
    Ok(())
}
