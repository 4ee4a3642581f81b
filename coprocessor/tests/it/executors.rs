//! The executors against a model, over random tables, ranges, directions, step sizes and page sizes.

use std::collections::BTreeMap;

use base::Prng;
use coprocessor::DAG;
use proto::coprocessor::{KeyRange, Request};
use proto::tipb::{ColumnInfo, DagRequest, Executor, ExprType, ScalarFuncSig as Sig, SelectResponse};
use test_plans::Cell::{Int, Null};
use test_plans::*;

use crate::support::{Row, decode, pick, rows_of, run, run_divided};

/// The positions of the columns. `ID` is the handle. `RUN` has the same value in up to nine consecutive rows, which
/// gives sorted groups. `NAME` has the collation `utf8mb4_general_ci` (id -45), which ignores case and trailing spaces.
const ID: usize = 0;
const RUN: usize = 1;
const NUMBER: usize = 2;
const NAME: usize = 3;

/// Values of `paging_size`. 0 disables paging.
const PAGE_SIZES: [u64; 5] = [0, 1, 2, 7, 128];

fn at(position: usize) -> proto::tipb::Expr {
    input(position as i64)
}

/// Returns a cell in the form in which the collation of `NAME` compares it.
fn folded(cell: &Cell) -> Cell {
    match cell {
        Cell::Text(text) => Cell::Text(text.trim_ascii_end().to_ascii_uppercase()),
        other => other.clone(),
    }
}

fn number(cell: &Cell) -> Option<i64> {
    if let Int(value) = cell { Some(*value) } else { None }
}

/// A table and a scan of it.
struct Case {
    seed: u64,
    store: Store,
    ranges: Vec<KeyRange>,
    desc: bool,
    /// The engine entries that each `Task::step` may read.
    entries: u64,
    /// The rows that the scan returns.
    rows: Vec<Row>,
}

impl Case {
    fn new(seed: u64) -> Case {
        let prng = &mut Prng::new(seed);
        let count = pick(prng, &[0, 1, 40, 150, 300]);
        let row = |id: i64| {
            let number = if prng.one_in(4) { Null } else { Int(prng.below(20) as i64 * 50 - 500) };
            let name = pick(prng, &["a", "A ", "b", "B", "", "ab"]);
            vec![Int(id), Int(id.div_euclid(9)), number, if prng.one_in(6) { Null } else { Cell::text(name) }]
        };
        let mut rows: Vec<Row> = (-20..count - 20).map(row).collect();
        let pair = |(row, id): (&Row, i64)| {
            let cells: Vec<_> = (2..).zip(row[1..].iter().cloned()).collect();
            (row_key(id), if prng.one_in(4) { row_v1(&cells) } else { row_v2(&cells, prng.one_in(4)) })
        };
        let store = rows.iter().zip(-20..).map(pair).collect();
        let (mut bounds, mut start) = (Vec::new(), -25);
        while start < count {
            let end = start + pick(prng, &[1, 1, 5, 60, 200]);
            bounds.push(start..end);
            start = end + prng.below(3) as i64;
        }
        rows.retain(|row| bounds.iter().any(|range| range.contains(&number(&row[ID]).expect("a handle"))));
        let desc = prng.one_in(2);
        if desc {
            rows.reverse();
        }
        let ranges = bounds.iter().map(|range| handles(range.start, range.end)).collect();
        Case { seed, store, ranges, desc, entries: pick(prng, &[1, 5, 256]), rows }
    }

    fn request(&self, executors: &[Executor], width: usize) -> Request {
        let name = ColumnInfo { collation: -45, ..column(4, TEXT) };
        let scan = table_scan(&[handle_column(), column(2, INT), column(3, INT), name], &[], self.desc);
        let plan =
            DagRequest { collect_execution_summaries: true, ..dag([&[scan][..], executors].concat(), width as u32) };
        Request { ranges: self.ranges.clone(), ..request(DAG, &plan) }
    }

    /// Returns the rows of all pages, which it requests as TiDB does.
    fn pages(&self, executors: &[Executor], width: usize, paging_size: u64, divides: bool) -> Vec<Row> {
        let (mut request, mut rows) = (Request { paging_size, ..self.request(executors, width) }, Vec::new());
        while !request.ranges.is_empty() {
            let response = match divides {
                true => run_divided(&self.store, &request, self.entries).0,
                false => run(&self.store, &request, self.entries),
            };
            rows.extend(rows_of(&response, width));
            let Some(done) = response.range else { break };
            assert_ne!(paging_size, 0, "seed {}", self.seed);
            let before = request.ranges.clone();
            for range in &mut request.ranges {
                match self.desc {
                    true => range.end = range.end.clone().min(done.start.clone()),
                    false => range.start = range.start.clone().max(done.end.clone()),
                }
            }
            request.ranges.retain(|range| range.start < range.end);
            assert_ne!(request.ranges, before, "seed {}: a page advances", self.seed);
        }
        rows
    }

    /// Checks that the plan returns exactly `expected` without paging. With each page size, `merge` must turn the rows
    /// of all pages into `expected`; it stands for TiDB's final merge. `width` is the number of output columns.
    fn check(&self, executors: &[Executor], width: usize, expected: &[Row], merge: impl Fn(Vec<Row>) -> Vec<Row>) {
        assert_eq!(self.pages(executors, width, 0, false), expected, "seed {}", self.seed);
        for (size, divides) in PAGE_SIZES.into_iter().flat_map(|size| [(size, false), (size, true)]) {
            let merged = merge(self.pages(executors, width, size, divides));
            assert_eq!(merged, expected, "seed {}, pages of {size}, divided: {divides}", self.seed);
        }
    }
}

fn cases() -> impl Iterator<Item = Case> {
    (0..30).map(Case::new)
}

fn is_positive() -> Executor {
    selection(vec![call(Sig::GtInt, INT, &[at(NUMBER), constant(Int(0))]), at(RUN)])
}

fn positive(rows: &[Row]) -> Vec<Row> {
    rows.iter().filter(|row| row[NUMBER] > Int(0) && row[RUN] != Int(0)).cloned().collect()
}

#[test]
fn scans_selections_and_projections() {
    for case in cases() {
        case.check(&[], 4, &case.rows, |rows| rows);
        let exprs = vec![at(NAME), call(Sig::PlusInt, INT, &[at(ID), at(RUN)]), constant(Cell::text("c"))];
        let sum = |row: &Row| number(&row[ID]).zip(number(&row[RUN])).map_or(Null, |(a, b)| Int(a + b));
        let expected: Vec<Row> =
            positive(&case.rows).iter().map(|row| vec![row[NAME].clone(), sum(row), Cell::text("c")]).collect();
        case.check(&[is_positive(), projection(exprs)], 3, &expected, |rows| rows);
    }
}

#[test]
fn limits_and_top_n_with_and_without_partitions() {
    for case in cases() {
        let count = [0, 1, 3, 50, 1000][case.seed as usize % 5];
        for (is_partitioned, is_sorted) in [(false, false), (false, true), (true, false), (true, true)] {
            let model = |rows: Vec<Row>| {
                let first = |run: &[Row]| {
                    let mut run = run.to_vec();
                    if is_sorted {
                        run.sort_by_key(|row| (folded(&row[NAME]), std::cmp::Reverse(row[NUMBER].clone())));
                    }
                    run.into_iter().take(count)
                };
                rows.chunk_by(|a, b| !is_partitioned || a[RUN] == b[RUN]).flat_map(first).collect::<Vec<Row>>()
            };
            let partition_by = Vec::from_iter(is_partitioned.then(|| by(at(RUN), false)));
            let last = match is_sorted {
                true => top_n(count as u64, vec![by(at(NAME), false), by(at(NUMBER), true)], partition_by),
                false => limit(count as u64, partition_by),
            };
            case.check(std::slice::from_ref(&last), 4, &model(case.rows.clone()), model);
            case.check(&[is_positive(), last], 4, &model(positive(&case.rows)), model);
        }
    }
}

/// Combines two partial results, of which neither is NULL.
type Combine = fn(i64, i64) -> i64;

/// Merges rows of 11 partial results, followed by the group values. Groups stay in the order of their first rows. The
/// last result, FIRST, keeps the value of the group's first row.
fn merge_groups(rows: Vec<Row>) -> Vec<Row> {
    let add: Combine = |a, b| a + b;
    let combine: [Combine; 10] =
        [add, add, add, add, add, i64::min, i64::max, |a, b| a & b, |a, b| a | b, |a, b| a ^ b];
    let (mut positions, mut groups) = (BTreeMap::new(), Vec::<Row>::new());
    for row in rows {
        let position = *positions.entry(Vec::from_iter(row[11..].iter().map(folded))).or_insert(groups.len());
        let Some(group) = groups.get_mut(position) else {
            groups.push(row);
            continue;
        };
        for ((result, cell), combine) in group.iter_mut().zip(&row).zip(combine) {
            *result = [&*result, cell].into_iter().filter_map(number).reduce(combine).map_or(Null, Int);
        }
    }
    groups
}

#[test]
fn both_aggregations_with_all_aggregates() {
    use ExprType::{AggBitAnd, AggBitOr, AggBitXor, Avg, Count, First, Max, Min, Sum};
    let of_number = [Count, Sum, Avg, Min, Max, AggBitAnd, AggBitOr, AggBitXor, First]
        .map(|function| aggregate(function, if matches!(function, Sum | Avg) { DECIMAL } else { INT }, &[at(NUMBER)]));
    let functions = [&[aggregate(Count, INT, &[constant(Int(1))])][..], &of_number].concat();
    let groupings: [(&[usize], bool); 8] = [
        (&[], false),
        (&[], true),
        (&[RUN], true),
        (&[ID], true),
        (&[ID], false),
        (&[NUMBER], false),
        (&[NAME], false),
        (&[NUMBER, NAME], false),
    ];
    for case in cases() {
        for (group_by, streamed) in groupings {
            let partial = |row: &Row| -> Row {
                let value = || row[NUMBER].clone();
                let count = || Int(number(&value()).is_some().into());
                let or = |identity| Int(number(&value()).unwrap_or(identity));
                let results =
                    [Int(1), count(), value(), count(), value(), value(), value(), or(-1), or(0), or(0), value()];
                results.into_iter().chain(group_by.iter().map(|position| row[*position].clone())).collect()
            };
            let executor = aggregation(functions.clone(), group_by.iter().copied().map(at).collect(), streamed);
            let expected = merge_groups(case.rows.iter().map(partial).collect());
            case.check(&[executor], 11 + group_by.len(), &expected, merge_groups);
        }
    }
}

#[test]
fn only_forward_aggregations_are_divided_and_their_summaries_add_up() {
    let count = aggregation(vec![aggregate(ExprType::Count, INT, &[constant(Int(1))])], Vec::new(), true);
    let mut divided = 0;
    for case in cases() {
        assert_eq!(run_divided(&case.store, &case.request(&[is_positive()], 1), 5).1, 1);
        let request = case.request(&[is_positive(), count.clone()], 1);
        let (response, parts) = run_divided(&case.store, &request, 5);
        let summaries = decode::<SelectResponse>(&response).execution_summaries;
        let rows: Vec<_> = summaries.iter().map(|summary| summary.num_produced_rows() as usize).collect();
        assert_eq!(rows[..2], [case.rows.len(), positive(&case.rows).len()], "seed {}", case.seed);
        assert_eq!(response.can_be_cached, run(&case.store, &request, 5).can_be_cached, "seed {}", case.seed);
        assert!(parts == 1 || !case.desc, "seed {}", case.seed);
        divided += usize::from(parts > 2);
    }
    assert!(divided >= 5, "{divided} cases were divided");
}

#[test]
fn summaries_count_the_rows_of_each_executor() {
    for case in cases() {
        let response: SelectResponse = decode(&run(&case.store, &case.request(&[is_positive()], 1), case.entries));
        let rows: Vec<_> = response.execution_summaries.iter().map(|summary| summary.num_produced_rows).collect();
        assert_eq!(rows, [Some(case.rows.len() as u64), Some(positive(&case.rows).len() as u64)]);
    }
}

#[test]
fn only_a_plan_without_volatile_functions_can_be_cached() {
    let case = Case::new(0);
    // The type code 5 is DOUBLE, and 12 is DATETIME.
    for (sig, tp, can_be_cached) in [(Sig::Pi, 5, true), (Sig::Uuid, TEXT, false), (Sig::SysDateWithoutFsp, 12, false)]
    {
        let request = case.request(&[projection(vec![call(sig, tp, &[])])], 1);
        let response = run(&case.store, &Request { ranges: vec![KeyRange::default()], ..request }, 256);
        assert_eq!((response.can_be_cached, response.other_error.as_str()), (can_be_cached, ""), "{sig:?}");
    }
}
