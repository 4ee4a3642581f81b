//! What versions of TiDB after 8.5.0 send, and what they may send that no release knows.

use base::Prng;
use coprocessor::DAG;
use prost::Message as _;
use proto::coprocessor::Request;
use proto::tipb::{ColumnInfo, Expr};
use test_plans::Cell::{Int, Null};
use test_plans::*;

use crate::support::{error_of, pick, rows_of, run, select};

#[test]
fn a_global_index_may_name_the_partition_in_its_key_its_value_or_both() {
    let mark = |partition| [&[0x7e][..], &ordered(partition)].concat();
    let key = |value, mark: &[u8]| [&index_key(&[Int(value)])[..], mark, &Int(10 * value).key_datum()].concat();
    let store = Store::from_iter([
        (key(1, &[]), [vec![0], mark(101)].concat()),
        (key(2, &mark(102)), [vec![0], mark(102)].concat()),
        (key(3, &mark(103)), b"0".to_vec()),
        (key(4, &[]), b"0".to_vec()),
    ]);
    let rows = [(1, 101), (2, 102), (3, 103), (4, TABLE)].map(|(value, id)| [Int(value), Int(10 * value), Int(id)]);
    for id in [-2, -3] {
        let scan = index_scan(&[column(2, INT), handle_column(), column(id, INT)], &[], false);
        assert_eq!(select(&store, &dag(vec![scan], 3)), rows);
        let scan = index_scan(&[column(2, INT), column(id, INT)], &[], false);
        assert_eq!(select(&store, &dag(vec![scan], 2)), rows.clone().map(|[value, _, id]| [value, id]));
    }
}

#[test]
fn a_limit_keeps_the_ties_of_its_last_row() {
    // In the order of `utf8mb4_general_ci`, with the number of each one's class.
    let classes = [(0, Null), (1, Cell::text("a")), (1, Cell::text("A ")), (2, Cell::text("b")), (3, Cell::text("c"))];
    for seed in 0..100 {
        let prng = &mut Prng::new(seed);
        let mut cells = Vec::from_iter((0..prng.below(200)).map(|_| pick(prng, &classes)));
        cells.sort_by_key(|(class, _)| *class);
        let store =
            (0..).zip(&cells).map(|(id, (_, cell))| (row_key(id), row_v2(&[(2, cell.clone())], false))).collect();
        let count = prng.below(cells.len() as u64 + 2) as usize;
        let last_class = cells[..count.min(cells.len())].last().map(|(class, _)| *class);
        let expected = cells.iter().take_while(|(class, _)| Some(*class) <= last_class).count() as i64;
        let scan = table_scan(&[handle_column(), ColumnInfo { collation: -45, ..column(2, TEXT) }], &[], false);
        let request = request(DAG, &dag(vec![scan, limit_with_ties(count as u64, vec![input(1)])], 1));
        let found = rows_of(&run(&store, &request, prng.range(1, 80)), 1).concat();
        assert_eq!(found, Vec::from_iter((0..expected).map(Int)), "seed {seed}");
    }
}

fn table(rows: i64) -> Store {
    (0..rows).map(|id| (row_key(id), row_v2(&[(2, Cell::Text(vec![b'x'; 300]))], false))).collect()
}

#[test]
fn a_table_scan_has_the_commit_timestamp_at_any_position() {
    let columns = [column(-5, INT), handle_column()];
    for (is_reverse, ranges) in [(false, vec![handles(0, 3)]), (true, vec![handles(0, 1), handles(1, 3)])] {
        let request = Request { ranges, ..request(DAG, &dag(vec![table_scan(&columns, &[], is_reverse)], 2)) };
        let mut rows = rows_of(&run(&table(3), &request, 2), 2);
        rows.sort();
        assert_eq!(rows, [0, 1, 2].map(|id| [Int(2), Int(id)]));
    }
}

#[test]
fn limits_on_keys_and_bytes_divide_a_scan_into_pages() {
    let (store, plan) = (table(500), dag(vec![table_scan(&[handle_column(), column(2, TEXT)], &[], false)], 1));
    // A row has about 340 bytes.
    for (max_keys_read, paging_size_bytes, sizes) in [(70, 0, 70..=70), (0, 34_000, 95..=105), (7, 34_000, 7..=7)] {
        let mut request =
            Request { max_keys_read, paging_size_bytes, ranges: vec![handles(0, 500)], ..request(DAG, &plan) };
        let mut found = Vec::new();
        for _ in 0..500 {
            let response = run(&store, &request, 1024);
            let page = rows_of(&response, 1).concat();
            found.extend_from_slice(&page);
            let Some(done) = response.range else { break };
            assert!(sizes.contains(&page.len()) && !response.can_be_cached, "{}", page.len());
            request.ranges[0].start = done.end;
        }
        assert_eq!(found, Vec::from_iter((0..500).map(Int)));
    }
}

#[test]
fn an_unknown_special_column_fails_by_name() {
    let columns = |id| [column(id, INT), handle_column()];
    for (scan, id) in [(table_scan(&columns(-4), &[], false), -4), (index_scan(&columns(-5), &[], false), -5)] {
        let error = error_of(&table(1), &dag(vec![scan], 1));
        assert!(error.contains(&format!("the special column {id} is not supported")), "{error}");
    }
}

#[test]
fn an_unknown_field_fails_a_plan_by_name_unless_it_is_zero() {
    let scan = || table_scan(&[handle_column()], &[], false);
    let in_plan = |field: &[u8]| [&dag(vec![scan()], 1).encode_to_vec()[..], field].concat();
    // The children of an expression are decoded separately.
    let in_operand = |field: &[u8]| {
        let children = vec![[&input(0).encode_to_vec()[..], field].concat().into()];
        let negation = Expr { children, ..call(proto::tipb::ScalarFuncSig::UnaryNotInt, INT, &[]) };
        dag(vec![scan(), projection(vec![negation])], 1).encode_to_vec()
    };
    for (data, expected) in [
        (in_plan(b"\xa0\x06\x01"), "the field 100 of tipb.DAGRequest is unknown"),
        (in_operand(b"\xa2\x06\x01x"), "the field 100 of tipb.Expr is unknown"),
        (in_plan(b"\x78\x01"), "the field is_rpn_expr of tipb.DAGRequest is refused"),
        (in_plan(b"\xa0\x06\x00\xaa\x06\x00\x78\x00"), ""),
        // `sql_mode` is harmless.
        (in_plan(b"\x48\x05"), ""),
    ] {
        let error = run(&table(1), &Request { data: data.into(), ..request(DAG, &()) }, 10).other_error;
        assert!(error.contains(expected) && error.is_empty() == expected.is_empty(), "{error}");
    }
}
