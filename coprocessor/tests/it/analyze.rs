//! The five types of ANALYZE, and checksums.

use std::collections::BTreeSet;

use bytes::Bytes;
use coprocessor::{ANALYZE, CHECKSUM};
use proto::coprocessor::Response;
use proto::tipb::{self, AnalyzeColumnsReq, AnalyzeIndexReq, AnalyzeReq, AnalyzeType, ColumnInfo};
use test_plans::Cell::{Int, Null};
use test_plans::*;

use crate::support::{decode, run, task};

const ROWS: i64 = 500;

/// Returns the cells of row `id`: a number, which is 0 in the first 202 rows, and a name or NULL.
fn cells(id: i64) -> [Cell; 2] {
    [Int((id - 199).max(0) / 3), [Cell::text("a"), Cell::text("A "), Cell::text("b"), Null][id as usize % 4].clone()]
}

fn table() -> Store {
    (0..ROWS).map(|id| (row_key(id), row_v2(&Vec::from_iter((2..).zip(cells(id))), false))).collect()
}

/// The name column has the collation -45, `utf8mb4_general_ci`.
fn column_request() -> AnalyzeColumnsReq {
    AnalyzeColumnsReq {
        bucket_size: 8,
        sample_size: 20,
        sketch_size: 30,
        columns_info: vec![handle_column(), column(2, INT), ColumnInfo { collation: -45, ..column(3, TEXT) }],
        cmsketch_depth: 3,
        cmsketch_width: 64,
        ..Default::default()
    }
}

fn index_request(num_columns: i32, version: i32) -> AnalyzeIndexReq {
    let (bucket_size, sketch_size, cmsketch_depth, cmsketch_width, top_n_size) = (8, 30, 3, 64, 1);
    let sample_size = 0;
    AnalyzeIndexReq {
        bucket_size,
        num_columns,
        cmsketch_depth,
        cmsketch_width,
        sample_size,
        sketch_size,
        top_n_size,
        version,
    }
}

fn analyze(
    store: &Store,
    tp: AnalyzeType,
    col_req: Option<AnalyzeColumnsReq>,
    idx_req: Option<AnalyzeIndexReq>,
) -> Response {
    run(store, &request(ANALYZE, &AnalyzeReq { tp: tp.into(), col_req, idx_req, ..Default::default() }), 50)
}

fn values(value: impl Fn(i64) -> Vec<u8>) -> Vec<Vec<u8>> {
    (0..ROWS).map(value).collect()
}

/// Checks that the sketch has exactly the hashes that pass its mask, and that the mask is no longer than needed.
fn check_fm(sketch: Option<&tipb::FmSketch>, values: &[Vec<u8>]) {
    let sketch = sketch.expect("an FM sketch");
    let hashes = values.iter().map(|value| mur3::murmurhash3_x64_128(value, 0).0);
    let kept = |mask: u64| hashes.clone().filter(|hash| hash & mask == 0).collect::<BTreeSet<_>>();
    assert_eq!(BTreeSet::from_iter(sketch.hashset.iter().copied()), kept(sketch.mask));
    assert!(sketch.hashset.len() <= 31 && (sketch.mask == 0 || kept(sketch.mask >> 1).len() > 30));
}

fn check_cm(sketch: Option<&tipb::CmSketch>, values: &[Vec<u8>]) {
    let mut expected = vec![tipb::CmSketchRow { counters: vec![0; 64] }; 3];
    for (first, second) in values.iter().map(|value| mur3::murmurhash3_x64_128(value, 0)) {
        for (row, index) in expected.iter_mut().zip(0u64..) {
            row.counters[(first.wrapping_add(index.wrapping_mul(second)) % 64) as usize] += 1;
        }
    }
    assert_eq!(sketch.expect("a CM sketch").rows, expected);
}

fn check_histogram(histogram: Option<&tipb::Histogram>, values: &[Vec<u8>], version: i32) {
    let (histogram, mut start) = (histogram.expect("a histogram"), 0);
    let distinct = |values: &[Vec<u8>]| values.chunk_by(|a, b| a == b).count() as i64;
    assert!((4..=8).contains(&histogram.buckets.len()), "{histogram:?}");
    for bucket in &histogram.buckets {
        let inside = &values[start..bucket.count as usize];
        assert_eq!((&bucket.lower_bound[..], &bucket.upper_bound[..]), (&inside[0][..], &inside[inside.len() - 1][..]));
        assert_eq!(bucket.repeats, values.iter().filter(|value| bucket.upper_bound == **value).count() as i64);
        assert_eq!(bucket.ndv, Some(if version == 2 { distinct(inside) } else { 0 }));
        start += inside.len();
    }
    assert_eq!((start, histogram.ndv), (values.len(), distinct(values)));
}

/// Returns the datums of the sort keys of the names that are not NULL.
fn sort_keys() -> Vec<Vec<u8>> {
    (0..ROWS / 4).flat_map(|_| ["\0A", "\0A", "\0B"]).map(|key| Cell::text(key).datum()).collect()
}

#[test]
fn full_sampling_has_totals_sketches_and_whole_rows() {
    let group = |offsets: &[i64]| tipb::AnalyzeColumnGroup { column_offsets: offsets.into(), ..Default::default() };
    for (sample_size, sample_rate, samples) in [(20, 0.0, 20..21), (0, 1.0, 500..501), (0, 0.2, 60..140)] {
        let column_groups = vec![group(&[2]), group(&[0, 1])];
        let request = AnalyzeColumnsReq { sample_size, sample_rate, column_groups, ..column_request() };
        let response: tipb::AnalyzeColumnsResp =
            decode(&analyze(&table(), AnalyzeType::TypeFullSampling, Some(request), None));
        let collector = response.row_collector.expect("a collector");
        assert_eq!((collector.count, &collector.null_counts[..]), (ROWS, &[0, 0, ROWS / 4, ROWS / 4, 0][..]));
        let (ids, numbers) = (values(|id| Int(id).datum()), values(|id| cells(id)[0].datum()));
        let both = values(|id| [Int(id).datum(), cells(id)[0].datum()].concat());
        for (position, values) in [&ids, &numbers, &sort_keys(), &sort_keys(), &both].into_iter().enumerate() {
            check_fm(collector.fm_sketch.get(position), values);
        }
        let size = |values: &[Vec<u8>]| values.iter().map(|value| value.len() as i64 - 1).sum::<i64>();
        let sizes = [0, 1, 4].map(|position| collector.total_size[position]);
        assert_eq!(sizes, [size(&ids), size(&numbers), size(&ids) + size(&numbers)]);
        assert!(samples.contains(&collector.samples.len()), "{}", collector.samples.len());
        for sample in collector.samples {
            let id = ids.iter().position(|id| sample.row[0] == *id).expect("a row of the table");
            assert_eq!(sample.row[1..], cells(id as i64).map(|cell| Bytes::from(cell.datum())));
            assert!(sample_size == 0 || sample.weight > i64::MAX / 2, "the largest weights are kept");
        }
    }
}

#[test]
fn column_statistics_have_a_histogram_of_the_handle_and_a_collector_per_column() {
    let response: tipb::AnalyzeColumnsResp =
        decode(&analyze(&table(), AnalyzeType::TypeColumn, Some(column_request()), None));
    check_histogram(response.pk_hist.as_ref(), &values(|id| Int(id).datum()), 1);
    assert_eq!(response.collectors.len(), 2);
    for (collector, values) in response.collectors.iter().zip([values(|id| cells(id)[0].datum()), sort_keys()]) {
        let count = values.len() as i64;
        assert_eq!((collector.count, collector.null_count, collector.samples.len()), (count, ROWS - count, 20));
        assert!(collector.samples.iter().all(|sample| values.contains(&sample.to_vec())));
        check_fm(collector.fm_sketch.as_ref(), &values);
        check_cm(collector.cm_sketch.as_ref(), &values);
    }
}

#[test]
fn statistics_of_indexes_and_common_handles() {
    let key = |id| [cells(id)[0].clone(), Int(id)];
    let index: Store = (0..ROWS).map(|id| (index_key(&key(id)), b"0".to_vec())).collect();
    let clustered: Store = (0..ROWS).map(|id| (common_key(&key(id)), row_v1(&[]))).collect();
    let firsts = values(|id| key(id)[0].key_datum());
    let wholes = values(|id| key(id).iter().flat_map(Cell::key_datum).collect());
    for (store, tp) in [(&index, AnalyzeType::TypeIndex), (&clustered, AnalyzeType::TypeCommonHandle)] {
        let response: tipb::AnalyzeIndexResp = decode(&analyze(store, tp, None, Some(index_request(2, 1))));
        check_histogram(response.hist.as_ref(), &wholes, 1);
        check_fm(response.collector.expect("a collector").fm_sketch.as_ref(), &wholes);
        check_cm(response.cms.as_ref(), &[&firsts[..], &wholes].concat());

        let response: tipb::AnalyzeIndexResp = decode(&analyze(store, tp, None, Some(index_request(1, 2))));
        check_histogram(response.hist.as_ref(), &firsts, 2);
        check_cm(response.cms.as_ref(), &firsts[202..]);
        assert_eq!(
            response.cms.expect("a sketch").top_n,
            [tipb::CmSketchTopN { data: firsts[0].clone().into(), count: 202 }]
        );
    }
    let columns_info = vec![column(1, INT), column(2, INT)];
    let columns = AnalyzeColumnsReq { columns_info, primary_column_ids: vec![1, 2], ..column_request() };
    let mixed: tipb::AnalyzeMixedResp =
        decode(&analyze(&clustered, AnalyzeType::TypeMixed, Some(columns), Some(index_request(2, 1))));
    check_histogram(mixed.index_resp.expect("an index").hist.as_ref(), &wholes, 1);
    check_cm(mixed.columns_resp.expect("columns").collectors[1].cm_sketch.as_ref(), &values(|id| Int(id).datum()));
}

#[test]
fn oversized_and_negative_settings_are_refused() {
    let groups = vec![tipb::AnalyzeColumnGroup::default(); 10_000];
    for (tp, request, expected) in [
        (AnalyzeType::TypeColumn, AnalyzeColumnsReq { cmsketch_width: i32::MAX, ..column_request() }, "smaller width"),
        (AnalyzeType::TypeColumn, AnalyzeColumnsReq { cmsketch_depth: 5000, ..column_request() }, "smaller depth"),
        (AnalyzeType::TypeColumn, AnalyzeColumnsReq { sample_size: -1, ..column_request() }, "is negative"),
        (AnalyzeType::TypeFullSampling, AnalyzeColumnsReq { column_groups: groups, ..column_request() }, "groups"),
        (AnalyzeType::TypeSampleIndex, column_request(), "not supported"),
        (AnalyzeType::TypeIndex, column_request(), "lacks the message"),
    ] {
        let error = analyze(&Store::default(), tp, Some(request), None).other_error;
        assert!(error.contains(expected), "{expected}: {error}");
    }
}

#[test]
fn checksum_is_the_xor_of_each_pairs_crc() {
    // The check value of CRC-64/XZ, for the text "123456789".
    const CHECK: u64 = 0x995D_C9BB_DF19_39FA;
    let checksum = |pairs: &[(&str, &str)], rule: Option<(&'static str, &'static str)>| {
        let store: Store = pairs.iter().map(|(key, value)| (key.as_bytes().into(), value.as_bytes().into())).collect();
        let rule = rule.map(|(old, new)| tipb::ChecksumRewriteRule { old_prefix: old.into(), new_prefix: new.into() });
        run(&store, &request(CHECKSUM, &tipb::ChecksumRequest { rule, ..Default::default() }), 1)
    };
    let sum = |checksum, total_kvs, total_bytes| tipb::ChecksumResponse { checksum, total_kvs, total_bytes };
    assert_eq!(sum(0, 0, 0), decode(&checksum(&[], None)));
    assert!(!checksum(&[], None).data.is_empty(), "TiDB would skip the regions after an empty one");
    assert_eq!(sum(CHECK, 1, 9), decode(&checksum(&[("1234", "56789")], None)));
    assert_eq!(sum(0, 2, 18), decode(&checksum(&[("12", "3456789"), ("1234", "56789")], None)));
    assert_eq!(sum(CHECK, 1, 9), decode(&checksum(&[("x4", "56789")], Some(("123", "x")))));
    assert!(checksum(&[("y4", "56789")], Some(("123", "x"))).other_error.contains("new prefix"));
}

#[test]
fn samples_of_wide_rows_are_charged_about_their_encoded_size() {
    let row = row_v2(&Vec::from_iter((2..152).map(|id| (id, Int(id % 5)))), false);
    let store: Store = (0..ROWS).map(|id| (row_key(id), row.clone())).collect();
    let columns_info = (2..152).map(|id| column(id, INT)).collect();
    let col_req = Some(AnalyzeColumnsReq { columns_info, sample_size: 0, sample_rate: 1.0, ..column_request() });
    let plan = AnalyzeReq { tp: AnalyzeType::TypeFullSampling.into(), col_req, ..Default::default() };
    let mut task = task(&request(ANALYZE, &plan));
    while task.step(&store, 50).expect("the store is readable") == mvcc::raw::Step::More {}
    let (charged, response) = (task.bytes() as usize, task.finish(Default::default()));
    assert!(charged < 2 * response.data.len(), "{charged} for {}", response.data.len());
    let samples = decode::<tipb::AnalyzeColumnsResp>(&response).row_collector.expect("a collector").samples;
    assert_eq!(Vec::from_iter(samples.iter().map(|sample| sample.row.len())), [150; ROWS as usize]);
}
