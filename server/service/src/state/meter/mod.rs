//! One core's count of who uses it. While nobody reads the counts, a request only checks the node's switch.
//!
//! The time on the core is measured with the monotonic clock, because the thread's CPU clock costs a system call.
//! Gets and puts that are served as a group are timed and charged together.

mod account;
mod marks;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::Instant;
use executor::Class;
use proto::rpc::CallContext;
use shard::Origin;

use crate::shared::metering::Second;
use crate::shared::usage::keep_heaviest;
use crate::shared::{Label, Metering, Usage};
pub(crate) use account::Account;
use account::OpenAccount;
use marks::Key;
pub(crate) use marks::Marks;

/// The labels that a core holds. When the table is full, its lighter half joins the rest.
const LABELS_MAX: usize = 4096;
/// The labels that a core publishes for each second.
const PUBLISHED_LABELS_MAX: usize = 200;
const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// The usage in the current second.
#[derive(Default)]
struct Table {
    entries: BTreeMap<Key, (Arc<Label>, Usage)>,
    rest: Usage,
}

impl Table {
    fn add(&mut self, key: Key, label: impl FnOnce() -> Arc<Label>, usage: &Usage) {
        if let Some((_, sum)) = self.entries.get_mut(&key) {
            return sum.add(usage);
        }
        if self.entries.len() >= LABELS_MAX {
            keep_heaviest(&mut self.entries, LABELS_MAX / 2, |(_, usage)| usage, &mut self.rest);
        }
        self.entries.insert(key, (label(), *usage));
    }

    fn into_second(self, unix_seconds: u64, ended: Instant, tags_max: usize) -> Second {
        let mut second = Second { unix_seconds, ended, ..Second::default() };
        (second.by_label.rest, second.by_tag.rest) = (self.rest, self.rest);
        for (label, usage) in self.entries.into_values() {
            if label.tag.is_empty() {
                second.by_tag.rest.add(&usage);
            } else {
                second.by_tag.add(label.tag.clone(), &usage);
            }
            second.by_label.add(label, &usage);
        }
        second.by_label.trim(PUBLISHED_LABELS_MAX);
        // A tag may be among the node's heaviest without being among this core's.
        second.by_tag.trim(tags_max.saturating_mul(2));
        second
    }
}

pub(crate) struct Meter {
    node: Arc<Metering>,
    has_keyspaces: bool,
    tags_max: usize,
    /// While it is set, a task waits to publish it.
    table: RefCell<Option<Table>>,
    /// The sum of what all timers have returned.
    timed_nanos: Cell<u64>,
}

/// Measures work on the core, without the work that other timers measure meanwhile.
pub(crate) struct Timer<'a> {
    timed_nanos: &'a Cell<u64>,
    timed_before: u64,
    started: Instant,
}

impl Timer<'_> {
    /// Returns nanoseconds.
    pub(crate) fn stop(self) -> u64 {
        let nested = self.timed_nanos.get() - self.timed_before;
        let own = executor::now().0.saturating_sub(self.started.0).saturating_sub(nested);
        self.timed_nanos.update(|sum| sum + own);
        own
    }
}

impl Meter {
    pub(crate) fn new(node: Arc<Metering>, has_keyspaces: bool, tags_max: usize) -> Rc<Meter> {
        Rc::new(Meter { node, has_keyspaces, tags_max, table: RefCell::default(), timed_nanos: Cell::new(0) })
    }

    #[inline]
    pub(crate) fn is_on(&self) -> bool {
        self.node.is_on()
    }

    /// Identifies the client of a call.
    pub(crate) fn origin_of(&self, cx: &CallContext) -> Origin {
        Origin { user: net::Caller::of(cx).map_or(0, |caller| self.node.user_id(caller.name())), ..Origin::at(cx.peer) }
    }

    /// Returns `None` while metering is off.
    #[inline]
    pub(crate) fn start_timer(&self) -> Option<Timer<'_>> {
        let timed_nanos = &self.timed_nanos;
        self.is_on().then(|| Timer { timed_nanos, timed_before: timed_nanos.get(), started: executor::now() })
    }

    /// Opens the account of an encoded request.
    pub(crate) fn open(self: &Rc<Self>, command: u32, request: &[u8], origin: &Origin) -> Account {
        let marks = self.complete(Marks::parse(command, request), request);
        let key = marks.key(origin);
        let known = self.table.borrow().as_ref().and_then(|table| Some(table.entries.get(&key)?.0.clone()));
        let label = known.unwrap_or_else(|| Arc::new(marks.label(origin)));
        Account(Some(Rc::new(OpenAccount { meter: self.clone(), key, label })))
    }

    /// Charges the `usage` of requests that have the `marks` of their `first`. Several clients share it evenly.
    pub(crate) fn charge_group<T>(
        self: &Rc<Self>,
        (marks, first): (Marks<'_>, &[u8]),
        requests: &[T],
        origin: impl Fn(&T) -> Origin,
        usage: &Usage,
    ) {
        let (marks, total, mut start) = (self.complete(marks, first), requests.len() as u64, 0);
        for run in requests.chunk_by(|one, next| origin(one) == origin(next)) {
            let (origin, end) = (&origin(&run[0]), start + run.len() as u64);
            let share = if run.len() == requests.len() { *usage } else { usage.share(start..end, total) };
            self.charge(marks.key(origin), || Arc::new(marks.label(origin)), &share);
            start = end;
        }
    }

    fn complete<'a>(&self, marks: Marks<'a>, request: &[u8]) -> Marks<'a> {
        if self.has_keyspaces { marks.with_keyspace(request) } else { marks }
    }

    fn charge(self: &Rc<Self>, key: Key, label: impl FnOnce() -> Arc<Label>, usage: &Usage) {
        if self.is_on() {
            self.table.borrow_mut().get_or_insert_with(|| self.start_second()).add(key, label, usage);
        }
    }

    /// Starts the task that publishes the table at the end of the current second. An idle core needs no timer.
    #[cold]
    fn start_second(self: &Rc<Self>) -> Table {
        let (meter, now) = (self.clone(), executor::unix_time());
        let end = executor::now() + Duration::from_nanos(NANOS_PER_SECOND - now.0 % NANOS_PER_SECOND);
        executor::spawn_local(Class::Foreground, async move {
            executor::sleep_until(end).await;
            let (table, node, tags_max) = (meter.table.take().unwrap_or_default(), meter.node.clone(), meter.tags_max);
            let publish = move || node.publish(table.into_second(now.seconds(), end, tags_max));
            executor::blocking(Class::Foreground, publish).await;
        });
        Table::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_tags_is_bounded_and_does_not_hide_a_heavy_one() {
        let (mut table, count) = (Table::default(), 5 * LABELS_MAX as u64);
        for number in 0..count {
            let label = || Arc::new(Label { tag: number.to_string().into(), ..Label::default() });
            let cpu_nanos = if number == 9000 { 1000 } else { 1 };
            table.add(number, label, &Usage { cpu_nanos, requests: 1, ..Usage::default() });
            assert!(table.entries.len() <= LABELS_MAX);
        }
        let Second { by_label, by_tag, .. } = table.into_second(0, Instant(0), 5);
        assert_eq!((by_label.entries.len(), by_label.rest.requests), (PUBLISHED_LABELS_MAX, count - 200));
        assert_eq!((by_tag.entries.len(), by_tag.rest.requests), (10, count - 10));
        assert_eq!(by_tag.entries[&b"9000"[..]].cpu_nanos, 1000);
    }
}
