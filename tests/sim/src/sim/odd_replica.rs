//! Damages one replica behind Raft's back, and follows the versions of its data until an administrator has chosen one.
//!
//! The damage is to a *canary*, a key that no workload reads, so that the workloads' own checks stay exact.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use engine::{Engine, WriteMode, data_range};
use mvcc::Cf;
use mvcc::txn::{TimeStamp, key};
use pd_client::Difference;
use server::{Comparer, RebuildError, Rebuilt};
use shard::{stored_data, stored_peers};

use super::Feature;
use super::cluster::{Cluster, RECOVERY_LIMIT};
use super::comparison::connect;
use super::invariants::{self, NodeView};

const COMMAND_LIMIT: Duration = Duration::from_secs(1200);

/// The canary's value on one replica.
pub(super) type Version = Option<Bytes>;

/// What has happened to the canary on the odd replica.
#[derive(Clone, Copy, Debug)]
pub(super) enum Damage {
    Lost,
    Surplus,
    Changed,
}

impl Damage {
    pub(super) const ALL: [Damage; 3] = [Damage::Lost, Damage::Surplus, Damage::Changed];

    /// Returns the good version and the bad one. The values are write records, which suit any CF.
    pub(super) fn versions(self) -> [Version; 2] {
        let [good, bad] = [b"P\x01v\x01g", b"P\x01v\x01b"].map(|value| Some(Bytes::from_static(value)));
        match self {
            Damage::Lost => [good, None],
            Damage::Surplus => [None, bad],
            Damage::Changed => [good, bad],
        }
    }
}

/// Returns the stored key. It lies above the workloads' keys, and its timestamp above all safe points.
pub(super) fn canary() -> Bytes {
    key::versioned(&key::encode(b"y-canary"), TimeStamp(1 << 62))
}

fn engines_with_canary(view: &NodeView) -> impl Iterator<Item = &Engine> {
    view.engines.iter().filter(|engine| {
        let mut regions = stored_peers(engine, view.store).unwrap_or_default().into_iter().map(|peer| peer.region);
        regions.any(|region| base::keys::contains(&region.start_key, &region.end_key, &canary()))
    })
}

impl Cluster {
    /// Writes the bad version to the replica on the store `odd`, and the good one to all others.
    pub(super) fn plant_canary(&self, [good, bad]: &[Version; 2], odd: u64) {
        let cf = if self.plan.has(Feature::Raw) && !self.plan.has(Feature::ApiV2) { Cf::Write } else { Cf::Default };
        for view in self.views() {
            let Some(value) = (if view.store.0 == odd { bad } else { good }) else { continue };
            for engine in engines_with_canary(&view) {
                let mut batch = engine.batch();
                batch.put_data(cf, &canary(), value);
                assert!(engine.write(batch, WriteMode::Blocking).is_ok() && engine.flush().is_ok());
            }
        }
    }

    /// Returns the version on each serving store that has a readable replica.
    pub(super) fn canary_versions(&self) -> BTreeMap<u64, Version> {
        let (start, end) = data_range(&canary(), &[&canary()[..], &[0]].concat());
        let read = |view: &NodeView| {
            let mut pairs = stored_data(engines_with_canary(view).next()?, &start, &end).ok()?;
            Some((view.store.0, pairs.pop().map(|(_, _, value)| value)))
        };
        self.views().iter().filter_map(read).collect()
    }

    /// Compares the canary's region now.
    pub(super) fn compare_canary(&self) {
        self.retry_until_some("compare a region", async |client| {
            let (region, _) = client.pd.region(&canary()).await.ok()?;
            Box::pin(Comparer::new(connect().await?, Default::default()).compare(&region, true)).await.ok().map(drop)
        });
    }

    /// Waits until the replicas have exactly these versions. A snapshot hides a replica for a moment.
    pub(super) fn expect_versions(&self, expected: &[Version]) {
        self.run_until_ok(RECOVERY_LIMIT, |_| {
            let found = self.canary_versions();
            let is_expected = BTreeSet::from_iter(found.values()) == BTreeSet::from_iter(expected);
            is_expected.then_some(()).ok_or_else(|| format!("the versions must be {expected:?}, but are {found:?}"))
        });
    }

    pub(super) fn expect_leader_with(&self, version: &Version) {
        self.run_until_ok(RECOVERY_LIMIT, |_| {
            let leader = self.leader_node(&canary()).map(|node| self.serving_store_of(node));
            let is_right = leader.is_some_and(|store| self.canary_versions().get(&store) == Some(version));
            is_right.then_some(()).ok_or_else(|| format!("store {leader:?} leads with the wrong version"))
        });
    }

    /// Runs the first command of the advice, as it is printed.
    pub(super) fn follow_advice(&self, difference: &Difference) -> Result<Rebuilt, RebuildError> {
        let advice = difference.advice();
        let command = advice.split('`').nth(1).expect("a command");
        let flag = |name: &str| command.split(' ').skip_while(|word| *word != name).nth(1)?.parse::<u64>().ok();
        let (region, store, from) =
            (flag("--region").expect("a region"), flag("--store").expect("a store"), flag("--from-store"));
        let pd = async || loop {
            match connect().await {
                Some(pd) => return pd,
                None => executor::sleep(Duration::from_millis(100)).await,
            }
        };
        let result = self.block_on(COMMAND_LIMIT, async move {
            Comparer::new(pd().await, Default::default()).rebuild(region, store, from).await
        });
        tracing::info!(time = ?self.sim.now(), %difference, command, ?result, "followed the advice");
        result
    }

    /// Follows the advice for the only finding, which must leave equal replicas with `version`.
    pub(super) fn resolve_to(&self, version: &Version) {
        let [found] = &self.differences()[..] else { panic!("seed {}: {:?}", self.seed, self.differences()) };
        assert_eq!(self.follow_advice(found).expect("the advice works").remaining, None, "seed {}", self.seed);
        assert_eq!(self.differences(), [], "seed {}", self.seed);
        self.run_until_ok(RECOVERY_LIMIT, invariants::compare);
        self.expect_versions(std::slice::from_ref(version));
    }
}
