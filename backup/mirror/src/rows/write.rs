//! Writes rows to a standby.

use base::KeyRange;
use client::{Attempt, Region};
use futures_util::{TryStreamExt as _, stream};
use proto::basalt::MirrorRequest;
use proto::cdcpb::event::Row;
use proto::rpc;

use super::batch_length;
use crate::{Options, Result, Side, keys};

/// The regions that one batch of rows is written to at a time. Over a long link, each round of them adds to the lag.
const REGIONS_AT_ONCE: usize = 1024;

/// The right to write to a standby in one generation.
#[derive(Clone, Copy)]
pub(crate) struct Writer<'a> {
    pub(crate) side: &'a Side,
    pub(crate) generation: u64,
    pub(crate) options: &'a Options,
}

impl Writer<'_> {
    /// Stores rows above the checkpoint. A Basalt keeps their timestamps. A TiKV gets the last row of each key.
    pub(crate) async fn write(&self, rows: Vec<Row>) -> Result<()> {
        let oldest = rows.iter().map(|row| row.commit_ts).min().unwrap_or(0);
        self.write_as_of(rows, oldest).await
    }

    /// Like [`write`](Self::write), for rows of any age that were the newest at `ts`.
    pub(crate) async fn write_as_of(&self, mut rows: Vec<Row>, ts: u64) -> Result<()> {
        rows.sort_by(|a, b| a.key.cmp(&b.key).then(b.commit_ts.cmp(&a.commit_ts)));
        rows.dedup_by(|next, row| next.key == row.key && (self.side.is_tikv || next.commit_ts == row.commit_ts));
        let (mut batches, mut rest) = (Vec::new(), &rows[..]);
        while let Some(first) = rest.first() {
            let part = self.side.first_part(&self.keys_from(first)).await?;
            let batch;
            (batch, rest) = rest.split_at(batch_length(rest, &part.end, self.options.page_bytes));
            batches.push(Ok(batch));
        }
        let write_batch = async |mut rows: &[Row]| {
            while let Some(first) = rows.first() {
                let attempt = async |region: &Region, part: KeyRange| {
                    let inside = &rows[..batch_length(rows, &part.end, usize::MAX)];
                    self.write_to(region, part, (inside, ts)).await.map(|()| inside.len())
                };
                rows = &rows[self.side.on_first_region("write rows", &self.keys_from(first), attempt).await?..];
            }
            Ok(())
        };
        stream::iter(batches).try_for_each_concurrent(REGIONS_AT_ONCE, |rows| Box::pin(write_batch(rows))).await
    }

    /// Returns the keys from that of `row` on, as far as one request may go.
    fn keys_from(&self, row: &Row) -> KeyRange {
        let rest = KeyRange { start: row.key.clone(), ..KeyRange::default() };
        let part = keys::parts(self.side.api, false).iter().find_map(|part| part.intersect(&rest));
        part.filter(|part| part.start == row.key).unwrap_or(rest)
    }

    async fn write_to(&self, region: &Region, part: KeyRange, (rows, ts): (&[Row], u64)) -> Attempt<()> {
        if self.side.is_tikv {
            return Box::pin(self.write_to_tikv(region, rows)).await;
        }
        let request = self.request(ts, rows);
        self.side
            .call_leader((region, part), request, async |node, cx, request| node.write(cx, request).await)
            .await
            .map(drop)
    }

    pub(super) fn request(&self, ts: u64, rows: &[Row]) -> MirrorRequest {
        MirrorRequest {
            generation: self.generation,
            ts,
            rows: rows.iter().map(rpc::encode).collect(),
            ..Default::default()
        }
    }

    /// Makes `wanted` the rows of a range at `ts`, which no transaction may have as its `start_ts`. Returns the number of
    /// keys that it has changed.
    pub(crate) async fn replace(&self, range: &KeyRange, ts: u64, wanted: &[Row]) -> Result<u64> {
        if self.side.is_tikv {
            return Box::pin(self.replace_on_tikv(range, wanted)).await;
        }
        let (mut rest, mut changed) = (Some(range.clone()), 0);
        while let Some(range) = rest {
            let left = &wanted[wanted.partition_point(|row| row.key < range.start)..];
            let attempt = async |region: &Region, mut part: KeyRange| {
                let inside = &left[..left.partition_point(|row| part.end.is_empty() || row.key < part.end)];
                let (rows, later) =
                    inside.split_at(batch_length(inside, b"", self.options.page_bytes).min(inside.len()));
                part.end = later.first().map_or(part.end, |row| row.key.clone());
                let request = self.request(ts, rows);
                self.side
                    .call_leader((region, part), request, async |node, cx, request| node.replace(cx, request).await)
                    .await
            };
            let (response, covered) = self.side.on_first_region("reconcile a range", &range, attempt).await?;
            (rest, changed) = (range.after(&covered), changed + response.keys);
        }
        Ok(changed)
    }
}
