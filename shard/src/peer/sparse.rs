//! The parts of a peer's state that take no memory while they have their default value.

use std::ops::{Deref, DerefMut};

/// A `T` that is allocated at its first mutable use.
#[derive(Default)]
pub(crate) struct Sparse<T>(Option<Box<T>>);

/// A type that a [`Sparse`] can hold. Implement it with [`sparse!`].
pub(crate) trait SharedDefault: Default + 'static {
    fn shared_default() -> &'static Self;
}

macro_rules! sparse {
    ($type:ty) => {
        impl $crate::peer::sparse::SharedDefault for $type {
            fn shared_default() -> &'static Self {
                static DEFAULT: std::sync::LazyLock<$type> = std::sync::LazyLock::new(<$type>::default);
                &DEFAULT
            }
        }
    };
}
pub(super) use sparse;

impl<T> Sparse<T> {
    /// Frees the value if it `is_unused`. It then reads as the default.
    pub(super) fn release_if(&mut self, is_unused: impl FnOnce(&T) -> bool) {
        self.0.take_if(|value| is_unused(value));
    }
}

impl<T: SharedDefault> Deref for Sparse<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_deref().unwrap_or_else(|| T::shared_default())
    }
}

impl<T: SharedDefault> DerefMut for Sparse<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.0.get_or_insert_default()
    }
}
