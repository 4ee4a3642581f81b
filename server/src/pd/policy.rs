//! Follows the authorization policy in PD. The last one stays in force while PD is unavailable.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use auth::POLICY_KEY;
use net::Authorizer;
use proto::mvccpb::KeyValue;

use crate::coordinator::Coordinator;
use crate::error::{NodeError, pd_error};

/// With two round trips to PD and the check interval of streams, a change takes effect within 2 s.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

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
) -> Result<(), NodeError> {
    let pd = coordinator.pd()?;
    let fetch = async |keys_only| Box::pin(pd.etcd_poll(POLICY_KEY, keys_only)).await.map_err(pd_error);
    if loaded.is_none() || *loaded != Some(revisions(fetch(true).await?.as_ref())) {
        let record = fetch(false).await?;
        authorizer.load(record.as_ref().map(|record| &record.value[..]));
        *loaded = Some(revisions(record.as_ref()));
    }
    Ok(())
}
