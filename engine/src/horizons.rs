//! The GC horizons of an engine by key range: the timestamps below which removed versions make a request unsafe.
//!
//! A horizon is durable before the removal that raised it is visible. See docs/reference/formats.md for the file.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError, RwLock};

use base::keys;
use mvcc::Horizon;
use prost::Message as _;

use super::EngineError;

const FORMAT: u32 = 1;
/// Above this many ranges, neighbours are merged. Merging rejects more requests, never fewer.
const RANGES_MAX: usize = 2048;

/// The protobuf form of a [`Horizon`].
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct HorizonRecord {
    /// See [`Horizon::read_ts`].
    #[prost(uint64, tag = "1")]
    pub read_ts: u64,
    /// See [`Horizon::write_ts`].
    #[prost(uint64, tag = "2")]
    pub write_ts: u64,
}

impl From<Horizon> for HorizonRecord {
    fn from(Horizon { read_ts, write_ts }: Horizon) -> HorizonRecord {
        HorizonRecord { read_ts, write_ts }
    }
}

impl From<HorizonRecord> for Horizon {
    fn from(HorizonRecord { read_ts, write_ts }: HorizonRecord) -> Horizon {
        Horizon { read_ts, write_ts }
    }
}

/// The horizon from `start` to the start of the next range.
#[derive(Clone, PartialEq, prost::Message)]
struct Range {
    #[prost(bytes = "vec", tag = "1")]
    start: Vec<u8>,
    #[prost(message, required, tag = "2")]
    horizon: HorizonRecord,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Map {
    #[prost(uint32, tag = "1")]
    format: u32,
    /// Ascending; the first starts at the empty key.
    #[prost(message, repeated, tag = "2")]
    ranges: Vec<Range>,
    /// The ranges may be too low, because the file of an existing engine was missing or corrupt.
    #[prost(bool, tag = "3")]
    is_incomplete: bool,
}

impl Map {
    fn new(is_incomplete: bool) -> Map {
        Map { format: FORMAT, ranges: vec![Range::default()], is_incomplete }
    }

    fn parse(file: &[u8]) -> Option<Map> {
        let (body, checksum) = file.split_last_chunk()?;
        let map = Map::decode(body).ok().filter(|_| crc32c::crc32c(body) == u32::from_le_bytes(*checksum))?;
        (map.format == FORMAT && map.ranges.first()?.start.is_empty()).then_some(map)
    }

    fn to_file(&self) -> Vec<u8> {
        let mut file = self.encode_to_vec();
        file.extend(crc32c::crc32c(&file).to_le_bytes());
        file
    }

    /// Returns the highest horizon in `[start, end)`.
    fn max_in_range(&self, start: &[u8], end: &[u8]) -> Horizon {
        self.within(start, end).fold(Horizon::default(), Horizon::join)
    }

    fn index_of(&self, key: &[u8]) -> usize {
        self.ranges.partition_point(|range| range.start.as_slice() <= key) - 1
    }

    fn within<'a>(&'a self, start: &[u8], end: &'a [u8]) -> impl Iterator<Item = Horizon> + 'a {
        let ranges = self.ranges[self.index_of(start)..].iter();
        ranges.take_while(move |range| end.is_empty() || range.start.as_slice() < end).map(|range| range.horizon.into())
    }

    fn raise(&mut self, start: &[u8], end: &[u8], horizon: Horizon) {
        for bound in [start, end] {
            let at = self.index_of(bound);
            if self.ranges[at].start != bound {
                self.ranges.insert(at + 1, Range { start: bound.to_vec(), horizon: self.ranges[at].horizon });
            }
        }
        for range in self.ranges.iter_mut().filter(|range| keys::contains(start, end, &range.start)) {
            range.horizon = horizon.join(range.horizon.into()).into();
        }
        self.ranges.dedup_by_key(|range| range.horizon);
        if self.ranges.len() > RANGES_MAX {
            let joined = |pair: &[Range]| Range {
                start: pair[0].start.clone(),
                horizon: pair.iter().map(|range| range.horizon.into()).fold(Horizon::default(), Horizon::join).into(),
            };
            self.ranges = self.ranges.chunks(2).map(joined).collect();
        }
    }
}

type Persist = Box<dyn Fn(&[u8]) -> Result<(), EngineError> + Send + Sync>;

/// An engine's GC horizons, by encoded key without the `z` prefix. They never decrease.
pub struct Horizons {
    map: RwLock<Map>,
    /// No horizon is above this, so most requests take no lock.
    highest_ts: AtomicU64,
    persist: Mutex<Persist>,
}

impl std::fmt::Debug for Horizons {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Horizons").field("highest_ts", &self.highest_ts).finish_non_exhaustive()
    }
}

impl Default for Horizons {
    fn default() -> Horizons {
        Horizons::open(None, true, Box::new(|_| Ok(())))
    }
}

impl Horizons {
    /// Loads the file that `persist` last stored. An existing engine without a valid file may have removed any version
    /// below the safe point: see [`Horizons::complete`].
    pub(super) fn open(file: Option<&[u8]>, is_new: bool, persist: Persist) -> Horizons {
        let map = file.and_then(Map::parse).unwrap_or_else(|| Map::new(!is_new));
        if is_new {
            // After a failure the next start treats the horizons as incomplete, which is safe.
            let _ = persist(&map.to_file());
        }
        let highest = map.max_in_range(b"", b"");
        let highest_ts = AtomicU64::new(highest.read_ts.max(highest.write_ts));
        Horizons { map: RwLock::new(map), highest_ts, persist: Mutex::new(persist) }
    }

    /// Returns whether no range has a horizon above `ts`.
    #[inline]
    pub fn are_all_below(&self, ts: u64) -> bool {
        self.highest_ts.load(Ordering::Acquire) <= ts
    }

    /// Returns the highest horizon in `[start, end)`. An empty `end` is unbounded.
    pub fn max_in_range(&self, start: &[u8], end: &[u8]) -> Horizon {
        self.map.read().unwrap_or_else(PoisonError::into_inner).max_in_range(start, end)
    }

    /// Returns whether [`Horizons::complete`] is still needed.
    pub fn is_incomplete(&self) -> bool {
        self.map.read().unwrap_or_else(PoisonError::into_inner).is_incomplete
    }

    /// Raises the horizon of each `[start, end)` durably. Blocks. Nothing changes if the file cannot be written.
    pub fn raise<K: AsRef<[u8]>>(&self, raised: &[(K, K, Horizon)]) -> Result<(), EngineError> {
        self.update(|map| {
            raised.iter().for_each(|(start, end, horizon)| map.raise(start.as_ref(), end.as_ref(), *horizon))
        })
    }

    /// Raises all horizons to `safe_point`, which covers the removals that were not recorded. Blocks.
    pub fn complete(&self, safe_point: u64) -> Result<(), EngineError> {
        self.update(|map| {
            map.raise(b"", b"", Horizon { read_ts: safe_point, write_ts: safe_point });
            map.is_incomplete = false;
        })
    }

    fn update(&self, change: impl FnOnce(&mut Map)) -> Result<(), EngineError> {
        let persist = self.persist.lock().unwrap_or_else(PoisonError::into_inner);
        let before = self.map.read().unwrap_or_else(PoisonError::into_inner).clone();
        let mut map = before.clone();
        change(&mut map);
        if map != before {
            persist(&map.to_file())?;
            let highest = map.max_in_range(b"", b"");
            *self.map.write().unwrap_or_else(PoisonError::into_inner) = map;
            self.highest_ts.store(highest.read_ts.max(highest.write_ts), Ordering::Release);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ts: u64) -> Horizon {
        Horizon { read_ts: ts, write_ts: ts + 1 }
    }

    #[test]
    fn format_1_is_read_and_written() {
        let mut map = Map::new(false);
        map.raise(b"b", b"d", at(7));
        let file = map.to_file();
        let body = b"\x08\x01\x12\x02\x12\x00\x12\x09\x0a\x01b\x12\x04\x08\x07\x10\x08\x12\x05\x0a\x01d\x12\x00";
        assert_eq!(file, [&body[..], &crc32c::crc32c(body).to_le_bytes()].concat());
        let horizons = Horizons::open(Some(&file), false, Box::new(|_| Ok(())));
        assert!(!horizons.is_incomplete() && !horizons.are_all_below(7) && horizons.are_all_below(8));
        let none = Horizon::default();
        assert_eq!(
            [horizons.max_in_range(b"", b"b"), horizons.max_in_range(b"c", b""), horizons.max_in_range(b"d", b"")],
            [none, at(7), none]
        );
        assert!(Horizons::open(Some(&file[1..]), false, Box::new(|_| Ok(()))).is_incomplete());
    }

    #[test]
    fn a_full_map_never_lowers_a_horizon() {
        let key = |number: u64| number.to_be_bytes();
        let mut map = Map::new(false);
        (0..3000).for_each(|number| map.raise(&key(2 * number), &key(2 * number + 1), at(number)));
        assert!(map.ranges.len() <= RANGES_MAX);
        for number in 0..3000 {
            assert!(map.within(&key(2 * number), &key(2 * number + 1)).all(|horizon| horizon.read_ts >= number));
        }
    }
}
