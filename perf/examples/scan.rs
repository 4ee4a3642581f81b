//! Compares the CPU cost of three plans with that of a bare RocksDB iteration over the same cached rows.
//!
//! `make measure WHAT=scan` runs it. The table is like TPC-H's lineitem; the plans are a count and the shapes of Q6 and Q1.

use std::error::Error;
use std::hint::black_box;
use std::time::Duration;

use base::UnixTime;
use bytes::Bytes;
use coprocessor::types::Decimal;
use coprocessor::{DAG, Flags, Task};
use engine::rocks::{BlockCache, RocksEngine, RocksOptions};
use engine::{Engine, RegionView, Tier, WriteMode};
use mvcc::Cf;
use mvcc::raw::Step;
use mvcc::txn::{ReadOptions, TimeStamp, WriteKind, WriteRecord, key};
use prost::Message;
use proto::coprocessor::{KeyRange, Request};
use proto::tipb::{self, ExecType, Expr, ExprType, ScalarFuncSig as Sig};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// How often each plan is timed. The median counts.
const ROUNDS: usize = 7;
const COMMIT_TS: TimeStamp = TimeStamp(456_000_000_000_000_000);
const ROW_PREFIX: &[u8] = b"t\x80\0\0\0\0\0\0\x01_r";

/// MySQL's type codes, and the types of the table's columns.
const INT: i32 = 8;
const DATE: i32 = 10;
const DECIMAL: i32 = 246;
const CHAR: i32 = 254;
const COLUMNS: [i32; 7] = [DECIMAL, DECIMAL, DECIMAL, DECIMAL, CHAR, CHAR, DATE];

fn main() -> Result<(), Box<dyn Error>> {
    let rows: u64 = std::env::args().nth(1).map_or(Ok(3_000_000), |rows| rows.parse())?;
    let directory = tempfile::tempdir()?;
    let engine =
        Engine::from(RocksEngine::open(directory.path(), &BlockCache::new(2 << 30), &RocksOptions::default())?);
    load(&engine, rows)?;
    let view = RegionView::new(engine.snapshot(), Tier::Disk, Bytes::new(), Bytes::new());
    let plans = plans();
    let mut times = vec![Vec::new(); 1 + plans.len()];
    for _ in 0..ROUNDS {
        times[0].push(time(|| iterate(&engine))?);
        for ((_, request), times) in plans.iter().zip(&mut times[1..]) {
            times.push(time(|| run(request, &view))?);
        }
    }
    times.iter_mut().for_each(|times| times.sort());
    let names = ["bare iteration"].into_iter().chain(plans.iter().map(|(name, _)| *name));
    for (name, median) in names.zip(times.iter().map(|times| times[ROUNDS / 2])) {
        let (per_row, ratio) = (median.as_nanos() as f64 / rows as f64, median.div_duration_f64(times[0][ROUNDS / 2]));
        println!("{name:<16}{per_row:>6.1} ns/row{ratio:>6.2} x");
    }
    Ok(())
}

/// Returns the CPU time that `work` takes on this thread.
fn time(work: impl FnOnce() -> Result<(), Box<dyn Error>>) -> Result<Duration, Box<dyn Error>> {
    let cpu_time = || -> Result<Duration, Box<dyn Error>> {
        let statistics = std::fs::read_to_string("/proc/thread-self/schedstat")?;
        Ok(Duration::from_nanos(statistics.split(' ').next().unwrap_or_default().parse()?))
    };
    let before = cpu_time()?;
    work()?;
    Ok(cpu_time()? - before)
}

fn iterate(engine: &Engine) -> Result<(), Box<dyn Error>> {
    let mut iter = engine.snapshot().iter(Cf::Write, b"z", b"{", Tier::Disk, true);
    iter.first()?;
    while black_box(iter.next()?).is_some() {}
    Ok(())
}

fn run(request: &Request, view: &RegionView) -> Result<(), Box<dyn Error>> {
    let mut task = Task::new(request, ReadOptions { ts: COMMIT_TS, ..Default::default() }, UnixTime(0), 1)?;
    while task.step(view, 1024)? == Step::More {}
    let response = tipb::SelectResponse::decode(task.finish(Duration::ZERO).data)?;
    if response.chunks.is_empty() {
        return Err(format!("the plan returned no rows: {response:?}").into());
    }
    Ok(())
}

fn load(engine: &Engine, rows: u64) -> Result<(), Box<dyn Error>> {
    for first in (0..rows).step_by(10_000) {
        let mut batch = engine.batch();
        for number in first..rows.min(first + 10_000) {
            let encoded = key::encode(&[ROW_PREFIX, &ordered(number)].concat());
            let record = WriteRecord::new(WriteKind::Put, TimeStamp(COMMIT_TS.0 - 1), Some(row(number).into()));
            batch.put_data(Cf::Write, &key::versioned(&encoded, COMMIT_TS), &record.encode());
        }
        engine.write(batch, WriteMode::Blocking)?;
    }
    engine.flush()?;
    Ok(engine.compact(Cf::Write, b"z", b"{")?)
}

/// Returns a row of version 2: quantity, price, discount, tax, return flag, line status and ship date.
fn row(n: u64) -> Vec<u8> {
    let values = [
        hundredths(100 + n * 7 % 50 * 100),
        hundredths(90_000 + n * 7919 % 10_400_000),
        hundredths(n * 5 % 11),
        hundredths(n * 4 % 9),
        vec![b"ANR"[(n / 7 % 3) as usize]],
        vec![b"FO"[(n / 13 % 2) as usize]],
        packed_date(1992 + n * 31 % 7, 1 + n * 5 % 12, 1 + n % 28).to_le_bytes().into(),
    ];
    // The version, flags, counts of 7 values and 0 NULLs, and the column ids.
    let mut row = vec![0x80, 0, 7, 0, 0, 0, 1, 2, 3, 4, 5, 6, 7];
    let mut end = 0;
    for value in &values {
        end += value.len() as u16;
        row.extend(end.to_le_bytes());
    }
    [row, values.concat()].concat()
}

fn hundredths(value: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    Decimal::new(value.into(), 2).encode(Some((15, 2)), &mut bytes).expect("the value fits");
    bytes
}

fn packed_date(year: u64, month: u64, day: u64) -> u64 {
    ((year * 13 + month) << 5 | day) << 41
}

/// Encodes an integer so that its bytes sort like its value.
fn ordered(value: u64) -> [u8; 8] {
    (value | 1 << 63).to_be_bytes()
}

fn plans() -> [(&'static str, Request); 3] {
    let [quantity, price, discount, tax, flag, status, shipped] =
        std::array::from_fn(|position| expr(ExprType::ColumnRef, COLUMNS[position], &ordered(position as u64), &[]));
    let number = |value| expr(ExprType::MysqlDecimal, DECIMAL, &hundredths(value), &[]);
    let date = |year, month| expr(ExprType::MysqlTime, DATE, &packed_date(year, month, 1).to_be_bytes(), &[]);
    let call =
        |sig: Sig, tp, a: &Expr, b: &Expr| Expr { sig: sig.into(), ..expr(ExprType::ScalarFunc, tp, &[], &[a, b]) };
    let times = |a: &Expr, b: &Expr| call(Sig::MultiplyDecimal, DECIMAL, a, b);
    let sum = |arg: &Expr| expr(ExprType::Sum, DECIMAL, &[], &[arg]);
    let count = |arg: &Expr| expr(ExprType::Count, INT, &[], &[arg]);
    let count_all = count(&expr(ExprType::Int64, INT, &ordered(1), &[]));
    let q6_filter = vec![
        call(Sig::GeTime, INT, &shipped, &date(1994, 1)),
        call(Sig::LtTime, INT, &shipped, &date(1995, 1)),
        call(Sig::GeDecimal, INT, &discount, &number(5)),
        call(Sig::LeDecimal, INT, &discount, &number(7)),
        call(Sig::LtDecimal, INT, &quantity, &number(2400)),
    ];
    let discounted = times(&price, &call(Sig::MinusDecimal, DECIMAL, &number(100), &discount));
    let charged = times(&discounted, &call(Sig::PlusDecimal, DECIMAL, &number(100), &tax));
    let mut q1 = vec![sum(&quantity), sum(&price), sum(&discounted), sum(&charged), count_all.clone()];
    q1.extend([&quantity, &price, &discount].into_iter().flat_map(|arg| [count(arg), sum(arg)]));
    [
        ("count", request(0, Vec::new(), vec![count_all], Vec::new())),
        ("filter-and-sum", request(7, q6_filter, vec![sum(&times(&price, &discount))], Vec::new())),
        ("group-by", request(7, vec![call(Sig::LeTime, INT, &shipped, &date(1998, 9))], q1, vec![flag, status])),
    ]
}

/// `field` is a MySQL type code. The collation id -46 is `utf8mb4_bin`.
fn expr(tp: ExprType, field: i32, value: &[u8], children: &[&Expr]) -> Expr {
    Expr {
        tp: tp.into(),
        val: Bytes::copy_from_slice(value),
        children: children.iter().map(|child| child.encode_to_vec().into()).collect(),
        field_type: Some(tipb::FieldType { tp: field, flen: -1, decimal: -1, collate: -46, ..Default::default() }),
        ..Default::default()
    }
}

/// Returns a request that scans the first `columns` columns, filters the rows and aggregates them.
fn request(columns: usize, conditions: Vec<Expr>, agg_func: Vec<Expr>, group_by: Vec<Expr>) -> Request {
    let column = |(column_id, tp)| tipb::ColumnInfo { column_id, tp, decimal: 2, collation: -46, ..Default::default() };
    let scan =
        tipb::TableScan { columns: (1..).zip(COLUMNS).take(columns).map(column).collect(), ..Default::default() };
    let executor = |tp: ExecType| tipb::Executor { tp: tp.into(), ..Default::default() };
    let output_offsets = (0..(agg_func.len() + group_by.len()) as u32).collect();
    let aggregation = Some(tipb::Aggregation { agg_func, group_by, streamed: false });
    let executors = vec![
        tipb::Executor { tbl_scan: Some(scan), ..executor(ExecType::TypeTableScan) },
        tipb::Executor { selection: Some(tipb::Selection { conditions }), ..executor(ExecType::TypeSelection) },
        tipb::Executor { aggregation, ..executor(ExecType::TypeAggregation) },
    ];
    let plan = tipb::DagRequest { executors, output_offsets, flags: Flags::SELECT.0, ..Default::default() };
    let ranges = vec![KeyRange { start: ROW_PREFIX.into(), end: Bytes::new() }];
    Request { tp: DAG, data: plan.encode_to_vec().into(), ranges, ..Default::default() }
}
