//! Garbage is collected while transactions run. Either a client raises the safe point, as TiDB does, and settles first what began
//! before it; or the nodes do so by themselves, and the client only holds them back to what it has judged.
//!
//! A command that comes once more must find what its transaction left: a server that has collected that may take it for new, as
//! TiKV does. So nothing is collected of a transaction of which a copy is still on its way.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use super::history::TxnHistory;
use super::requests::{Lost, Requests};
use super::run::{resolve_all, settle_one};
use crate::sim::workload::{History, Hush, count};

/// The safe point is so long ago at least: reads of the past and requests that are still under way are younger.
pub(in crate::sim) const BEHIND: Duration = Duration::from_secs(12);
const PAUSE: Duration = Duration::from_secs(3);

/// Who raises the safe point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::sim) enum RaisedBy {
    Client,
    Nodes,
}

/// Raises the safe point again and again, or lets it rise.
pub(super) async fn run(
    by: RaisedBy,
    requests: Rc<Requests>,
    txns: Rc<TxnHistory>,
    history: Rc<History>,
    stop: Rc<Cell<bool>>,
) {
    while by == RaisedBy::Nodes && hold(&requests).await.is_err() && !stop.get() {
        executor::sleep(PAUSE / 10).await;
    }
    while !stop.get() {
        executor::sleep(PAUSE).await;
        if history.hush.get() == Hush::Nothing {
            // Whoever gets no answer goes on with the next round.
            drop(raise(by, &requests, &txns, &stop).await);
        }
    }
    count(&history.workers_done);
}

/// Nothing that begins from now on is collected until it is judged.
async fn hold(requests: &Requests) -> Result<(), Lost> {
    let now = requests.timestamp().await?;
    requests.client.pd.hold_safe_point(now).await.map_err(|status| Lost::Refused(status.message))
}

async fn raise(by: RaisedBy, requests: &Requests, txns: &TxnHistory, stop: &Cell<bool>) -> Result<(), Lost> {
    let behind = requests.timestamp().await?.saturating_sub((BEHIND.as_millis() as u64) << 18);
    let oldest = txns.open.borrow().values().copied().min().unwrap_or(u64::MAX);
    let safe_point = behind.min(oldest.min(requests.late.oldest()) - 1);
    if by == RaisedBy::Client {
        resolve_all(requests, safe_point).await?;
    }
    let count = txns.txns.borrow().len();
    for at in 0..count {
        let is_due = {
            let txn = &txns.txns.borrow()[at];
            txn.start_ts <= safe_point && !txn.is_collected
        };
        if is_due {
            // What is wrong with it now is so at the end.
            if stop.get() || settle_one(requests, txns, at, false).await.is_err() {
                return Ok(());
            }
            txns.txns.borrow_mut()[at].is_collected = true;
        }
    }
    let pd = &requests.client.pd;
    let has_risen = match by {
        RaisedBy::Client => pd.raise_safe_point(safe_point).await.is_ok(),
        RaisedBy::Nodes => {
            drop(pd.hold_safe_point(safe_point).await);
            let risen = pd.safe_point().await.unwrap_or(0);
            txns.safe_point.replace(risen.max(txns.safe_point.get())) < risen
        }
    };
    if has_risen {
        txns.collections.set(txns.collections.get() + 1);
    }
    Ok(())
}
