//! Runs requests and reads their responses.

use std::time::Duration;

use base::codec::decode_varint;
use base::{Prng, UnixTime};
use coprocessor::types::Decimal;
use coprocessor::{DAG, Task};
use mvcc::raw::Step;
use mvcc::txn::{ReadOptions, TimeStamp};
use prost::Message;
use proto::coprocessor::{Request, Response};
use proto::tipb::{DagRequest, SelectResponse};
use test_plans::{Cell, Store, request};

pub(crate) type Row = Vec<Cell>;

pub(crate) fn pick<T: Clone>(prng: &mut Prng, items: &[T]) -> T {
    prng.pick(items).expect("not empty").clone()
}

pub(crate) fn unhex(text: &str) -> Vec<u8> {
    hex::decode(text.replace(' ', "")).expect("hexadecimal")
}

/// Runs a request in steps of `entries` engine entries. A bad plan becomes `other_error`, as it does in the service.
pub(crate) fn run(store: &Store, request: &Request, entries: u64) -> Response {
    let options = ReadOptions { ts: TimeStamp(10), ..ReadOptions::default() };
    let mut task = match Task::new(request, options, UnixTime(1_704_164_645_000_000_000), 1) {
        Ok(task) => task,
        Err(error) => return Response { other_error: error.to_string(), ..Default::default() },
    };
    while task.step(store, entries).expect("the store is readable") == Step::More {}
    task.finish(Duration::from_millis(1))
}

/// Like [`run`], but tries to divide each part after every other step. Also returns the number of parts.
pub(crate) fn run_divided(store: &Store, request: &Request, entries: u64) -> (Response, usize) {
    let options = ReadOptions { ts: TimeStamp(10), ..ReadOptions::default() };
    let (mut waiting, mut done) =
        (vec![Task::new(request, options, UnixTime(0), 1).expect("a valid plan")], Vec::new());
    while let Some(mut task) = waiting.pop() {
        while (0..2).all(|_| task.step(store, entries).expect("the store is readable") == Step::More) {
            waiting.extend(task.split_off(store).expect("the store is readable"));
        }
        done.push(task);
    }
    let count = done.len();
    (done.remove(0).finish_parts(done, Duration::from_millis(1)), count)
}

pub(crate) fn decode<M: Message + Default>(response: &Response) -> M {
    assert_eq!(response.other_error, "");
    M::decode(response.data.clone()).expect("a response")
}

/// Returns the concatenated chunks of a successful response.
pub(crate) fn data_of(response: &Response) -> Vec<u8> {
    let SelectResponse { error, chunks, .. } = decode(response);
    assert_eq!(error, None);
    chunks.into_iter().flat_map(|chunk| chunk.rows_data).collect()
}

/// Returns the rows of a response in datums. A decimal must be an integer.
pub(crate) fn rows_of(response: &Response, width: usize) -> Vec<Row> {
    let (data, mut cells) = (data_of(response), Vec::new());
    let bytes = &mut &data[..];
    let zigzag = |bytes: &mut &[u8]| decode_varint(bytes).map(|n| (n >> 1) as i64 ^ -(n as i64 & 1)).expect("a varint");
    while let Some(flag) = bytes.split_off_first() {
        cells.push(match flag {
            // The datum flags are 0 for NULL, 2 for bytes, 6 for a decimal and 8 for a signed varint.
            0 => Cell::Null,
            2 => {
                let len = zigzag(bytes) as usize;
                Cell::Text(bytes.split_off(..len).expect("a string").into())
            }
            6 => Cell::Int(Decimal::decode(bytes).expect("a decimal").to_string().parse().expect("an integer")),
            8 => Cell::Int(zigzag(bytes)),
            _ => panic!("unexpected flag {flag}"),
        });
    }
    cells.chunks(width).map(<[Cell]>::to_vec).collect()
}

pub(crate) fn select(store: &Store, plan: &DagRequest) -> Vec<Row> {
    rows_of(&run(store, &request(DAG, plan), 256), plan.output_offsets.len())
}

/// Returns the text of a DAG request's error, whether it is in the plan or in the evaluation.
pub(crate) fn error_of(store: &Store, plan: &DagRequest) -> String {
    let response = run(store, &request(DAG, plan), 1024);
    let evaluation = SelectResponse::decode(response.data).expect("a response").error;
    evaluation.map_or(response.other_error, |error| error.msg)
}

pub(crate) fn task(request: &Request) -> Task {
    let options = ReadOptions { ts: TimeStamp(10), ..ReadOptions::default() };
    Task::new(request, options, UnixTime(0), 1).expect("a valid plan")
}
