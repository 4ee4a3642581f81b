//! etcd transactions, without I/O. All comparisons, including nested ones, see the state before the transaction. They
//! select a path through the branches. Only that path is validated, and its operations run in order at one revision.

use super::etcd::{lease_not_found, range_status};
use bytes::Bytes;
use pd_core::kv::{Op, RangeQuery, RangeResult, Record, SortBy};
use pd_core::state::State;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use proto::etcdserverpb::request_op::Request;
use proto::etcdserverpb::response_op::Response;
use proto::etcdserverpb::*;
use proto::mvccpb::KeyValue;
use proto::rpc::Status;
use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::ops::Bound;

/// The maximum number of comparisons, and of operations per branch.
pub(super) const OPS_MAX: usize = 128;
/// The maximum nesting depth of transactions.
const DEPTH_MAX: usize = 4;

/// What a transaction or a branch may write.
#[derive(Default)]
struct Writes<'a> {
    bytes: usize,
    puts: BTreeSet<&'a [u8]>,
    deletes: Vec<&'a DeleteRangeRequest>,
}

impl<'a> Writes<'a> {
    /// Adds puts, unless one of their keys is already put or deleted.
    fn add_puts(&mut self, keys: BTreeSet<&'a [u8]>) -> Result<(), Status> {
        // As in etcd, the end of a range is compared literally, so a delete without an upper bound conflicts with no put.
        let covers_key = |delete: &&DeleteRangeRequest| {
            let (start, end) = (&delete.key[..], &delete.range_end[..]);
            let first = keys.range::<[u8], _>((Bound::Included(start), Bound::Unbounded)).next();
            first.is_some_and(|key| if end.is_empty() { *key == start } else { *key < end })
        };
        if !self.puts.is_disjoint(&keys) || self.deletes.iter().any(covers_key) {
            return Err(Status::invalid_argument("etcdserver: duplicate key given in txn request"));
        }
        self.puts.extend(keys);
        Ok(())
    }
}

/// The branch that a transaction's comparisons select, and the paths of the transactions in it, in order.
struct Path<'a> {
    succeeded: bool,
    ops: &'a [RequestOp],
    nested: Vec<Path<'a>>,
}

/// Validates a transaction without the state. Returns the number of bytes that it may write.
pub(super) fn check(request: &TxnRequest) -> Result<usize, Status> {
    Ok(check_txn(request, 0)?.bytes)
}

/// Returns the keys and values of the puts in all branches of a transaction that has passed [`check`].
pub(super) fn puts(request: &TxnRequest) -> Vec<(&[u8], &[u8])> {
    let of_ops = request.success.iter().chain(&request.failure).flat_map(|op| match &op.request {
        Some(Request::RequestPut(put)) => vec![(&put.key[..], &put.value[..])],
        Some(Request::RequestTxn(inner)) => puts(inner),
        _ => Vec::new(),
    });
    of_ops.collect()
}

/// Executes a transaction that has passed [`check`].
pub(super) fn execute(state: &mut State, request: &TxnRequest) -> Result<TxnResponse, Status> {
    let path = select_path(state, request);
    check_path(state, &path)?;
    let revision = state.space().revision() + 1;
    run(state, &path, revision)
}

fn check_txn(request: &TxnRequest, depth: usize) -> Result<Writes<'_>, Status> {
    if request.compare.len() > OPS_MAX || request.success.len() > OPS_MAX || request.failure.len() > OPS_MAX {
        return Err(Status::invalid_argument("etcdserver: too many operations in txn request"));
    }
    if depth > DEPTH_MAX {
        return Err(Status::invalid_argument("etcdserver: txn requests are nested too deeply"));
    }
    request.compare.iter().try_for_each(check_compare)?;
    // Only one branch runs, so the two may write the same keys.
    let (mut writes, failure) = (check_branch(&request.success, depth)?, check_branch(&request.failure, depth)?);
    writes.bytes = writes.bytes.max(failure.bytes);
    writes.puts.extend(failure.puts);
    writes.deletes.extend(failure.deletes);
    Ok(writes)
}

fn check_branch(ops: &[RequestOp], depth: usize) -> Result<Writes<'_>, Status> {
    let (mut writes, mut puts, mut nested) = (Writes::default(), Vec::new(), Vec::new());
    for op in ops {
        match op.request.as_ref().ok_or_else(key_missing)? {
            Request::RequestRange(range) => check_range(range)?,
            Request::RequestPut(put) => {
                check_put(put)?;
                writes.bytes += put.key.len() + put.value.len();
                puts.push(&put.key[..]);
            }
            Request::RequestDeleteRange(delete) if delete.key.is_empty() => return Err(key_missing()),
            Request::RequestDeleteRange(delete) => writes.deletes.push(delete),
            Request::RequestTxn(inner) => nested.push(check_txn(inner, depth + 1)?),
        }
    }
    for inner in nested {
        writes.bytes += inner.bytes;
        writes.add_puts(inner.puts)?;
        writes.deletes.extend(inner.deletes);
    }
    puts.into_iter().try_for_each(|key| writes.add_puts([key].into()))?;
    Ok(writes)
}

fn check_compare(compare: &Compare) -> Result<(), Status> {
    if compare.key.is_empty() {
        return Err(key_missing());
    }
    if !CompareResult::is_valid(compare.result) || !CompareTarget::is_valid(compare.target) {
        return Err(Status::invalid_argument("etcdserver: unknown result or target of a comparison"));
    }
    Ok(())
}

pub(super) fn check_range(range: &RangeRequest) -> Result<(), Status> {
    if range.key.is_empty() {
        return Err(key_missing());
    }
    if !SortOrder::is_valid(range.sort_order) || !SortTarget::is_valid(range.sort_target) {
        return Err(Status::invalid_argument("etcdserver: invalid sort option"));
    }
    Ok(())
}

fn check_put(put: &PutRequest) -> Result<(), Status> {
    if put.key.is_empty() {
        return Err(key_missing());
    }
    if put.ignore_value && !put.value.is_empty() {
        return Err(Status::invalid_argument("etcdserver: value is provided"));
    }
    if put.ignore_lease && put.lease != 0 {
        return Err(Status::invalid_argument("etcdserver: lease is provided"));
    }
    Ok(())
}

pub(super) fn key_missing() -> Status {
    Status::invalid_argument("etcdserver: key is not provided")
}

fn select_path<'a>(state: &State, request: &'a TxnRequest) -> Path<'a> {
    let succeeded = request.compare.iter().all(|compare| holds(state, compare));
    let ops = if succeeded { &request.success } else { &request.failure };
    let nested = ops.iter().filter_map(|op| match &op.request {
        Some(Request::RequestTxn(inner)) => Some(select_path(state, inner)),
        _ => None,
    });
    Path { succeeded, ops, nested: nested.collect() }
}

/// Checks reserved keys, leases, required keys and revisions, so that execution cannot fail halfway.
fn check_path(state: &mut State, path: &Path<'_>) -> Result<(), Status> {
    for op in path.ops {
        match op.request.as_ref() {
            Some(Request::RequestPut(put)) => {
                if state.is_reserved(&put.key) {
                    return Err(Status::permission_denied("etcdserver: permission denied"));
                }
                if put.lease != 0 && !state.leases().contains(put.lease) {
                    return Err(lease_not_found());
                }
                if (put.ignore_value || put.ignore_lease) && state.space().get(&put.key).is_none() {
                    return Err(Status::invalid_argument("etcdserver: key not found"));
                }
            }
            Some(Request::RequestDeleteRange(delete)) => {
                let in_range = state.space().slice(&delete.key, &delete.range_end);
                if in_range.keys().any(|key| state.is_reserved(key)) {
                    return Err(Status::permission_denied("etcdserver: permission denied"));
                }
            }
            Some(Request::RequestRange(range)) => {
                state.space().range(&RangeQuery { count_only: true, ..query(range) }).map_err(range_status)?;
            }
            Some(Request::RequestTxn(_)) | None => {}
        }
    }
    path.nested.iter().try_for_each(|inner| check_path(state, inner))
}

/// Executes a validated path. Its writes get `revision`.
fn run(state: &mut State, path: &Path<'_>, revision: i64) -> Result<TxnResponse, Status> {
    let (mut responses, mut nested) = (Vec::with_capacity(path.ops.len()), path.nested.iter());
    for op in path.ops {
        let response = match op.request.as_ref().ok_or_else(key_missing)? {
            Request::RequestRange(range) => {
                let found = state.space().range(&query(range)).map_err(range_status)?;
                Response::ResponseRange(range_response(found, range.keys_only))
            }
            Request::RequestPut(put) => Response::ResponsePut(run_put(state, put, revision)),
            Request::RequestDeleteRange(delete) => Response::ResponseDeleteRange(run_delete(state, delete, revision)),
            Request::RequestTxn(_) => {
                let inner = nested.next().expect("each nested transaction has a path");
                Response::ResponseTxn(run(state, inner, revision)?)
            }
        };
        responses.push(ResponseOp { response: Some(response) });
    }
    Ok(TxnResponse { header: None, succeeded: path.succeeded, responses })
}

fn run_put(state: &mut State, put: &PutRequest, revision: i64) -> PutResponse {
    let before = state.space().get(&put.key).cloned();
    let old = before.as_ref();
    let value = if put.ignore_value { old.map(|old| old.value.clone()) } else { None };
    let lease = if put.ignore_lease { old.map(|old| old.lease) } else { None };
    // Copy the key and value: they are slices of a larger request buffer, which the state would keep alive.
    let op = Op::Put {
        key: Bytes::copy_from_slice(&put.key),
        value: value.unwrap_or_else(|| Bytes::copy_from_slice(&put.value)),
        lease: lease.unwrap_or(put.lease),
    };
    state.commit_at(revision, vec![op]);
    let prev_kv = before.filter(|_| put.prev_kv).map(|record| key_value(&put.key, &record, false));
    PutResponse { header: None, prev_kv }
}

fn run_delete(state: &mut State, delete: &DeleteRangeRequest, revision: i64) -> DeleteRangeResponse {
    let in_range = state.space().slice(&delete.key, &delete.range_end);
    let deleted = i64::try_from(in_range.len()).unwrap_or(i64::MAX);
    state.commit_at(revision, in_range.keys().cloned().map(Op::delete).collect());
    let prev_kvs =
        in_range.iter().filter(|_| delete.prev_kv).map(|(key, record)| key_value(key, record, false)).collect();
    DeleteRangeResponse { header: None, deleted, prev_kvs }
}

/// Evaluates a comparison. Over a range it must hold for every key. A missing key compares as zeros, and any comparison
/// of its value fails.
fn holds(state: &State, compare: &Compare) -> bool {
    let found = state.space().slice(&compare.key, &compare.range_end);
    if found.is_empty() {
        if compare.target() == CompareTarget::Value {
            return false;
        }
        let none = Record { value: Bytes::new(), create_revision: 0, mod_revision: 0, version: 0, lease: 0 };
        return matches(&none, compare);
    }
    found.values().all(|record| matches(record, compare))
}

fn matches(record: &Record, compare: &Compare) -> bool {
    let order = match (compare.target(), compare.target_union.as_ref()) {
        (CompareTarget::Value, Some(TargetUnion::Value(value))) => record.value.cmp(value),
        (CompareTarget::Value, _) => record.value.as_ref().cmp(&[][..]),
        (CompareTarget::Version, union) => record.version.cmp(&number(union)),
        (CompareTarget::Create, union) => record.create_revision.cmp(&number(union)),
        (CompareTarget::Mod, union) => record.mod_revision.cmp(&number(union)),
        (CompareTarget::Lease, union) => record.lease.cmp(&number(union)),
    };
    match compare.result() {
        CompareResult::Equal => order == Ordering::Equal,
        CompareResult::Greater => order == Ordering::Greater,
        CompareResult::Less => order == Ordering::Less,
        CompareResult::NotEqual => order != Ordering::Equal,
    }
}

fn number(union: Option<&TargetUnion>) -> i64 {
    match union {
        Some(TargetUnion::Version(number) | TargetUnion::CreateRevision(number)) => *number,
        Some(TargetUnion::ModRevision(number) | TargetUnion::Lease(number)) => *number,
        Some(TargetUnion::Value(_)) | None => 0,
    }
}

/// Converts a range request to a [`RangeQuery`].
pub(super) fn query(range: &RangeRequest) -> RangeQuery {
    RangeQuery {
        key: range.key.clone(),
        end: range.range_end.clone(),
        limit: range.limit,
        revision: range.revision,
        sort_by: match range.sort_target() {
            SortTarget::Key => SortBy::Key,
            SortTarget::Version => SortBy::Version,
            SortTarget::Create => SortBy::Create,
            SortTarget::Mod => SortBy::Mod,
            SortTarget::Value => SortBy::Value,
        },
        descending: range.sort_order() == SortOrder::Descend,
        mod_revisions: (range.min_mod_revision, range.max_mod_revision),
        create_revisions: (range.min_create_revision, range.max_create_revision),
        count_only: range.count_only,
    }
}

/// Builds a range response without a header.
pub(super) fn range_response(found: RangeResult, keys_only: bool) -> RangeResponse {
    let kvs = found.records.iter().map(|(key, record)| key_value(key, record, keys_only)).collect();
    RangeResponse { header: None, kvs, more: found.more, count: found.count }
}

pub(crate) fn key_value(key: &Bytes, record: &Record, keys_only: bool) -> KeyValue {
    KeyValue {
        key: key.clone(),
        create_revision: record.create_revision,
        mod_revision: record.mod_revision,
        version: record.version,
        value: if keys_only { Bytes::new() } else { record.value.clone() },
        lease: record.lease,
    }
}
