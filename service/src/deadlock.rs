//! The service `deadlock.Deadlock`, which stores speak among themselves: core 0 answers.

use std::rc::Rc;

use base::CoreId;
use mvcc::txn::{TimeStamp, Wait, key_hash};
use proto::deadlock::{
    Deadlock, DeadlockRequest, DeadlockResponse, WaitForEntriesRequest, WaitForEntriesResponse, WaitForEntry,
};
use proto::rpc::{CallContext, Inbound, Outbound, Status};

use crate::txn::waiter_manager;
use shard::{Control, CoreHost, reply};

/// The service on one core.
pub struct DeadlockHandle(pub Rc<CoreHost>);

impl Deadlock for DeadlockHandle {
    /// Who waits for locks on this store.
    async fn get_wait_for_entries(
        &self,
        _cx: CallContext,
        _request: WaitForEntriesRequest,
    ) -> Result<WaitForEntriesResponse, Status> {
        let entries = waiter_manager::all(&self.0).await.map_err(Status::unavailable)?;
        Ok(WaitForEntriesResponse { entries })
    }

    /// Another store tells of its waits, and hears of those that close a circle. FAILED_PRECONDITION if this one does not
    /// lead the first region.
    async fn detect(
        &self,
        _cx: CallContext,
        mut requests: Inbound<DeadlockRequest>,
        answers: Outbound<DeadlockResponse>,
    ) -> Result<(), Status> {
        while let Some(request) = requests.next().await? {
            let (place, answer) = reply();
            self.0.control(CoreId(0), Control::Detect { request: Box::new(request), reply: place });
            let answer = answer.wait().await.ok_or_else(|| Status::unavailable("TiKV is Closing"))??;
            if let Some(answer) = answer {
                answers.send(&answer).await?;
            }
        }
        Ok(())
    }
}

/// A wait as it is told to others.
pub fn entry_of(wait: &Wait) -> WaitForEntry {
    WaitForEntry {
        txn: wait.txn.0,
        wait_for_txn: wait.holder.0,
        key_hash: key_hash(&wait.key),
        key: wait.key.clone(),
        resource_group_tag: wait.tag.clone(),
        ..Default::default()
    }
}

/// And back.
pub fn wait_of(entry: &WaitForEntry) -> Wait {
    Wait {
        txn: TimeStamp(entry.txn),
        holder: TimeStamp(entry.wait_for_txn),
        key: entry.key.clone(),
        tag: entry.resource_group_tag.clone(),
    }
}
