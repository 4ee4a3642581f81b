//! The stores that were removed from the cluster, and whose Raft messages a node refuses.

use std::collections::BTreeSet;

use arc_swap::ArcSwap;
use base::StoreId;
use proto::metapb;
use proto::rpc::{Code, Status};

const REFUSAL: &str = "the sending store was removed from the cluster";

/// The stores that this node knows to be removed. A store never returns to the cluster under its old id.
#[derive(Debug, Default)]
pub struct RemovedStores(ArcSwap<BTreeSet<StoreId>>);

impl RemovedStores {
    /// Refuses the messages of `store` from now on.
    pub fn insert(&self, store: StoreId) {
        if !self.contains(store) {
            self.0.rcu(|known| BTreeSet::from_iter(known.iter().copied().chain([store])));
        }
    }

    /// Returns whether `store` is known to be removed.
    pub fn contains(&self, store: StoreId) -> bool {
        self.0.load().contains(&store)
    }

    /// Checks the sender of a Raft message or snapshot.
    ///
    /// # Errors
    /// The status that closes the stream, and from which the sender learns of its removal.
    pub fn check(&self, sender: Option<metapb::Peer>) -> Result<(), Status> {
        match sender.is_some_and(|peer| self.contains(StoreId(peer.store_id))) {
            true => Err(Status::new(Code::PermissionDenied, REFUSAL)),
            false => Ok(()),
        }
    }

    /// Returns whether `status` is the error of another node's [`check`](Self::check).
    pub(crate) fn is_refusal(status: &Status) -> bool {
        status.code == Code::PermissionDenied && status.message == REFUSAL
    }
}
