//! When each range was restored, as recorded in PD's etcd. A change feed lacks what a restore writes.
//!
//! A restore records its start before it fetches the timestamps of its writes. A subscriber that reads the records after it
//! has got a resolved timestamp thus finds each restore that writes up to that timestamp.

use backup_log::Checkpoints;
use base::KeyRange;
use bytes::Bytes;
use client::{Attempt, Client};
use prost::Message as _;
use proto::kvrpcpb as kv;

use super::Run;
use super::placement::Placement;
use crate::{Mode, Moment, Result};

const PREFIX: &str = "/basalt/restore/period/";
/// Beyond these limits, a record also covers the time between its oldest runs, and the keys between its ranges.
const RUNS_MAX: usize = 64;
const RANGES_MAX: usize = 256;

/// The restores of one selected range.
#[derive(Clone, prost::Message)]
pub(super) struct Periods {
    /// The keys that any run may have written.
    #[prost(message, repeated, tag = "1")]
    ranges: Vec<kv::KeyRange>,
    #[prost(bool, tag = "2")]
    is_raw: bool,
    /// The first timestamp of each run, oldest first.
    #[prost(uint64, repeated, tag = "3")]
    starts: Vec<u64>,
    /// The last timestamp at which each is known to have run.
    #[prost(uint64, repeated, tag = "4")]
    ends: Vec<u64>,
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
    let records = client.pd.etcd_list(PREFIX).await?.into_iter().filter_map(|pair| Periods::decode(pair.value).ok());
    let overlaps = |keys: &kv::KeyRange| base::keys::overlaps(&keys.start_key, &keys.end_key, &range.start, &range.end);
    let runs = records
        .filter(|record| record.is_raw == is_raw && record.ranges.iter().any(overlaps))
        .flat_map(|record| record.starts.into_iter().zip(record.ends));
    Ok(runs.filter(|(start, end)| *start <= to && since < *end).min().map(|(start, _)| Moment(start)))
}

impl Run<'_> {
    /// Records the start of this run. Returns the record without this run's end.
    pub(super) async fn begin_period(&self, placement: &Placement) -> Result<Periods> {
        let get = async || Ok(self.cluster.pd.etcd_get(&self.periods_key()).await?);
        let stored = self.cluster.retry("look for an earlier restore", get).await?.unwrap_or_default();
        let Periods { ranges, mut starts, mut ends, .. } = Periods::decode(stored.value).unwrap_or_default();
        if starts.len().min(ends.len()) >= RUNS_MAX {
            starts.remove(1);
            ends.remove(0);
        }
        starts.push(self.cluster.timestamp().await?);
        let mut written = Checkpoints::default();
        ranges.iter().for_each(|keys| written.raise(&keys.start_key, &keys.end_key, 1));
        placement.targets().for_each(|keys| written.raise(&keys.start, &keys.end, 1));
        if written.iter().count() > RANGES_MAX {
            written.raise(&self.scope.range.start, &self.scope.range.end, 1);
        }
        let ranges = written.iter().map(|(start_key, end_key, _)| kv::KeyRange { start_key, end_key }).collect();
        let periods = Periods { ranges, is_raw: self.scope.mode == Mode::Raw, starts, ends };
        self.extend_period(&periods).await.map(|()| periods)
    }

    /// Records that this run has lasted until now.
    pub(super) async fn extend_period(&self, begun: &Periods) -> Result<()> {
        let mut periods = begun.clone();
        periods.ends.push(self.cluster.timestamp().await?);
        self.store(self.periods_key(), periods.encode_to_vec().into()).await
    }

    fn periods_key(&self) -> Bytes {
        format!("{PREFIX}{}", self.id).into()
    }
}
