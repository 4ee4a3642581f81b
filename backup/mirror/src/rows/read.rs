//! Pages of the rows at a timestamp.

use base::KeyRange;
use bytes::Bytes;
use proto::basalt::MirrorRequest;
use proto::cdcpb::event::Row;
use proto::rpc;

use crate::{Result, Side};

/// What a page is read for.
#[derive(Clone, Copy)]
pub(crate) struct Query {
    /// A resolved timestamp.
    pub(crate) ts: u64,
    /// The size at which the page ends.
    pub(crate) bytes: usize,
    /// Asks a Basalt for only the hash of the rows that do not expire by this Unix time.
    pub(crate) hash_expiry: Option<u64>,
}

impl Query {
    pub(crate) fn rows(ts: u64, bytes: usize) -> Query {
        Query { ts, bytes, hash_expiry: None }
    }
}

/// The rows of the first keys of a range.
#[derive(Default)]
pub(crate) struct Page {
    /// The keys that it covers.
    pub(crate) range: KeyRange,
    /// In key order. A copy passes them on without decoding them.
    pub(crate) encoded: Vec<Bytes>,
    pub(crate) keys: u64,
    pub(crate) bytes: u64,
    pub(crate) hash: u128,
    /// The stored versions that a Basalt has in the range.
    pub(crate) versions: u64,
}

impl Page {
    /// Returns a measure of the work to delete its keys one by one.
    pub(crate) fn weight(&self) -> usize {
        (self.bytes + self.keys * super::ROW_BYTES as u64) as usize
    }

    pub(super) fn of(range: KeyRange, rows: &[Row]) -> Page {
        let bytes = rows.iter().map(|row| (row.key.len() + row.value.len()) as u64).sum();
        Page {
            range,
            encoded: rows.iter().map(rpc::encode).collect(),
            keys: rows.len() as u64,
            bytes,
            ..Page::default()
        }
    }
}

impl Side {
    /// Reads the first page of a range. The rows of a TiKV are those of [`scan`](Self::scan).
    pub(crate) async fn read(&self, range: &KeyRange, query: Query) -> Result<Page> {
        if self.is_tikv {
            let (covered, rows) = self.scan(range, query).await?;
            return Ok(Page::of(covered, &rows));
        }
        let request = MirrorRequest {
            ts: query.ts,
            page_bytes: query.bytes as u64,
            omits_rows: query.hash_expiry.is_some(),
            expiry: query.hash_expiry.unwrap_or(0),
            ..Default::default()
        };
        let (response, range) = self
            .on_first_region("read the data", range, async |region, part| {
                self.call_leader((region, part), request.clone(), async |node, cx, request| {
                    node.read(cx, request).await
                })
                .await
            })
            .await?;
        let hash = response.hash.first_chunk().map_or(0, |hash| u128::from_be_bytes(*hash));
        Ok(Page {
            range,
            encoded: response.rows,
            keys: response.keys,
            bytes: response.bytes,
            hash,
            versions: response.versions,
        })
    }

    pub(crate) fn decode(&self, encoded: &[Bytes]) -> Result<Vec<Row>> {
        encoded.iter().map(|row| rpc::decode(row.clone()).map_err(|status| self.error(status))).collect()
    }

    /// Reads the first keys of a range for a comparison. The raw rows of a TiKV are its present ones, without expiry times.
    pub(crate) async fn read_values(&self, range: &KeyRange, query: Query) -> Result<(KeyRange, Vec<Row>)> {
        if self.is_tikv {
            return self.scan(range, query).await;
        }
        let page = self.read(range, query).await?;
        Ok((page.range, self.decode(&page.encoded)?))
    }

    /// Returns whether this Basalt has the hash of `other` in the range of that page.
    pub(crate) async fn has_hash(&self, other: &Page, query: Query) -> Result<bool> {
        let (mut rest, mut hash, mut keys) = (Some(other.range.clone()), 0_u128, 0);
        // Expired values count as keys, so their number proves nothing. It only ends a hopeless comparison early.
        while let Some(range) = rest.take_if(|_| keys <= 2 * other.keys) {
            let page = self.read(&range, query).await?;
            (rest, hash, keys) = (range.after(&page.range), hash.wrapping_add(page.hash), keys + page.keys);
        }
        Ok(rest.is_none() && hash == other.hash)
    }
}
