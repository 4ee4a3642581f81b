//! A request's handle to the meter. Work is charged as it happens, so a request that runs for long shows in each
//! second, and one that is cancelled still counts.

use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use mvcc::Modify;

use super::Meter;
use super::marks::Key;
use crate::shared::{Label, Usage};

/// The default account counts nothing.
#[derive(Clone, Default)]
pub(crate) struct Account(pub(super) Option<Rc<OpenAccount>>);

pub(super) struct OpenAccount {
    pub(super) meter: Rc<Meter>,
    pub(super) key: Key,
    pub(super) label: Arc<Label>,
}

impl Account {
    pub(crate) fn is_open(&self) -> bool {
        self.0.is_some()
    }

    #[inline]
    pub(crate) fn charge(&self, usage: impl FnOnce() -> Usage) {
        if let Some(open) = &self.0 {
            open.meter.charge(open.key, || open.label.clone(), &usage());
        }
    }

    pub(crate) fn charge_cpu(&self, time: Duration) {
        self.charge(|| Usage { cpu_nanos: time.as_nanos() as u64, ..Usage::default() });
    }

    pub(crate) fn charge_read(&self, read_keys: u64, read_bytes: u64) {
        self.charge(|| Usage { read_keys, read_bytes, ..Usage::default() });
    }

    /// Returns the keys and bytes of a write. A transaction changes a key in several CFs, which counts as one key.
    pub(crate) fn measure_write(&self, changes: &[Modify]) -> (u64, u64) {
        let (mut by_cf, mut write_bytes) = ([0; 4], 0);
        for change in if self.is_open() { changes } else { &[] } {
            by_cf[change.cf() as usize] += 1;
            write_bytes += change.data_bytes() as u64;
        }
        (by_cf.into_iter().max().unwrap_or(0), write_bytes)
    }

    pub(crate) fn charge_write(&self, (write_keys, write_bytes): (u64, u64)) {
        self.charge(|| Usage { write_keys, write_bytes, ..Usage::default() });
    }

    /// Awaits `future`, and charges the time in its polls.
    pub(crate) fn time<F: Future>(&self, mut future: Pin<&mut F>) -> impl Future<Output = F::Output> {
        poll_fn(move |cx| {
            let timer = self.0.as_ref().and_then(|open| open.meter.start_timer());
            let poll = future.as_mut().poll(cx);
            if let Some(timer) = timer {
                self.charge(|| Usage { cpu_nanos: timer.stop(), ..Usage::default() });
            }
            poll
        })
    }
}
