//! The memory behind a connection's HTTP/2 window, which the client may fill at any time.
//!
//! Streams that wait for admission keep a part of the window. If they kept all of it, the admitted messages of the same
//! connection could not complete. The window is therefore extended by a *loan* while there are such messages.

use std::cell::Cell;
use std::rc::Rc;

use crate::config::ServerConfig;

/// HTTP/2's initial window, which needs no reservation.
pub(crate) const DEFAULT_WINDOW_BYTES: u32 = 65_535;
const SMALL_WINDOW_BYTES: u32 = 1 << 20;
/// HTTP/2 windows have 31 bits, of which a grown window takes up to half.
const LOAN_BYTES_MAX: u64 = 1 << 29;

/// What one connection has reserved of `core_window_bytes`.
pub(crate) struct Window {
    /// The bytes that no connection of the core has reserved.
    left: Rc<Cell<u64>>,
    initial: Cell<u32>,
    growth: Cell<u32>,
    loan: Cell<u32>,
    pub(super) waiting_streams: Cell<u64>,
    /// The most that those streams can receive, if their own windows are no limit.
    pub(super) waiting_bytes: Cell<u64>,
    pub(super) incomplete_messages: Cell<u64>,
}

impl Window {
    /// Reserves the initial window from the first half of the core's bytes. The other half is for growth and loans.
    pub(super) fn new(left: &Rc<Cell<u64>>, config: &ServerConfig) -> Window {
        let is_granted = u64::from(config.connection_window_bytes) + config.core_window_bytes / 2 <= left.get();
        let initial = if is_granted { config.connection_window_bytes } else { 0 };
        left.update(|left| left - u64::from(initial));
        let (growth, loan, waiting_streams, waiting_bytes, incomplete_messages) = Default::default();
        let (left, initial) = (Rc::clone(left), initial.into());
        Window { left, initial, growth, loan, waiting_streams, waiting_bytes, incomplete_messages }
    }

    /// Returns the initial window, or 0 for HTTP/2's default.
    pub(crate) fn initial_bytes(&self) -> u32 {
        self.initial.get()
    }

    /// Returns the window to announce.
    pub(crate) fn bytes(&self) -> u32 {
        self.own_bytes() + self.loan.get()
    }

    fn own_bytes(&self) -> u32 {
        (self.initial.get() + self.growth.get()).max(DEFAULT_WINDOW_BYTES)
    }

    /// Returns all but [`SMALL_WINDOW_BYTES`] of the initial window to the core. The result is whether it has shrunk.
    pub(crate) fn shrink(&self) -> bool {
        self.initial.get() > SMALL_WINDOW_BYTES && self.reserve(&self.initial, SMALL_WINDOW_BYTES)
    }

    /// Changes the window to `bytes`, or to the initial one if that is larger. Fails if the core has too little left.
    pub(crate) fn resize(&self, bytes: u32) -> bool {
        self.reserve(&self.growth, bytes.saturating_sub(self.initial.get()))
    }

    /// Returns whether [`Window::adjust_loan`] may have anything to do.
    pub(crate) fn has_waiters_or_loan(&self) -> bool {
        self.waiting_streams.get() > 0 || self.loan.get() > 0
    }

    /// Borrows enough to leave half of the window to the admitted messages, and returns what is no longer needed. Fails
    /// if the core cannot lend that much. `stream_bytes` is the window of a stream.
    pub(crate) fn adjust_loan(&self, stream_bytes: u32) -> bool {
        let kept = self.waiting_bytes.get().min(self.waiting_streams.get() * u64::from(stream_bytes));
        let (wanted, loan) = (kept.saturating_sub((self.own_bytes() / 2).into()), u64::from(self.loan.get()));
        let bytes = if self.incomplete_messages.get() > 0 { wanted } else { wanted.min(loan) };
        // Like a share of a quota, a loan leaves as much as it takes.
        let may_lend = bytes <= loan || bytes <= LOAN_BYTES_MAX.min((self.left.get() + loan) / 2);
        may_lend && self.reserve(&self.loan, bytes as u32)
    }

    fn reserve(&self, part: &Cell<u32>, bytes: u32) -> bool {
        let Some(left) = (self.left.get() + u64::from(part.get())).checked_sub(bytes.into()) else { return false };
        self.left.set(left);
        part.set(bytes);
        true
    }
}

impl Drop for Window {
    fn drop(&mut self) {
        for part in [&self.initial, &self.growth, &self.loan] {
            self.reserve(part, 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u32 = 1 << 20;

    fn windows<const N: usize>(connection_mib: u32, core_mib: u32) -> (Rc<Cell<u64>>, [Window; N]) {
        let (connection_window_bytes, core_window_bytes) = (connection_mib * MIB, u64::from(core_mib * MIB));
        let config = ServerConfig { connection_window_bytes, core_window_bytes, ..ServerConfig::default() };
        let left = Rc::new(Cell::new(core_window_bytes));
        (Rc::clone(&left), [(); N].map(|()| Window::new(&left, &config)))
    }

    #[test]
    fn windows_are_granted_while_the_core_has_some() {
        let (left, windows) = windows::<3>(1, 5);
        assert_eq!(windows.each_ref().map(Window::initial_bytes), [MIB, MIB, 0]);
        assert!(!windows[2].resize(3 * MIB + 1) && windows[2].resize(3 * MIB), "half is kept for growth");
        assert_eq!(windows[2].bytes(), 3 * MIB);
        drop(windows);
        assert_eq!(left.get(), u64::from(5 * MIB));
    }

    #[test]
    fn a_shrunk_window_is_available_to_other_connections() {
        let (left, [control]) = windows(16, 34);
        assert!(control.shrink() && !control.shrink());
        assert_eq!((control.bytes(), left.get()), (MIB, u64::from(33 * MIB)));
    }

    #[test]
    fn a_loan_leaves_half_of_the_window_to_admitted_messages() {
        let (_, [window]) = windows(4, 24);
        let adjust = |streams, incomplete| {
            window.waiting_streams.set(streams);
            window.waiting_bytes.set(streams * u64::from(4 * MIB));
            window.incomplete_messages.set(incomplete);
            (window.adjust_loan(2 * MIB), window.bytes() / MIB)
        };
        assert_eq!(adjust(3, 0), (true, 4), "no message needs the window");
        assert_eq!(adjust(3, 1), (true, 8));
        assert_eq!(adjust(7, 1), (false, 8));
        assert_eq!(adjust(2, 0), (true, 6), "the streams may have filled the loan");
        assert_eq!(adjust(0, 1), (true, 4));
    }
}
