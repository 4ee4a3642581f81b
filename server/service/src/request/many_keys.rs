//! Work that takes time for each key of a request. With many keys, it runs in slices or in the blocking pool.

use executor::{Class, PoolDrop};

use crate::request::Request;
use crate::types::response::Outcome;

/// The values of a larger request are copied in the blocking pool.
const COPIED_ON_CORE_MAX: usize = 512 << 10;

impl Request {
    pub(crate) fn are_many(&self, keys: usize) -> bool {
        keys > self.service.keys_on_core_max
    }

    /// Runs `work` on `keys` keys: at once if they are few, otherwise in the blocking pool.
    pub(crate) async fn for_keys<T: Send + 'static>(
        &mut self,
        keys: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        if self.are_many(keys) { Box::pin(self.in_pool(Class::Foreground, work)).await } else { work() }
    }

    /// Returns whether [`Request::for_pairs`] uses the blocking pool.
    pub(crate) fn are_large(&self, pairs: usize) -> bool {
        self.are_many(pairs) || self.body_bytes > COPIED_ON_CORE_MAX
    }

    /// Like [`Request::for_keys`], for `work` that also copies the request's values.
    pub(crate) fn for_pairs<T: Send + 'static>(
        &mut self,
        pairs: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = T> {
        self.for_keys(if self.are_large(pairs) { usize::MAX } else { pairs }, work)
    }

    /// Like [`Request::for_keys`], for `work` that copies `bytes`.
    pub(crate) fn for_bytes<T: Send + 'static>(
        &mut self,
        bytes: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = T> {
        self.for_keys(if bytes > COPIED_ON_CORE_MAX { usize::MAX } else { 0 }, work)
    }

    /// Passes `items` to `visit` in slices, and yields after each but the last. An empty list is one slice.
    pub(crate) async fn in_slices<'a, T>(
        &self,
        mut items: &'a [T],
        mut visit: impl FnMut(&'a [T]) -> Outcome<()>,
    ) -> Outcome<()> {
        while self.are_many(items.len()) {
            let slice;
            (slice, items) = items.split_at(self.service.keys_on_core_max);
            visit(slice)?;
            executor::yield_now().await;
            self.check_deadline()?;
        }
        visit(items)
    }

    /// Leaves a long list to the blocking pool to free.
    pub(crate) fn pool_dropped<T: Send + 'static>(&self, items: Vec<T>) -> PoolDrop<Vec<T>> {
        PoolDrop::new(self.are_many(items.len()), items)
    }
}
