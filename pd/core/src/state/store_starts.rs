//! Detects stale copies of a data directory by recording the last start of each store.
//!
//! A node counts its starts in its data directory and registers with that count and a random nonce. A directory that
//! was copied or backed up before the last start presents a used count and is rejected, because its Raft logs lack
//! votes and entries that other peers rely on. A copy made after the last start is equivalent to the original, provided
//! that the original never starts again.
//!
//! The count outlives the store's tombstone, so a removed store cannot register again.

use super::State;
use super::cluster::ClusterError;
use crate::kv::Op;
use proto::metapb;

/// Metadata of `PutStore` that carries a [`StoreStart`]. Stores that send none are not checked.
pub const STORE_START: &str = "basalt-store-start";

/// One start of a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{count}-{nonce:016x}")]
pub struct StoreStart {
    /// The number of starts, including this one.
    pub count: u64,
    /// A random number per start, which distinguishes a retried request from another start.
    pub nonce: u64,
}

impl StoreStart {
    /// Parses `COUNT-NONCE`, with a decimal count and a hexadecimal nonce.
    pub fn parse(text: &str) -> Option<StoreStart> {
        let (count, nonce) = text.split_once('-')?;
        Some(StoreStart { count: count.parse().ok()?, nonce: u64::from_str_radix(nonce, 16).ok()? })
    }
}

impl State {
    /// Returns the last accepted start of a store.
    pub fn store_start(&self, id: u64) -> Option<StoreStart> {
        StoreStart::parse(std::str::from_utf8(self.space.value(&self.keys.store_start(id))?).ok()?)
    }

    /// Like [`State::put_store`], but also checks and records the store's start.
    ///
    /// # Errors
    /// As for [`State::put_store`], and [`ClusterError::Refused`] if `start` is not newer than the last one.
    pub fn put_store_with_start(
        &mut self,
        store: &metapb::Store,
        start: Option<StoreStart>,
    ) -> Result<(), ClusterError> {
        if self.store(store.id).is_none() && self.store_start(store.id).is_some() {
            return Err(ClusterError::Tombstone);
        }
        if let (Some(start), Some(last)) = (start, self.store_start(store.id))
            && start != last
            && start.count <= last.count
        {
            return Err(ClusterError::Refused(format!(
                "store {} was started {} times, but this data directory records {} earlier starts, so it is a \
                 stale copy; to use it anyway, set \"starts\": {} in its node.json",
                store.id,
                last.count,
                start.count.saturating_sub(1),
                last.count
            )));
        }
        self.put_store(store)?;
        if let Some(start) = start {
            self.commit(vec![Op::put(self.keys.store_start(store.id), start.to_string().into_bytes())]);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::{ClusterId, UnixTime};

    #[test]
    fn reused_start_count_is_rejected_as_a_stale_copy() {
        let mut state = State::create(ClusterId(7));
        let store =
            metapb::Store { id: 1, address: "10.0.0.1:1".into(), version: "8.1.0".into(), ..Default::default() };
        let peer = metapb::Peer { id: 3, store_id: 1, ..Default::default() };
        let region = metapb::Region { id: 2, peers: vec![peer], ..Default::default() };
        state.bootstrap(Some(&store), Some(&region), 3, UnixTime(1)).expect("a first store");
        let mut put = |count, nonce| state.put_store_with_start(&store, Some(StoreStart { count, nonce }));
        assert_eq!(put(1, 10), Ok(()));
        assert_eq!(put(1, 10), Ok(()), "a retry is accepted");
        assert_eq!(put(4, 11), Ok(()), "counts may be skipped");
        for (count, nonce) in [(4, 12), (3, 13), (1, 10)] {
            let refused = put(count, nonce).expect_err("stale").to_string();
            assert!(refused.contains("stale copy"), "{refused}");
        }
        assert_eq!(put(5, 14), Ok(()));
        assert_eq!(state.put_store_with_start(&store, None), Ok(()), "a store without a start count is not checked");
        assert_eq!(state.store_start(1), Some(StoreStart { count: 5, nonce: 14 }));
    }

    #[test]
    fn removed_store_is_rejected_after_its_tombstone_is_deleted() {
        let mut state = State::create(ClusterId(7));
        let store = |id: u64| metapb::Store {
            id,
            address: format!("10.0.0.{id}:1"),
            version: "8.1.0".into(),
            ..Default::default()
        };
        let peer = metapb::Peer { id: 3, store_id: 1, ..Default::default() };
        let region = metapb::Region { id: 2, peers: vec![peer], ..Default::default() };
        state.bootstrap(Some(&store(1)), Some(&region), 3, UnixTime(1)).expect("a first store");
        for id in [4, 5] {
            assert_eq!(state.put_store_with_start(&store(id), Some(StoreStart { count: 1, nonce: id })), Ok(()));
            assert_eq!(state.remove_store(id, false), Ok(()));
            state.tombstone_store(id);
        }
        assert_eq!(state.remove_tombstones(|id| id == 5), (vec![5], vec![4]));
        assert_eq!((state.store(4), state.store(5).map(|store| store.id)), (None, Some(5)));
        let again = state.put_store_with_start(&store(4), Some(StoreStart { count: 2, nonce: 9 }));
        assert_eq!(again, Err(ClusterError::Tombstone));
        assert_eq!(state.remove_tombstones(|_| false), (vec![], vec![5]));
    }

    #[test]
    fn store_start_round_trips() {
        let start = StoreStart { count: 12, nonce: u64::MAX - 1 };
        assert_eq!(StoreStart::parse(&start.to_string()), Some(start));
        for bad in ["", "12", "x-1", "12-", "-1", "12-1g"] {
            assert_eq!(StoreStart::parse(bad), None, "{bad}");
        }
    }
}
