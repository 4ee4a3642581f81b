//! Cluster-wide invariants: one leader per term, no overlapping or resurrected peers, and converging replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use base::{PeerId, RegionId, StoreId};
use engine::{Engine, RegionView, Tier, TtlFilter, data_range};
use mvcc::raw::{RawSweep, Step};
use mvcc::{Cf, Modify};
use proto::metapb;
use shard::{StoredPair, StoredPeer, stored_peers};

use super::cluster::ClusterNode;
use super::workload::LONG_TTL;

/// The value of a deleted raw key under API V2.
const DELETION_MARKER: &[u8] = &[2];

/// Every leader of the run, by region and term.
#[derive(Debug, Default)]
pub(super) struct Leaders {
    terms: BTreeMap<(RegionId, u64), PeerId>,
    pub(super) violation: Option<String>,
}

impl Leaders {
    /// Records that `peer` is the leader of `region` in `term`.
    pub(super) fn record(&mut self, region: RegionId, peer: PeerId, term: u64) {
        let first = *self.terms.entry((region, term)).or_insert(peer);
        if first != peer && self.violation.is_none() {
            self.violation = Some(format!("peers {first} and {peer} of region {region} both won term {term}"));
        }
    }

    pub(super) fn last(&self, region: RegionId) -> Option<PeerId> {
        self.terms.range((region, 0)..=(region, u64::MAX)).next_back().map(|(_, peer)| *peer)
    }

    /// Returns the terms that had a leader, by region.
    pub(super) fn terms(&self) -> BTreeMap<RegionId, Vec<u64>> {
        let mut terms: BTreeMap<RegionId, Vec<u64>> = BTreeMap::new();
        self.terms.keys().for_each(|(region, term)| terms.entry(*region).or_default().push(*term));
        terms
    }
}

/// The current and the destroyed peers of each store, as region and peer ids.
#[derive(Debug, Default)]
pub(super) struct PeerHistory {
    known_regions: BTreeMap<StoreId, BTreeSet<RegionId>>,
    stores: BTreeMap<StoreId, (Peers, Peers)>,
}

pub(super) type Peers = BTreeSet<(u64, u64)>;

impl PeerHistory {
    /// Records a node's peers. A peer's destruction is durable before the engine shows it, so no fault may undo it.
    ///
    /// # Errors
    /// Names a destroyed peer that has reappeared, or a tombstone that is lost.
    pub(super) fn record(&mut self, view: &NodeView) -> Result<(), String> {
        // Skip the node if an engine has closed in the meantime.
        let Ok(current) = view.peers() else { return Ok(()) };
        if let Ok(known) = view.known_regions()
            && let Some(before) = self.known_regions.insert(view.store, known.clone())
            && let Some(region) = before.difference(&known).next()
        {
            return Err(format!("store {} has neither a peer nor a tombstone of region {region}", view.store));
        }
        let (present, destroyed) = self.stores.entry(view.store).or_default();
        destroyed.extend(present.difference(&current));
        *present = current;
        match present.intersection(destroyed).next() {
            Some((region, peer)) => Err(format!("peer {peer} of region {region} reappeared on store {}", view.store)),
            None => Ok(()),
        }
    }
}

/// A short-lived view of a serving node's engines.
pub(super) struct NodeView {
    pub(super) store: StoreId,
    pub(super) engines: Vec<Engine>,
}

struct Replica<'a> {
    store: StoreId,
    engine: &'a Engine,
    peer: StoredPeer,
}

impl NodeView {
    /// Returns the regions that have a peer or a tombstone.
    fn known_regions(&self) -> Result<BTreeSet<RegionId>, engine::ReadError> {
        let mut regions = BTreeSet::new();
        for engine in &self.engines {
            let mut iter = engine.snapshot().iter(Cf::Raft, &[0x01, 0x03], &[0x01, 0x04], Tier::Disk, false);
            let mut entry = iter.first()?;
            while let Some((key, _)) = entry {
                regions.extend(base::keys::decode_region_state(key));
                entry = iter.next()?;
            }
        }
        Ok(regions)
    }

    pub(super) fn belongs_to(&self, node: &ClusterNode) -> bool {
        node.serving_store.load(Ordering::Relaxed) == self.store.0
    }

    fn replicas(&self) -> Result<Vec<Replica<'_>>, String> {
        let mut replicas = Vec::new();
        for engine in &self.engines {
            let peers = stored_peers(engine, self.store).map_err(|error| error.to_string())?.into_iter();
            replicas.extend(peers.map(|peer| Replica { store: self.store, engine, peer }));
        }
        Ok(replicas)
    }

    fn peer_id(&self, region: &metapb::Region) -> Option<u64> {
        region.peers.iter().find(|peer| peer.store_id == self.store.0).map(|peer| peer.id)
    }

    /// Returns the peers on this node.
    ///
    /// # Errors
    /// Returns the engine's error.
    pub(super) fn peers(&self) -> Result<Peers, String> {
        let replicas = self.replicas()?;
        Ok(replicas
            .iter()
            .filter_map(|replica| Some((replica.peer.region.id, self.peer_id(&replica.peer.region)?)))
            .collect())
    }

    /// Returns the regions that have a peer on this node.
    pub(super) fn regions(&self) -> Vec<metapb::Region> {
        self.replicas()
            .map_or_else(|_| Vec::new(), |replicas| replicas.into_iter().map(|replica| replica.peer.region).collect())
    }

    /// Returns the region that contains `key`, if it has a peer on this node.
    pub(super) fn region_of(&self, key: &[u8]) -> Option<metapb::Region> {
        let replicas = self.replicas().ok()?.into_iter().map(|replica| replica.peer.region);
        replicas.into_iter().find(|region| base::keys::contains(&region.start_key, &region.end_key, key))
    }

    /// Checks that no two peers overlap, except for the two copies of a migrating region. Ignores `closed_peers`, which
    /// log corruption has stopped and which may therefore have missed a split.
    ///
    /// # Errors
    /// Names the overlapping regions.
    pub(super) fn check_overlaps(&self, closed_peers: &[(u64, u64)]) -> Result<(), String> {
        // Skip the node if an engine has closed in the meantime.
        let Ok(mut replicas) = self.replicas() else { return Ok(()) };
        replicas.retain(|Replica { peer, .. }| {
            self.peer_id(&peer.region).is_none_or(|id| !closed_peers.contains(&(peer.region.id, id)))
        });
        replicas.sort_by(|a, b| a.peer.region.start_key.cmp(&b.peer.region.start_key));
        for (index, first) in replicas.iter().enumerate() {
            let a = &first.peer.region;
            let later = replicas[index + 1..]
                .iter()
                .take_while(|b| a.end_key.is_empty() || b.peer.region.start_key < a.end_key);
            for second in later {
                let b = &second.peer.region;
                let is_migration = a.id == b.id && first.peer.migration_number != second.peer.migration_number;
                if !is_migration && base::keys::overlaps(&a.start_key, &a.end_key, &b.start_key, &b.end_key) {
                    return Err(format!("store {} has peers of {} and {}", self.store, describe(a), describe(b)));
                }
            }
        }
        Ok(())
    }
}

fn describe(region: &metapb::Region) -> String {
    let epoch = region.region_epoch.unwrap_or_default();
    format!(
        "region {} [{:?}, {:?}) at {}:{}",
        region.id, region.start_key, region.end_key, epoch.conf_ver, epoch.version
    )
}

/// Compares all replicas key by key. Skips versions that GC may remove, because each replica runs GC independently.
/// Returns the numbers of regions and replicas.
///
/// # Errors
/// Describes data that differs, is missing or is outside all regions. The difference may be temporary.
pub(super) fn compare(nodes: &[NodeView]) -> Result<(u64, u64), String> {
    let mut regions: BTreeMap<u64, Vec<Replica<'_>>> = BTreeMap::new();
    for node in nodes {
        for replica in node.replicas()? {
            regions.entry(replica.peer.region.id).or_default().push(replica);
        }
    }
    check_coverage(&regions)?;
    let engines = || nodes.iter().flat_map(|node| &node.engines);
    let safe_point =
        engines().filter_map(|engine| Some(engine.gc_context().safe_points()?.highest())).max().unwrap_or(0);
    let mut pairs = 0;
    for replicas in regions.values() {
        pairs += compare_region(replicas, safe_point)?;
    }
    let mut stored = 0;
    for engine in engines() {
        stored += live_data(engine, base::keys::DATA_MIN, base::keys::DATA_MAX, safe_point)?.len();
    }
    if stored != pairs {
        let outside = nodes.iter().map(|node| stray_data(node, safe_point)).collect::<Result<Vec<_>, _>>()?.concat();
        return Err(format!("the nodes hold {stored} pairs, of which {pairs} are in regions: {outside}"));
    }
    Ok((regions.len() as u64, regions.values().map(|replicas| replicas.len() as u64).sum()))
}

/// Returns the pairs in a range of engine keys, without the transactional and raw versions that GC may remove.
fn live_data(engine: &Engine, start: &[u8], end: &[u8], safe_point: u64) -> Result<Vec<StoredPair>, String> {
    let mut pairs = shard::live_data(engine, start, end, safe_point).map_err(|error| error.to_string())?;
    if let Some(filter) = engine.ttl() {
        pairs.retain_mut(|pair| expire(&filter, pair, safe_point));
    }
    if safe_point == 0 {
        return Ok(pairs);
    }
    let [lower, upper] =
        [start, end].map(|key| bytes::Bytes::copy_from_slice(base::keys::origin_key(key).unwrap_or_default()));
    let mut sweep = RawSweep::new(safe_point, &lower, &upper);
    let view = RegionView::new(engine.snapshot(), Tier::Disk, lower, upper);
    while sweep.step(&view, u64::MAX, u64::MAX).map_err(|error| error.to_string())? == Step::More {}
    let garbage = sweep.drain().into_iter().filter_map(|change| match change {
        Modify::Delete { key, .. } => Some(base::keys::data_key(&key)),
        Modify::Put { .. } | Modify::DeleteRange { .. } => None,
    });
    let garbage: BTreeSet<Vec<u8>> = garbage.collect();
    pairs.retain(|(_, key, _)| !garbage.contains(&key[..]));
    Ok(pairs)
}

/// Does to a value with a short TTL what compactions and GC do on each replica in their own time. Returns whether the
/// pair remains.
fn expire(filter: &TtlFilter, (cf, key, value): &mut StoredPair, safe_point: u64) -> bool {
    let is_short = |expiry: u64| expiry < filter.now() + LONG_TTL / 2;
    if *cf != Cf::Default.index() || !filter.expiry(key, value).is_some_and(is_short) {
        return true;
    }
    *value = bytes::Bytes::from_static(DELETION_MARKER);
    // Of the workloads' keys, only those of API V2 have this prefix, and a timestamp.
    key.starts_with(b"zr") && key.last_chunk().is_some_and(|ts| !u64::from_be_bytes(*ts) > safe_point)
}

/// Describes each engine's first pair that is outside all of the engine's regions.
fn stray_data(node: &NodeView, safe_point: u64) -> Result<String, String> {
    let (replicas, mut out) = (node.replicas()?, String::new());
    for (shard, engine) in node.engines.iter().enumerate() {
        let regions = || {
            replicas.iter().filter(|replica| std::ptr::eq(replica.engine, engine)).map(|replica| &replica.peer.region)
        };
        let is_inside = |key: &[u8]| {
            regions()
                .map(|region| data_range(&region.start_key, &region.end_key))
                .any(|(start, end)| key >= &start[..] && key < &end[..])
        };
        let all = live_data(engine, base::keys::DATA_MIN, base::keys::DATA_MAX, safe_point)?;
        let mut stray = all.iter().filter(|(_, key, _)| !is_inside(key));
        if let Some((cf, key, value)) = stray.next() {
            let (store, more, bytes) = (node.store, stray.count(), value.len());
            out += &format!("{cf}/{key:?} of {bytes} bytes and {more} more on shard {shard} of store {store}; ");
        }
    }
    Ok(out)
}

/// Checks that the regions cover the key space without gaps or overlaps.
fn check_coverage(regions: &BTreeMap<u64, Vec<Replica<'_>>>) -> Result<(), String> {
    let mut ranges: Vec<&metapb::Region> = regions.values().map(|replicas| &replicas[0].peer.region).collect();
    ranges.sort_by(|a, b| a.start_key.cmp(&b.start_key));
    let mut next_start = Some(bytes::Bytes::new());
    for region in ranges {
        if next_start.as_ref() != Some(&region.start_key) {
            return Err(format!("{} does not start at the previous region's end, {next_start:?}", describe(region)));
        }
        next_start = Some(region.end_key.clone()).filter(|end| !end.is_empty());
    }
    if next_start.is_some() { Err(format!("no region from {next_start:?} on")) } else { Ok(()) }
}

/// Returns the total number of pairs across the replicas.
fn compare_region(replicas: &[Replica<'_>], safe_point: u64) -> Result<usize, String> {
    let first = &replicas[0];
    let region = &first.peer.region;
    if replicas.len() != region.peers.len() {
        return Err(format!("{} lists {} peers but {} exist", describe(region), region.peers.len(), replicas.len()));
    }
    let (start, end) = data_range(&region.start_key, &region.end_key);
    let expected = live_data(first.engine, &start, &end, safe_point)?;
    for replica in &replicas[1..] {
        if replica.peer.region != *region {
            return Err(format!(
                "{} is {} on store {}",
                describe(region),
                describe(&replica.peer.region),
                replica.store
            ));
        }
        if replica.peer.applied_index != first.peer.applied_index {
            let (a, b) = (first.peer.applied_index, replica.peer.applied_index);
            return Err(format!(
                "{} is applied up to {a} on store {}, and up to {b} on store {}",
                describe(region),
                first.store,
                replica.store
            ));
        }
        let stored = live_data(replica.engine, &start, &end, safe_point)?;
        if stored != expected {
            let key = first_difference(&expected, &stored);
            return Err(format!("{} differs on stores {} and {}: {key}", describe(region), first.store, replica.store));
        }
    }
    Ok(expected.len() * replicas.len())
}

fn first_difference(a: &[StoredPair], b: &[StoredPair]) -> String {
    let same = a.iter().zip(b).take_while(|(a, b)| a == b).count();
    let show = |pair: Option<&StoredPair>| match pair {
        Some((cf, key, value)) => format!("{cf}/{key:?} of {} bytes", value.len()),
        None => "the end".into(),
    };
    format!("{} and {}", show(a.get(same)), show(b.get(same)))
}
