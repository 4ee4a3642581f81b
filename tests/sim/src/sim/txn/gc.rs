//! GC during transactions. Either a client resolves old locks and advances the safe point, as TiDB does, or the nodes
//! do so themselves. In the second case the client holds a service safe point, so that GC keeps a transaction's records
//! until the client has verified its outcome. No transaction starts before PD has accepted that safe point.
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
use crate::sim::{Feature, Plan};

/// Returns the minimum age of the safe point.
pub(in crate::sim) fn gc_life_time(plan: &Plan) -> Duration {
    Duration::from_secs(if plan.is_mixed() { 1 } else { 12 })
}

/// Who advances the safe point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::sim) enum GcDriver {
    Client,
    Nodes,
}

impl GcDriver {
    /// Returns the driver of a run, or `None` if it has no GC.
    pub(in crate::sim) fn of(seed: u64, plan: &Plan) -> Option<GcDriver> {
        match seed % 6 {
            _ if plan.has(Feature::NodeGc) => Some(GcDriver::Nodes),
            _ if plan.is_mixed() => plan.has(Feature::Gc).then_some(GcDriver::Client),
            2 if plan.txn => Some(GcDriver::Client),
            5 if plan.txn => Some(GcDriver::Nodes),
            _ => None,
        }
    }
}

/// Periodically advances the safe point, or lets the nodes advance it.
pub(super) async fn run(
    driver: GcDriver,
    client: Rc<TxnClient>,
    txns: Rc<TxnHistory>,
    history: Rc<History>,
    stop: Rc<Cell<bool>>,
) {
    let interval = gc_life_time(&history.plan) / 4;
    while txns.awaits_hold.get() && !stop.get() {
        match hold_safe_point(&client, &txns, &history).await {
            Ok(true) => txns.awaits_hold.set(false),
            Ok(false) | Err(_) => executor::sleep(interval / 10).await,
        }
    }
    while !stop.get() {
        executor::sleep(interval).await;
        if history.blocked.get() == Blocked::Nothing {
            // The next round retries after an error.
            drop(advance(driver, &client, &txns, &history, &stop).await);
        }
    }
    count(&history.workers_done);
}

/// Sets the first service safe point. Returns whether PD has accepted it.
async fn hold_safe_point(client: &TxnClient, txns: &TxnHistory, history: &History) -> Result<bool, RpcError> {
    // The margin covers reads of past versions.
    let recent = client.timestamp().await?.saturating_sub((gc_life_time(&history.plan).as_millis() as u64 / 2) << 18);
    set_service_safe_point(client, txns, history.gc_holds.advance(recent)).await
}

async fn set_service_safe_point(client: &TxnClient, txns: &TxnHistory, safe_point: u64) -> Result<bool, RpcError> {
    // A call that fails may still take effect.
    txns.highest_hold.set(txns.highest_hold.get().max(safe_point));
    client.inner.pd.set_service_safe_point(safe_point).await.map_err(|status| RpcError::Rejected(status.message))
}

/// Verifies the outcomes of the transactions up to a new safe point, and then lets GC advance to it.
async fn advance(
    driver: GcDriver,
    client: &TxnClient,
    txns: &TxnHistory,
    history: &History,
    stop: &Cell<bool>,
) -> Result<(), RpcError> {
    let lagged_ts = client.timestamp().await?.saturating_sub((gc_life_time(&history.plan).as_millis() as u64) << 18);
    let safe_point = history.gc_holds.advance(lagged_ts.min(client.delayed.oldest() - 1));
    if driver == GcDriver::Client && history.plan.txn {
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
            drop(set_service_safe_point(client, txns, safe_point).await);
            let (current, held) = (pd.safe_point().await.unwrap_or(0), txns.highest_hold.get());
            assert!(current <= held, "the GC safe point {current} has passed the service safe point {held}");
            txns.safe_point.replace(current.max(txns.safe_point.get())) < current
        }
    };
    if has_advanced {
        txns.gc_rounds.set(txns.gc_rounds.get() + 1);
    }
    Ok(())
}
