//! A limit on single allocations. libFuzzer's `-malloc_limit_mb` needs a sanitizer's hooks, which stable Rust lacks.

use std::alloc::{GlobalAlloc, Layout, System};

/// Far above what any target needs for an input of 16 KiB. A larger request fails, which aborts the process.
const ALLOCATION_BYTES_MAX: usize = 32 << 20;

struct Limited;

#[global_allocator]
static ALLOCATOR: Limited = Limited;

// SAFETY: each call either returns null, which reports a failure, or goes to `System` unchanged.
unsafe impl GlobalAlloc for Limited {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if layout.size() > ALLOCATION_BYTES_MAX {
            return std::ptr::null_mut();
        }
        // SAFETY: the caller's guarantees are those that `System` needs.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: `System` allocated the block with this layout.
        unsafe { System.dealloc(block, layout) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_allocation_above_the_limit_fails() {
        let mut bytes = Vec::<u8>::new();
        assert!(bytes.try_reserve_exact(ALLOCATION_BYTES_MAX).is_ok());
        assert!(bytes.try_reserve_exact(ALLOCATION_BYTES_MAX + 1).is_err());
        std::hint::black_box(bytes);
    }
}
