//! Affinity groups: named key ranges whose regions should have the same stores. TiDB creates one for a table or a
//! partition with the option `AFFINITY`.
//!
//! The groups are only recorded and reported. No scheduler reads them, as in PD with an `affinity-schedule-limit` of 0.

use super::key_ranges::{KeyRange, KeyRanges, KeyRangesError};
use super::view::{StoreView, is_joint, voters};
use crate::region_tree::Region;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::rc::Rc;

const ID_BYTES_MAX: usize = 64;

/// Why a change of the groups is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum AffinityError {
    #[error("invalid affinity group id; use 1 to {ID_BYTES_MAX} letters, digits, hyphens and underscores")]
    InvalidId,
    #[error("affinity group {0} not found")]
    NotFound(String),
    #[error("affinity group {0} already exists")]
    Exists(String),
    #[error("affinity group {0} has no key range {1}")]
    RangeNotFound(String, KeyRange),
    #[error("affinity group {0} still has key ranges; remove them, or set force")]
    HasRanges(String),
    #[error("the key range {range} of affinity group {id} overlaps affinity group {other}")]
    Overlapping { id: String, range: Box<KeyRange>, other: String },
    #[error(transparent)]
    Ranges(#[from] KeyRangesError),
    #[error("voter_store_ids must contain leader_store_id, and no store twice")]
    InvalidStores,
    #[error("store {0} does not exist, or is not a TiKV store in the state Up")]
    UnusableStore(u64),
}

/// Checks the form of a group's id.
pub fn check_id(id: &str) -> Result<(), AffinityError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    let is_valid = (1..=ID_BYTES_MAX).contains(&id.len()) && id.bytes().all(is_allowed);
    if is_valid { Ok(()) } else { Err(AffinityError::InvalidId) }
}

/// One group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct Group {
    /// In Unix seconds.
    pub create_timestamp: u64,
    pub ranges: KeyRanges,
    /// 0 until an administrator chooses the stores.
    pub leader_store_id: u64,
    pub voter_store_ids: BTreeSet<u64>,
}

impl Group {
    /// Adds ranges.
    pub fn add_ranges(&mut self, ranges: Vec<KeyRange>) -> Result<(), AffinityError> {
        self.ranges = KeyRanges::try_from([self.ranges.as_slice(), &ranges].concat())?;
        Ok(())
    }

    /// Removes ranges from the group `id`. Each must equal one of the group's ranges.
    pub fn remove_ranges(&mut self, id: &str, ranges: Vec<KeyRange>) -> Result<(), AffinityError> {
        let mut kept: BTreeSet<&KeyRange> = self.ranges.as_slice().iter().collect();
        if let Some(unknown) = ranges.into_iter().find(|range| !kept.remove(range)) {
            return Err(AffinityError::RangeNotFound(id.to_owned(), unknown));
        }
        self.ranges = KeyRanges::try_from(Vec::from_iter(kept.into_iter().cloned()))?;
        Ok(())
    }

    /// Chooses the stores of the leader and the voters.
    pub fn set_stores(
        &mut self,
        leader: u64,
        voters: &[u64],
        stores: &BTreeMap<u64, StoreView>,
    ) -> Result<(), AffinityError> {
        let distinct: BTreeSet<u64> = voters.iter().copied().collect();
        if distinct.len() < voters.len() || !distinct.contains(&leader) {
            return Err(AffinityError::InvalidStores);
        }
        if let Some(store) = voters.iter().find(|id| !stores.get(id).is_some_and(|it| it.is_up() && it.is_tikv())) {
            return Err(AffinityError::UnusableStore(*store));
        }
        (self.leader_store_id, self.voter_store_ids) = (leader, distinct);
        Ok(())
    }

    /// Returns whether a region has its leader and exactly its voters on the group's stores.
    pub fn is_met_by(&self, region: &Region) -> bool {
        region.leader.is_some_and(|leader| leader.store_id == self.leader_store_id)
            && !is_joint(region)
            && voters(region).iter().map(|peer| peer.store_id).collect::<BTreeSet<_>>() == self.voter_store_ids
    }

    /// Returns PD's name for the state of a group with `regions`, of which `met` [meet it](Self::is_met_by).
    pub fn phase(&self, regions: u64, met: u64) -> &'static str {
        if self.leader_store_id == 0 || self.ranges.as_slice().is_empty() {
            "pending"
        } else if met > 0 && met == regions {
            "stable"
        } else {
            "preparing"
        }
    }
}

/// New versions of some groups, by id. `None` deletes a group.
pub type Changes = BTreeMap<String, Option<Group>>;

/// All groups. No key belongs to two of them.
#[derive(Debug, Default)]
pub struct AffinityGroups {
    groups: imbl::OrdMap<String, Rc<Group>>,
    /// Each range and the id of its group, by the start of the range.
    owners: imbl::OrdMap<Bytes, (KeyRange, String)>,
}

impl AffinityGroups {
    /// Returns the groups by id. A clone shares them.
    pub fn all(&self) -> &imbl::OrdMap<String, Rc<Group>> {
        &self.groups
    }

    /// Returns a group.
    pub fn get(&self, id: &str) -> Result<&Rc<Group>, AffinityError> {
        check_id(id)?;
        self.groups.get(id).ok_or_else(|| AffinityError::NotFound(id.to_owned()))
    }

    /// Returns the groups after `changes`. The cost does not grow with the unchanged groups.
    pub fn with_changes(&self, changes: &Changes) -> Result<AffinityGroups, AffinityError> {
        let mut next = AffinityGroups { groups: self.groups.clone(), owners: self.owners.clone() };
        for id in changes.keys() {
            check_id(id)?;
            for range in next.groups.remove(id).iter().flat_map(|old| old.ranges.as_slice()) {
                next.owners.remove(&range.start);
            }
        }
        for (id, group) in changes {
            let Some(group) = group else { continue };
            group.ranges.as_slice().iter().try_for_each(|range| next.claim(id, range))?;
            next.groups.insert(id.clone(), Rc::new(group.clone()));
        }
        Ok(next)
    }

    fn claim(&mut self, id: &str, range: &KeyRange) -> Result<(), AffinityError> {
        let after = self.owners.range::<_, Bytes>((Excluded(&range.start), Unbounded)).next();
        let mut neighbours = self.owners.get_prev(&range.start).into_iter().chain(after).map(|(_, owner)| owner);
        if let Some((_, other)) = neighbours.find(|(owned, _)| owned.overlaps(range)) {
            return Err(AffinityError::Overlapping {
                id: id.to_owned(),
                range: range.clone().into(),
                other: other.clone(),
            });
        }
        self.owners.insert(range.start.clone(), (range.clone(), id.to_owned()));
        Ok(())
    }
}
