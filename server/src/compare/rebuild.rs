//! Rebuilds a replica in place: compares the region, records the administrator's choice, has a good replica send a Raft
//! snapshot, and compares again. The old data stays until the snapshot is complete, and the peer keeps its log and its vote.
//!
//! A replica that is down, corrupt or far behind cannot be compared. The recorded choice lets Raft, the SST repair or PD
//! replace it.

use std::time::Duration;

use base::keys::ends_before;
use bytes::Bytes;
use pd_client::{Difference, ReplicaHash};
use proto::basalt::{ReplicaClient, ReplicaRequest};
use proto::metapb;

use super::review::review;
use super::{CompareError, Comparer};

/// Attempts to compare the region, which a split, an election or a migration may interrupt.
const COMPARE_ATTEMPTS: u32 = 10;
/// After this many, a choice rests on the record alone. The region may have no quorum without the replica.
const ATTEMPTS_BEFORE_CHOICE: u32 = 2;
const SNAPSHOT_ATTEMPTS: u32 = 3;
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// The node goes on without its caller, for as long as the snapshot makes progress.
const REBUILD_TIMEOUT: Duration = Duration::from_secs(3600);

/// Why a replica was not rebuilt.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages say it all")]
pub enum RebuildError {
    #[error("region {0} does not exist; it may have been merged, so run `basalt ctl health` again")]
    NoRegion(u64),
    #[error("the region has been merged with another; run `basalt ctl health` again")]
    Merged,
    #[error("the difference is recorded for region {0}, which has split; rebuild that region instead")]
    Split(u64),
    #[error(
        "the replica on store {0} is down, unreadable or too far behind, so its data cannot replace the others'; try again when it has caught up"
    )]
    NoSource(u64),
    #[error(
        "the replica is down or has not caught up yet; the choice is recorded, so the cluster may now replace it; run the command again if `basalt ctl health` keeps listing the region"
    )]
    Deferred,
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

/// An administrator's request.
struct Choice {
    /// The keys that the administrator has judged.
    whole: metapb::Region,
    store: u64,
    from: Option<u64>,
    /// The record at the start. It knows the version on `from` even if that replica has moved since.
    found: Option<Difference>,
}

impl Choice {
    fn check_stores(&self, peers: &[metapb::Peer]) -> Result<(), RebuildError> {
        let is_missing = |store: &u64| {
            peers.iter().all(|peer| peer.store_id != *store)
                && self.found.as_ref().is_none_or(|found| found.holder(*store).is_none())
        };
        match [self.store].into_iter().chain(self.from).find(is_missing) {
            Some(missing) => Err(RebuildError::NoReplica(missing)),
            None if peers.len() == 1 && self.found.is_none() => Err(RebuildError::OnlyReplica),
            None if self.from == Some(self.store) => Err(RebuildError::OwnSource),
            None => Ok(()),
        }
    }

    fn covers(&self, region: &metapb::Region) -> bool {
        self.whole.start_key <= region.start_key && !ends_before(&self.whole.end_key, &region.end_key)
    }

    /// Returns a replica with the good data: that of `from`, or else that of an earlier choice or of the majority.
    ///
    /// Snapshots may have spread a revived key before it was found, so a majority with more keys proves nothing.
    fn good<'a>(&'a self, record: &'a Difference) -> Result<&'a ReplicaHash, RebuildError> {
        let is_clear = |good: &&ReplicaHash| {
            record.is_decided() || record.holder(self.store).is_none_or(|own| good.keys <= own.keys)
        };
        match self.from {
            Some(from) => {
                record.holder(from).or_else(|| self.found.as_ref()?.holder(from)).ok_or(RebuildError::NoSource(from))
            }
            None => record.good().filter(is_clear).ok_or_else(|| RebuildError::MayBeGood(record.to_string())),
        }
    }

    /// Returns `record` with the replica discarded, or `None` if it has the good data or has left `region`.
    fn apply(
        &self,
        record: &Difference,
        region: &metapb::Region,
        compared: &[u64],
    ) -> Result<Option<Difference>, RebuildError> {
        let good = self.good(record)?;
        let is_member = region.peers.iter().any(|peer| peer.store_id == self.store);
        if !is_member || record.stores_with(&good.hash).contains(&self.store) {
            return Ok(None);
        }
        let mut chosen = record.clone();
        chosen.choose(&good.hash, self.store, compared);
        let is_reversal = record.good().is_some_and(|before| before.hash != good.hash);
        // If only the odd replica is up to date, it may have the only copy of later writes.
        let needs_proof = is_reversal || compared.contains(&self.store);
        let has_source = chosen.trusted_stores().iter().any(|store| !needs_proof || compared.contains(store));
        if has_source { Ok(Some(chosen)) } else { Err(RebuildError::NoSource(good.store)) }
    }
}

impl Comparer {
    /// Gives the replica of `region` on `store` the data of the majority, or that of the replica on the store `from`.
    /// If the region has split since the difference was recorded, this covers all its parts.
    pub async fn rebuild(&self, region: u64, store: u64, from: Option<u64>) -> Result<Rebuilt, RebuildError> {
        let choice = Box::pin(self.prepare(region, store, from)).await?;
        let (mut key, mut rebuilt) = (choice.whole.start_key.clone(), Rebuilt { was_replaced: false, remaining: None });
        loop {
            let (part, Rebuilt { was_replaced, remaining }) = Box::pin(self.rebuild_part(&choice, &key)).await?;
            rebuilt.was_replaced |= was_replaced;
            rebuilt.remaining = rebuilt.remaining.or(remaining);
            if ends_before(&part.end_key, &choice.whole.end_key) {
                key = part.end_key;
                continue;
            }
            return match rebuilt.remaining {
                Some(difference) if !rebuilt.was_replaced && from.is_none() => {
                    Err(RebuildError::InMajority(difference.to_string()))
                }
                _ => Ok(rebuilt),
            };
        }
    }

    async fn prepare(&self, id: u64, store: u64, from: Option<u64>) -> Result<Choice, RebuildError> {
        let (region, records) = (self.pd.region_by_id(id).await?, self.pd.differences().await?);
        let found = records.iter().find(|record| record.region == id).cloned();
        let whole = found.as_ref().map(Difference::compared_region).or_else(|| region.clone());
        let choice = Choice { whole: whole.ok_or(RebuildError::NoRegion(id))?, store, from, found };
        choice.check_stores(&region.unwrap_or_default().peers)?;
        for parent in records.iter().filter(|record| record.region != id && record.overlaps(&choice.whole)) {
            Box::pin(review(self, parent, true)).await.map_err(|_| RebuildError::Split(parent.region))?;
        }
        Ok(choice)
    }

    /// Rebuilds the part that holds `key`, and returns that part's region.
    async fn rebuild_part(&self, choice: &Choice, key: &Bytes) -> Result<(metapb::Region, Rebuilt), RebuildError> {
        let (mut failure, mut snapshots, mut was_replaced) = (RebuildError::Compare(CompareError::Changed), 0, false);
        for attempt in 0..COMPARE_ATTEMPTS + SNAPSHOT_ATTEMPTS {
            executor::sleep(RETRY_PAUSE * (attempt - snapshots)).await;
            let Some((region, _)) = self.pd.region(key.clone()).await? else { continue };
            let examined = Box::pin(self.examine(&region, true)).await;
            let examined =
                examined.map(|all| Vec::from_iter(all.replicas.into_iter().map(|(replica, _)| replica.store)));
            let old = self.records_of(&region).await?;
            let (record, compared) = match (&old[..], examined) {
                ([], Ok(_)) => return Ok((region, Rebuilt { was_replaced, remaining: None })),
                ([], Err(error @ CompareError::Unreachable(..))) => {
                    return Err(RebuildError::Compare(error));
                }
                ([record], Ok(compared)) => (record, compared),
                ([record], Err(_)) if attempt >= ATTEMPTS_BEFORE_CHOICE && !record.is_settled() => (record, Vec::new()),
                (_, result) => {
                    failure = result.err().map_or(failure, RebuildError::Compare);
                    continue;
                }
            };
            // The administrator has not judged the keys that a merge has added.
            if !choice.covers(&region) || !choice.covers(&record.compared_region()) {
                return Err(RebuildError::Merged);
            }
            if record.is_settled() {
                let is_known = record.lists_all(&region) || record.trusts_copies();
                if is_known && Box::pin(self.record(&region, &old, &[])).await.is_ok() {
                    return Ok((region, Rebuilt { was_replaced, remaining: None }));
                }
                continue;
            }
            let Some(chosen) = choice.apply(record, &region, &compared)? else {
                return Ok((region, Rebuilt { was_replaced, remaining: Some(record.clone()) }));
            };
            if snapshots == SNAPSHOT_ATTEMPTS {
                break;
            }
            let good = chosen.trusted_stores();
            if let Err(error) = Box::pin(self.record(&region, &old, &[chosen])).await {
                failure = RebuildError::Compare(error);
                continue;
            }
            was_replaced = true;
            let sources =
                region.peers.iter().filter(|peer| good.contains(&peer.store_id) && compared.contains(&peer.store_id));
            let sources = sources.map(|peer| peer.id).collect();
            let request = ReplicaRequest { sources, region: Some(region), ..Default::default() };
            if compared.contains(&choice.store) {
                snapshots += 1;
                let send = self.call_within(REBUILD_TIMEOUT, choice.store, ReplicaClient::rebuild, &request);
                let sent = Box::pin(send).await;
                failure = sent.err().map_or(RebuildError::StillDiffers, RebuildError::Snapshot);
                continue;
            }
            failure = RebuildError::Deferred;
            if let Err(CompareError::Unreachable(..)) =
                Box::pin(self.call(choice.store, ReplicaClient::reload, &request)).await
            {
                break;
            }
        }
        Err(failure)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn the_only_replica_that_is_up_to_date_is_not_discarded() {
        let peers = (1..=3).map(|id| metapb::Peer { id, store_id: id, ..Default::default() }).collect();
        let whole = metapb::Region { peers, ..Default::default() };
        let replicas =
            (1..).zip(["b", "a", "a"]).map(|(store, hash)| ReplicaHash { store, hash: hash.into(), keys: 1 });
        let record = Difference::among(&whole, replicas.collect()).expect("a difference");
        let choice = Choice { whole, store: 1, from: Some(2), found: None };
        assert_matches!(choice.apply(&record, &choice.whole, &[1]), Err(RebuildError::NoSource(2)));
        assert_matches!(choice.apply(&record, &choice.whole, &[1, 3]), Ok(Some(_)));
    }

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
            let record = difference.expect("a difference");
            let choice = Choice { whole: Default::default(), store: 1, from, found: None };
            assert_eq!(choice.good(&record).ok().map(|good| record.stores_with(&good.hash)), expected, "{data}");
        }
    }
}
