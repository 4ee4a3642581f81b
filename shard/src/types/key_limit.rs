//! The longest key that a write may store.

/// Decides whether a configured limit above the default applies. A leader of release 0.2.0 would drop the commit record
/// of a longer key, so it applies only while no store runs such a release.
pub struct KeyLimit;

impl KeyLimit {
    /// The default of `storage.max-key-size`.
    pub const DEFAULT_BYTES: usize = 8 << 10;
    /// The highest limit of any node. Each node can commit, roll back and import keys of this length.
    pub const BYTES_MAX: usize = 32 << 10;

    /// Checks a key of `size` bytes against the `configured` limit. `is_upgraded` means that no store runs 0.2.0.
    ///
    /// # Errors
    /// The text for the client.
    #[inline]
    pub fn check(is_upgraded: bool, size: usize, configured: usize) -> Result<(), String> {
        if size > configured {
            return Err(format!("max key size exceeded, size: {size}, limit: {configured}"));
        }
        if size > Self::DEFAULT_BYTES && !is_upgraded {
            let limit = Self::DEFAULT_BYTES;
            return Err(format!("max key size exceeded, size: {size}, limit: {limit} until all stores are upgraded"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proto::metapb;

    use super::*;
    use crate::VersionGate;

    #[test]
    fn a_raised_limit_applies_once_no_old_store_is_left() {
        let gate = VersionGate::default();
        gate.finalize(proto::Level::V0_3);
        let accepted =
            || [8192, 8193, 9001].map(|size| KeyLimit::check(gate.may_send(proto::Level::V0_3), size, 9000).is_ok());
        assert_eq!(accepted(), [true, false, false]);
        let mut stores =
            [metapb::Store { git_hash: "basalt-0.3.0".into(), ..Default::default() }, metapb::Store::default()];
        for (state, applies) in [(metapb::StoreState::Tombstone, true), (metapb::StoreState::Offline, false)] {
            stores[1].set_state(state);
            gate.observe_stores(&stores);
            assert_eq!(accepted(), [true, applies, false]);
        }
    }
}
