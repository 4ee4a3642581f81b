//! The shard-wide memory limit for cached Raft entries.
//!
//! Each leader caches applied entries for followers that lag slightly
//! ([`RaftConfig::cache_bytes`](raftstore::RaftConfig::cache_bytes)). With thousands of regions that adds up to
//! gigabytes, so each tick trims the largest caches, off the write path. Older entries are read from the log. Unapplied
//! entries are never evicted; they have their own limit.

use crate::state::Shard;

/// Returns the size of the entry cache of each peer that is awake. A peer empties its cache when it hibernates.
fn cache_sizes(shard: &Shard) -> Vec<usize> {
    let peers = shard.peers.borrow();
    let awake = shard.peers.wakeups.awake().into_iter().filter_map(|region| peers.get(&region));
    awake.map(|peer| peer.raft.load().cached_bytes).collect()
}

/// Returns the bytes of Raft entries cached by all peers.
pub fn entry_cache_bytes(shard: &Shard) -> usize {
    cache_sizes(shard).into_iter().sum()
}

/// Trims the largest caches if the total exceeds the limit. Called on each tick, outside the Raft loop.
pub fn trim_entry_cache(shard: &Shard) {
    if entry_cache_bytes(shard) <= shard.ctx.config.entry_cache_bytes {
        return;
    }
    let limit = per_cache_limit(&cache_sizes(shard), shard.ctx.config.entry_cache_bytes);
    for region in shard.peers.wakeups.awake() {
        if let Some(peer) = shard.peers.borrow_mut().get_mut(&region) {
            peer.raft.evict_entry_cache(limit);
        }
    }
}

/// Returns a per-cache limit that keeps the sum of `sizes` within `total`.
fn per_cache_limit(sizes: &[usize], total: usize) -> usize {
    let used = |limit: usize| sizes.iter().map(|size| limit.min(*size)).sum::<usize>();
    let mut limit = sizes.iter().copied().max().unwrap_or(0);
    while used(limit) > total {
        limit /= 2;
    }
    limit
}

#[cfg(test)]
mod tests {
    use super::per_cache_limit;

    #[test]
    fn the_largest_caches_are_trimmed() {
        assert_eq!(per_cache_limit(&[], 10), 0);
        assert_eq!(per_cache_limit(&[3, 7], 10), 7, "nothing to trim");
        assert_eq!(per_cache_limit(&[2, 2, 40], 10), 5, "small caches are kept");
        assert_eq!(per_cache_limit(&[1; 100], 10), 0, "too many caches to keep any");
    }
}
