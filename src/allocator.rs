//! The program's allocator.

use std::time::Duration;

use executor::Class;

/// Requests are many small allocations, and glibc's own takes a third of a read's CPU (docs/performance.md).
#[global_allocator]
static ALLOCATOR: executor::Counting<mimalloc::MiMalloc> = executor::Counting(mimalloc::MiMalloc);

const PURGE_EVERY: Duration = Duration::from_secs(5);

/// Gives the kernel back what has been free for a second, again and again.
///
/// mimalloc has no thread for that: it does so in passing, when whole pages of its own are freed. A node that falls idle may free none
/// for a long time, and would keep what its start or its last load has needed: 150 MiB instead of 40 with four empty shards.
pub(crate) async fn purge() {
    loop {
        executor::sleep(PURGE_EVERY).await;
        // SAFETY: any thread may call it at any time; it touches no memory that is in use.
        executor::blocking(Class::Background, || unsafe { libmimalloc_sys::mi_collect(false) }).await;
    }
}
