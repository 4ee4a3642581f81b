//! The record of how far the nodes have resolved locks, which limits GC. It is a key in PD's etcd, so it works with any PD.
//!
//! A *cleared point* states that a scan has left no lock below it. A lock that arrives later commits above it. The
//! statement therefore stays true, results may be merged in any order, and a lost record only costs another scan.

use std::collections::BTreeMap;

use bytes::Bytes;
use proto::rpc::{Code, Status};
use serde::{Deserialize, Serialize};

use crate::{PdClient, PdClientError};

const KEY: &str = "/basalt/gc/clearance";
const FORMAT: u32 = 1;
const OBSTACLES_MAX: usize = 16;
const SWAPS_MAX: usize = 8;

/// A timestamp for every key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GcPoints {
    /// Applies to all keys outside of `keyspaces`.
    pub cluster: u64,
    /// By keyspace id.
    pub keyspaces: BTreeMap<u32, u64>,
}

impl GcPoints {
    /// Returns the timestamp of a keyspace, or of the keys outside keyspaces.
    pub fn of(&self, keyspace: Option<u32>) -> u64 {
        keyspace.and_then(|id| self.keyspaces.get(&id)).copied().unwrap_or(self.cluster)
    }

    /// Sets the timestamp of a keyspace, or the cluster's.
    pub fn set(&mut self, keyspace: Option<u32>, ts: u64) {
        *keyspace.map_or(&mut self.cluster, |id| self.keyspaces.entry(id).or_default()) = ts;
    }

    /// Returns the cluster's timestamp, and then those of the keyspaces.
    pub fn iter(&self) -> impl Iterator<Item = (Option<u32>, u64)> {
        std::iter::once((None, self.cluster)).chain(self.keyspaces.iter().map(|(id, ts)| (Some(*id), *ts)))
    }

    /// Returns the highest timestamp.
    pub fn highest(&self) -> u64 {
        self.keyspaces.values().copied().fold(self.cluster, u64::max)
    }

    /// Changes every timestamp.
    pub fn map(&self, change: impl Fn(u64) -> u64) -> GcPoints {
        self.combine(self, |ts, _| change(ts))
    }

    /// Combines the two timestamps of every key.
    pub fn combine(&self, other: &GcPoints, combine: impl Fn(u64, u64) -> u64) -> GcPoints {
        let at = |keyspace| combine(self.of(keyspace), other.of(keyspace));
        let ids = self.keyspaces.keys().chain(other.keyspaces.keys());
        GcPoints { cluster: at(None), keyspaces: ids.map(|id| (*id, at(Some(*id)))).collect() }
    }
}

/// What has kept a cleared point below its target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Obstacle {
    /// `None` stands for all keys that follow the cluster's safe point.
    pub keyspace: Option<u32>,
    /// The start timestamp of the lock; `None` if a scan has failed.
    pub start_ts: Option<u64>,
    /// Whether a store has refused to resolve the lock, so that waiting does not help.
    pub is_refused: bool,
    /// The description, redacted like the log of the node that wrote it.
    pub cause: String,
}

/// The record. See docs/reference/formats.md.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, smart_default::SmartDefault)]
pub struct Clearance {
    #[default(FORMAT)]
    format: u32,
    /// The cleared points.
    pub cleared: GcPoints,
    /// At most one for each keyspace.
    pub obstacles: Vec<Obstacle>,
    /// The store that is resolving locks. It rewrites the record to show that it is alive.
    pub resolver: Option<u64>,
    /// A hash of the safe points that a store has last tried to clear.
    pub attempted: u64,
    /// How often stores have tried that.
    pub attempts: u32,
}

impl Clearance {
    fn decode(value: &[u8]) -> Clearance {
        serde_json::from_slice(value).ok().filter(|record: &Clearance| record.format == FORMAT).unwrap_or_default()
    }

    /// Returns those of `targets` that are not cleared yet, and 0 for the others.
    pub fn pending(&self, targets: &GcPoints) -> GcPoints {
        targets.combine(&self.cleared, |target, cleared| if cleared < target { target } else { 0 })
    }

    /// Adds the result of a scan up to `targets`.
    pub fn merge(&mut self, targets: &GcPoints, reached: &GcPoints, obstacles: &[Obstacle]) {
        let mut cleared = self.cleared.combine(reached, u64::max);
        cleared.keyspaces.retain(|_, ts| *ts != cleared.cluster);
        self.obstacles.retain(|old| targets.of(old.keyspace) <= old.start_ts.unwrap_or(0));
        // Another scan may have succeeded meanwhile.
        let current = obstacles.iter().filter(|new| cleared.of(new.keyspace) < targets.of(new.keyspace));
        self.obstacles.extend(current.cloned());
        self.obstacles.sort_by_key(|obstacle| (obstacle.keyspace, !obstacle.is_refused));
        self.obstacles.dedup_by_key(|obstacle| obstacle.keyspace);
        self.obstacles.sort_by_key(|obstacle| !obstacle.is_refused);
        self.obstacles.truncate(OBSTACLES_MAX);
        self.cleared = cleared;
    }
}

impl PdClient {
    /// Returns the record and its revision. A missing or unreadable record is empty. The call is not retried.
    pub async fn clearance(&self) -> Result<(Clearance, i64), PdClientError> {
        let stored = Box::pin(self.etcd_poll(KEY, false)).await?.unwrap_or_default();
        Ok((Clearance::decode(&stored.value), stored.mod_revision))
    }

    /// Replaces the record if it still has `revision`, and returns whether it had. The call is not retried.
    pub async fn swap_clearance(&self, revision: i64, record: &Clearance) -> Result<bool, PdClientError> {
        let value = serde_json::to_vec(record).expect("plain data is valid JSON");
        Box::pin(self.etcd_swap(&Bytes::from(KEY), revision, Some(value.into()))).await
    }

    /// Changes the record atomically, and returns the result.
    pub async fn update_clearance(&self, change: impl Fn(&mut Clearance)) -> Result<Clearance, PdClientError> {
        for _ in 0..SWAPS_MAX {
            let (mut record, revision) = self.clearance().await?;
            change(&mut record);
            if self.swap_clearance(revision, &record).await? {
                return Ok(record);
            }
        }
        Err(Status::new(Code::Aborted, "the cleared points were updated concurrently").into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FORMAT_1: &str = concat!(
        r#"{"format":1,"cleared":{"cluster":50,"keyspaces":{"7":20}},"obstacles":[{"keyspace":7,"start_ts":20,"#,
        r#""is_refused":true,"cause":"why"}],"resolver":4,"attempted":9,"attempts":2}"#
    );

    #[test]
    fn format_1_is_read_and_written() {
        let record = Clearance::decode(FORMAT_1.as_bytes());
        assert_eq!(serde_json::to_string(&record).expect("JSON"), FORMAT_1);
        assert_eq!(Clearance::decode(FORMAT_1.replace(":1,", ":2,").as_bytes()), Clearance::default());
    }

    #[test]
    fn a_keyspace_stays_behind_until_a_scan_clears_it() {
        let points = |cluster, own| GcPoints { cluster, keyspaces: [(7, own)].into() };
        let mut record = Clearance::decode(FORMAT_1.as_bytes());
        let obstacles = record.obstacles.clone();
        record.merge(&points(60, 0), &points(60, 0), &[]);
        assert_eq!((&record.cleared, &record.obstacles), (&points(60, 20), &obstacles));

        let all = GcPoints { cluster: 60, ..GcPoints::default() };
        assert_eq!(record.pending(&all), points(0, 60));
        record.merge(&points(0, 60), &points(0, 60), &[]);
        // A late result changes nothing.
        record.merge(&points(50, 50), &points(50, 20), &obstacles);
        assert_eq!((record.cleared, record.obstacles), (all, Vec::new()));
    }
}
