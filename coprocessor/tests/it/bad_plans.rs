//! Malformed, deep and oversized plans get errors.

use bytes::Bytes;
use coprocessor::DAG;
use proto::coprocessor::Request;
use proto::tipb::{ColumnInfo, DagRequest, EncodeType, Executor, Expr, ExprType, ScalarFuncSig as Sig};
use test_plans::Cell::Int;
use test_plans::*;

use crate::support::{error_of, run, select};

fn table(rows: i64) -> Store {
    (0..rows).map(|id| (row_key(id), row_v2(&[(2, Int(1))], false))).collect()
}

fn after_scan(executor: Executor) -> DagRequest {
    dag(vec![table_scan(&[handle_column(), column(3, TEXT)], &[], false), executor], 1)
}

fn projecting(expr: Expr) -> DagRequest {
    after_scan(projection(vec![expr]))
}

#[test]
fn malformed_plans_are_refused() {
    let aggregating = |function| after_scan(aggregation(vec![function], Vec::new(), false));
    let valid = || projecting(input(0));
    for (plan, expected) in [
        (dag(Vec::new(), 0), "1 to 64 executors"),
        (dag(vec![limit(1, Vec::new())], 0), "the first executor"),
        (after_scan(Executor { tp: 99, ..Default::default() }), "unknown executor type 99"),
        (after_scan(table_scan(&[], &[], false)), "TypeTableScan is not supported"),
        (after_scan(Executor { limit: None, ..limit(1, Vec::new()) }), "lacks the message"),
        (dag(vec![table_scan(&vec![column(2, INT); 10_000], &[], false)], 1), "more than 8192 columns"),
        (dag(vec![table_scan(&[column(2, 200)], &[], false)], 1), "unknown field type 200"),
        (dag(vec![table_scan(&[ColumnInfo { collation: -9, ..column(2, TEXT) }], &[], false)], 1), "collation"),
        (dag(vec![index_scan(&[column(2, INT)], &[1, 2], false)], 1), "fewer columns than its handle"),
        (DagRequest { output_offsets: vec![1], ..valid() }, "output offset 1"),
        (DagRequest { time_zone_name: "Nowhere/Town".into(), ..valid() }, "Nowhere/Town"),
        (DagRequest { start_ts_fallback: 5, ..valid() }, "start_ts_fallback is not supported"),
        (aggregating(Expr { agg_func_mode: 99, ..aggregate(ExprType::Count, INT, &[]) }), "only the first phase"),
        (projecting(input(2)), "column 2 is not among"),
        (projecting(input(-1)), "column -1 is not among"),
        (projecting(Expr { sig: 99_999, ..call(Sig::Pi, INT, &[]) }), "99999 is not supported"),
        (projecting(call(Sig::Sha2, TEXT, &[])), "SHA2 is not supported"),
        (projecting(call(Sig::PlusInt, INT, &[input(0)])), "PlusInt"),
        (projecting(call(Sig::PlusInt, INT, &[input(0), input(1)])), "expected an operand of type Int"),
        (projecting(call(Sig::PlusInt, TEXT, &[input(0), input(0)])), "expected an operand of type String"),
        (aggregating(aggregate(ExprType::Sum, DECIMAL, &[])), "takes one argument"),
        (aggregating(aggregate(ExprType::GroupConcat, TEXT, &[input(1)])), "not supported"),
        (aggregating(Expr { has_distinct: true, ..aggregate(ExprType::Count, INT, &[]) }), "DISTINCT"),
    ] {
        let error = run(&table(1), &request(DAG, &plan), 256).other_error;
        assert!(error.contains(expected), "{expected}: {error}");
    }
    assert!(run(&table(1), &request(1, &valid()), 256).other_error.contains("request type 1"));
    let garbage = Request { data: Bytes::from_static(&[0xFF]), ..request(DAG, &valid()) };
    assert!(run(&table(1), &garbage, 256).other_error.contains("malformed plan"));
}

/// Cores and pool threads have Rust's default stack.
#[test]
fn a_thousand_levels_fit_in_a_default_stack() {
    let test = || {
        let one = || constant(Int(1));
        let wrappers: [&dyn Fn(Expr) -> Expr; 7] = [
            &|inner| call(Sig::MultiplyInt, INT, &[inner, one()]),
            &|inner| call(Sig::LogicalAnd, INT, &[one(), inner]),
            &|inner| call(Sig::LogicalOr, INT, &[inner, one()]),
            &|inner| call(Sig::CoalesceInt, INT, &[inner, one()]),
            &|inner| call(Sig::InInt, INT, &[inner, one()]),
            &|inner| call(Sig::IfInt, INT, &[one(), inner, one()]),
            &|inner| call(Sig::FieldInt, INT, &[inner, one()]),
        ];
        for wrap in wrappers {
            let deepest = (1..1000).fold(one(), |inner, _| wrap(inner));
            assert_eq!(select(&table(1), &projecting(deepest.clone())), [[Int(1)]]);
            assert!(error_of(&table(1), &projecting(wrap(deepest))).contains("more than 1000 levels"));
        }
    };
    std::thread::Builder::new().stack_size(2 << 20).spawn(test).expect("a thread").join().expect("no panic");
}

/// A plan holds a constant, a default or an ENUM name once, but a batch repeats it for each row.
#[test]
fn values_that_are_too_large_for_one_batch_are_refused() {
    let long = Cell::Text(vec![b'x'; 9 << 20]);
    let large = || constant(long.clone());
    let with_default = ColumnInfo { default_val: Cell::Text(vec![b'x'; 1 << 20]).datum().into(), ..column(3, TEXT) };
    // The type code 247 is ENUM.
    let named = ColumnInfo { elems: vec![vec![b'x'; 9 << 20].into()], ..column(2, 247) };
    let copy = || call(Sig::IfNullString, TEXT, &[input(0), input(0)]);
    let defaults = |executor| dag(vec![table_scan(std::slice::from_ref(&with_default), &[], false), executor], 1);
    for (name, plan) in [
        ("projection", projecting(large())),
        ("sort key", after_scan(top_n(100, vec![by(large(), false)], Vec::new()))),
        ("group", after_scan(aggregation(Vec::new(), vec![input(0), large()], false))),
        (
            "aggregate",
            after_scan(aggregation(vec![aggregate(ExprType::First, TEXT, &[large()])], vec![input(0)], false)),
        ),
        ("references", defaults(projection(vec![input(0); 100]))),
        ("arguments", defaults(projection(vec![call(Sig::FieldString, INT, &vec![copy(); 100])]))),
        ("defaults", dag(vec![table_scan(&vec![with_default.clone(); 9], &[], false)], 9)),
        ("offsets", DagRequest { output_offsets: vec![0; 100], ..defaults(limit(100, Vec::new())) }),
        (
            "names",
            DagRequest { encode_type: EncodeType::TypeChunk.into(), ..dag(vec![table_scan(&[named], &[], false)], 1) },
        ),
    ] {
        assert!(error_of(&table(32), &plan).contains("exceed 256 MiB"), "{name}");
    }
}
