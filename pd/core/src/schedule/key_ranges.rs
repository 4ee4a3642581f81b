//! The key ranges of a scheduling job, and a scan of their regions that can be continued after the regions have changed.

use crate::region_tree::{Region, RegionTree};
use base::keys::{check_bounds, overlaps};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The most ranges in a set. A table has at most 8,192 partitions.
const RANGES_MAX: usize = 16_384;

/// The keys in `[start, end)`, as they appear in regions. An empty `end` is unbounded.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, derive_more::Display)]
#[display("[{}, {})", hex::encode(start), hex::encode(end))]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct KeyRange {
    #[serde(rename = "start-key", with = "hex_key")]
    pub start: Bytes,
    #[serde(rename = "end-key", with = "hex_key")]
    pub end: Bytes,
}

impl KeyRange {
    /// Returns whether the ranges have a key in common.
    pub fn overlaps(&self, other: &KeyRange) -> bool {
        overlaps(&self.start, &self.end, &other.start, &other.end)
    }
}

/// Why ranges do not form a set.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum KeyRangesError {
    #[error("the key range {0} is empty; its start must be below its end")]
    Empty(KeyRange),
    #[error("the key ranges {0} and {1} overlap")]
    Overlapping(Box<KeyRange>, Box<KeyRange>),
    #[error("there are {0} key ranges, and the limit is {RANGES_MAX}")]
    TooMany(usize),
    #[error("{0}")]
    LongKey(String),
}

/// Disjoint ranges, in key order. Unlike a [`base::KeySet`], it keeps adjacent ranges apart, because users name them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Vec<KeyRange>")]
pub struct KeyRanges(Vec<KeyRange>);

impl TryFrom<Vec<KeyRange>> for KeyRanges {
    type Error = KeyRangesError;

    fn try_from(mut ranges: Vec<KeyRange>) -> Result<KeyRanges, KeyRangesError> {
        if ranges.len() > RANGES_MAX {
            return Err(KeyRangesError::TooMany(ranges.len()));
        }
        check_bounds(ranges.iter().flat_map(|range| [&range.start, &range.end])).map_err(KeyRangesError::LongKey)?;
        if let Some(empty) = ranges.iter().find(|range| !range.end.is_empty() && range.start >= range.end) {
            return Err(KeyRangesError::Empty(empty.clone()));
        }
        ranges.sort();
        if let Some(pair) = ranges.windows(2).find(|pair| pair[0].overlaps(&pair[1])) {
            return Err(KeyRangesError::Overlapping(pair[0].clone().into(), pair[1].clone().into()));
        }
        Ok(KeyRanges(ranges))
    }
}

impl KeyRanges {
    /// Returns the ranges.
    pub fn as_slice(&self) -> &[KeyRange] {
        &self.0
    }

    /// Returns whether some key of a region is in a range.
    pub fn overlaps(&self, region: &Region) -> bool {
        let (start, end) = (&region.meta.start_key, &region.meta.end_key);
        self.first_from(start).is_some_and(|range| overlaps(&range.start, &range.end, start, end))
    }

    /// Returns the range that contains `key`, or else the next one.
    fn first_from(&self, key: &Bytes) -> Option<&KeyRange> {
        self.0.get(self.0.partition_point(|range| !range.end.is_empty() && range.end <= *key))
    }
}

/// A position in a scan of the regions that overlap some ranges. A region that spans several is returned once.
#[derive(Clone, Debug, smart_default::SmartDefault)]
pub struct RegionCursor {
    /// The lowest key that is not scanned yet; `None` after the last key.
    #[default(Some(Bytes::new()))]
    key: Option<Bytes>,
    has_holes: bool,
}

impl RegionCursor {
    /// Returns the next region.
    pub fn advance<'a>(&mut self, ranges: &KeyRanges, region_tree: &'a RegionTree) -> Option<&'a Region> {
        let bounded = |end: &Bytes| (!end.is_empty()).then(|| end.clone());
        loop {
            let key = self.key.take()?;
            let range = ranges.first_from(&key)?;
            let start = Ord::max(&key, &range.start);
            let found = region_tree.by_key(start).or_else(|| {
                self.has_holes = true;
                region_tree.by_id(region_tree.scan(start, &range.end).next()?.meta.id)
            });
            self.key = bounded(found.map_or(&range.end, |region| &region.meta.end_key));
            if let Some(region) = found {
                return Some(region);
            }
        }
    }

    /// Returns whether some of the scanned keys had no region.
    pub fn has_holes(&self) -> bool {
        self.has_holes
    }
}

mod hex_key {
    use bytes::Bytes;
    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(key: &Bytes, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&hex::encode(key))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
        hex::decode(String::deserialize(deserializer)?).map(Bytes::from).map_err(D::Error::custom)
    }
}
