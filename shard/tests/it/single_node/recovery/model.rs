//! A naive model of a node's regions and data, and of the states that are allowed after a crash.

use std::collections::{BTreeMap, BTreeSet};

use mvcc::Modify;
use proto::metapb;
use raftlog::HardState;

/// A region's data, by CF.
pub(crate) type Data = [BTreeMap<Vec<u8>, Vec<u8>>; 3];

/// A region as the node holds it.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Region {
    pub(crate) meta: metapb::Region,
    pub(crate) shard: u32,
    pub(crate) move_number: u64,
    pub(crate) data: Data,
}

impl Region {
    pub(crate) fn id(&self) -> u64 {
        self.meta.id
    }

    pub(crate) fn peer(&self) -> u64 {
        self.meta.peers[0].id
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        base::keys::contains(&self.meta.start_key, &self.meta.end_key, key)
    }

    /// Returns this region with `changes` applied.
    pub(crate) fn with_changes(&self, changes: &[Modify]) -> Region {
        let mut region = self.clone();
        for change in changes {
            let cf_data = &mut region.data[change.cf().index()];
            match change {
                Modify::Put { key, value, .. } => drop(cf_data.insert(key.to_vec(), value.to_vec())),
                Modify::Delete { key, .. } => drop(cf_data.remove(key.as_ref())),
                Modify::DeleteRange { start, end, .. } => cf_data.retain(|key, _| key < start || key >= end),
            }
        }
        region
    }

    /// Returns this region's data in `[start, end)`.
    pub(crate) fn data_in(&self, start: &[u8], end: &[u8]) -> Data {
        let mut data = self.data.clone();
        data.iter_mut().for_each(|cf_data| cf_data.retain(|key, _| base::keys::contains(start, end, key)));
        data
    }
}

/// An unacknowledged operation. The regions that it touches are in one of several states.
#[derive(Clone, Debug)]
struct Pending {
    regions: BTreeSet<u64>,
    states: Vec<Vec<Region>>,
}

/// The expected state of the node.
#[derive(Debug, Default)]
pub(crate) struct Model {
    pub(crate) regions: BTreeMap<u64, Region>,
    /// Regions that were destroyed, and possibly created again.
    destroyed: BTreeSet<u64>,
    /// The last observed hard state, by region and peer.
    hard_states: BTreeMap<(u64, u64), HardState>,
    pending: BTreeMap<u64, Pending>,
    last_id: u64,
    /// Every `(CF, key, value)` that was ever written.
    written: BTreeSet<(usize, Vec<u8>, Vec<u8>)>,
}

impl Model {
    /// Returns an id that no region, peer or file has used.
    pub(crate) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Returns the regions that were destroyed and not created again.
    pub(crate) fn tombstones(&self) -> impl Iterator<Item = u64> + '_ {
        self.destroyed.iter().copied().filter(|id| !self.regions.contains_key(id))
    }

    /// Starts an operation that passes through `states`, from the current to the final one, and returns its id. Each
    /// state lists all affected regions that exist in it. Concurrent operations must affect disjoint regions.
    pub(crate) fn start_op(&mut self, states: Vec<Vec<Region>>) -> u64 {
        let regions: BTreeSet<u64> = states.iter().flatten().map(Region::id).collect();
        assert!(self.pending.values().all(|other| other.regions.is_disjoint(&regions)));
        for region in states.iter().flatten() {
            let pairs = region.data.iter().enumerate().flat_map(|(cf, data)| data.iter().map(move |pair| (cf, pair)));
            self.written.extend(pairs.map(|(cf, (key, value))| (cf, key.clone(), value.clone())));
        }
        let op_id = self.next_id();
        self.pending.insert(op_id, Pending { regions, states });
        op_id
    }

    /// Resets the model to the data that survived a log repair, and forgets destroyed regions and pending operations.
    /// Fails if a key has a value that was never written to it.
    pub(crate) fn reset_to(&mut self, found: &BTreeMap<u64, Region>) -> Result<(), String> {
        for region in found.values() {
            for (cf, data) in region.data.iter().enumerate() {
                let wrong =
                    data.iter().find(|(key, value)| !self.written.contains(&(cf, (*key).clone(), (*value).clone())));
                if let Some((key, _)) = wrong {
                    return Err(format!(
                        "{} of region {} has a value that was never written",
                        key.escape_ascii(),
                        region.id()
                    ));
                }
            }
        }
        self.regions.clone_from(found);
        self.pending.clear();
        self.destroyed.clear();
        Ok(())
    }

    /// Acknowledges the next state of an operation. The last state completes it.
    pub(crate) fn advance(&mut self, op_id: u64) {
        let pending = self.pending.get_mut(&op_id).expect("the operation is pending");
        pending.states.remove(0);
        let current = pending.states[0].clone();
        let regions = pending.regions.clone();
        if pending.states.len() == 1 {
            self.pending.remove(&op_id);
        }
        self.set(&regions, current);
    }

    fn set(&mut self, regions: &BTreeSet<u64>, current: Vec<Region>) {
        let before: Vec<u64> = regions.iter().filter(|id| self.regions.remove(id).is_some()).copied().collect();
        self.destroyed.extend(before);
        self.regions.extend(current.into_iter().map(|region| (region.id(), region)));
    }

    /// Checks the regions found after a restart against the allowed states, and adopts them.
    pub(crate) fn check(&mut self, found: &BTreeMap<u64, Region>) -> Result<(), String> {
        for mut pending in std::mem::take(&mut self.pending).into_values() {
            let part: Vec<Region> = pending.regions.iter().filter_map(|id| found.get(id).cloned()).collect();
            pending.states.iter_mut().for_each(|state| state.sort_by_key(Region::id));
            if !pending.states.contains(&part) {
                return Err(format!("found {part:#?}, which is none of {:#?}", pending.states));
            }
            self.set(&pending.regions, part);
        }
        for id in self.regions.keys().chain(found.keys()) {
            let (expected, found) = (self.regions.get(id), found.get(id));
            if expected != found {
                return Err(format!("region {id}: expected {expected:#?}, found {found:#?}"));
            }
        }
        Ok(())
    }

    /// Forgets all recorded hard states.
    pub(crate) fn clear_hard_states(&mut self) {
        self.hard_states.clear();
    }

    /// Records the hard state of a serving peer.
    pub(crate) fn record_hard_state(&mut self, region: u64, peer: u64, state: HardState) {
        self.hard_states.insert((region, peer), state);
    }

    /// Checks that a peer's hard state has not regressed. The commit index is checked only if the peer `is_serving`.
    pub(crate) fn check_hard_state(
        &self,
        region: u64,
        peer: u64,
        current: HardState,
        is_serving: bool,
    ) -> Result<(), String> {
        let Some(before) = self.hard_states.get(&(region, peer)) else { return Ok(()) };
        let kept = current.term > before.term
            || (current.term == before.term && (current.vote == before.vote || before.vote == 0));
        if kept && (!is_serving || current.commit >= before.commit) {
            return Ok(());
        }
        Err(format!("the hard state of peer {peer} of region {region} regressed from {before:?} to {current:?}"))
    }
}
