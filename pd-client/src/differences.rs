//! The regions whose replicas were found to differ. They are keys in PD's etcd, so they outlast restarts and leader
//! changes, with any release of PD.

use bytes::Bytes;
use proto::etcdserverpb::RangeRequest;
use proto::metapb;
use serde::{Deserialize, Serialize};

use crate::{PdClient, PdClientError};

const FORMAT: u32 = 1;
/// Keys per range request.
const PAGE: i64 = 100;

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
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Difference {
    format: u32,
    /// The region's id.
    pub region: u64,
    version: u64,
    conf_ver: u64,
    start_key: String,
    end_key: String,
    /// All replicas, learners included.
    pub replicas: Vec<ReplicaHash>,
}

impl Difference {
    /// The prefix of the etcd keys.
    pub const PREFIX: &str = "/basalt/differences/";

    /// Returns the difference among `replicas`, or `None` if they are equal.
    pub fn among(region: &metapb::Region, replicas: Vec<ReplicaHash>) -> Option<Difference> {
        let metapb::RegionEpoch { conf_ver, version } = region.region_epoch.unwrap_or_default();
        let (start_key, end_key) = (hex::encode_upper(&region.start_key), hex::encode_upper(&region.end_key));
        let differs = replicas.iter().any(|replica| replica.hash != replicas[0].hash);
        differs.then_some(Difference {
            format: FORMAT,
            region: region.id,
            version,
            conf_ver,
            start_key,
            end_key,
            replicas,
        })
    }

    /// Decodes an etcd value. Returns `None` if it is invalid or has another format.
    pub fn decode(value: &[u8]) -> Option<Difference> {
        serde_json::from_slice(value).ok().filter(|difference: &Difference| difference.format == FORMAT)
    }

    /// Returns the id, epoch and range that the region had.
    pub fn compared_region(&self) -> metapb::Region {
        let [start_key, end_key] =
            [&self.start_key, &self.end_key].map(|key| hex::decode(key).unwrap_or_default().into());
        let region_epoch = Some(metapb::RegionEpoch { conf_ver: self.conf_ver, version: self.version });
        metapb::Region { id: self.region, start_key, end_key, region_epoch, ..Default::default() }
    }

    /// Returns a replica whose hash more than half of the replicas have.
    pub fn majority(&self) -> Option<&ReplicaHash> {
        let copies = |replica: &ReplicaHash| self.replicas.iter().filter(|other| other.hash == replica.hash).count();
        self.replicas.iter().find(|replica| 2 * copies(replica) > self.replicas.len())
    }

    /// Returns the stores whose replicas are outside the majority. Without a majority, these are all stores.
    pub fn odd_stores(&self) -> Vec<u64> {
        let majority = self.majority().map(|replica| &replica.hash);
        self.replicas.iter().filter(|replica| Some(&replica.hash) != majority).map(|replica| replica.store).collect()
    }
}

impl std::fmt::Display for Difference {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let odd = self.odd_stores();
        let odd = self.replicas.iter().filter(|replica| odd.contains(&replica.store));
        let odd: Vec<String> = odd.map(|replica| format!("store {} (keys: {})", replica.store, replica.keys)).collect();
        write!(out, "region {} differs on {}", self.region, odd.join(" and "))?;
        match self.majority() {
            Some(majority) => write!(out, " from most of its replicas (keys: {})", majority.keys),
            None => write!(out, ", with no majority"),
        }
    }
}

/// The key has the version, so that a result for a part of a split region does not replace that for the whole.
fn key_of(region: &metapb::Region) -> Bytes {
    format!("{}{}-{}", Difference::PREFIX, region.id, region.region_epoch.unwrap_or_default().version).into()
}

impl PdClient {
    /// Returns all recorded differences. The call is not retried.
    pub async fn differences(&self) -> Result<Vec<Difference>, PdClientError> {
        let (key, range_end) = (Difference::PREFIX.into(), [Difference::PREFIX.as_bytes(), &[0xFF]].concat().into());
        let (mut request, mut found) = (RangeRequest { key, range_end, limit: PAGE, ..Default::default() }, Vec::new());
        loop {
            let page = self.call_etcd(async |etcd, cx| etcd.range(cx, &request).await).await?.kvs;
            found.extend(page.iter().filter_map(|pair| Difference::decode(&pair.value)));
            let Some(last) = page.last() else { return Ok(found) };
            request.key = [&last.key[..], &[0]].concat().into();
        }
    }

    /// Records the result of comparing `region`; `None` removes an earlier difference. Returns `false` if another
    /// result was recorded concurrently. The call is not retried.
    pub async fn record_comparison(
        &self,
        region: &metapb::Region,
        difference: Option<&Difference>,
    ) -> Result<bool, PdClientError> {
        let key = key_of(region);
        let value = difference.map(|found| Bytes::from(serde_json::to_vec(found).expect("plain data is valid JSON")));
        let current = self.etcd_get(&key).await?;
        if current.as_ref().map(|current| &current.value) == value.as_ref() {
            return Ok(true);
        }
        self.etcd_swap(&key, current.map_or(0, |current| current.mod_revision), value).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FORMAT_1: &str = r#"{"format":1,"region":7,"version":3,"conf_ver":5,"start_key":"6B","end_key":"","replicas":
        [{"store":1,"hash":"0a","keys":4},{"store":2,"hash":"0b","keys":5},{"store":3,"hash":"0a","keys":4}]}"#;

    #[test]
    fn a_stored_difference_names_the_odd_replicas() {
        let mut found = Difference::decode(FORMAT_1.as_bytes()).expect("a difference");
        assert_eq!(key_of(&found.compared_region()), "/basalt/differences/7-3");
        assert_eq!(Difference::among(&found.compared_region(), found.replicas.clone()).as_ref(), Some(&found));
        assert_eq!(found.to_string(), "region 7 differs on store 2 (keys: 5) from most of its replicas (keys: 4)");
        found.replicas.pop();
        assert_eq!(found.to_string(), "region 7 differs on store 1 (keys: 4) and store 2 (keys: 5), with no majority");
        assert_eq!(Difference::decode(FORMAT_1.replacen('1', "2", 1).as_bytes()), None);
    }
}
