//! The GC horizons of an engine by key range: the timestamps below which removed versions make a request unsafe.
//!
//! A horizon is durable before the removal that raised it is visible. See docs/reference/formats.md for the file.
//!
//! A horizon may cover more keys than have lost versions, but never keys that have another safe point. One keyspace's
//! GC would otherwise abort the transactions of its neighbour.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use mvcc::Horizon;
use prost::Message as _;

use super::{EngineError, SafePoints};

const FORMAT: u32 = 1;
/// Above this many ranges, neighbours with one safe point are merged. Merging rejects more requests, never fewer.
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
        let first = self.index_of(start);
        for range in self.ranges[first..].iter_mut().take_while(|range| end.is_empty() || range.start[..] < *end) {
            range.horizon = horizon.join(range.horizon.into()).into();
        }
    }

    /// Merges equal neighbours. If too many ranges remain, also merges pairs that lie under one safe point.
    fn shrink(&mut self, safe_points: Option<&SafePoints>) {
        self.ranges.dedup_by_key(|range| range.horizon);
        let Some(safe_points) = safe_points.filter(|_| self.ranges.len() > RANGES_MAX) else { return };
        let parts = safe_points.split_range(b"", b"");
        // Each bound between two parts keeps at most one pair apart.
        while self.ranges.len() > RANGES_MAX + 2 * (parts.len() - 1) {
            let mut rest = std::mem::take(&mut self.ranges).into_iter().peekable();
            while let Some(mut first) = rest.next() {
                let (_, part_end) = &parts[parts.partition_point(|(start, _)| start[..] <= first.start[..]) - 1];
                let mut second = rest.next();
                let is_inside = part_end.is_empty() || rest.peek().is_some_and(|next| next.start[..] <= part_end[..]);
                if let Some(second) = second.take_if(|_| is_inside) {
                    first.horizon = Horizon::from(first.horizon).join(second.horizon.into()).into();
                }
                self.ranges.extend([first].into_iter().chain(second));
            }
        }
    }
}

type Persist = Box<dyn Fn(&[u8]) -> Result<(), EngineError> + Send + Sync>;

/// An engine's GC horizons, by encoded key without the `z` prefix. They never decrease.
#[derive(derive_more::Debug)]
#[debug("Horizons(up to {highest_ts:?})")]
pub struct Horizons {
    map: RwLock<Map>,
    /// No horizon is above this, so most requests take no lock.
    highest_ts: AtomicU64,
    persist: Mutex<Persist>,
    /// The file lacks a change of `map`.
    is_unsaved: AtomicBool,
    /// The limits of the horizons; `None` until PD has reported them.
    pub(super) safe_points: RwLock<Option<Arc<SafePoints>>>,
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
        let (is_unsaved, safe_points) = Default::default();
        Horizons { map: RwLock::new(map), highest_ts, persist: Mutex::new(persist), is_unsaved, safe_points }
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

    /// Raises the horizon of each `[start, end)` durably. Blocks. If the file cannot be written, the new horizons
    /// apply all the same, because a compaction cannot take its removals back. The next call writes them.
    pub fn raise<K: AsRef<[u8]>>(&self, raised: &[(K, K, Horizon)]) -> Result<(), EngineError> {
        self.update(|map| {
            raised.iter().for_each(|(start, end, horizon)| map.raise(start.as_ref(), end.as_ref(), *horizon))
        })
    }

    /// Raises the horizon of all keys to their safe point, which covers the removals that were not recorded. Blocks.
    pub fn complete(&self, safe_points: &SafePoints) -> Result<(), EngineError> {
        self.update(|map| {
            for (start, end) in safe_points.split_range(b"", b"") {
                let safe_point = safe_points.for_key(&start);
                map.raise(&start, &end, Horizon { read_ts: safe_point, write_ts: safe_point });
            }
            map.is_incomplete = false;
        })
    }

    fn update(&self, change: impl FnOnce(&mut Map)) -> Result<(), EngineError> {
        let persist = self.persist.lock().unwrap_or_else(PoisonError::into_inner);
        let before = self.map.read().unwrap_or_else(PoisonError::into_inner).clone();
        let mut map = before.clone();
        change(&mut map);
        let safe_points = self.safe_points.read().unwrap_or_else(PoisonError::into_inner).clone();
        map.shrink(safe_points.as_deref());
        if map == before && !self.is_unsaved.load(Ordering::Relaxed) {
            return Ok(());
        }
        let saved = persist(&map.to_file());
        self.is_unsaved.store(saved.is_err(), Ordering::Relaxed);
        let highest = map.max_in_range(b"", b"");
        *self.map.write().unwrap_or_else(PoisonError::into_inner) = map;
        self.highest_ts.store(highest.read_ts.max(highest.write_ts), Ordering::Release);
        saved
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
        map.shrink(Some(&SafePoints::from(3000)));
        assert!(map.ranges.len() <= RANGES_MAX);
        for number in 0..3000 {
            assert!(map.within(&key(2 * number), &key(2 * number + 1)).all(|horizon| horizon.read_ts >= number));
        }
    }

    /// Only the keyspaces with even ids have advanced their safe points.
    fn alternating_keyspaces() -> SafePoints {
        SafePoints { cluster: 0, keyspaces: (0..10).map(|id| (id, if id % 2 == 0 { 5000 } else { 0 })).collect() }
    }

    fn assert_within_safe_points(horizons: &Horizons, points: &SafePoints) {
        for (start, end) in points.split_range(b"", b"") {
            assert!(horizons.max_in_range(&start, &end).read_ts <= points.for_key(&start), "{start:?}");
        }
    }

    #[test]
    fn a_full_map_keeps_keyspaces_apart() {
        let (horizons, points) = (Horizons::default(), alternating_keyspaces());
        *horizons.safe_points.write().expect("not poisoned") = Some(Arc::new(points.clone()));
        let key =
            |n: u64, last| mvcc::txn::key::encode(&[b'x', 0, 0, (n / 1000 * 2) as u8, (n >> 8) as u8, n as u8, last]);
        let raised: Vec<_> = (0..5000).map(|number| (key(number, 0), key(number, 1), at(number))).collect();
        horizons.raise(&raised).expect("raised");
        assert!(horizons.map.read().expect("not poisoned").ranges.len() <= RANGES_MAX);
        assert!(raised.iter().all(|(start, end, low)| horizons.max_in_range(start, end).read_ts >= low.read_ts));
        assert_within_safe_points(&horizons, &points);
    }

    #[test]
    fn a_lost_file_is_replaced_by_the_safe_point_of_each_keyspace() {
        let (horizons, points) = (Horizons::open(None, false, Box::new(|_| Ok(()))), alternating_keyspaces());
        horizons.complete(&points).expect("completed");
        assert_eq!(horizons.max_in_range(b"", b"").read_ts, 5000);
        assert_within_safe_points(&horizons, &points);
    }

    #[test]
    fn a_horizon_applies_although_the_disk_is_full() {
        let horizons = Horizons::open(None, true, Box::new(|_| Err(EngineError::NoSpace("full".into()))));
        for _ in 0..2 {
            assert!(horizons.raise(&[(b"a", b"b", at(7))]).is_err());
            assert_eq!(horizons.max_in_range(b"", b""), at(7));
        }
    }
}
