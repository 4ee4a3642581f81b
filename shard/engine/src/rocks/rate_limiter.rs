//! Makes the writes of flushes and compactions wait for the node's [`DiskBudget`], through `rate_limiter.cc`.

use std::ffi::c_void;
use std::sync::Arc;

use librocksdb_sys::rocksdb_options_t;
use rocksdb::{AsRawPtr as _, Options};

use crate::DiskBudget;

pub(super) fn install(options: &mut Options, budget: &Arc<DiskBudget>) {
    unsafe extern "C" {
        fn basalt_use_budget(options: *mut rocksdb_options_t, budget: *const c_void);
    }
    // SAFETY: `options` is alive and borrowed exclusively. Its rate limiter owns one count of the budget.
    unsafe { basalt_use_budget(options.as_raw_ptr(), Arc::into_raw(budget.clone()).cast()) }
}

/// Gives up the count that [`install`] has passed on.
#[unsafe(no_mangle)]
unsafe extern "C" fn basalt_budget_release(budget: *const DiskBudget) {
    // SAFETY: the pointer came from `Arc::into_raw`, and is released once.
    drop(unsafe { Arc::from_raw(budget) });
}

/// Blocks one of RocksDB's threads until it may write `bytes`.
#[unsafe(no_mangle)]
extern "C" fn basalt_budget_wait(budget: &DiskBudget, bytes: u64, is_flush: bool) {
    let now = executor::now();
    executor::sleep_thread(if is_flush { budget.take_for_flush(now, bytes) } else { budget.take(now, bytes) });
}
