//! Removes a large range from a Basalt at once, after the frontier has passed the removal.

use base::KeyRange;
use client::Region;
use pd_client::MirrorRecord;

use super::{Query, Writer};
use crate::side::Lanes;
use crate::{Result, keys};

const REGIONS_AT_ONCE: usize = 128;
/// A range that takes more reads than these is large.
const READS_MAX: usize = 16;

impl Writer<'_> {
    /// Returns whether the keys of a range at `ts` are too many to be deleted one by one.
    pub(crate) async fn is_large(&self, range: &KeyRange, ts: u64) -> Result<bool> {
        let query = Query { ts, bytes: self.options.removal_bytes, hash_expiry: Some(0) };
        let (mut rest, mut weight) = (range.clone(), 0);
        for _ in 0..READS_MAX {
            let page = self.side.read(&rest, query).await?;
            weight += page.weight();
            match rest.after(&page.range) {
                Some(later) if weight < query.bytes => rest = later,
                _ => return Ok(weight >= query.bytes),
            }
        }
        Ok(true)
    }

    /// Carries out the removals that the stored `record` lists.
    pub(crate) async fn remove(&self, record: &MirrorRecord) -> Result<()> {
        let attempt = async |region: &Region, part| {
            let request = self.request(record.removals_ts - 1, &[]);
            self.side
                .call_leader((region, part), request, async |node, cx, request| node.remove(cx, request).await)
                .await
        };
        let step = async |range: KeyRange| {
            Ok(range.after(&self.side.on_first_region("remove a range", &range, &attempt).await?.1))
        };
        let lanes = Lanes { count: REGIONS_AT_ONCE, until: None };
        self.side.in_lanes(keys::all_from_stored(&record.removals), lanes, step, || {}).await.map(drop)
    }
}
