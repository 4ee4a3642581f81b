//! Coprocessor requests, run over the rows and index entries that come with them.

use std::time::Duration;

use base::UnixTime;
use coprocessor::{ANALYZE, CHECKSUM, DAG, FoundRow, Task};
use mvcc::raw::Step;
use mvcc::txn::{ReadOptions, TimeStamp};
use prost::Message;
use proto::coprocessor::Request;
use proto::kvrpcpb::KvPair;
use proto::tipb::{self, AnalyzeType, ColumnInfo, DagRequest, EncodeType, ExprType, ScalarFuncSig as Sig};
use test_plans::Cell::{Int, Null};
use test_plans::*;

/// Valid requests may allocate more than the fuzzer allows, so strings and sketches are kept below this size.
const SIZE_MAX: u16 = 256;

type Pair = (Vec<u8>, Vec<u8>);

#[derive(Message)]
struct Input {
    #[prost(message, required, tag = "1")]
    request: Request,
    #[prost(message, repeated, tag = "2")]
    pairs: Vec<KvPair>,
}

pub(crate) fn run(bytes: &[u8]) -> bool {
    let Ok(Input { mut request, pairs }) = Input::decode(bytes) else { return false };
    limit_sizes(&mut request);
    let store: Store = pairs.into_iter().map(|pair| (pair.key.into(), pair.value.into())).collect();
    let options = ReadOptions { ts: TimeStamp(10), ..ReadOptions::default() };
    let Ok(mut task) = Task::new(&request, options, UnixTime(1 << 60), 1) else { return false };
    loop {
        while task.step(&store, 3).expect("the store is readable") == Step::More {}
        let found = |key| store.value(key).map(|value| FoundRow { value, commit_ts: TimeStamp(2) });
        match task.keys_to_look_up() {
            [] => break,
            keys => task.supply_rows(keys.iter().map(found).collect()),
        }
    }
    let response = task.finish(Duration::ZERO);
    let has_error = || tipb::SelectResponse::decode(response.data).expect("a valid response").error.is_some();
    response.other_error.is_empty() && !(request.tp == DAG && has_error())
}

fn limit_sizes(request: &mut Request) {
    if let (DAG, Ok(plan)) = (request.tp, DagRequest::decode(&request.data[..])) {
        request.data = DagRequest { max_allowed_packet: Some(SIZE_MAX.into()), ..plan }.encode_to_vec().into();
    } else if let (ANALYZE, Ok(mut plan)) = (request.tp, tipb::AnalyzeReq::decode(&request.data[..])) {
        let of_columns = plan.col_req.iter_mut().map(|plan| [&mut plan.cmsketch_depth, &mut plan.cmsketch_width]);
        let of_index = plan.idx_req.iter_mut().map(|plan| [&mut plan.cmsketch_depth, &mut plan.cmsketch_width]);
        of_columns.chain(of_index).flatten().for_each(|size| *size = (*size).min(SIZE_MAX.isqrt().into()));
        request.data = plan.encode_to_vec().into();
    }
}

/// Returns the columns of a table with one column per internal value type, and its rows in all row formats.
fn table() -> (Vec<ColumnInfo>, Vec<Pair>) {
    let raw = |bytes: &[u8]| Cell::Text(bytes.to_vec());
    // The numbers are MySQL's type codes for TIMESTAMP, TIME, DOUBLE, JSON, VECTOR, ENUM and BIT.
    let typed = [
        (INT, Int(-2)),
        (TEXT, Cell::text("aß ")),
        (DECIMAL, raw(b"\x06\x02\x7f\xf3\xcd")),
        (7, Int(0x19b2_4421_050a_5870)),
        (11, Int(1_000_000_000)),
        (5, raw(b"\xbf\xf8\0\0\0\0\0\0")),
        (245, raw(b"\x03\x01\0\0\0\x0d\0\0\0\x04\x01\0\0\0")),
        (225, raw(b"\x01\0\0\0\0\0\xc0\x3f")),
        (247, Int(1)),
        (16, Int(5)),
    ];
    let info =
        |(id, (tp, _)): (i64, &(i32, Cell))| ColumnInfo { collation: -45, elems: vec!["e".into()], ..column(id, *tp) };
    let columns = [handle_column()].into_iter().chain((2..).zip(&typed).map(info)).collect();
    let cells: Vec<_> = (2..).zip(typed.map(|(_, cell)| cell)).collect();
    let rows = [row_v2(&cells, false), row_v2(&cells[..4], true), row_v1(&cells[..2]), row_v2(&[(2, Null)], false)];
    (columns, (0..).map(row_key).zip(rows).collect())
}

fn table_requests(columns: &[ColumnInfo]) -> Vec<Request> {
    let filter = selection(vec![
        call(Sig::InInt, INT, &[input(1), input(0), constant(Int(-2))]),
        call(Sig::LikeSig, INT, &[input(2), constant(Cell::text("a%")), constant(Int(92))]),
    ]);
    let functions = vec![
        aggregate(ExprType::Avg, DECIMAL, &[input(3)]),
        aggregate(ExprType::Sum, 5, &[input(6)]),
        aggregate(ExprType::Max, 245, &[input(7)]),
    ];
    let computed = projection(vec![
        call(Sig::DivideDecimal, DECIMAL, &[input(3), input(3)]),
        call(Sig::DateFormatSig, TEXT, &[input(4), constant(Cell::text("%Y %j %v"))]),
        call(Sig::CastJsonAsString, TEXT, &[input(7)]),
        call(Sig::VecAsTextSig, TEXT, &[input(8)]),
    ]);
    let text = |text| constant(Cell::text(text));
    // 12 is the type code of DATETIME.
    let dates = projection(vec![
        call(Sig::StrToDateDatetime, 12, &[text("2024-03-01 1:02:03.4 pm"), text("%Y-%m-%d %h:%i:%s.%f %p")]),
        call(Sig::FromUnixTime2Arg, TEXT, &[input(3), text("%Y %r")]),
        call(Sig::TimestampDiff, INT, &[text("MONTH"), input(4), input(4)]),
        call(Sig::UnixTimestampDec, DECIMAL, &[input(4)]),
        call(Sig::UuidTimestamp, DECIMAL, &[text("017f22e2-79b0-7cc3-98c4-dc0c0c07398f")]),
    ]);
    let all = || (0..columns.len() as i64).map(input);
    let plans = [
        (filter, 11),
        (computed, 4),
        (dates, 5),
        (limit(2, vec![by(input(2), false)]), 11),
        (top_n(2, all().rev().map(|key| by(key, true)).collect(), Vec::new()), 11),
        (aggregation(functions.clone(), all().collect(), false), 15),
        (aggregation(functions, vec![input(2)], true), 5),
    ];
    let requests = plans.into_iter().zip([false, true].into_iter().cycle()).map(|((executor, width), is_odd)| {
        let encode_type = if is_odd { EncodeType::TypeChunk } else { EncodeType::TypeDefault }.into();
        request(DAG, &DagRequest { encode_type, ..dag(vec![table_scan(columns, &[], is_odd), executor], width) })
    });
    let col_req = tipb::AnalyzeColumnsReq {
        bucket_size: 2,
        sample_size: 2,
        sketch_size: 2,
        cmsketch_depth: 2,
        cmsketch_width: 4,
        columns_info: columns.to_vec(),
        column_groups: vec![tipb::AnalyzeColumnGroup { column_offsets: vec![1, 2], ..Default::default() }],
        ..Default::default()
    };
    let analyze = [AnalyzeType::TypeFullSampling, AnalyzeType::TypeColumn].map(|tp| {
        request(ANALYZE, &tipb::AnalyzeReq { tp: tp.into(), col_req: Some(col_req.clone()), ..Default::default() })
    });
    requests.chain(analyze).chain([request(CHECKSUM, &tipb::ChecksumRequest::default())]).collect()
}

fn index_requests() -> [Request; 2] {
    let scan =
        index_scan(&[ColumnInfo { collation: -46, ..column(2, TEXT) }, column(1, INT), column(-3, INT)], &[1], true);
    let idx_req = tipb::AnalyzeIndexReq {
        bucket_size: 2,
        num_columns: 1,
        cmsketch_depth: 2,
        cmsketch_width: 4,
        top_n_size: 1,
        version: 2,
        ..Default::default()
    };
    let analyze = tipb::AnalyzeReq { tp: AnalyzeType::TypeIndex.into(), idx_req: Some(idx_req), ..Default::default() };
    [request(DAG, &dag(vec![scan], 3)), request(ANALYZE, &analyze)]
}

/// Returns plans over an index that may name partitions in its keys: ties, limited scans, and lookups by both handles.
fn lookup_requests(columns: &[ColumnInfo]) -> [Request; 5] {
    let entries = || index_scan(&[column(2, INT), handle_column(), column(-3, INT)], &[], false);
    let rows = || table_scan(&[columns, &[column(-5, INT)]].concat(), &[], false);
    let ties = || limit_with_ties(1, vec![input(0)]);
    let filter = selection(vec![call(Sig::InInt, INT, &[input(1), input(0), constant(Int(-2))])]);
    let sorted =
        vec![index_scan(&[column(2, INT), column(1, INT)], &[1], false), top_n(2, vec![by(input(0), true)], vec![])];
    [
        Request { max_keys_read: 2, ..index_request(&dag(vec![entries(), ties()], 3)) },
        Request { paging_size_bytes: 60, ..index_request(&lookup(vec![entries()], 1, vec![rows()], 12)) },
        index_request(&lookup(vec![entries(), ties()], 1, vec![rows(), filter, limit(2, Vec::new())], 12)),
        index_request(&lookup(sorted, 1, vec![table_scan(&[column(1, INT), column(2, INT)], &[1], false)], 2)),
        Request { ranges: vec![handles(0, 9)], ..request(DAG, &dag(vec![rows()], 12)) },
    ]
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let seed = |request: Request, pairs: &[Pair]| {
        let pair =
            |(key, value): (Vec<u8>, Vec<u8>)| KvPair { key: key.into(), value: value.into(), ..Default::default() };
        Input { request, pairs: pairs.iter().cloned().map(pair).collect() }.encode_to_vec()
    };
    let (columns, rows) = table();
    // An index value of version 1 (0x7d) with a common handle (0x7f), a partition id (0x7e) and restored data.
    let options =
        [&b"\0\x7d\x01\x7f\0\x09"[..], &Int(1).key_datum(), b"\x7e", &ordered(9), &row_v2(&[(2, Int(1))], false)];
    let entries = [(index_key(&[Cell::text("a")]), options.concat()), (index_key(&[Null, Int(2)]), b"0".to_vec())];
    let of_table = table_requests(&columns).into_iter().map(|request| seed(request, &rows));
    let global =
        |value, handle| [index_key(&[Int(value)]), vec![0x7e], ordered(9).into(), Int(handle).key_datum()].concat();
    let indexed = [(1, 0), (1, 1), (2, 2), (3, 8)].map(|(value, handle)| (global(value, handle), b"0".to_vec()));
    let with_rows = [&indexed[..], &rows, &[(common_key(&[Int(2)]), row_v2(&[(2, Int(2))], false))]].concat();
    let of_lookups = lookup_requests(&columns).map(|request| seed(request, &with_rows));
    of_table.chain(index_requests().map(|request| seed(request, &entries))).chain(of_lookups).collect()
}
