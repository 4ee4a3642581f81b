//! The `deadlock.Deadlock` service, which stores call on each other. Core 0 handles the requests.

use std::rc::Rc;

use base::CoreId;
use mvcc::txn::{TimeStamp, Wait};
use proto::deadlock::{
    Deadlock, DeadlockRequest, DeadlockRequestType, DeadlockResponse, WaitForEntriesRequest, WaitForEntriesResponse,
    WaitForEntry,
};
use proto::rpc::{CallContext, Inbound, Outbound, Status};

use crate::state::waiter_manager;
pub use crate::state::waiter_manager::entry_of;
use shard::{CoordinatorMessage, CoreHost, reply};

/// One core's handle to the deadlock service.
pub struct DeadlockHandle(pub Rc<CoreHost>);

impl Deadlock for DeadlockHandle {
    /// Lists the lock waits on this store.
    async fn get_wait_for_entries(
        &self,
        _cx: CallContext,
        _request: WaitForEntriesRequest,
    ) -> Result<WaitForEntriesResponse, Status> {
        let entries = waiter_manager::list_lock_waits(&self.0).await.map_err(Status::unavailable)?;
        Ok(WaitForEntriesResponse { entries })
    }

    /// Receives another store's waits, and responds to those that close a cycle. Fails with `FAILED_PRECONDITION` if
    /// this store does not lead the first region.
    async fn detect(
        &self,
        _cx: CallContext,
        mut requests: Inbound<DeadlockRequest>,
        responses: Outbound<DeadlockResponse>,
    ) -> Result<(), Status> {
        while let Some(request) = requests.next().await? {
            if !DeadlockRequestType::is_valid(request.tp) {
                return Err(Status::invalid_argument(format!("unknown deadlock request type {}", request.tp)));
            }
            let (reply, receiver) = reply();
            self.0.control(CoreId(0), CoordinatorMessage::Detect { request: Box::new(request), reply });
            let response = receiver.wait().await.ok_or_else(|| Status::unavailable("TiKV is Closing"))??;
            if let Some(response) = response {
                responses.send(&response).await?;
            }
        }
        Ok(())
    }
}

/// Converts a protobuf entry to a wait.
pub fn wait_of(entry: &WaitForEntry) -> Wait {
    Wait {
        txn: TimeStamp(entry.txn),
        holder: TimeStamp(entry.wait_for_txn),
        key: entry.key.clone(),
        tag: entry.resource_group_tag.clone(),
    }
}
