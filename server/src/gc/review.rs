//! Finds out why GC does not advance, for `basalt ctl health`. Every node keeps the times, so that they outlast a change
//! of leaders. The node that leads the first region reports.

use std::collections::BTreeMap;
use std::time::Duration;

use base::Instant;
use pd_client::{Clearance, GcKey, GcKeyKind, GcPoints, Notice, Obstacle, PdClient, PdClientError};

use super::clearing::{before, clear};
use super::worker;
use crate::Node;
use crate::coordinator::Coordinator;
use crate::coordinator::deadlock::leads_first_region;

/// Six rounds of GC take the life time, or at most an hour. A minute outlasts elections and restarts.
const STANDSTILL_MIN: Duration = Duration::from_secs(60);
const STANDSTILL_MAX: Duration = Duration::from_secs(3600);
/// A backup may hold the safe point for hours. After this time, which is TiCDC's limit too, a hold is a problem.
const HOLD_MAX: Duration = Duration::from_secs(24 * 3600);
/// A review reads several ranges of PD's keys, so it does not follow every poll.
const POLLS_PER_REVIEW: u64 = 3;
const NOTICES_MAX: usize = 32;
const STUCK: &str = "safe-point-stuck";

/// How long the cluster and each keyspace have been in their current state.
#[derive(Default)]
pub(super) struct Review {
    states: BTreeMap<Option<u32>, (State, Instant)>,
    polls: u64,
    /// When this node last resolved locks for a client whose GC does not finish.
    helped_at: Option<Instant>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct State {
    /// The nodes collect up to here.
    point: u64,
    /// The safe point is higher.
    awaits_locks: bool,
}

/// Who is meant to advance the safe points.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Driver {
    Nodes,
    Tidb,
    /// Clients may, at any interval or never.
    Nobody,
}

struct Facts<'a> {
    driver: Driver,
    life_time: Duration,
    now: u64,
    safe_points: &'a GcPoints,
    obstacles: &'a [Obstacle],
    keys: &'a [GcKey],
}

impl Review {
    /// Takes the result of a poll, and updates the node's notices.
    pub(super) async fn update(
        &mut self,
        node: &Node,
        coordinator: &Coordinator,
        pd: &PdClient,
        safe_points: &GcPoints,
        record: &Clearance,
    ) -> Result<(), PdClientError> {
        self.observe(safe_points, &record.cleared, executor::now());
        self.polls += 1;
        if !self.polls.is_multiple_of(POLLS_PER_REVIEW) && coordinator.gc_notices.borrow().is_empty() {
            return Ok(());
        }
        if !leads_first_region(coordinator).await {
            coordinator.gc_notices.take();
            return Ok(());
        }
        let driver = match worker::is_enabled(node) {
            false => Driver::Nobody,
            true if pd.has_tidb().await? => Driver::Tidb,
            true => Driver::Nodes,
        };
        let (keys, now, life_time) =
            (pd.gc_keys().await?, pd.timestamps(1).await?, crate::node::facts::known_gc_life_time(node));
        let facts = Facts { driver, life_time, now, safe_points, obstacles: &record.obstacles, keys: &keys };
        coordinator.gc_notices.replace(self.notices(&facts, executor::now()));
        Box::pin(self.help_client(node, pd, &facts, record)).await
    }

    fn observe(&mut self, safe_points: &GcPoints, cleared: &GcPoints, now: Instant) {
        let old = std::mem::take(&mut self.states);
        for (keyspace, point) in safe_points.combine(cleared, u64::min).iter() {
            let state = State { point, awaits_locks: point < safe_points.of(keyspace) };
            let unchanged = old.get(&keyspace).copied().filter(|(old, _)| *old == state);
            self.states.insert(keyspace, unchanged.unwrap_or((state, now)));
        }
    }

    fn notices(&self, facts: &Facts<'_>, now: Instant) -> Vec<Notice> {
        let ahead =
            facts.keys.iter().find(|key| key.is_ahead(facts.now)).map(|GcKey { kind, keyspace, ts, .. }| {
                let (name, newest) = (name(*keyspace), facts.now);
                let message = format!(
                    "the {kind} of {name} is {ts}, above the newest timestamp {newest}, so reads and backups fail; run \
                 `basalt ctl gc reset-safe-point`"
                );
                Notice::problem("safe-point-ahead", message)
            });
        let blocked = facts.obstacles.iter().filter(|obstacle| obstacle.is_refused).map(|obstacle| {
            Notice::problem(
                "gc-blocked",
                format!("GC of {} is blocked: {}", name(obstacle.keyspace), explain(obstacle)),
            )
        });
        let stuck = self
            .states
            .iter()
            .filter_map(|(keyspace, (state, since))| facts.stuck(*keyspace, *state, now.since(*since)));
        ahead.into_iter().chain(blocked).chain(stuck).take(NOTICES_MAX).collect()
    }

    /// TiDB and client-go advance the txn safe point, and then give up at the first lock that they cannot resolve. The
    /// nodes can resolve more kinds of locks, and name the others.
    async fn help_client(
        &mut self,
        node: &Node,
        pd: &PdClient,
        facts: &Facts<'_>,
        record: &Clearance,
    ) -> Result<(), PdClientError> {
        let is_long_ago = |time: Instant| executor::now().since(time) >= STANDSTILL_MAX;
        if facts.driver == Driver::Nodes || !self.helped_at.is_none_or(is_long_ago) {
            return Ok(());
        }
        let mut targets = facts.safe_points.map(|_| 0);
        for key in facts.keys.iter().filter(|key| key.kind == GcKeyKind::TxnSafePoint && !key.is_ahead(facts.now)) {
            let stands_still = self.states.get(&key.keyspace).is_some_and(|(_, since)| is_long_ago(*since));
            if stands_still && key.ts > facts.safe_points.of(key.keyspace) {
                targets.set(key.keyspace, key.ts);
            }
        }
        let pending = record.pending(&targets);
        if pending.highest() > 0 {
            self.helped_at = Some(executor::now());
            clear(node, pd, &pending).await?;
        }
        Ok(())
    }
}

impl Facts<'_> {
    /// Returns the notice for a keyspace that has been in `state` for `duration`, if GC should have advanced.
    fn stuck(&self, keyspace: Option<u32>, state: State, duration: Duration) -> Option<Notice> {
        let is_driven = self.driver == Driver::Nodes;
        let limit = if is_driven { self.life_time.clamp(STANDSTILL_MIN, STANDSTILL_MAX) } else { STANDSTILL_MAX };
        let is_overdue = (is_driven || (self.driver == Driver::Tidb && keyspace.is_none()))
            && state.point < before(self.now, self.life_time.saturating_add(limit));
        if duration < limit || !(state.awaits_locks || is_overdue) {
            return None;
        }
        let scope = keyspace.filter(|id| self.safe_points.keyspaces.contains_key(id));
        let has_scope_of = |other: Option<u32>| other.filter(|id| self.safe_points.keyspaces.contains_key(id)) == scope;
        let own = self.obstacles.iter().find(|obstacle| obstacle.keyspace == keyspace);
        let obstacle = own.or_else(|| self.obstacles.iter().find(|obstacle| has_scope_of(obstacle.keyspace)));
        let is_ahead = self.keys.iter().any(|key| key.keyspace == scope && key.is_ahead(self.now));
        // Another notice covers these.
        if is_ahead || own.is_some_and(|own| own.is_refused) || (scope != keyspace && !state.awaits_locks) {
            return None;
        }
        let mut holders =
            self.keys.iter().filter(|key| key.holds(scope, self.safe_points) && !key.has_expired(self.now));
        // TiDB stays just below a hold, and rounds down to a millisecond.
        let holder = holders.find(|key| !state.awaits_locks && before(key.ts, Duration::from_millis(1)) <= state.point);
        let (is_problem, cause) = match (holder, obstacle) {
            (Some(GcKey { kind, .. }), _) => {
                let remedy = match kind {
                    GcKeyKind::MinStartTs(_) => "end that transaction",
                    _ => "if its service has ended, remove it with `basalt ctl gc release`",
                };
                (duration >= HOLD_MAX, format!("the {kind} holds it; {remedy}"))
            }
            (None, Some(obstacle)) => (true, explain(obstacle)),
            (None, None) if is_driven || state.awaits_locks => {
                (true, "no round of GC finishes; see `basalt ctl gc` and the log of the first region's leader".into())
            }
            // TiDB's settings may ask for that.
            (None, None) => {
                (false, "TiDB does not advance it; run a TiDB without a keyspace, and check tidb_gc_enable".into())
            }
        };
        let (name, minutes) = (name(keyspace), duration.as_secs() / 60);
        let message = format!("GC of {name} has stood at timestamp {} for {minutes} min: {cause}", state.point);
        Some(Notice { kind: STUCK.into(), is_problem, message })
    }
}

fn name(keyspace: Option<u32>) -> String {
    keyspace.map_or("the cluster".into(), |id| format!("keyspace {id}"))
}

fn explain(Obstacle { start_ts, cause, .. }: &Obstacle) -> String {
    match start_ts {
        Some(start_ts) => format!("{cause}; run `basalt ctl gc resolve {start_ts}`"),
        None => format!("{cause}; GC resumes when the region is available"),
    }
}

#[cfg(test)]
mod tests {
    use proto::mvccpb::KeyValue;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);
    const NOW: u64 = 1 << 58;

    /// Returns the notices after `hours` without a change.
    fn after(hours: u32, driver: Driver, [safe_point, cleared]: [u64; 2], keys: &[GcKey]) -> Vec<Notice> {
        let [safe_points, cleared] = [safe_point, cleared].map(|cluster| GcPoints { cluster, ..GcPoints::default() });
        let (mut review, end) = (Review::default(), Instant(0) + HOUR * hours);
        [Instant(0), end].into_iter().for_each(|time| review.observe(&safe_points, &cleared, time));
        let facts = Facts { driver, life_time: 24 * HOUR, now: NOW, safe_points: &safe_points, obstacles: &[], keys };
        review.notices(&facts, end)
    }

    #[test]
    fn a_safe_point_is_stuck_only_if_it_should_have_moved() {
        let recent = before(NOW, 3 * HOUR);
        for (hours, driver, points, is_problem) in [
            (0, Driver::Nodes, [0, 0], None),
            (1, Driver::Nodes, [0, 0], Some(true)),
            (3, Driver::Nodes, [recent, recent], None),
            (3, Driver::Tidb, [recent, recent], None),
            (3, Driver::Tidb, [5, 5], Some(false)),
            (999, Driver::Nobody, [5, 5], None),
            (0, Driver::Nobody, [recent, 5], None),
            (1, Driver::Nobody, [recent, 5], Some(true)),
        ] {
            let found = after(hours, driver, points, &[]);
            assert_eq!(found.first().map(|notice| notice.is_problem), is_problem, "{hours} h at {points:?}");
        }
    }

    #[test]
    fn a_hold_is_named_and_becomes_a_problem_after_a_day() {
        let (key, value) = ("/pd/1/gc/safe_point/service/feed".into(), r#"{"safe_point":5}"#.into());
        let keys = Vec::from_iter(GcKey::decode(1, KeyValue { key, value, ..Default::default() }));
        for (hours, is_problem) in [(2, false), (24, true)] {
            let notice = after(hours, Driver::Nodes, [5, 5], &keys).remove(0);
            assert!(
                notice.message.contains("service safe point feed") && notice.is_problem == is_problem,
                "{notice:?}"
            );
        }
    }
}
