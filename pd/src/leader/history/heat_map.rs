//! The load of key ranges over time. A column has a bounded number of rows, each with equally many regions.

use base::UnixTime;
use std::collections::VecDeque;

const ROWS_MAX: usize = 96;
const COLUMNS_MAX: usize = 90;
/// Longer bounds are truncated.
const KEY_BYTES_MAX: usize = 256;

/// A key range that ends where the next row starts.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Row {
    pub(crate) start_key: Vec<u8>,
    pub(crate) regions: usize,
    load: f64,
}

/// Builds a column from the regions in key order.
pub(crate) struct ColumnBuilder {
    rows: Vec<Row>,
    regions_per_row: usize,
}

impl ColumnBuilder {
    /// Starts a column of about `regions` regions.
    pub(crate) fn new(regions: usize) -> ColumnBuilder {
        ColumnBuilder { rows: Vec::new(), regions_per_row: regions.div_ceil(ROWS_MAX) }
    }

    pub(crate) fn add(&mut self, start_key: &[u8], load: f64) {
        let (start_key, is_full) = (&start_key[..start_key.len().min(KEY_BYTES_MAX)], self.rows.len() == ROWS_MAX);
        match self.rows.last_mut() {
            // Truncation, or a merge during the walk, can make a bound repeat.
            Some(row) if is_full || row.regions < self.regions_per_row || *start_key <= *row.start_key => {
                (row.regions, row.load) = (row.regions + 1, row.load + load);
            }
            _ => self.rows.push(Row { start_key: start_key.to_vec(), regions: 1, load }),
        }
    }
}

/// The most recent columns, oldest first.
#[derive(Default)]
pub(crate) struct HeatMap {
    columns: VecDeque<(UnixTime, Vec<Row>)>,
}

impl HeatMap {
    pub(crate) fn push(&mut self, time: UnixTime, column: ColumnBuilder) {
        if self.columns.len() == COLUMNS_MAX {
            self.columns.pop_front();
        }
        self.columns.push_back((time, column.rows));
    }

    /// Returns the rows of the newest column.
    pub(crate) fn rows(&self) -> &[Row] {
        self.columns.back().map_or(&[], |(_, rows)| rows)
    }

    /// Returns each column's time, and its load in each of [`rows`](Self::rows).
    pub(crate) fn columns(&self) -> impl Iterator<Item = (UnixTime, Vec<f64>)> {
        self.columns.iter().map(|(time, rows)| (*time, resample(rows, self.rows())))
    }
}

/// Spreads the load of each of the `old` rows evenly over the `new` ones that it overlaps.
fn resample(old: &[Row], new: &[Row]) -> Vec<f64> {
    let mut loads = vec![0.0; new.len()];
    for (index, row) in old.iter().enumerate() {
        let first = new.partition_point(|new| new.start_key <= row.start_key).saturating_sub(1);
        let end =
            old.get(index + 1).map_or(new.len(), |next| new.partition_point(|new| new.start_key < next.start_key));
        let overlapped = loads.get_mut(first..end.max(first + 1)).unwrap_or_default();
        let share = row.load / overlapped.len() as f64;
        overlapped.iter_mut().for_each(|load| *load += share);
    }
    loads
}

#[cfg(test)]
mod tests {
    use super::*;

    fn column(regions: &[(&str, f64)]) -> ColumnBuilder {
        let mut column = ColumnBuilder::new(regions.len());
        regions.iter().for_each(|(key, load)| column.add(key.as_bytes(), *load));
        column
    }

    #[test]
    fn older_columns_follow_splits_and_merges() {
        let mut map = HeatMap::default();
        map.push(UnixTime(1), column(&[]));
        map.push(UnixTime(2), column(&[("", 8.0), ("m", 1.0), ("p", 2.0), ("x", 6.0)]));
        map.push(UnixTime(3), column(&[("", 1.0), ("c", 2.0), ("m", 3.0), ("y", 4.0)]));
        let loads: Vec<_> = map.columns().map(|(_, loads)| loads).collect();
        assert_eq!(loads, [[0.0; 4], [4.0, 4.0, 6.0, 3.0], [1.0, 2.0, 3.0, 4.0]]);
    }

    #[test]
    fn the_size_is_bounded_and_no_load_is_lost() {
        let mut map = HeatMap::default();
        // Regions may split while a column is built.
        for (expected, regions) in [(0, 500_u32), (100, 5000), (100_000, 100_000)] {
            let mut column = ColumnBuilder::new(expected);
            (0..regions).for_each(|number| column.add(&number.to_be_bytes(), 1.0));
            map.push(UnixTime(0), column);
            let total: f64 = map.columns().last().expect("a column").1.iter().sum();
            assert_eq!((map.rows().len(), total), (ROWS_MAX, f64::from(regions)));
        }
        let long = "k".repeat(KEY_BYTES_MAX);
        (0..200)
            .for_each(|_| map.push(UnixTime(0), column(&[(&(long.clone() + "a"), 1.0), (&(long.clone() + "b"), 2.0)])));
        assert_eq!(map.rows(), [Row { start_key: long.into(), regions: 2, load: 3.0 }]);
        assert_eq!(map.columns().count(), COLUMNS_MAX);
    }
}
