//! The stored regions. Every member also keeps them as a tree, so that a new leader has nothing to build.

use super::State;
use crate::kv::Change;
use crate::region_tree::RegionTree;
use bytes::{Bytes, BytesMut};
use imbl::OrdMap;
use prost::Message as _;
use proto::metapb;
use std::collections::BTreeSet;

#[derive(Clone, Debug, smart_default::SmartDefault)]
pub(super) struct StoredRegions {
    pub(super) encoded: OrdMap<u64, Bytes>,
    /// `None` in a leader's copy of the state, once the leader has taken the tree.
    #[default(Some(RegionTree::default()))]
    tree: Option<RegionTree>,
    /// The stored regions that the tree lacks, because newer ones overlapped them.
    hidden: BTreeSet<u64>,
}

fn decode(meta: &Bytes) -> metapb::Region {
    metapb::Region::decode(meta.clone()).expect("stored metadata was validated on load or encoded by put_region")
}

impl StoredRegions {
    pub(super) fn put(&mut self, id: u64, meta: &Bytes) {
        self.remove(id);
        self.encoded.insert(id, meta.clone());
        match self.tree.as_mut().map(|tree| tree.report(&metapb::Region { id, ..decode(meta) })) {
            Some(Ok(update)) => self.hidden.extend(update.overlapped),
            Some(Err(_)) => _ = self.hidden.insert(id),
            None => {}
        }
    }

    pub(super) fn remove(&mut self, id: u64) {
        self.hidden.remove(&id);
        if let (Some(_), Some(tree)) = (self.encoded.remove(&id), &mut self.tree) {
            tree.remove(id);
        }
    }
}

/// An image whose regions are not encoded yet, so that another thread can do that.
#[derive(Debug)]
pub struct Image {
    pub(super) head: BytesMut,
    pub(super) regions: OrdMap<u64, Bytes>,
}

impl From<&[u8]> for Image {
    fn from(encoded: &[u8]) -> Image {
        Image { head: encoded.into(), regions: OrdMap::new() }
    }
}

impl Image {
    /// Encodes the image, in time that grows with the regions.
    pub fn encode(mut self) -> Bytes {
        for (id, meta) in &self.regions {
            Change::PutRegion { id: *id, meta: meta.clone() }.encode(&mut self.head);
        }
        self.head.freeze()
    }
}

impl State {
    /// Takes the tree of the stored regions, without leaders, and deletes the regions that newer ones overlap.
    ///
    /// # Panics
    /// If the tree was already taken.
    pub fn take_region_tree(&mut self) -> RegionTree {
        // The region that hid one may have been deleted since.
        for id in self.regions.hidden.clone() {
            self.regions.put(id, &self.regions.encoded[&id].clone());
        }
        self.regions.hidden.clone().into_iter().for_each(|id| self.drop_region(id));
        self.regions.tree.take().expect("a leader takes the tree once")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn region(id: u64, (start, end): (&'static str, &'static str), version: u64) -> metapb::Region {
        let region_epoch = Some(metapb::RegionEpoch { version, conf_ver: 1 });
        metapb::Region { id, start_key: start.into(), end_key: end.into(), region_epoch, ..Default::default() }
    }

    fn served(state: &State) -> Vec<u64> {
        let mut leader = state.clone_for_leader();
        let ids = Vec::from_iter(leader.take_region_tree().iter().map(|region| region.meta.id));
        assert_eq!(ids.len(), leader.regions.encoded.len(), "overlapped regions are deleted");
        ids
    }

    #[test]
    fn the_newest_of_overlapping_regions_is_served_in_any_order_of_writes() {
        let (old, new) = (region(1, ("", "m"), 1), region(2, ("c", ""), 2));
        for order in [[&old, &new], [&new, &old]] {
            let mut state = State::create(base::ClusterId(7));
            order.into_iter().for_each(|region| state.put_region(region));
            assert_eq!(served(&state), [2]);
            assert_eq!(served(&State::load([&state.image()]).expect("loads")), [2]);
            state.drop_region(2);
            assert_eq!(served(&state), [1]);
        }
    }

    #[test]
    fn a_new_leader_shares_the_regions_of_its_member() {
        let mut state = State::create(base::ClusterId(7));
        state.put_region(&region(1, ("", ""), 1));
        let [first, second] = [(); 2].map(|()| state.clone_for_leader().take_region_tree());
        assert!(std::rc::Rc::ptr_eq(first.by_id(1).expect("stored"), second.by_id(1).expect("stored")));
    }
}
