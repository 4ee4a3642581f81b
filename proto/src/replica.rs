//! Accessors for the messages of `basalt.Replica`.

use std::sync::LazyLock;

use crate::basalt::{Removals, ReplicaRequest};
use crate::metapb::Region;

impl ReplicaRequest {
    /// Returns the region, or one with the id 0 if the request names none.
    pub fn region(&self) -> &Region {
        static NO_REGION: LazyLock<Region> = LazyLock::new(Region::default);
        self.region.as_ref().unwrap_or_else(|| &NO_REGION)
    }
}

impl Removals {
    /// Adds the removals of another replica.
    pub fn join(&mut self, other: Removals) {
        self.safe_point = self.safe_point.max(other.safe_point);
        self.expiry = self.expiry.max(other.expiry);
        self.destroyed.extend(other.destroyed);
        self.destroyed.sort_unstable_by(|a, b| (&a.start_key, &a.end_key).cmp(&(&b.start_key, &b.end_key)));
        self.destroyed.dedup();
    }
}
