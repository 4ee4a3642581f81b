//! Takes the page faults of a large copy in slices.

const PAGE_BYTES: usize = 4096;
/// A page fault takes up to 4 µs on a virtual machine.
const SLICE_BYTES: usize = 128 * PAGE_BYTES;

/// Maps `bytes` of memory, yielding between slices, and frees it. The allocator reuses it for this core's next large
/// allocation, so that a copy which cannot yield takes few page faults.
pub(super) async fn prefault(bytes: usize) {
    let mut memory = Vec::<u8>::with_capacity(bytes);
    for slice in memory.spare_capacity_mut().chunks_mut(SLICE_BYTES) {
        for byte in slice.iter_mut().step_by(PAGE_BYTES) {
            std::hint::black_box(byte.write(0));
        }
        executor::yield_now().await;
    }
}
