//! Index lookups, against a model in which the client reads the rows of the channel itself.

use std::time::Duration;

use base::{Prng, UnixTime};
use coprocessor::{FoundRow, Task};
use mvcc::raw::Step;
use mvcc::txn::{Isolation, ReadOptions, TimeStamp};
use prost::Message as _;
use proto::coprocessor::{Request, Response};
use proto::kvrpcpb::Context;
use proto::tipb::{DagRequest, Executor, ScalarFuncSig as Sig, SelectResponse};
use test_plans::Cell::Int;
use test_plans::*;

use crate::support::{Row, decode, error_of, rows_of, task};

const ROWS: i64 = 3000;

/// The index has `id % 7`, and the row has ten times the id. A common handle is the id as its only column.
fn table(is_common: bool) -> Store {
    let key = |id| if is_common { common_key(&[Int(id)]) } else { row_key(id) };
    let rows = (0..ROWS).map(|id| (key(id), row_v2(&[(3, Int(10 * id))], false)));
    rows.chain((0..ROWS).map(|id| (index_key(&[Int(id % 7), Int(id)]), b"0".to_vec()))).collect()
}

/// The entries have the indexed value and the id. The rows have the id, the value and the commit timestamp.
fn plan(is_common: bool, on_entries: Option<Executor>, on_rows: Vec<Executor>) -> DagRequest {
    let (id, primary) = if is_common { (column(1, INT), &[1][..]) } else { (handle_column(), &[][..]) };
    let entries = index_scan(&[column(2, INT), id.clone()], primary, false);
    let rows = table_scan(&[id, column(3, INT), column(-5, INT)], primary, false);
    let plan = lookup([entries].into_iter().chain(on_entries).collect(), 1, [vec![rows], on_rows].concat(), 3);
    DagRequest { collect_execution_summaries: true, ..plan }
}

/// Runs a task, and supplies the rows that are `is_local`. Also returns the number of keys that it asked for.
fn run(store: &Store, mut task: Task, mut is_local: impl FnMut() -> bool) -> (Response, usize) {
    let mut asked = 0;
    loop {
        while task.step(store, 100).expect("the store is readable") == Step::More {}
        let found =
            |key| store.value(key).filter(|_| is_local()).map(|value| FoundRow { value, commit_ts: TimeStamp(2) });
        let rows: Vec<_> = task.keys_to_look_up().iter().map(found).collect();
        if rows.is_empty() {
            return (task.finish(Duration::ZERO), asked);
        }
        asked += rows.len();
        task.supply_rows(rows);
    }
}

fn channel_of(response: &Response) -> Vec<Row> {
    let [channel] = &decode::<SelectResponse>(response).intermediate_outputs[..] else { panic!("not one channel") };
    let data = SelectResponse { chunks: channel.chunks.clone(), ..Default::default() }.encode_to_vec().into();
    rows_of(&Response { data, ..Default::default() }, 2)
}

fn row(id: i64) -> Row {
    vec![Int(id), Int(10 * id), Int(2)]
}

#[test]
fn each_entry_becomes_one_row_or_goes_to_the_channel() {
    let stores = [false, true].map(table);
    let mut in_order = Vec::from_iter(0..ROWS);
    in_order.sort_by_key(|id| (id % 7, *id));
    for seed in 0..60 {
        let prng = &mut Prng::new(seed);
        let (is_common, count, is_filtered) = (prng.one_in(2), prng.below(1500) as usize, prng.one_in(2));
        let (on_entries, mut expected) = match prng.below(4) {
            0 => (None, in_order.clone()),
            1 => (Some(limit(count as u64, Vec::new())), in_order[..count].to_vec()),
            2 => (Some(top_n(count as u64, vec![by(input(1), false)], Vec::new())), Vec::from_iter(0..count as i64)),
            _ => (Some(selection(vec![input(0)])), Vec::from_iter((0..ROWS).filter(|id| id % 7 != 0))),
        };
        let passes = |id: &i64| !is_filtered || *id >= 100;
        let filter = is_filtered.then(|| selection(vec![call(Sig::GeInt, INT, &[input(1), constant(Int(1000))])]));
        // A limit or a TopN would restart on each page.
        let is_paged = on_entries.is_none() && prng.one_in(2);
        let plan = plan(is_common, on_entries, Vec::from_iter(filter));
        let mut request = Request { paging_size: if is_paged { 300 } else { 0 }, ..index_request(&plan) };
        let (local_share, mut found, mut left) = (prng.below(4), Vec::new(), 0);
        for _ in 0..ROWS {
            let (response, _) = run(&stores[usize::from(is_common)], task(&request), || prng.below(3) < local_share);
            assert_eq!(decode::<SelectResponse>(&response).execution_summaries.len(), plan.executors.len());
            assert!(!response.can_be_cached, "seed {seed}");
            found.extend(rows_of(&response, 3));
            for entry in channel_of(&response) {
                let [Int(value), Int(id)] = entry[..] else { panic!("seed {seed}: {entry:?}") };
                assert_eq!(value, id % 7, "seed {seed}");
                found.extend(Some(id).filter(passes).map(row));
                left += 1;
            }
            let Some(done) = response.range else { break };
            request.ranges[0].start = done.end;
        }
        assert!(local_share < 3 || left == 0, "seed {seed}");
        expected.sort_unstable();
        found.sort();
        assert_eq!(found, Vec::from_iter(expected.into_iter().filter(passes).map(row)), "seed {seed}");
    }
}

#[test]
fn a_limit_on_the_rows_ends_the_index_scan() {
    let request = index_request(&plan(false, None, vec![limit(5, Vec::new())]));
    let (response, asked) = run(&table(false), task(&request), || true);
    assert_eq!((rows_of(&response, 3), &response.range), (Vec::from([0, 7, 14, 21, 28].map(row)), &None));
    assert!(asked < 100 && channel_of(&response).is_empty(), "{asked}");
}

#[test]
fn wide_rows_count_toward_the_page_and_shrink_the_rounds() {
    let rows = (0..ROWS).map(|id| (row_key(id), row_v2(&[(4, Cell::Text(vec![0; 10_000]))], false)));
    let store = rows.chain((0..ROWS).map(|id| (index_key(&[Int(0), Int(id)]), b"0".to_vec()))).collect();
    // The limit makes the first round small.
    let plan = plan(false, None, vec![limit(u64::MAX, Vec::new())]);
    let (response, asked) =
        run(&store, task(&Request { paging_size_bytes: 4_000_000, ..index_request(&plan) }), || true);
    assert!((380..=520).contains(&asked) && response.range.is_some(), "{asked}");
}

#[test]
fn some_requests_leave_all_rows_to_the_client() {
    let (store, plan) = (table(false), plan(false, None, Vec::new()));
    let with_context = |context| Request { context: Some(context), ..index_request(&plan) };
    let mut of_other_table = plan.clone();
    of_other_table.executors[1].tbl_scan.as_mut().expect("a table scan").table_id += 1;
    let uncommitted = ReadOptions { ts: TimeStamp(10), isolation: Isolation::ReadCommitted, ..ReadOptions::default() };
    for task in [
        task(&with_context(Context { stale_read: true, ..Default::default() })),
        task(&with_context(Context { replica_read: true, ..Default::default() })),
        task(&Request { max_keys_read: u64::MAX, ..index_request(&plan) }),
        task(&index_request(&of_other_table)),
        Task::new(&index_request(&plan), uncommitted, UnixTime(0), 1).expect("a valid plan"),
    ] {
        let (response, asked) = run(&store, task, || true);
        assert_eq!((asked, channel_of(&response).len()), (0, ROWS as usize));
    }
}

#[test]
fn malformed_lookups_are_refused() {
    type Change = fn(&mut DagRequest);
    let cases: [(Change, &str); 8] = [
        (|plan| plan.executors[0].parent_idx = 0, "parent_idx of executor 0 must be 2"),
        (|plan| plan.executors[1].parent_idx = 9, "parent_idx of executor 1 must be 2"),
        (|plan| plan.intermediate_output_channels.clear(), "must name the index lookup"),
        (|plan| plan.intermediate_output_channels[0].executor_idx = 0, "must name the index lookup"),
        (|plan| plan.intermediate_output_channels[0].output_offsets = vec![2], "output offset 2"),
        (|plan| plan.executors[1] = limit(1, Vec::new()), "needs an index scan and a table scan"),
        (|plan| plan.executors[2].index_lookup.get_or_insert_default().keep_order = true, "keep_order"),
        (|plan| plan.executors[2].index_lookup.get_or_insert_default().index_handle_offsets = vec![2], "one integer"),
    ];
    for (change, expected) in cases {
        let mut plan = plan(false, None, Vec::new());
        change(&mut plan);
        let error = error_of(&Store::default(), &plan);
        assert!(error.contains(expected), "{error}");
    }
}
