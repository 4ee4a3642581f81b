//! The program's allocator.

use std::alloc::{GlobalAlloc, Layout};
use std::time::Duration;

use executor::Class;
use mimalloc::MiMalloc;

/// Requests are many small allocations, and glibc's own takes a third of a read's CPU (docs/performance.md).
#[global_allocator]
static ALLOCATOR: executor::Counting<Allocator> = executor::Counting(Allocator);

/// mimalloc without its slower aligned entry points, where the alignment is one that every block has.
struct Allocator;

const BLOCK_ALIGNMENT: usize = align_of::<usize>();

// SAFETY: every block of mimalloc is aligned to a word, and may be resized and freed however it was allocated.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let is_plain = layout.align() <= BLOCK_ALIGNMENT;
        // SAFETY: the caller's contract is passed on.
        unsafe { if is_plain { libmimalloc_sys::mi_malloc(layout.size()).cast() } else { MiMalloc.alloc(layout) } }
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
