//! Core operators, which move a peer to another core of its store.
//!
//! They change nothing that a region heartbeat shows, and also apply to followers. They therefore travel in the
//! responses to core heartbeats, and end with a result in a later one. A region has at most one, because its leader
//! lets only one peer migrate at a time.

use super::controller::Controller;
use super::operator::{Kind, Record};
use super::spread::COOLDOWN;
use base::Instant;
use proto::corepb::{Move, MoveResult};
use proto::pdpb::OperatorStatus;
use std::collections::BTreeMap;
use std::time::Duration;

const OPERATORS_MAX: usize = 4096;
/// A store runs its moves one at a time, so this includes the wait for earlier ones.
const TIMEOUT: Duration = Duration::from_secs(600);
/// How long a peer is not scheduled after its move has failed.
const COOLDOWN_AFTER_FAILURE: Duration = Duration::from_secs(10);
/// A longer error of a store is cut off in the record.
const REASON_CHARS_MAX: usize = 256;

/// The move of one peer to another core.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "some field names say it all")]
pub struct CoreMove {
    pub region: u64,
    pub store: u64,
    pub to_core: u32,
    /// Whether an administrator requested it.
    pub is_admin: bool,
}

impl CoreMove {
    /// Returns the name of the operator.
    pub fn desc(&self) -> &'static str {
        if self.is_admin { "admin-transfer-core" } else { "balance-core" }
    }
}

/// A running move.
#[derive(Clone, Copy, Debug)]
pub struct CoreOperator {
    /// The move.
    pub plan: CoreMove,
    id: u64,
    created: Instant,
}

impl CoreOperator {
    /// Formats the operator like the other kinds.
    pub fn describe(&self, now: Instant) -> String {
        let CoreMove { region, store, to_core, is_admin } = self.plan;
        format!(
            "{} {{move the peer on store {store} to core {to_core}}} (kind:{}{}, region:{region}, runs:{})",
            self.plan.desc(),
            Kind::Core.name(),
            if is_admin { ",admin" } else { "" },
            super::duration::print(Duration::from_secs(now.since(self.created).as_secs())),
        )
    }
}

/// The running core operators. The [`Controller`] keeps the records of the finished ones.
#[derive(Debug, Default)]
pub struct CoreOperators {
    /// By region id.
    running: BTreeMap<u64, CoreOperator>,
    /// Until when the scheduler leaves a peer in place, by region and store.
    cooldowns: BTreeMap<(u64, u64), Instant>,
    last_id: u64,
}

impl CoreOperators {
    /// Returns the running operators, by region id.
    pub fn running(&self) -> &BTreeMap<u64, CoreOperator> {
        &self.running
    }

    pub(super) fn is_full(&self) -> bool {
        self.running.len() >= OPERATORS_MAX
    }

    /// Returns whether the scheduler may move the peer of `region` on `store`.
    pub(super) fn is_schedulable(&self, region: u64, store: u64) -> bool {
        !self.running.contains_key(&region) && !self.cooldowns.contains_key(&(region, store))
    }

    /// Starts an operator for a region that has none.
    pub(super) fn start(&mut self, controller: &mut Controller, now: Instant, plan: CoreMove) {
        // Ids follow the clock, so that the result of an earlier PD leader's move matches none of this leader's.
        self.last_id = now.0.max(self.last_id + 1);
        self.running.insert(plan.region, CoreOperator { plan, id: self.last_id, created: now });
        controller.count(plan.desc(), "create");
    }

    /// Finishes the operators of `store` that have a result. Returns its remaining moves, oldest first.
    pub(super) fn heartbeat(
        &mut self,
        controller: &mut Controller,
        now: Instant,
        store: u64,
        results: &[MoveResult],
    ) -> Vec<Move> {
        let on_store = self.running.values().filter(|operator| operator.plan.store == store);
        let mut moves: BTreeMap<u64, CoreMove> = on_store.map(|operator| (operator.id, operator.plan)).collect();
        for result in results {
            let Some(plan) = moves.remove(&result.id) else { continue };
            let status = if result.error.is_empty() { OperatorStatus::Success } else { OperatorStatus::Cancel };
            let reason: String = result.error.chars().take(REASON_CHARS_MAX).collect();
            self.finish(controller, now, plan.region, status, &reason);
        }
        moves.into_iter().map(|(id, plan)| Move { id, region_id: plan.region, to_core: plan.to_core }).collect()
    }

    /// Ends the operators that have timed out or whose store no longer reports, and the cooldowns that are over.
    pub(super) fn expire(&mut self, controller: &mut Controller, now: Instant, is_reporting: impl Fn(u64) -> bool) {
        self.cooldowns.retain(|_, until| now < *until);
        let outcome = |operator: &CoreOperator| match () {
            () if !is_reporting(operator.plan.store) => Some((OperatorStatus::Cancel, "the store stopped reporting")),
            () if now.since(operator.created) >= TIMEOUT => Some((OperatorStatus::Timeout, "the store sent no result")),
            () => None,
        };
        let ended: Vec<_> = self.running.iter().filter_map(|(id, operator)| Some((*id, outcome(operator)?))).collect();
        for (region, (status, reason)) in ended {
            self.finish(controller, now, region, status, reason);
        }
    }

    /// Ends the operator of `region`. Returns false if it has none.
    pub(super) fn finish(
        &mut self,
        controller: &mut Controller,
        now: Instant,
        region: u64,
        status: OperatorStatus,
        reason: &str,
    ) -> bool {
        let Some(operator) = self.running.remove(&region) else { return false };
        let cooldown = if status == OperatorStatus::Success { COOLDOWN } else { COOLDOWN_AFTER_FAILURE };
        self.cooldowns.insert((region, operator.plan.store), now + cooldown);
        let (desc, text) = (operator.plan.desc(), operator.describe(now));
        controller.add_record(Record { region, desc, kind: Kind::Core, status, finished: now, text }, reason);
        true
    }
}
