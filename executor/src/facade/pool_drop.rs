//! Frees large values off the cores.

use std::ops::{Deref, DerefMut};

use crate::runtime::context;

/// A value that a core leaves to the blocking pool to drop, if it is large. Freeing many allocations takes about as long
/// as making them. Other threads and the simulator drop it in place, and so does a core whose queue is full.
#[derive(Debug)]
pub struct PoolDrop<T: Send + 'static> {
    /// `None` only while `self` is consumed.
    value: Option<T>,
    is_large: bool,
}

impl<T: Send + 'static> PoolDrop<T> {
    /// Wraps `value`. Nothing may depend on when it is dropped.
    pub fn new(is_large: bool, value: T) -> PoolDrop<T> {
        PoolDrop { value: Some(value), is_large }
    }

    /// Returns the value.
    pub fn into_inner(mut self) -> T {
        self.value.take().expect("the value is taken once")
    }
}

impl<T: Send + 'static> Deref for PoolDrop<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.value.as_ref().expect("the value is not taken yet")
    }
}

impl<T: Send + 'static> DerefMut for PoolDrop<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.value.as_mut().expect("the value is not taken yet")
    }
}

impl<T: Send + 'static> Drop for PoolDrop<T> {
    fn drop(&mut self) {
        if self.is_large
            && let Some(value) = self.value.take()
        {
            context::try_with(|core| core.pool.discard(Box::new(value)));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::mem::DropGuard;
    use std::sync::mpsc::channel;
    use std::thread;
    use std::time::Duration;

    use super::*;

    fn is_dropped_in_place(is_large: bool) -> bool {
        let (sender, receiver) = channel();
        let report = move |()| sender.send(thread::current().id()).expect("the test listens");
        drop(PoolDrop::new(is_large, DropGuard::new((), report)));
        receiver.recv_timeout(Duration::from_secs(60)).expect("the value is dropped") == thread::current().id()
    }

    #[test]
    fn only_a_core_hands_large_values_to_the_pool() {
        assert_eq!(
            crate::run_one(crate::IoChoice::Epoll, async || [false, true].map(is_dropped_in_place)),
            [true, false]
        );
        assert!(is_dropped_in_place(true));
    }
}
