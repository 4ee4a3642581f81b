//! Reads and changes the records in PD's etcd.

use bytes::Bytes;
use proto::etcdserverpb::{RangeRequest, RangeResponse};

use super::record::Difference;
use crate::etcd::{change, is_unchanged};
use crate::{PdClient, PdClientError};

/// Keys per range request.
const PAGE: i64 = 100;

/// The key has the version, so that the record of a part of a split region does not replace that of the rest.
pub(super) fn key_of(record: &Difference) -> Bytes {
    format!("{}{}-{}", Difference::PREFIX, record.region, record.version).into()
}

impl PdClient {
    /// Returns all recorded differences. The call is not retried.
    pub async fn differences(&self) -> Result<Vec<Difference>, PdClientError> {
        list(async |request| self.call_etcd(async |etcd, cx| etcd.range(cx, request).await).await).await
    }

    /// Like [`differences`](Self::differences), but a failure starts no search for the leader.
    pub async fn poll_differences(&self) -> Result<Vec<Difference>, PdClientError> {
        list(async |request| self.poll_range(request).await).await
    }

    /// Replaces the records `old` with `new` in one step. Returns `false` if any has changed since it was read. The call
    /// is not retried.
    pub async fn replace_differences(&self, old: &[Difference], new: &[Difference]) -> Result<bool, PdClientError> {
        let (mut conditions, mut changes) = (Vec::new(), Vec::new());
        for key in old.iter().chain(new).map(key_of).collect::<std::collections::BTreeSet<_>>() {
            let [before, after] = [old, new].map(|records| records.iter().find(|record| key_of(record) == key));
            conditions.push(is_unchanged(&key, before.map_or(0, |record| record.revision)));
            let value = after.map(|record| serde_json::to_vec(record).expect("plain data is valid JSON").into());
            changes.push(change(&key, value));
        }
        self.etcd_txn(conditions, changes).await
    }
}

/// Reads all pages at one revision, or it could miss a record that moves to another key.
async fn list(
    fetch: impl AsyncFn(&RangeRequest) -> Result<RangeResponse, PdClientError>,
) -> Result<Vec<Difference>, PdClientError> {
    let (key, range_end) = (Difference::PREFIX.into(), [Difference::PREFIX.as_bytes(), &[0xFF]].concat().into());
    let (mut request, mut found) = (RangeRequest { key, range_end, limit: PAGE, ..Default::default() }, Vec::new());
    loop {
        let page = fetch(&request).await?;
        for pair in &page.kvs {
            let Some(mut record) = Difference::decode(&pair.value) else { continue };
            record.revision = pair.mod_revision;
            found.push(record);
        }
        let Some(last) = page.kvs.last().filter(|_| page.more) else { return Ok(found) };
        request.key = [&last.key[..], &[0]].concat().into();
        if request.revision == 0 {
            request.revision = page.header.map_or(0, |header| header.revision);
        }
    }
}
