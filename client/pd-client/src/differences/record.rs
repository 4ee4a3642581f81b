//! The record of one difference.
//!
//! Only the replicas of the first comparison vote. Their hashes then serve as the names of the *versions* of the data.
//! Later comparisons tell which store holds which version, and never change the majority.

use base::keys::{ends_before, overlaps};
use bytes::Bytes;
use proto::metapb;
use serde::{Deserialize, Serialize};

const FORMAT: u32 = 1;

/// The hash of one replica's data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaHash {
    /// The replica's store.
    pub store: u64,
    /// The hash, in hexadecimal.
    pub hash: String,
    /// The number of hashed entries, in all CFs.
    pub keys: u64,
}

/// A region whose replicas differ. See docs/reference/formats.md.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Difference {
    format: u32,
    /// The region's id.
    pub region: u64,
    pub(super) version: u64,
    conf_ver: u64,
    start_key: String,
    end_key: String,
    /// All replicas at the time of the finding, learners included.
    pub replicas: Vec<ReplicaHash>,
    /// The present replicas, each with the name of its version and the keys that this version first had.
    pub(super) holders: Vec<ReplicaHash>,
    /// The version that an administrator has chosen to keep.
    chosen: Option<String>,
    /// The version that an administrator has asked to serve, without choosing it.
    preferred: Option<String>,
    /// The stores whose data an administrator has given up.
    discarded: Vec<u64>,
    /// Another version than the majority's has been trusted.
    was_overruled: bool,
    /// A part that has split off has a record of its own.
    is_remainder: bool,
    /// The etcd revision at which the record was read.
    #[serde(skip)]
    pub(super) revision: i64,
}

impl Difference {
    /// The prefix of the etcd keys.
    pub const PREFIX: &str = "/basalt/differences/";

    /// Returns the difference among `replicas`, or `None` if they are equal.
    pub fn among(region: &metapb::Region, replicas: Vec<ReplicaHash>) -> Option<Difference> {
        let found = Difference { format: FORMAT, holders: replicas.clone(), replicas, ..Difference::default() };
        (!found.is_settled()).then(|| found.moved_to(region))
    }

    fn moved_to(self, region: &metapb::Region) -> Difference {
        let metapb::RegionEpoch { conf_ver, version } = region.region_epoch.unwrap_or_default();
        let (start_key, end_key) = (hex::encode_upper(&region.start_key), hex::encode_upper(&region.end_key));
        Difference { region: region.id, version, conf_ver, start_key, end_key, is_remainder: false, ..self }
    }

    /// Decodes an etcd value. Returns `None` if it is invalid or has another format.
    pub fn decode(value: &[u8]) -> Option<Difference> {
        let mut found: Difference = serde_json::from_slice(value).ok()?;
        if found.holders.is_empty() {
            found.holders.clone_from(&found.replicas);
        }
        (found.format == FORMAT && !found.replicas.is_empty()).then_some(found)
    }

    /// Returns the encoded start and end.
    pub fn range(&self) -> (Bytes, Bytes) {
        [&self.start_key, &self.end_key].map(|key| Bytes::from(hex::decode(key).unwrap_or_default())).into()
    }

    /// Returns whether the record has keys of `region`.
    pub fn overlaps(&self, region: &metapb::Region) -> bool {
        let (start, end) = self.range();
        overlaps(&start, &end, &region.start_key, &region.end_key)
    }

    /// Returns the id, epoch and range that the region had.
    pub fn compared_region(&self) -> metapb::Region {
        let (start_key, end_key) = self.range();
        let region_epoch = Some(metapb::RegionEpoch { conf_ver: self.conf_ver, version: self.version });
        metapb::Region { id: self.region, start_key, end_key, region_epoch, ..Default::default() }
    }

    /// Returns a replica whose hash more than half of the replicas had at the time of the finding.
    pub fn majority(&self) -> Option<&ReplicaHash> {
        let copies = |replica: &ReplicaHash| self.replicas.iter().filter(|other| other.hash == replica.hash).count();
        self.replicas.iter().find(|replica| 2 * copies(replica) > self.replicas.len())
    }

    /// Returns the version on `store`, if a comparison has included that store.
    pub fn holder(&self, store: u64) -> Option<&ReplicaHash> {
        self.holders.iter().find(|holder| holder.store == store)
    }

    fn undiscarded(&self) -> impl Iterator<Item = &ReplicaHash> {
        self.holders.iter().filter(|holder| !self.discarded.contains(&holder.store))
    }

    /// Returns the stores that hold `version`, and are not discarded.
    pub fn stores_with(&self, version: &str) -> Vec<u64> {
        self.undiscarded().filter(|holder| holder.hash == version).map(|holder| holder.store).collect()
    }

    /// Returns a replica with the version that an administrator has chosen, or else with the majority's.
    pub fn good(&self) -> Option<&ReplicaHash> {
        let version = self.chosen.as_ref().or(self.majority().map(|replica| &replica.hash))?;
        self.undiscarded().find(|holder| holder.hash == *version)
    }

    /// Returns whether an administrator has chosen a version.
    pub fn is_decided(&self) -> bool {
        self.chosen.is_some()
    }

    /// Returns whether only one version is left.
    pub fn is_settled(&self) -> bool {
        self.holders.iter().all(|holder| holder.hash == self.holders[0].hash)
    }

    /// Returns whether the version of each peer of `region` is known.
    pub fn lists_all(&self, region: &metapb::Region) -> bool {
        region.peers.iter().all(|peer| self.holder(peer.store_id).is_some())
    }

    /// Returns the stores that lack the [good](Self::good) version. Without one, these are all stores. Once only that
    /// version is left, they are the stores that lacked it at first.
    pub fn odd_stores(&self) -> Vec<u64> {
        let good = self.good().map(|replica| &replica.hash);
        let replicas = if self.is_settled() && good.is_some() { &self.replicas } else { &self.holders };
        replicas.iter().filter(|replica| Some(&replica.hash) != good).map(|replica| replica.store).collect()
    }

    /// Returns the stores whose version leads and is copied.
    pub fn trusted_stores(&self) -> Vec<u64> {
        let only = self.holders.first().filter(|_| self.is_settled());
        let preferred = self.holders.iter().find(|holder| Some(&holder.hash) == self.preferred.as_ref());
        only.or(preferred).or(self.good()).map(|holder| self.stores_with(&holder.hash)).unwrap_or_default()
    }

    /// Returns the stores with another version, which must survive.
    pub fn kept_stores(&self) -> Vec<u64> {
        let trusted = self.trusted_stores();
        self.undiscarded().map(|holder| holder.store).filter(|store| !trusted.contains(store)).collect()
    }

    /// Returns the stores whose data an administrator has given up.
    pub fn discarded_stores(&self) -> Vec<u64> {
        self.discarded.clone()
    }

    /// Returns whether a replica that has not been compared can only be a copy of the trusted version.
    pub fn trusts_copies(&self) -> bool {
        !self.was_overruled
    }

    /// Has `version` serve, and keeps all others.
    pub fn prefer(&mut self, version: &str) {
        self.was_overruled |= self.majority().is_none_or(|majority| majority.hash != version);
        self.preferred = Some(version.to_owned());
    }

    /// Chooses `version`, and gives up the data on `store`. A change of mind takes back the earlier discards among the
    /// stores that were just `compared`. Any other may have been overwritten.
    pub fn choose(&mut self, version: &str, store: u64, compared: &[u64]) {
        let is_repeated = self.chosen.as_deref() == Some(version);
        self.discarded.retain(|other| *other != store && (is_repeated || !compared.contains(other)));
        self.discarded.push(store);
        self.prefer(version);
        self.chosen = self.preferred.take();
    }

    /// Returns the records that replace `old`, now that some replicas of `region` have these `hashes`. All of `old`
    /// start inside the region. Unless there is exactly one, `hashes` must have all replicas.
    ///
    /// A record ends when only the chosen version is left. After a split, a part whose replicas are equal is dropped
    /// too, unless it is the last trace of the finding.
    pub fn successors(old: &[Difference], region: &metapb::Region, hashes: Vec<ReplicaHash>) -> Vec<Difference> {
        let Some(first) = old.first() else { return Vec::from_iter(Difference::among(region, hashes)) };
        let mut own = first.clone().moved_to(region);
        own.discarded.retain(|store| old.len() == 1 && region.peers.iter().any(|peer| peer.store_id == *store));
        // The versions of merged findings are new ones.
        own.holders.retain(|holder| old.len() == 1 && region.peers.iter().any(|peer| peer.store_id == holder.store));
        own.identify(&hashes);

        let rest = old.iter().filter(|record| ends_before(&region.end_key, &record.range().1));
        let mut records: Vec<Difference> = rest.cloned().collect();
        let is_resolved = own.is_settled() && own.lists_all(region) && own.good().is_some();
        let ends = is_resolved && (own.is_decided() || first.is_remainder || !records.is_empty());
        for record in &mut records {
            record.start_key.clone_from(&own.end_key);
            record.is_remainder |= !ends;
        }
        records.extend((!ends).then_some(own));
        records
    }

    /// Updates the versions of the replicas that have `hashes`.
    fn identify(&mut self, hashes: &[ReplicaHash]) {
        let identified = hashes.iter().map(|new| ReplicaHash { store: new.store, ..self.version_of(new, hashes) });
        let identified: Vec<ReplicaHash> = identified.collect();
        for new in identified {
            if Some(&new.hash) == self.chosen.as_ref() {
                self.discarded.retain(|store| *store != new.store);
            }
            match self.holders.iter_mut().find(|holder| holder.store == new.store) {
                Some(holder) => *holder = new,
                None => self.holders.push(new),
            }
        }
    }

    /// Returns the version of the known replicas that equal `new`. If the holders of a version no longer agree, nothing
    /// tells which of them has changed, so none keeps its name.
    fn version_of(&self, new: &ReplicaHash, hashes: &[ReplicaHash]) -> ReplicaHash {
        let is_equal =
            |store: u64| hashes.iter().find(|other| other.store == store).map(|other| other.hash == new.hash);
        let is_good = |holder: &ReplicaHash| self.good().is_some_and(|good| good.hash == holder.hash);
        let is_witness = |holder: &&ReplicaHash| {
            is_equal(holder.store) == Some(true)
                && !(is_good(holder) && self.discarded.contains(&holder.store))
                && self.stores_with(&holder.hash).into_iter().all(|store| is_equal(store) != Some(false))
        };
        if let Some(witness) = self.holders.iter().filter(is_witness).min_by_key(|holder| !is_good(holder)) {
            return witness.clone();
        }
        let mut version = new.clone();
        while self.holders.iter().chain(&self.replicas).any(|known| known.hash == version.hash) {
            version.hash.push('0');
        }
        version
    }
}
