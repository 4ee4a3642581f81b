//! The aggregate SumInt, whose result is a BIGINT.

use coprocessor::DAG;
use proto::tipb::{ColumnInfo, DagRequest, Expr, ExprType, FieldType};
use test_plans::Cell::{Int, Null};
use test_plans::*;

use crate::support::{data_of, error_of, run, select};

const UNSIGNED: u32 = 1 << 5;

/// Each row has a group and a value.
fn table(rows: &[(i64, Cell)]) -> Store {
    let row = |(group, value): &(i64, Cell)| row_v1(&[(2, Int(*group)), (3, value.clone())]);
    (0..).map(row_key).zip(rows.iter().map(row)).collect()
}

fn plan(flag: u32) -> DagRequest {
    let scan = table_scan(&[column(2, INT), ColumnInfo { flag: flag as i32, ..column(3, INT) }], &[], false);
    let field_type = Some(FieldType { flag, ..field(INT) });
    let sum = Expr { field_type, ..aggregate(ExprType::SumInt, INT, &[input(1)]) };
    dag(vec![scan, aggregation(vec![sum], vec![input(0)], false)], 1)
}

#[test]
fn each_group_has_its_sum_or_null() {
    let store = table(&[(1, Int(5)), (2, Null), (1, Null), (3, Int(i64::MIN)), (1, Int(-7))]);
    assert_eq!(select(&store, &plan(0)), [[Int(-2)], [Null], [Int(i64::MIN)]]);
}

#[test]
fn the_range_follows_the_signedness() {
    let store = table(&[(1, Int(i64::MAX)), (1, Int(i64::MAX)), (1, Int(1))]);
    // An unsigned varint of 64 ones.
    assert_eq!(hex::encode(data_of(&run(&store, &request(DAG, &plan(UNSIGNED)), 256))), "09ffffffffffffffffff01");
    assert!(error_of(&store, &plan(0)).starts_with("BIGINT value is out of range"));
    assert!(error_of(&table(&[(1, Int(i64::MIN)), (1, Int(-1))]), &plan(0)).starts_with("BIGINT value"));
    let store = table(&[(1, Int(i64::MAX)), (1, Int(i64::MAX)), (1, Int(2))]);
    assert!(error_of(&store, &plan(UNSIGNED)).starts_with("BIGINT UNSIGNED value is out of range"));
}

#[test]
fn other_new_aggregates_are_refused_by_name() {
    for function in [ExprType::MinCount, ExprType::MaxCount, ExprType::VarPop] {
        let executors = vec![
            table_scan(&[column(2, INT)], &[], false),
            aggregation(vec![aggregate(function, INT, &[input(0)])], Vec::new(), false),
        ];
        let error = error_of(&table(&[]), &dag(executors, 1));
        assert!(error.contains(function.as_str_name()) && error.contains("not supported"), "{error}");
    }
}
