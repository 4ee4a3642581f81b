//! Reuse of large socket buffers.
//!
//! An idle connection must not hold a large buffer. A busy one would grow a new buffer for each write, which copies its
//! bytes several times and faults in pages. Connections therefore borrow large buffers from their thread.

use std::cell::RefCell;

/// A connection keeps an empty buffer up to this capacity.
const KEPT_BYTES: usize = 8 << 10;
/// The maximum number of spare buffers per thread.
const SPARES_MAX: usize = 8;
/// Larger buffers are freed.
const SPARE_BYTES_MAX: usize = 512 << 10;

thread_local! {
    static SPARES: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) };
}

/// Prepares `buffer` for `additional` more bytes: if it is small and too short for them, replaces it with a spare one.
pub fn borrow_spare(buffer: &mut Vec<u8>, additional: usize) {
    let needed = buffer.len() + additional;
    if needed > KEPT_BYTES
        && buffer.capacity() < needed
        && let Some(mut spare) = SPARES.with_borrow_mut(|spares| spares.pop_if(|spare| spare.capacity() >= needed))
    {
        spare.extend_from_slice(buffer);
        *buffer = spare;
    }
    buffer.reserve(additional);
}

/// Empties `buffer`. If it is large, gives its memory to the thread's spare buffers.
pub fn return_spare(buffer: &mut Vec<u8>) {
    buffer.clear();
    if buffer.capacity() <= KEPT_BYTES {
        return;
    }
    let spare = std::mem::take(buffer);
    if spare.capacity() > SPARE_BYTES_MAX {
        return;
    }
    SPARES.with_borrow_mut(|spares| {
        // In ascending order of capacity, so that the largest is borrowed first and the smallest is freed first.
        spares.insert(spares.partition_point(|other| other.capacity() <= spare.capacity()), spare);
        if spares.len() > SPARES_MAX {
            spares.remove(0);
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_buffer_is_reused_and_keeps_the_borrowers_bytes() {
        let mut first = vec![7; 4 * KEPT_BYTES];
        let address = first.as_ptr();
        return_spare(&mut first);
        assert_eq!(first.capacity(), 0);
        let mut second = b"head".to_vec();
        borrow_spare(&mut second, 100);
        assert_ne!(second.as_ptr(), address, "a small write needs no spare buffer");
        borrow_spare(&mut second, 2 * KEPT_BYTES);
        assert_eq!((second.as_ptr(), &second[..]), (address, &b"head"[..]));
    }

    #[test]
    fn spare_memory_is_bounded() {
        for bytes in (1..100).map(|step| step * KEPT_BYTES) {
            return_spare(&mut Vec::with_capacity(bytes));
        }
        let capacities: Vec<usize> = SPARES.with_borrow(|spares| spares.iter().map(Vec::capacity).collect());
        assert_eq!((capacities.len(), capacities.last()), (SPARES_MAX, Some(&SPARE_BYTES_MAX)));
    }
}
