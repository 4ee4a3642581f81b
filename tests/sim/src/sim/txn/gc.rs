//! GC during transactions. Either a client resolves old locks and advances the safe point, as TiDB does, or the nodes
//! do so themselves. In the second case the client holds a service safe point, so that GC keeps a transaction's records
//! until the client has verified its outcome.
//!
//! The workload sends delayed duplicates of commands. If GC has removed the records of a duplicate's transaction, a
//! server may treat the command as new, as TiKV does. The safe point therefore stays below every transaction that has a
//! pending duplicate.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use super::history::TxnHistory;
use super::requests::{RpcError, TxnClient};
use super::run::{resolve_all, verify_outcome};
use crate::sim::workload::{Blocked, History, count};

/// The minimum age of the safe point. Historical reads and requests in flight use newer timestamps.
pub(in crate::sim) const GC_LIFE_TIME: Duration = Duration::from_secs(12);
const INTERVAL: Duration = Duration::from_secs(3);

/// Who advances the safe point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::sim) enum GcDriver {
    Client,
    Nodes,
}

/// Periodically advances the safe point, or lets the nodes advance it.
pub(super) async fn run(
    driver: GcDriver,
    client: Rc<TxnClient>,
    txns: Rc<TxnHistory>,
    history: Rc<History>,
    stop: Rc<Cell<bool>>,
) {
    while driver == GcDriver::Nodes && hold_safe_point(&client, &txns).await.is_err() && !stop.get() {
        executor::sleep(INTERVAL / 10).await;
    }
    while !stop.get() {
        executor::sleep(INTERVAL).await;
        if history.blocked.get() == Blocked::Nothing {
            // The next round retries after an error.
            drop(advance(driver, &client, &txns, &stop).await);
        }
    }
    count(&history.workers_done);
}

/// Sets a service safe point that protects all transactions, including those that have started before this call.
async fn hold_safe_point(client: &TxnClient, txns: &TxnHistory) -> Result<(), RpcError> {
    // The margin covers a transaction whose start timestamp is still in transit.
    let recent = client.timestamp().await?.saturating_sub((GC_LIFE_TIME.as_millis() as u64 / 2) << 18);
    let first_finished = txns.txns.borrow().iter().map(|txn| txn.start_ts).min();
    let held = txns.open.borrow().values().copied().chain(first_finished).fold(recent, u64::min).saturating_sub(1);
    client.inner.pd.set_service_safe_point(held).await.map_err(|status| RpcError::Rejected(status.message))
}

/// Verifies the outcomes of the transactions up to a new safe point, and then lets GC advance to it.
async fn advance(driver: GcDriver, client: &TxnClient, txns: &TxnHistory, stop: &Cell<bool>) -> Result<(), RpcError> {
    let lagged_ts = client.timestamp().await?.saturating_sub((GC_LIFE_TIME.as_millis() as u64) << 18);
    let oldest = txns.open.borrow().values().copied().min().unwrap_or(u64::MAX);
    let safe_point = lagged_ts.min(oldest.min(client.delayed.oldest()) - 1);
    if driver == GcDriver::Client {
        resolve_all(client, safe_point).await?;
    }
    let count = txns.txns.borrow().len();
    for index in 0..count {
        let is_due = {
            let txn = &txns.txns.borrow()[index];
            txn.start_ts <= safe_point && !txn.is_collected
        };
        if is_due {
            // The final check reports any violation found here.
            if stop.get() || verify_outcome(client, txns, index, false).await.is_err() {
                return Ok(());
            }
            txns.txns.borrow_mut()[index].is_collected = true;
        }
    }
    let pd = &client.inner.pd;
    let has_advanced = match driver {
        GcDriver::Client => pd.advance_safe_point(safe_point).await.is_ok(),
        GcDriver::Nodes => {
            drop(pd.set_service_safe_point(safe_point).await);
            let current = pd.safe_point().await.unwrap_or(0);
            txns.safe_point.replace(current.max(txns.safe_point.get())) < current
        }
    };
    if has_advanced {
        txns.gc_rounds.set(txns.gc_rounds.get() + 1);
    }
    Ok(())
}
