//! Rows in the encoding of a `WriteRows` request. Building a message for each would be a large part of a replay's work.

use std::ops::Range;

use base::codec::memcomparable;
use bytes::Bytes;
use client::Attempt;
use prost::Message as _;
use prost::encoding::uint64;
use proto::basalt::WriteRowsRequest;
use proto::cdcpb::event::Row;
use proto::import_sstpb::IngestResponse;
use proto::kvrpcpb::Context;
use proto::rpc::{self, Channel as _};
use proto::shallow::wire::{bytes_len, put_bytes, put_prefix};

use crate::Cluster;
use crate::cluster::call_context;

const WRITE_ROWS: &str = "/basalt.Restore/WriteRows";
/// The field of the request, and those of a row.
const ROWS: u32 = 2;
const OP_TYPE: u32 = 4;
const KEY: u32 = 5;
const VALUE: u32 = 6;
const EXPIRY: u32 = 8;

/// Rows in key order, with one timestamp.
pub(super) struct Batch {
    /// The fields that all rows share.
    timestamps: Vec<u8>,
    encoded: Vec<u8>,
    /// The place of each row's key, which is its last field.
    keys: Vec<Range<usize>>,
}

impl Batch {
    pub(super) fn new(ts: u64, capacity: usize) -> Batch {
        let timestamps = Row { start_ts: ts, commit_ts: ts, ..Row::default() }.encode_to_vec();
        Batch { timestamps, encoded: Vec::with_capacity(capacity), keys: Vec::new() }
    }

    pub(super) fn push(&mut self, key: &[u8], (op_type, value, expiry): (i32, &[u8], u64)) {
        let (out, numbers) = (&mut self.encoded, [(OP_TYPE, op_type as u64), (EXPIRY, expiry)]);
        let fixed: usize = numbers.iter().map(|(tag, number)| uint64::encoded_len(*tag, number)).sum();
        put_prefix(ROWS, self.timestamps.len() + fixed + bytes_len(VALUE, value) + bytes_len(KEY, key), out);
        out.extend_from_slice(&self.timestamps);
        numbers.iter().for_each(|(tag, number)| uint64::encode(*tag, number, out));
        put_bytes(VALUE, value, out);
        put_bytes(KEY, key, out);
        self.keys.push(out.len() - key.len()..out.len());
    }

    pub(super) fn count(&self) -> usize {
        self.keys.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.encoded.len()
    }

    pub(super) fn key(&self, row: usize) -> &[u8] {
        &self.encoded[self.keys[row].clone()]
    }

    pub(super) fn request(&self, context: Context, rows: Range<usize>) -> Bytes {
        let [start, end] = [rows.start, rows.end].map(|row| self.keys[..row].last().map_or(0, |key| key.end));
        [&WriteRowsRequest { context: Some(context), rows: Vec::new() }.encode_to_vec(), &self.encoded[start..end]]
            .concat()
            .into()
    }

    /// Writes the rows from `first` on that are in its region. Returns the number of the next row.
    pub(super) async fn write(&self, cluster: &Cluster, first: usize) -> Attempt<usize> {
        let region = cluster.locate(&memcomparable(self.key(first))).await?;
        let is_before_end = |key: &Range<usize>| {
            region.range.end.is_empty() || memcomparable(&self.encoded[key.clone()]) < region.range.end
        };
        let next = self.keys.partition_point(is_before_end);
        let request = self.request(cluster.context(&region, self.key(first)), first..next);
        let channel = cluster.channel(region.leader.store_id).await?;
        let response: IngestResponse = rpc::decode(channel.unary(WRITE_ROWS, call_context(), request).await?)?;
        client::check(response.error).map(|()| next)
    }
}
