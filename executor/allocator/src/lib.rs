//! The global allocator. It has a crate of its own, because that of the binary is built with less optimization.

use std::alloc::{GlobalAlloc, Layout};
use std::time::Duration;

use executor::Class;
use mimalloc::MiMalloc;

/// Requests make many small allocations, and glibc's allocator would take a third of a read's CPU time.
#[global_allocator]
static ALLOCATOR: executor::CountingAllocator<Allocator> = executor::CountingAllocator(Allocator);

/// mimalloc, bypassing its slower aligned allocation when every block already has the requested alignment.
struct Allocator;

const BLOCK_ALIGNMENT: usize = align_of::<usize>();

// SAFETY: every block of mimalloc is aligned to a word, and may be resized and freed however it was allocated.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let is_word_aligned = layout.align() <= BLOCK_ALIGNMENT;
        // SAFETY: the caller's contract is passed on.
        unsafe {
            if is_word_aligned { libmimalloc_sys::mi_malloc(layout.size()).cast() } else { MiMalloc.alloc(layout) }
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as above.
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        // SAFETY: as above.
        unsafe { MiMalloc.realloc(block, layout, bytes) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: as above.
        unsafe { MiMalloc.dealloc(block, layout) }
    }
}

const PURGE_INTERVAL: Duration = Duration::from_secs(1);
/// The interval while the process needs memory again right after each purge, as it does for large values and scans.
const BUSY_PURGE_INTERVAL: Duration = Duration::from_secs(5);
/// The page faults in the second after a purge that count as busy: 8 MiB.
const BUSY_PAGE_FAULTS: libc::c_long = 2048;

/// `mi_option_purge_delay`, which the binding does not name.
const PURGE_DELAY_OPTION: libmimalloc_sys::mi_option_t = 15;
/// mimalloc purges by itself only if the blocking pool has not done so for this long.
const PURGE_DELAY_MS: std::ffi::c_long = 10_000;

/// Periodically returns free memory to the kernel.
///
/// mimalloc has no background thread, and purges on whichever thread frees a whole page. That would stop a core for
/// 10 ms after each flush. An idle node may free no page for a long time, and would keep its peak memory.
pub async fn purge() {
    // SAFETY: this stores one word, and other threads work with its old value and with its new one.
    unsafe { libmimalloc_sys::mi_option_set(PURGE_DELAY_OPTION, PURGE_DELAY_MS) };
    loop {
        let faults = page_faults();
        executor::sleep(PURGE_INTERVAL).await;
        if page_faults() - faults > BUSY_PAGE_FAULTS {
            executor::sleep(BUSY_PURGE_INTERVAL - PURGE_INTERVAL).await;
        }
        // SAFETY: `mi_collect` may be called from any thread at any time, and touches no memory that is in use.
        executor::blocking(Class::Background, || unsafe { libmimalloc_sys::mi_collect(true) }).await;
    }
}

fn page_faults() -> libc::c_long {
    // SAFETY: zeroes are a valid `rusage`, and the call writes only to it.
    unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::getrusage(libc::RUSAGE_SELF, &raw mut usage);
        usage.ru_minflt
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_number_of_the_purge_delay_is_that_of_this_mimalloc() {
        // SAFETY: no test sets an option.
        assert_eq!(unsafe { libmimalloc_sys::mi_option_get(super::PURGE_DELAY_OPTION) }, 1000, "the default");
    }
}
