//! Marks for rare states, such as a snapshot that arrives during a GC sweep.
//!
//! A passing simulation says nothing about a state that it never reached. Code marks such a state with [`reached`],
//! and the simulator reports the marks that a campaign missed. Marks are counted only on a thread that has called
//! [`start_counting`].

use std::cell::RefCell;
use std::collections::BTreeMap;

/// How often each state was reached, by its name.
pub type Counts = BTreeMap<&'static str, u64>;

thread_local! {
    static COUNTS: RefCell<Option<Counts>> = const { RefCell::new(None) };
}

/// Marks a rare state.
#[cold]
pub fn reached(state: &'static str) {
    COUNTS.with_borrow_mut(|counts| {
        if let Some(counts) = counts {
            *counts.entry(state).or_default() += 1;
        }
    });
}

/// Starts to count this thread's marks from zero.
pub fn start_counting() {
    COUNTS.set(Some(Counts::new()));
}

/// Returns this thread's marks since [`start_counting`].
pub fn counts() -> Counts {
    COUNTS.with_borrow(|counts| counts.clone().unwrap_or_default())
}
