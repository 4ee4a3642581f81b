//! The keys at which two lists of rows differ.

use bytes::Bytes;
use proto::cdcpb::event::Row;

/// How far the clocks of two clusters may differ, and a comparison may take, without an expiry looking like a loss.
const EXPIRY_MARGIN_S: u64 = 60;

/// A key with its row on each side.
pub(crate) struct Mismatch<'a> {
    pub(crate) key: &'a Bytes,
    pub(crate) source: Option<&'a Row>,
    pub(crate) target: Option<&'a Row>,
}

/// Returns the Unix time up to which expiring values are left out of a comparison.
pub(crate) fn expiry_margin() -> u64 {
    executor::unix_time().seconds() + EXPIRY_MARGIN_S
}

/// Compares the values of rows in key order, and their expiry times if `has_expiry`.
pub(crate) fn mismatches<'a>(
    source: &'a [Row],
    target: &'a [Row],
    has_expiry: bool,
) -> impl Iterator<Item = Mismatch<'a>> {
    let (mut source, mut target) = (source.iter().peekable(), target.iter().peekable());
    let pairs = std::iter::from_fn(move || {
        let key = [source.peek(), target.peek()].into_iter().flatten().map(|row| &row.key).min()?;
        Some(Mismatch {
            key,
            source: source.next_if(|row| row.key == key),
            target: target.next_if(|row| row.key == key),
        })
    });
    let content = move |row: &'a Row| (&row.value, has_expiry.then_some(row.expire_ts_unix_secs));
    pairs.filter(move |pair| pair.source.map(content) != pair.target.map(content))
}
