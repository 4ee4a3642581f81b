//! The memory of change feeds.
//!
//! An account may grow while it has less than the node has left. That of a stream which is not read thus takes half of
//! the quota, the next one a quarter, and the others still find room.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use super::error::FeedError;

pub(super) struct NodeQuota {
    limit: u64,
    used: AtomicU64,
}

pub(crate) struct Account {
    node: Arc<NodeQuota>,
    used: AtomicU64,
}

/// Bytes that count against an account until it is dropped.
pub(crate) struct Charge {
    account: Arc<Account>,
    bytes: u64,
}

impl NodeQuota {
    pub(super) fn new(limit: u64) -> Arc<NodeQuota> {
        Arc::new(NodeQuota { limit, used: AtomicU64::new(0) })
    }

    pub(super) fn open_account(self: &Arc<Self>) -> Arc<Account> {
        Arc::new(Account { node: self.clone(), used: AtomicU64::new(0) })
    }
}

impl Account {
    /// Ignores the size of the new charge, so that a row of any size can pass.
    pub(crate) fn charge(self: &Arc<Self>, bytes: usize) -> Result<Charge, FeedError> {
        let has_room = self.used.load(Relaxed) + self.node.used.load(Relaxed) < self.node.limit;
        if has_room { Ok(self.force(bytes)) } else { Err(FeedError::Congested) }
    }

    pub(super) fn force(self: &Arc<Self>, bytes: usize) -> Charge {
        self.used.fetch_add(bytes as u64, Relaxed);
        self.node.used.fetch_add(bytes as u64, Relaxed);
        Charge { account: self.clone(), bytes: bytes as u64 }
    }
}

impl Charge {
    /// Shrinking never fails.
    pub(super) fn resize(&mut self, bytes: usize) -> Result<(), FeedError> {
        *self = if bytes as u64 > self.bytes { self.account.charge(bytes)? } else { self.account.force(bytes) };
        Ok(())
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.account.used.fetch_sub(self.bytes, Relaxed);
        self.account.node.used.fetch_sub(self.bytes, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_stalled_account_leaves_half_of_the_rest() {
        let node = NodeQuota::new(64);
        let fill = |account: Arc<Account>| (0..100).map_while(|_| account.charge(1).ok()).collect::<Vec<_>>();
        assert_eq!([(); 3].map(|()| fill(node.open_account())).map(|charges| charges.len()), [32, 16, 8]);
        assert_eq!(node.used.load(Relaxed), 0);
    }
}
