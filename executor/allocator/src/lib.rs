//! The global allocator. It has a crate of its own, because that of the binary is built with less optimization.

use std::time::Duration;

use executor::Class;
use mimalloc::{MiMalloc, sys};

/// Requests make many small allocations, and glibc's allocator would take a third of a read's CPU time.
#[global_allocator]
static ALLOCATOR: executor::CountingAllocator<MiMalloc> = executor::CountingAllocator(MiMalloc);

const PURGE_INTERVAL: Duration = Duration::from_secs(1);
/// The interval while the process needs memory again right after each purge, as it does for large values and scans.
const BUSY_PURGE_INTERVAL: Duration = Duration::from_secs(5);
/// The page faults in the second after a purge that count as busy: 8 MiB.
const BUSY_PAGE_FAULTS: libc::c_long = 2048;

/// mimalloc purges by itself only if the blocking pool has not done so for this long.
const PURGE_DELAY_MS: std::ffi::c_long = 10_000;

/// Periodically returns free memory to the kernel.
///
/// mimalloc has no background thread, and purges on whichever thread frees a whole page. That would stop a core for
/// 10 ms after each flush. An idle node may free no page for a long time, and would keep its peak memory.
pub async fn purge() {
    defer_purges();
    loop {
        let faults = page_faults();
        executor::sleep(PURGE_INTERVAL).await;
        if page_faults() - faults > BUSY_PAGE_FAULTS {
            executor::sleep(BUSY_PURGE_INTERVAL - PURGE_INTERVAL).await;
        }
        executor::blocking(Class::Background, || mimalloc::collect(true)).await;
    }
}

/// Keeps mimalloc from purging on the thread that frees memory.
fn defer_purges() {
    mimalloc::option_set(sys::mi_option_purge_delay, PURGE_DELAY_MS);
    mimalloc::option_set(sys::mi_option_arena_purge_mult, 1);
    // In KiB. By default, a block of 32 MiB, such as a large scan's response, is purged as it is freed.
    mimalloc::option_set(sys::mi_option_arena_purge_immediate_size, std::ffi::c_long::MAX >> 10);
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
    const BLOCK_BYTES: usize = 64 << 20;

    fn is_resident(address: *const u8) -> bool {
        // SAFETY: this only reads a constant of the system.
        let page_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as usize;
        let page = address.map_addr(|address| address - address % page_bytes);
        let mut state = 0;
        // SAFETY: the call reads no memory, and writes one byte for the one page.
        assert_eq!(unsafe { libc::mincore(page.cast_mut().cast(), 1, &raw mut state) }, 0);
        state & 1 == 1
    }

    #[test]
    fn a_large_block_returns_to_the_kernel_only_when_another_thread_purges() {
        super::defer_purges();
        let block = std::hint::black_box(vec![1u8; BLOCK_BYTES]);
        let middle = &raw const block[BLOCK_BYTES / 2];
        drop(block);
        assert!(is_resident(middle), "the thread that freed the block has purged it");
        std::thread::spawn(|| mimalloc::collect(true)).join().expect("the purge");
        assert!(!is_resident(middle), "the purge has missed the block");
    }
}
