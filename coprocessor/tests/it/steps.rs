//! Which steps are cheap, and how many rows a step takes.

use std::time::Duration;

use coprocessor::{DAG, Task};
use mvcc::Cursors;
use mvcc::raw::Step;
use proto::tipb::{Expr, ScalarFuncSig as Sig};
use test_plans::*;

use crate::support::{rows_of, task};

fn texts(rows: i64, len: usize) -> Store {
    (0..rows).map(|id| (row_key(id), row_v2(&[(2, Cell::Text(vec![b'a'; len]))], true))).collect()
}

fn filter(conditions: Vec<Expr>) -> Task {
    let scan = table_scan(&[handle_column(), column(2, TEXT)], &[], false);
    task(&request(DAG, &dag(vec![scan, selection(conditions)], 1)))
}

fn length() -> Expr {
    call(Sig::Length, INT, &[input(1)])
}

fn regexp() -> Expr {
    call(Sig::RegexpLikeSig, INT, &[input(1), input(1)])
}

#[test]
fn a_costly_step_is_left_to_another_thread_and_loses_no_row() {
    for (rows, len, conditions, is_cheap) in [
        (20, 100, vec![length()], true),
        (20, 100, vec![regexp()], false),
        (20, 100, vec![call(Sig::LikeSig, INT, &[input(1), input(1), length()])], false),
        (20, 100, vec![length(); 200], false),
        (90, 100, vec![length(); 200], false),
        (1, 200_000, vec![length()], false),
    ] {
        let (store, mut task) = (texts(rows, len), filter(conditions));
        let step = task.step_if_cheap(&store, &mut Cursors::default(), 256).expect("the store is readable");
        assert_eq!((step, task.stats().0), if is_cheap { (Some(Step::Done), rows as u64) } else { (None, 0) });
        while task.step(&store, 256).expect("the store is readable") == Step::More {}
        assert_eq!(rows_of(&task.finish(Duration::ZERO), 1).concat(), Vec::from_iter((0..rows).map(Cell::Int)));
    }
}

#[test]
fn batches_shrink_after_slow_steps_and_grow_after_fast_ones() {
    let store = texts(200, 1);
    let batches = |mut task: Task| {
        [0, 16, 1000, 0, 0].map(|millis| {
            let before = task.stats().0;
            task.step(&store, 1024).expect("the store is readable");
            task.pace(Duration::from_millis(millis));
            task.stats().0 - before
        })
    };
    assert_eq!(batches(filter(vec![length()])), [32, 64, 8, 1, 2]);
    assert_eq!(batches(filter(vec![regexp()])), [1, 2, 1, 1, 2]);
}
