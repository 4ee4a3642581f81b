//! The longest key that a write may store.

/// The bounds of `storage.max-key-size`.
pub struct KeyLimit;

impl KeyLimit {
    /// The default of `storage.max-key-size`.
    pub const DEFAULT_BYTES: usize = 8 << 10;
    /// The highest limit of any node. Each node can commit, roll back and import keys of this length.
    pub const BYTES_MAX: usize = 32 << 10;

    /// Checks a key of `size` bytes against the `configured` limit.
    ///
    /// # Errors
    /// The text for the client.
    #[inline]
    pub fn check(size: usize, configured: usize) -> Result<(), String> {
        if size > configured {
            return Err(format!("max key size exceeded, size: {size}, limit: {configured}"));
        }
        Ok(())
    }
}
