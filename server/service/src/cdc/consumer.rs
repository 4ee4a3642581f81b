//! What a subscription needs of its receiver, which is a stream of `ChangeData` or the log backup.

use std::sync::Arc;

use base::RegionId;
use bytes::Bytes;
use executor::Semaphore;
use mvcc::txn::TimeStamp;
use proto::cdcpb::event::Entries;

use super::CdcLimits;
use super::error::FeedError;
use super::quota::Account;

/// The receiver of one subscription. No call waits.
pub(crate) trait Consumer: Send + Sync {
    fn region(&self) -> RegionId;

    fn budget(&self) -> &Budget;

    /// Checks that it still wants changes.
    fn check(&self) -> Result<(), FeedError>;

    /// Returns whether a scan may go on.
    fn has_room(&self) -> bool;

    /// Encodes rows, on the blocking pool.
    fn encode(&self, rows: Entries) -> Bytes;

    fn send_rows(self: Arc<Self>, encoded: Bytes) -> Result<(), FeedError>;

    /// Declares that all commits up to `ts` have been sent.
    fn send_resolved(self: Arc<Self>, ts: TimeStamp) -> Result<(), FeedError>;

    /// Reports the end of the incremental scan.
    fn on_scanned(&self) {}

    /// The last call.
    fn end(self: Arc<Self>, error: FeedError);
}

/// The limits that the subscriptions of one receiver share.
pub(crate) struct Budget {
    /// The account for changes. Locks have their own, so that they cannot keep all rows from passing.
    pub(crate) quota: Arc<Account>,
    pub(super) lock_quota: Arc<Account>,
    /// Limit the receiver's open scans. Those from a recent checkpoint are short, and do not queue behind a backlog.
    pub(super) old_scans: Arc<Semaphore>,
    pub(super) recent_scans: Arc<Semaphore>,
}

impl Budget {
    pub(crate) fn new(limits: &CdcLimits) -> Budget {
        let [quota, lock_quota] = [(); 2].map(|()| limits.memory.open_account());
        let [old_scans, recent_scans] = [(); 2].map(|()| Semaphore::new(limits.config.scans));
        Budget { quota, lock_quota, old_scans, recent_scans }
    }

    /// Applies the node's current limit of scans. Each open scan does so at every step, for those that wait behind it.
    pub(super) fn follow(&self, limits: &CdcLimits) {
        let scans = limits.scans.permits();
        self.old_scans.resize(scans);
        self.recent_scans.resize(scans);
    }
}
