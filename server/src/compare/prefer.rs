//! Has a region whose replicas differ serve one version of its data, so that an administrator can read that version.

use super::{CompareError, Comparer};

/// Why a replica's data does not serve.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages say it all")]
pub enum PreferError {
    #[error("no difference is recorded for this region; `basalt ctl health` lists those that have one")]
    NoDifference,
    #[error("no comparison has included a replica on store {0}")]
    NoReplica(u64),
    #[error("the replica on store {0} awaits its rebuild; finish that with `basalt ctl rebuild-replica`")]
    Rebuilding(u64),
    #[error("failed to change the record; run the command again: {0}")]
    Record(#[from] CompareError),
}

impl Comparer {
    /// Has the replicas with the data on `store` lead `region`. It replaces no data, and needs no quorum.
    pub async fn prefer(&self, region: u64, store: u64) -> Result<(), PreferError> {
        let found = self.pd.differences().await.map_err(CompareError::from)?;
        let old = found.into_iter().find(|found| found.region == region).ok_or(PreferError::NoDifference)?;
        if let Some(discarded) = old.discarded_stores().first() {
            return Err(PreferError::Rebuilding(*discarded));
        }
        let mut new = old.clone();
        new.prefer(&old.holder(store).ok_or(PreferError::NoReplica(store))?.hash);
        let region = self.pd.region_by_id(region).await.map_err(CompareError::from)?.unwrap_or_default();
        Ok(Box::pin(self.record(&region, &[old], &[new])).await?)
    }
}
