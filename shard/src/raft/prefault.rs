//! Takes the page faults of a large copy in slices.

const PAGE_BYTES: usize = 4096;
/// A page fault takes up to 4 µs on a virtual machine.
const SLICE_BYTES: usize = 128 * PAGE_BYTES;
/// Covers a leader's turn at the default entry size. A follower's turn can be far larger, and no budget counts this memory.
const BYTES_MAX: usize = 16 << 20;

/// Maps `bytes` of memory, yielding between slices, and frees it. The allocator reuses it for this core's next large
/// allocation, so that a copy which cannot yield takes few page faults.
pub(super) async fn prefault(bytes: usize) {
    let mut memory = Vec::<u8>::with_capacity(bytes.min(BYTES_MAX));
    for slice in memory.spare_capacity_mut().chunks_mut(SLICE_BYTES) {
        for byte in slice.iter_mut().step_by(PAGE_BYTES) {
            std::hint::black_box(byte.write(0));
        }
        executor::yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_huge_turn_maps_a_bounded_number_of_slices() {
        let polls = executor::run_one(executor::IoChoice::Epoll, async || {
            let (mut work, mut polls) = (std::pin::pin!(prefault(4 * BYTES_MAX)), 0);
            let counted = std::future::poll_fn(|cx| {
                polls += 1;
                work.as_mut().poll(cx)
            });
            counted.await;
            polls
        });
        assert_eq!(polls, BYTES_MAX / SLICE_BYTES + 1);
    }
}
