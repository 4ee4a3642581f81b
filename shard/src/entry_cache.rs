//! Log entries in memory, bounded for the shard as a whole.
//!
//! Each peer keeps some of what it has applied for followers that lag a little
//! ([`RaftConfig::cache_bytes`](raftstore::RaftConfig::cache_bytes)). Of thousands of regions that would be gigabytes, so
//! the largest of these caches are cut, with each tick: between two ticks no write pays for the bound. A follower that
//! needs older entries gets them from the log. What is not applied yet stays in any case; it has bounds of its own.

use super::shard::Shard;

impl Shard {
    /// Bytes of log entries in memory.
    pub fn entry_cache_bytes(&self) -> usize {
        self.peers.borrow().values().map(|peer| peer.raft.load().cached_bytes).sum()
    }

    /// Cuts the largest caches if all of them take too much. Called with each tick, beside the turn.
    pub fn bound_entry_cache(&self) {
        if self.entry_cache_bytes() <= self.config.entry_cache_bytes {
            return;
        }
        let mut peers = self.peers.borrow_mut();
        let sizes: Vec<usize> = peers.values().map(|peer| peer.raft.load().cached_bytes).collect();
        let each = share(&sizes, self.config.entry_cache_bytes);
        peers.values_mut().for_each(|peer| peer.raft.trim(each));
    }
}

/// What each of some caches may have at most, so that together they take no more than `total`.
fn share(sizes: &[usize], total: usize) -> usize {
    let taken = |each: usize| sizes.iter().map(|size| each.min(*size)).sum::<usize>();
    let mut each = sizes.iter().copied().max().unwrap_or(0);
    while taken(each) > total {
        each /= 2;
    }
    each
}

#[cfg(test)]
mod tests {
    use super::share;

    #[test]
    fn the_largest_caches_are_cut() {
        assert_eq!(share(&[], 10), 0);
        assert_eq!(share(&[3, 7], 10), 7, "nothing to cut");
        assert_eq!(share(&[2, 2, 40], 10), 5, "small ones stay as they are");
        assert_eq!(share(&[1; 100], 10), 0, "there are too many for any");
    }
}
