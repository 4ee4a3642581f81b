//! Progress on standard error: a bar on a terminal, and plain lines elsewhere.

use std::cell::{Cell, RefCell};
use std::io::Write as _;
use std::time::Duration;

use backup::{Progress, Unit};
use base::Instant;
use indicatif::{HumanBytes, ProgressBar, ProgressStyle};

/// The least time between two plain lines of one stage.
const LINE_INTERVAL: Duration = Duration::from_secs(5);
const TICK_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) struct Display {
    started: Instant,
    /// The current stage. It counts even if it is hidden.
    bar: RefCell<ProgressBar>,
    unit: Cell<Unit>,
    printed: Cell<Instant>,
}

impl Display {
    pub(crate) fn new() -> Display {
        let (started, bar) = (executor::now(), RefCell::new(ProgressBar::hidden()));
        Display { started, bar, unit: Cell::new(Unit::Bytes), printed: Cell::new(started) }
    }

    /// Removes the bar, and returns the time since the start.
    pub(crate) fn finish(self) -> Duration {
        executor::now().since(self.started)
    }

    /// Stands in for a hidden bar.
    fn print_line(&self, bar: &ProgressBar) {
        let (done, total) = (bar.position(), bar.length().unwrap_or(0));
        let amount = match self.unit.get() {
            Unit::Bytes => format!("{} of {}", HumanBytes(done), HumanBytes(total)),
            Unit::Flushes => format!("{done} of {total} flushes"),
            Unit::Regions => format!("{done} of {total} regions"),
        };
        self.printed.set(executor::now());
        self.note(&format!("{}: {amount}", bar.message()));
    }
}

impl Progress for Display {
    fn start(&self, stage: &'static str, total: u64, unit: Unit) {
        let amount = match unit {
            Unit::Bytes => "{bytes}/{total_bytes}, {bytes_per_sec}",
            Unit::Flushes => "{pos}/{len} flushes",
            Unit::Regions => "{pos}/{len} regions",
        };
        let template = format!("{{msg:10}} [{{wide_bar}}] {amount}, {{elapsed}}, {{eta}} left");
        let style = ProgressStyle::with_template(&template).expect("the template is valid").progress_chars("=> ");
        // Dropping the previous bar clears it.
        self.bar.replace(ProgressBar::new(total).with_style(style).with_message(stage));
        self.unit.set(unit);
        let bar = self.bar.borrow();
        if !bar.is_hidden() {
            bar.enable_steady_tick(TICK_INTERVAL);
        } else if total > 0 {
            self.print_line(&bar);
        }
    }

    fn advance(&self, units: u64) {
        let bar = self.bar.borrow();
        let done = bar.position().saturating_add(units);
        // The total is an estimate.
        bar.set_length(bar.length().unwrap_or(0).max(done));
        bar.set_position(done);
        if bar.is_hidden() && executor::now().since(self.printed.get()) >= LINE_INTERVAL {
            self.print_line(&bar);
        }
    }

    fn note(&self, message: &str) {
        // A closed standard error must not stop a backup.
        let _ = self.bar.borrow().suspend(|| writeln!(std::io::stderr(), "{message}"));
    }
}
