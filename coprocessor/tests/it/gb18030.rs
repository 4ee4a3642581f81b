//! Plans over columns in the character set gb18030.

use proto::tipb::{ColumnInfo, DagRequest, Executor, Expr, ExprType, FieldType, ScalarFuncSig as Sig};
use test_plans::*;

use crate::support::{Row, select};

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
