//! When each range was last restored, as recorded in PD's etcd. A change feed lacks what a restore writes.
//!
//! A restore records its start before it fetches the timestamps of its writes. A subscriber that reads the records after it
//! has got a resolved timestamp thus finds each restore that writes up to that timestamp.

use bytes::Bytes;
use client::{Attempt, Client, KeyRange};
use prost::Message as _;

use super::Run;
use crate::{Mode, Moment, Result};

const PREFIX: &str = "/basalt/restore/period/";

#[derive(prost::Message)]
struct Period {
    #[prost(bytes = "bytes", tag = "1")]
    start: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    end: Bytes,
    #[prost(bool, tag = "3")]
    is_raw: bool,
    #[prost(uint64, tag = "4")]
    started: u64,
    /// The last timestamp at which it is known to have run.
    #[prost(uint64, tag = "5")]
    until: u64,
}

/// Returns the start of a restore into a part of `range` that has run during `(since, to]`, if there is one.
///
/// # Errors
/// PD is unavailable, or refuses the user.
pub async fn find_restore(
    client: &Client,
    range: &KeyRange,
    is_raw: bool,
    (since, to): (u64, u64),
) -> Attempt<Option<Moment>> {
    let periods = client.pd.etcd_list(PREFIX).await?.into_iter().filter_map(|pair| Period::decode(pair.value).ok());
    let overlapping = periods.filter(|period| {
        period.is_raw == is_raw
            && since < period.until
            && period.started <= to
            && KeyRange::new(&period.start, &period.end).intersect(range).is_some()
    });
    Ok(overlapping.map(|period| period.started).min().map(Moment))
}

impl Run<'_> {
    /// Records that the restore has run from `started` until now.
    pub(super) async fn record_period(&self, started: u64) -> Result<()> {
        let (KeyRange { start, end }, until) = (self.scope.range.clone(), self.cluster.timestamp().await?);
        let period = Period { start, end, is_raw: self.scope.mode == Mode::Raw, started, until };
        self.store(format!("{PREFIX}{}", self.id).into(), period.encode_to_vec().into()).await
    }
}
