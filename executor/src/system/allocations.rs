//! Allocations, counted by the thread that makes them: their number for a request repeats where its time does not.

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;

thread_local! {
    static MADE: Cell<u64> = const { Cell::new(0) };
}

/// Allocations and reallocations that Rust code has made on this thread; those of C and C++ libraries are not among them. 0 in a
/// program whose allocator is not [`Counting`].
pub fn allocations() -> u64 {
    MADE.get()
}

/// An allocator that counts for [`allocations`]. Cost: one addition to a word of the thread's own.
#[derive(Debug)]
pub struct Counting<A>(pub A);

#[inline]
fn count() {
    MADE.set(MADE.get().wrapping_add(1));
}

// SAFETY: each call is passed on as it is; the counter neither allocates nor has a destructor.
unsafe impl<A: GlobalAlloc> GlobalAlloc for Counting<A> {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count();
        // SAFETY: the caller's promises are those that `A` asks for.
        unsafe { self.0.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count();
        // SAFETY: as above.
        unsafe { self.0.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, place: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        count();
        // SAFETY: as above.
        unsafe { self.0.realloc(place, layout, bytes) }
    }

    unsafe fn dealloc(&self, place: *mut u8, layout: Layout) {
        // SAFETY: as above.
        unsafe { self.0.dealloc(place, layout) }
    }
}
