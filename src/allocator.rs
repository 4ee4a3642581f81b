//! The global allocator.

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

const PURGE_INTERVAL: Duration = Duration::from_secs(5);

/// Periodically returns memory that has been free for a second to the kernel.
///
/// mimalloc has no background thread and purges only when it frees a whole page. An idle node may free none for a long
/// time and would keep its peak memory: 150 MiB instead of 40 MiB with four empty shards.
pub(crate) async fn purge() {
    loop {
        executor::sleep(PURGE_INTERVAL).await;
        // SAFETY: `mi_collect` may be called from any thread at any time, and touches no memory that is in use.
        executor::blocking(Class::Background, || unsafe { libmimalloc_sys::mi_collect(false) }).await;
    }
}
