//! Sizes scans in bytes, although a request has only a limit of keys.

use std::cell::Cell;

use proto::kvrpcpb::KvPair;

use crate::Attempt;

/// The first values may be large.
const KEYS_FIRST: usize = 16;
const KEYS_MAX: usize = 4096;

/// A limit of keys that follows the sizes of the last page.
pub struct PageLimit(Cell<usize>);

impl Default for PageLimit {
    fn default() -> PageLimit {
        PageLimit(Cell::new(KEYS_FIRST))
    }
}

impl PageLimit {
    /// Runs `scan` with a limit for about `bytes`. Returns its pairs, and the key after them if there may be more.
    ///
    /// After a failure the limit is 1, because the response may have been too large.
    pub async fn scan(
        &self,
        bytes: usize,
        scan: impl AsyncFnOnce(u32) -> Attempt<Vec<KvPair>>,
    ) -> Attempt<(Vec<KvPair>, Option<bytes::Bytes>)> {
        let limit = self.0.get();
        let pairs = scan(limit as u32).await.inspect_err(|_| self.0.set(1))?;
        let (size, is_full) = (pairs.iter().map(|pair| pair.key.len() + pair.value.len()).sum(), pairs.len() >= limit);
        if let Some(fitting) = bytes.saturating_mul(pairs.len()).checked_div(size) {
            self.0.set(fitting.min(if is_full { 4 * limit } else { limit }).clamp(1, KEYS_MAX));
        }
        let next = pairs.last().filter(|_| is_full).map(|last| [&last.key[..], &[0]].concat().into());
        Ok((pairs, next))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;
    use crate::Failure;

    #[test]
    fn the_limit_follows_the_sizes_and_a_failed_scan_is_not_repeated() {
        let (page, asked) = (PageLimit::default(), Cell::new(0));
        let ask = |value_bytes: Option<usize>| {
            let scan = async |limit| {
                asked.set(limit);
                let value = vec![0; value_bytes.ok_or_else(|| Failure::Unknown("too large".into()))?].into();
                Ok(vec![KvPair { value, ..Default::default() }; limit as usize])
            };
            drop(page.scan(1000, scan).now_or_never());
            asked.get()
        };
        let sizes = [Some(1), Some(1), Some(1), Some(1), None, Some(1), Some(500), Some(500)];
        assert_eq!(sizes.map(ask), [16, 64, 256, 1000, 1000, 1, 4, 2]);
    }
}
