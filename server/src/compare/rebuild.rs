//! Rebuilds a replica in place: compares the region, chooses the good replicas, has one of them send a Raft snapshot, and
//! compares again. The old data stays until the snapshot is complete, and the peer keeps its log and its vote.

use std::time::Duration;

use base::keys::ends_before;
use bytes::Bytes;
use pd_client::Difference;
use proto::metapb;
use shard::consistency::protocol::{Method, ReplicaRequest};

use super::{CompareError, Comparer};
use crate::coordinator::version_of;

/// Attempts to compare the region, which a split, an election or a migration may interrupt.
const COMPARE_ATTEMPTS: u32 = 10;
const SNAPSHOT_ATTEMPTS: u32 = 3;
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Why a replica was not rebuilt.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages say it all")]
pub enum RebuildError {
    #[error("region {0} does not exist; it may have been merged, so run `basalt ctl health` again")]
    NoRegion(u64),
    #[error("the region has been merged with another; run `basalt ctl health` again")]
    Merged,
    #[error(transparent)]
    Pd(#[from] pd_client::PdClientError),
    #[error("the region has no replica on store {0}")]
    NoReplica(u64),
    #[error("this is the region's only replica")]
    OnlyReplica,
    #[error("a replica cannot be rebuilt from itself; name another store with --from-store")]
    OwnSource,
    #[error(
        "this replica agrees with the majority: {0}; if the majority is wrong, name the good replica with --from-store"
    )]
    InMajority(String),
    #[error("this replica may be the last good copy: {0}; check the data, and name the good replica with --from-store")]
    MayBeGood(String),
    #[error("failed to compare the replicas, which must all be up and readable: {0}")]
    Compare(CompareError),
    #[error("failed to replace the replica's data: {0}")]
    Snapshot(CompareError),
    #[error("the replica still differs after {SNAPSHOT_ATTEMPTS} snapshots; test its machine's memory and disk")]
    StillDiffers,
}

/// The outcome of a successful [`Comparer::rebuild`].
#[derive(Debug, PartialEq)]
pub struct Rebuilt {
    /// `false` if the replica already had the good data.
    pub was_replaced: bool,
    /// The difference that remains in other replicas.
    pub remaining: Option<Difference>,
}

/// Returns the stores with the good data: that of `from`, or else that of the majority.
///
/// Snapshots copy a revived key to new replicas, so a majority with more keys than the replica on `store` proves nothing.
fn good_stores(difference: &Difference, store: u64, from: Option<u64>) -> Result<Vec<u64>, RebuildError> {
    let on =
        |store| difference.replicas.iter().find(|replica| replica.store == store).ok_or(RebuildError::NoReplica(store));
    let good = match (from, difference.majority()) {
        (Some(from), _) => on(from)?,
        (None, Some(majority)) if majority.keys <= on(store)?.keys => majority,
        (None, _) => return Err(RebuildError::MayBeGood(difference.to_string())),
    };
    Ok(difference.replicas.iter().filter(|replica| replica.hash == good.hash).map(|replica| replica.store).collect())
}

fn check_stores(region: &metapb::Region, store: u64, from: Option<u64>) -> Result<(), RebuildError> {
    let is_missing = |store: &u64| region.peers.iter().all(|peer| peer.store_id != *store);
    match [store].into_iter().chain(from).find(is_missing) {
        Some(missing) => Err(RebuildError::NoReplica(missing)),
        None if region.peers.len() == 1 => Err(RebuildError::OnlyReplica),
        None if from == Some(store) => Err(RebuildError::OwnSource),
        None => Ok(()),
    }
}

impl Comparer {
    /// Gives the replica of `region` on `store` the data of the majority, or that of the replica on the store `from`.
    /// If the region splits meanwhile, this covers all its parts.
    pub async fn rebuild(&self, region: u64, store: u64, from: Option<u64>) -> Result<Rebuilt, RebuildError> {
        let whole = self.pd.region_by_id(region).await?.ok_or(RebuildError::NoRegion(region))?;
        let (mut key, mut rebuilt) = (whole.start_key.clone(), Rebuilt { was_replaced: false, remaining: None });
        loop {
            let (part, Rebuilt { was_replaced, remaining }) =
                Box::pin(self.rebuild_part(&whole, &key, store, from)).await?;
            rebuilt.was_replaced |= was_replaced;
            rebuilt.remaining = rebuilt.remaining.or(remaining);
            if ends_before(&part.end_key, &whole.end_key) {
                key = part.end_key;
                continue;
            }
            if version_of(&part) != version_of(&whole) {
                // The results of the parts replace the old record.
                self.pd.record_comparison(&whole, None).await?;
            }
            return match rebuilt.remaining {
                Some(difference) if !rebuilt.was_replaced && from.is_none() => {
                    Err(RebuildError::InMajority(difference.to_string()))
                }
                _ => Ok(rebuilt),
            };
        }
    }

    /// Rebuilds the part of `whole` that holds `key`, and returns that part's region.
    async fn rebuild_part(
        &self,
        whole: &metapb::Region,
        key: &Bytes,
        store: u64,
        from: Option<u64>,
    ) -> Result<(metapb::Region, Rebuilt), RebuildError> {
        let mut failure = None;
        for attempt in 0..=SNAPSHOT_ATTEMPTS {
            let (region, remaining) = Box::pin(self.compare_current(key, store, from)).await?;
            let good = remaining.as_ref().map_or(Ok(vec![store]), |difference| good_stores(difference, store, from))?;
            if good.contains(&store) {
                return Ok((region, Rebuilt { was_replaced: attempt > 0, remaining }));
            }
            // The administrator has not judged the keys that a merge has added.
            if region.start_key < whole.start_key || ends_before(&whole.end_key, &region.end_key) {
                return Err(RebuildError::Merged);
            }
            if attempt < SNAPSHOT_ATTEMPTS {
                let sources =
                    region.peers.iter().filter(|peer| good.contains(&peer.store_id)).map(|peer| peer.id).collect();
                let request = ReplicaRequest { region, sources, ..Default::default() };
                failure = self.call(store, Method::Rebuild, &request).await.err();
            }
        }
        Err(failure.map_or(RebuildError::StillDiffers, RebuildError::Snapshot))
    }

    /// Fetches the region of `key` from PD, checks that it is on the given stores, and compares it.
    async fn compare_current(
        &self,
        key: &Bytes,
        store: u64,
        from: Option<u64>,
    ) -> Result<(metapb::Region, Option<Difference>), RebuildError> {
        let mut failure = CompareError::Changed;
        for attempt in 0..COMPARE_ATTEMPTS {
            executor::sleep(RETRY_PAUSE * attempt).await;
            let Some((region, _)) = self.pd.region(key.clone()).await? else { continue };
            check_stores(&region, store, from)?;
            match self.compare(&region, true).await {
                Ok(difference) => return Ok((region, difference)),
                Err(error) => failure = error,
            }
            if matches!(failure, CompareError::Unreachable(..) | CompareError::Unsupported(_)) {
                break;
            }
        }
        Err(RebuildError::Compare(failure))
    }
}

#[cfg(test)]
mod tests {
    use pd_client::ReplicaHash;

    use super::*;

    #[test]
    fn only_a_clear_majority_or_the_administrator_names_the_good_data() {
        // Each word is a replica's data, with one key per letter. The replica on store 1 is to be rebuilt.
        for (data, from, expected) in [
            ("ab a a", None, Some(vec![2, 3])),
            ("b a c a a", None, Some(vec![2, 4, 5])),
            ("a ab ab", None, None),
            ("ab a", None, None),
            ("ab ab a a", None, None),
            ("a b c", None, None),
            ("a ab ab", Some(3), Some(vec![2, 3])),
            ("ab ab a", Some(3), Some(vec![3])),
        ] {
            let replica =
                |(store, data): (u64, &str)| ReplicaHash { store, hash: data.into(), keys: data.len() as u64 };
            let difference = Difference::among(&Default::default(), (1..).zip(data.split(' ')).map(replica).collect());
            assert_eq!(good_stores(&difference.expect("a difference"), 1, from).ok(), expected, "{data}");
        }
    }
}
