//! etcd leases: TTLs that clients renew. The keys attached to a lease are deleted with it.

use base::Instant;
use std::collections::BTreeMap;
use std::time::Duration;

/// Leases and their deadlines. Deadlines are not persisted, so each TTL starts again after a restart.
#[derive(Debug, Default)]
pub struct Leases {
    by_id: BTreeMap<i64, Lease>,
}

#[derive(Debug)]
struct Lease {
    ttl: i64,
    deadline: Option<Instant>,
}

impl Leases {
    /// Returns a copy without the deadlines.
    pub fn without_deadlines(&self) -> Leases {
        let reset = |(id, lease): (&i64, &Lease)| (*id, Lease { ttl: lease.ttl, deadline: None });
        Leases { by_id: self.by_id.iter().map(reset).collect() }
    }

    /// Adds a lease of `ttl` seconds. The TTL starts at the next renewal or call of [`Leases::expired`].
    pub fn insert(&mut self, id: i64, ttl: i64) {
        self.by_id.insert(id, Lease { ttl, deadline: None });
    }

    /// Removes a lease. Returns false if it does not exist.
    pub fn remove(&mut self, id: i64) -> bool {
        self.by_id.remove(&id).is_some()
    }

    /// Returns whether the lease exists.
    pub fn contains(&self, id: i64) -> bool {
        self.by_id.contains_key(&id)
    }

    /// Restarts the TTL and returns it in seconds, or `None` if the lease does not exist.
    pub fn renew(&mut self, id: i64, now: Instant) -> Option<i64> {
        let lease = self.by_id.get_mut(&id)?;
        lease.deadline = Some(now + seconds(lease.ttl));
        Some(lease.ttl)
    }

    /// Returns the remaining and the granted TTL in seconds, or `None` if the lease does not exist.
    pub fn time_to_live(&self, id: i64, now: Instant) -> Option<(i64, i64)> {
        let lease = self.by_id.get(&id)?;
        let remaining = lease
            .deadline
            .map_or(lease.ttl, |deadline| i64::try_from(deadline.since(now).as_secs()).unwrap_or(i64::MAX));
        Some((remaining, lease.ttl))
    }

    /// Returns each lease's id and TTL, by id.
    pub fn iter(&self) -> impl Iterator<Item = (i64, i64)> {
        self.by_id.iter().map(|(id, lease)| (*id, lease.ttl))
    }

    /// Returns the number of leases.
    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Returns whether there are no leases.
    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Returns up to `limit` leases that have expired at `now`. Starts the TTL of the leases without a deadline.
    pub fn expired(&mut self, now: Instant, limit: usize) -> Vec<i64> {
        let mut expired = Vec::new();
        for (id, lease) in &mut self.by_id {
            let deadline = *lease.deadline.get_or_insert(now + seconds(lease.ttl));
            if deadline <= now && expired.len() < limit {
                expired.push(*id);
            }
        }
        expired
    }
}

fn seconds(ttl: i64) -> Duration {
    Duration::from_secs(ttl.max(0).unsigned_abs())
}
