//! Core 0 has all cores resolve their regions (`service/txn/resolved.rs`), and tells the placement driver how far the store is.
//! Clients ask there how old a stale read must be, and TiDB up to when it may flash back.

use std::rc::Rc;
use std::time::Duration;

use mvcc::txn::TimeStamp;

use super::core_zero::CoreZero;
use crate::core::{Control, CoreHost};
use crate::engine::Engine;
use crate::pd_client::{PdClient, PdClientError};

/// One round after each `pause`; none if that is zero.
pub(super) async fn advance<E: Engine>(zero: Rc<CoreZero<E>>, pause: Duration) {
    let (Ok(host), Ok(pd), false) = (zero.host(), zero.pd(), pause.is_zero()) else { return };
    loop {
        executor::sleep(pause).await;
        if let Err(error) = round(&host, &pd).await {
            tracing::debug!(%error, "the resolved timestamp stays");
        }
    }
}

async fn round<E: Engine>(host: &CoreHost<E>, pd: &PdClient) -> Result<(), PdClientError> {
    let fresh = TimeStamp(pd.timestamps(1).await?);
    let of_cores = host.ask_all(|reply| Control::Resolve { fresh, reply }).await;
    match of_cores.into_iter().flatten().min() {
        Some(TimeStamp(least @ 1..)) => pd.report_min_resolved_ts(host.node.store.0, least).await,
        _ => Ok(()),
    }
}
