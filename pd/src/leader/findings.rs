//! Applies the [health checks](crate::health) to the leader's state, for the console and the metrics.

use super::LeaderState;
use super::recovery::recovery_notice;
use super::regions::health::differences;
use crate::health::{Finding, RegionFault, SchedulingFacts, StoreFacts, check_stores};
use bytes::Bytes;
use pd_client::{Conditions, Notice};
use pd_core::schedule::{Checker, DISCONNECTED_AFTER};
use pd_core::state::GcScope;
use proto::metapb::{Store, StoreState};
use proto::mvccpb::KeyValue;

/// Returns all findings but those about PD's members. The cost does not depend on the number of regions.
pub(crate) fn findings(leader_state: &LeaderState) -> Vec<Finding> {
    let stores = leader_state.peek().stores();
    let mut found = check_regions(leader_state, stores.len() == 1);
    let low_space_ratio = leader_state.scheduler().config().low_space_ratio;
    found.extend(check_stores(&store_facts(leader_state, &stores), low_space_ratio));
    found.extend(differences(leader_state).iter().map(Finding::from));
    found.extend(notices(leader_state).into_iter().map(Finding::from));
    found.extend(scheduling_facts(leader_state).check());
    found
}

fn check_regions(leader_state: &LeaderState, is_single_node: bool) -> Vec<Finding> {
    // A count from before the first region heartbeat would show a new cluster as healthy.
    let Some(health) = leader_state.regions.health().filter(|health| health.checked > 0) else {
        return vec![Finding::warning("unchecked", &[], "PD is still checking the regions")];
    };
    let faults = RegionFault::ALL.into_iter().zip(health.by_worst_fault).filter(|(_, count)| *count > 0);
    let faults = faults.map(|(fault, count)| fault.finding(count, &[], is_single_node));
    faults.chain(Finding::range_holes(health.holes)).collect()
}

fn store_facts(leader_state: &LeaderState, stores: &[Store]) -> Vec<StoreFacts> {
    let mut posted =
        Conditions::collect(&pairs(leader_state, &[Conditions::PREFIX]), leader_state.clock.now().millis());
    let (scheduler, tree) = (leader_state.scheduler(), leader_state.regions.tree());
    let facts = stores.iter().filter(|store| store.state() != StoreState::Tombstone).map(|store| {
        let silence = leader_state.stores.silence(store.id);
        StoreFacts {
            id: store.id,
            address: store.address.clone(),
            outage: (silence >= DISCONNECTED_AFTER)
                .then(|| format!("has sent no heartbeat for {} s", silence.as_secs())),
            is_offline: store.state() == StoreState::Offline,
            evacuation: scheduler.evacuation(executor::now(), &tree, store.id).map(|progress| progress.to_string()),
            stats: leader_state.stores.report(store.id).stats,
            conditions: posted.remove(&store.id).unwrap_or_default(),
        }
    });
    facts.collect()
}

fn scheduling_facts(leader_state: &LeaderState) -> SchedulingFacts {
    let scheduler = leader_state.scheduler();
    let checkers = [Checker::Replica, Checker::Split, Checker::Merge].map(|checker| checker.name().to_owned());
    let names = scheduler.schedulers().into_iter().chain(checkers);
    SchedulingFacts {
        is_halted: scheduler.config().halt_scheduling,
        granted_stores: scheduler.config().schedulers.grant_leader.iter().copied().collect(),
        evicted_stores: scheduler.config().schedulers.evict_leader.iter().copied().collect(),
        paused: names.filter(|name| scheduler.is_paused(name, executor::now())).collect(),
    }
}

/// Returns the notices of the stores, of the log backup and of PD's recovery.
pub(crate) fn notices(leader_state: &LeaderState) -> Vec<Notice> {
    let mut notices = Notice::collect(&pairs(leader_state, &Notice::PREFIXES), executor::unix_time().millis());
    let barriers = leader_state.peek().gc_state(GcScope::CLUSTER, leader_state.clock.now()).barriers;
    notices.extend(barriers.iter().find_map(|barrier| recovery_notice(&barrier.id, barrier.expires_at)));
    notices
}

fn pairs(leader_state: &LeaderState, prefixes: &[&str]) -> Vec<KeyValue> {
    let state = leader_state.peek();
    let records = prefixes.iter().flat_map(|prefix| state.space().prefix(prefix.as_bytes()));
    let pairs = records.map(|(key, record)| KeyValue {
        key: Bytes::copy_from_slice(key),
        value: record.value.clone(),
        mod_revision: record.mod_revision,
        ..Default::default()
    });
    pairs.collect()
}
