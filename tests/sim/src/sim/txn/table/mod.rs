//! A *table* is a range of transactional keys with a single owner, who therefore knows every version.
//!
//! That makes operations checkable that bypass transactions: imports, flashbacks, restores and drops. The owner reads
//! the present and the past from all replicas. A read below the safe point may be refused, but no read may be wrong.

mod admin;
mod lookup;
mod model;
mod read;
mod write;

use std::cell::{Cell, RefCell};
use std::fmt::Debug;
use std::rc::Rc;
use std::time::Duration;

use base::Prng;
use bytes::Bytes;

use super::requests::{Duplicates, RpcFaults, TxnClient};
use crate::sim::gc_holds::GcHolds;
use crate::sim::workload::{Blocked, History, count};
use crate::sim::{Feature, Plan};
use model::Rows;

/// The number of tables. With keyspaces, a table's number is the id of its keyspace.
pub(in crate::sim) const TABLES: u64 = 3;
/// The table whose keyspace has its own safe point.
const OWN_GC_TABLE: u64 = 1;
const ROWS: u64 = 16;
/// The prefix of the keys that are only written for GC to remove.
const GARBAGE_ROW: u64 = ROWS + 2;
/// How long a step that must succeed is retried. It outlasts all faults of a run.
const RETRY_LIMIT: Duration = Duration::from_secs(240);

/// Returns the start of a table. A table that is dropped continues in its next generation.
fn prefix(plan: &Plan, number: u64, generation: u64) -> Bytes {
    let keyspace = if plan.has(Feature::Keyspaces) { number as u8 } else { 0 };
    let name = match plan.has(Feature::IndexLookups) {
        true => [&b"t"[..], &test_plans::ordered(table_id(number, generation))].concat(),
        false => format!("T{number}-{generation:03}-").into_bytes(),
    };
    [&[b'x', 0, 0, keyspace], &name[..]].concat().into()
}

/// Returns the id that a table with an index has in its keys.
fn table_id(number: u64, generation: u64) -> i64 {
    (1000 * number + generation) as i64
}

fn row_key(plan: &Plan, (number, generation): (u64, u64), row: u64) -> Bytes {
    let kind = if plan.has(Feature::IndexLookups) { "_r" } else { "" };
    [&prefix(plan, number, generation), format!("{kind}{row:02}").as_bytes()].concat().into()
}

pub(in crate::sim) fn draw_table_key(plan: &Plan, prng: &mut Prng) -> Bytes {
    row_key(plan, (prng.below(TABLES), 0), prng.below(ROWS))
}

pub(super) struct Table {
    number: u64,
    generation: Cell<u64>,
    client: TxnClient,
    history: Rc<History>,
    /// Set if the table's keyspace has its own safe point.
    own_holds: Option<GcHolds>,
    rows: RefCell<Rows>,
    /// Timestamps between operations, at which the table can be read.
    moments: RefCell<Vec<u64>>,
    values_generated: Cell<u64>,
    /// Whether a restore, an import or an unanswered flashback may have left a gap in the log, which lasts long if a
    /// request had no outcome.
    has_gap: Cell<bool>,
    cached: RefCell<Option<read::CachedChecksum>>,
}

impl Table {
    pub(super) fn new(number: u64, mut prng: Prng, history: Rc<History>, delayed: Rc<Duplicates>) -> Table {
        let inner = Rc::new(history.raw_client(&mut prng));
        Table {
            number,
            generation: Cell::new(0),
            client: TxnClient { inner, prng: RefCell::new(prng), faults: RpcFaults::default(), delayed },
            own_holds: (history.plan.has(Feature::Keyspaces) && number == OWN_GC_TABLE).then(GcHolds::default),
            history,
            rows: RefCell::default(),
            moments: RefCell::default(),
            values_generated: Cell::new(0),
            has_gap: Cell::new(false),
            cached: RefCell::default(),
        }
    }

    pub(super) async fn run(self: Rc<Self>, stop: Rc<Cell<bool>>) {
        if self.own_holds.is_some() {
            self.retry("hold the safe point", async || self.advance_own_safe_point(self.timestamp().await).await).await;
        }
        if self.history.plan.has(Feature::Gc) {
            Box::pin(self.leave_garbage()).await;
        }
        while !stop.get() {
            if self.history.blocked.get() == Blocked::Nothing {
                let now = self.timestamp().await;
                self.moments.borrow_mut().push(now);
                Box::pin(self.operation(now)).await;
                if self.history.plan.has(Feature::HotScans) {
                    Box::pin(self.scan_all_replicas()).await;
                }
                count(&self.history.operations);
            }
            // The first table is the busiest, so that regions of the others can fall asleep.
            self.client.pause(if self.number == 0 { 200 } else { 1000 }).await;
        }
        count(&self.history.workers_done);
    }

    async fn operation(&self, now: u64) {
        let has = |feature| self.history.plan.has(feature);
        match self.client.below(24) {
            0..=2 if has(Feature::Imports) => self.import().await,
            // A flashback replaces any other in its region, so only one owner runs them.
            3 | 21 if has(Feature::Flashback) && self.number == 0 => {
                match has(Feature::CarelessClient) {
                    true => Box::pin(self.flash_back_over_lock()).await,
                    false => self.flash_back().await,
                }
                drop(self.scan(self.timestamp().await, None).await);
            }
            4 if has(Feature::DestroyRange) && self.client.one_in(2) => self.drop_table().await,
            5 if has(Feature::SharedLocks) => self.share_lock().await,
            6..=8 if has(Feature::Coprocessor) => drop(self.checksum(now).await),
            9 | 10 if has(Feature::Gc) && self.own_holds.is_some() => {
                drop(self.advance_own_safe_point(self.draw_moment()).await)
            }
            11 if has(Feature::Backups) => Box::pin(self.back_up_and_restore(now)).await,
            // It also takes some turns of absent features.
            4..=8 | 22 | 23 if has(Feature::Backups) && has(Feature::LogBackup) => {
                Box::pin(self.roll_forward(now)).await
            }
            12 | 13 if has(Feature::IndexLookups) => drop(Box::pin(self.look_up(now)).await),
            15 if has(Feature::IndexLookups) => drop(Box::pin(self.look_up(self.draw_moment())).await),
            12..=14 => drop(self.scan(now, self.draw_replica()).await),
            15..=17 => drop(self.scan(self.draw_moment(), self.draw_replica()).await),
            18 if has(Feature::Gc) && self.client.one_in(2) => self.leave_garbage().await,
            // TiDB destroys a range a second time.
            19 | 20 if self.generation.get() > 0 => self.destroy_dropped().await,
            _ => self.write().await,
        }
    }

    /// Reads the whole table, now and at one moment of its past.
    pub(super) async fn verify(&self) {
        let now = self.timestamp().await;
        self.moments.borrow_mut().push(now);
        for ts in [now, self.draw_moment()] {
            self.retry("read the table", async || Box::pin(self.scan(ts, None)).await).await;
        }
    }

    async fn advance_own_safe_point(&self, target: u64) -> Result<(), String> {
        self.holds().advance(target);
        let is_held = self.client.inner.pd.set_keyspace_safe_point(self.number as u32, self.holds().safe_point()).await;
        is_held.map_err(|status| status.message)?.then_some(()).ok_or_else(|| "GC is beyond the safe point".into())
    }

    fn holds(&self) -> &GcHolds {
        self.own_holds.as_ref().unwrap_or(&self.history.gc_holds)
    }

    fn key(&self, row: u64) -> Bytes {
        row_key(&self.history.plan, (self.number, self.generation.get()), row)
    }

    /// Returns the keys of all rows in `[start, end)`, present or not.
    fn keys_in(&self, start: &Bytes, end: &Bytes) -> Vec<Bytes> {
        (0..ROWS).map(|row| self.key(row)).filter(|key| start <= key && key < end).collect()
    }

    /// Draws a few adjacent keys.
    fn draw_keys(&self) -> Vec<Bytes> {
        let first = self.client.below(ROWS);
        (first..ROWS).take(1 + self.client.below(8) as usize).map(|row| self.key(row)).collect()
    }

    /// Draws a unique value. Some are too long for a write record.
    fn draw_value(&self) -> Bytes {
        count(&self.values_generated);
        let padding = if self.client.one_in(4) { 260 } else { 0 };
        let text = format!("T{}:{}:{}", self.number, self.values_generated.get(), "x".repeat(padding));
        if self.history.plan.has(Feature::IndexLookups) { lookup::row_of(text.as_bytes()) } else { text.into() }
    }

    /// Draws a past timestamp, mostly a recent one.
    fn draw_moment(&self) -> u64 {
        let moments = self.moments.borrow();
        let reach = if self.client.one_in(3) { moments.len() } else { moments.len().min(8) };
        moments[moments.len() - 1 - self.client.below(reach as u64) as usize]
    }

    async fn timestamp(&self) -> u64 {
        self.retry("get a timestamp", async || self.client.timestamp().await).await
    }

    /// Repeats `step` until it succeeds.
    ///
    /// # Panics
    /// If it fails for longer than faults last.
    async fn retry<T, E: Debug>(&self, goal: &str, step: impl AsyncFn() -> Result<T, E>) -> T {
        let deadline = executor::now() + RETRY_LIMIT;
        loop {
            match Box::pin(step()).await {
                Ok(result) => return result,
                Err(error) => assert!(executor::now() < deadline, "table {} cannot {goal}: {error:?}", self.number),
            }
            self.client.pause(300).await;
        }
    }
}
