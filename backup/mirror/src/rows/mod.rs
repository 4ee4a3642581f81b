//! Reading and writing rows. Basalt has calls for this; TiKV gets the requests of an ordinary client.

mod compare;
mod ingest;
mod read;
mod remove;
mod tikv_raw;
mod tikv_read;
mod tikv_write;
mod write;

use client::Change;
use proto::cdcpb::event::Row;
use proto::cdcpb::event::row::OpType;

pub(crate) use compare::{Mismatch, expiry_margin, mismatches};
pub(crate) use read::{Page, Query};
pub(crate) use tikv_write::COMMIT_WINDOW;
pub(crate) use write::Writer;

/// What a row costs besides its key and value.
const ROW_BYTES: usize = 48;

/// Returns the row of a put or a delete.
pub(crate) fn row_of(change: Change) -> Row {
    let Change { commit_ts, start_ts, txn_source, key, value, expires, .. } = change;
    Row {
        // TiKV sends raw rows without one.
        start_ts: if start_ts == 0 { commit_ts } else { start_ts },
        commit_ts,
        txn_source,
        key,
        op_type: (if value.is_some() { OpType::Put } else { OpType::Delete }).into(),
        value: value.unwrap_or_default(),
        expire_ts_unix_secs: expires,
        ..Row::default()
    }
}

/// Returns the length of the first batch of `rows`: about `bytes` of those below the key `end`, and at least one.
fn batch_length(rows: &[Row], end: &[u8], bytes: usize) -> usize {
    let mut total = 0;
    let fits = |row: &&Row| {
        total += ROW_BYTES + row.key.len() + row.value.len();
        total <= bytes && (end.is_empty() || row.key < end)
    };
    rows.iter().take_while(fits).count().max(1)
}
