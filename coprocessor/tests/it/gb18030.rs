//! Plans over columns in the character set gb18030.

use coprocessor::ANALYZE;
use proto::tipb::{
    AnalyzeColumnsReq, AnalyzeColumnsResp, AnalyzeReq, AnalyzeType, ColumnInfo, DagRequest, Executor, Expr, ExprType,
    FieldType, ScalarFuncSig as Sig,
};
use test_plans::*;

use crate::support::{Row, decode, run, select};

const CHINESE_CI: i32 = -248;
const BIN: i32 = -249;
/// In the order of their codes: 61, 8140, 9439FC36, B0A1 and D6D0.
const WORDS: [&str; 5] = ["a", "丂", "😀", "啊", "中"];

fn table() -> Store {
    (0..).zip(WORDS.iter().rev()).map(|(id, word)| (row_key(id), row_v2(&[(2, Cell::text(word))], false))).collect()
}

fn words(collation: i32) -> ColumnInfo {
    ColumnInfo { collation, ..column(2, TEXT) }
}

fn plan(collation: i32, executors: &[Executor]) -> DagRequest {
    dag([&[table_scan(&[words(collation)], &[], false)], executors].concat(), 1)
}

fn collated(collate: i32, expr: Expr) -> Expr {
    Expr { field_type: expr.field_type.clone().map(|field| FieldType { collate, ..field }), ..expr }
}

fn rows<'a>(words: impl IntoIterator<Item = &'a str>) -> Vec<Row> {
    words.into_iter().map(|word| vec![Cell::text(word)]).collect()
}

fn text(text: &str) -> Expr {
    constant(Cell::text(text))
}

#[test]
fn gb18030_bin_orders_by_code_and_matches_bytes() {
    let filtered = |condition| select(&table(), &plan(BIN, &[selection(vec![collated(BIN, condition)])]));
    let sorted = select(&table(), &plan(BIN, &[top_n(5, vec![by(input(0), false)], Vec::new())]));
    assert_eq!(sorted, rows(WORDS));
    assert_eq!(filtered(call(Sig::EqString, INT, &[input(0), text("中 ")])), rows(["中"]));
    assert_eq!(filtered(call(Sig::LikeSig, INT, &[input(0), text("_"), constant(Cell::Int(92))])), rows(["a"]));
}

#[test]
fn gb18030_chinese_ci_columns_are_read_and_converted() {
    let selected = |executors: &[Executor]| select(&table(), &plan(CHINESE_CI, executors));
    let all = rows(WORDS.into_iter().rev());
    assert_eq!(selected(&[]), all);
    assert_eq!(selected(&[projection(vec![input(0)])]), all);
    let length = collated(CHINESE_CI, call(Sig::Length, INT, &[call(Sig::ToBinary, TEXT, &[input(0)])]));
    let is_long = collated(CHINESE_CI, call(Sig::GtInt, INT, &[length, constant(Cell::Int(2))]));
    assert_eq!(selected(&[selection(vec![is_long])]), rows(["😀"]));
    let count = aggregation(vec![aggregate(ExprType::Count, INT, &[input(0)])], Vec::new(), false);
    assert_eq!(selected(&[count]), [[Cell::Int(5)]]);
}

#[test]
fn gb18030_chinese_ci_orders_by_pinyin_and_ignores_case() {
    let selected = |executor| select(&table(), &plan(CHINESE_CI, &[executor]));
    let filtered = |sig, args: &[Expr]| selected(selection(vec![collated(CHINESE_CI, call(sig, INT, args))]));
    let like = |pattern| filtered(Sig::LikeSig, &[input(0), text(pattern), constant(Cell::Int(92))]);
    assert_eq!(selected(top_n(5, vec![by(input(0), false)], Vec::new())), rows(["a", "😀", "啊", "丂", "中"]));
    assert_eq!(filtered(Sig::EqString, &[input(0), text("A ")]), rows(["a"]));
    assert_eq!(filtered(Sig::InString, &[input(0), text("A"), text("中")]), rows(["中", "a"]));
    assert_eq!(like("A%"), rows(["a"]));
    assert_eq!(like("_"), rows(WORDS.into_iter().rev()));
}

/// Returns the rows of `table` and two more, which `gb18030_chinese_ci` takes for its "a" and its "中".
fn table_with_equal_words() -> Store {
    let words = WORDS.into_iter().chain(["A ", "中 "]);
    (0..).zip(words).map(|(id, word)| (row_key(id), row_v2(&[(2, Cell::text(word))], false))).collect()
}

#[test]
fn gb18030_chinese_ci_groups_equal_words() {
    let count = aggregate(ExprType::Count, INT, &[input(0)]);
    let plan = plan(CHINESE_CI, &[aggregation(vec![count], vec![input(0)], false)]);
    let mut groups = select(&table_with_equal_words(), &DagRequest { output_offsets: vec![0, 1], ..plan });
    groups.sort();
    let mut expected = [(2, "a"), (1, "丂"), (1, "😀"), (1, "啊"), (2, "中")]
        .map(|(count, word)| vec![Cell::Int(count), Cell::text(word)]);
    expected.sort();
    assert_eq!(groups, expected);
}

#[test]
fn min_and_max_follow_the_collation() {
    let table: Store =
        (0..).zip(["丂", "啊"]).map(|(id, word)| (row_key(id), row_v2(&[(2, Cell::text(word))], false))).collect();
    for (collation, function, expected) in [
        (BIN, ExprType::Min, "丂"),
        (BIN, ExprType::Max, "啊"),
        (CHINESE_CI, ExprType::Min, "啊"),
        (CHINESE_CI, ExprType::Max, "丂"),
    ] {
        let extreme = collated(collation, aggregate(function, TEXT, &[input(0)]));
        let plan = plan(collation, &[aggregation(vec![extreme], Vec::new(), false)]);
        assert_eq!(select(&table, &plan), rows([expected]), "{collation} {function:?}");
    }
}

/// The value of version 1 has the whole string. For `utf8mb4_bin`, it would have only the number of trailing spaces.
#[test]
fn an_index_scan_returns_the_string_instead_of_its_sort_key() {
    let key = index_key(&[Cell::Text(vec![0xD6, 0xD0]), Cell::Int(1)]);
    let restored = row_v2(&[(2, Cell::text("中 "))], false);
    for (header, primary, handle) in [(&[0][..], &[][..], handle_column()), (&[0, 0x7D, 1], &[1], column(1, INT))] {
        let index = Store::from_iter([(key.clone(), [header, &restored].concat())]);
        for collation in [BIN, CHINESE_CI] {
            let scan = index_scan(&[words(collation), handle.clone()], primary, false);
            assert_eq!(select(&index, &dag(vec![scan], 1)), rows(["中 "]), "{collation} {header:?}");
        }
    }
}

#[test]
fn analyze_counts_equal_words_once() {
    for (collation, distinct) in [(BIN, 6), (CHINESE_CI, 5)] {
        let columns_info = vec![words(collation)];
        let col_req = AnalyzeColumnsReq { columns_info, sample_size: 10, sketch_size: 30, ..Default::default() };
        let analyze =
            AnalyzeReq { tp: AnalyzeType::TypeFullSampling.into(), col_req: Some(col_req), ..Default::default() };
        let response: AnalyzeColumnsResp = decode(&run(&table_with_equal_words(), &request(ANALYZE, &analyze), 50));
        let sketch = &response.row_collector.expect("a collector").fm_sketch[0];
        assert_eq!((sketch.mask, sketch.hashset.len()), (0, distinct), "{collation}");
    }
}
