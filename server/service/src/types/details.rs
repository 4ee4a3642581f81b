//! Encodes the execution details of a response, which almost every transactional command reports.
//!
//! The generated `kvrpcpb.ExecDetailsV2` has 40 fields in nested messages, of which a request sets a dozen. Building,
//! measuring and encoding it would take a tenth of a get's instructions.

use std::time::Duration;

use base::Instant;

use crate::types::tracker::Tracker;

/// Twelve numbers with their keys, and the keys and lengths of four messages.
const BYTES_MAX: usize = 12 * 11 + 4 * 2;

/// An encoded `exec_details_v2` field. A response takes it as a suffix, because protobuf allows any order of fields.
#[derive(Clone, Copy)]
pub(crate) struct Details {
    bytes: [u8; BYTES_MAX],
    len: usize,
}

impl Details {
    /// No field at all.
    pub(crate) const NONE: Details = Details { bytes: [0; BYTES_MAX], len: 0 };

    /// Encodes [`Tracker::details`] as the field with the number `field`, which is below 16.
    pub(crate) fn new(field: u8, tracker: &Tracker, now: Instant) -> Details {
        let nanos = |duration: Duration| u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        let between = |start: Instant, end: Instant| end.0.saturating_sub(start.0);
        let Tracker { arrived, started, keys, .. } = *tracker;
        let (suspended, offloaded) = (nanos(tracker.suspended), nanos(tracker.offloaded));
        let mut details = Details::NONE;
        details.put_message(field, |details| {
            // scan_detail_v2
            details.put_numbers(
                2,
                [
                    (1, keys),
                    (2, tracker.entries_visited.max(keys)),
                    (6, tracker.cache_misses),
                    (8, tracker.bytes),
                    (10, between(started, tracker.snapshot)),
                ],
            );
            // write_detail
            if let Some((proposed, persisted, applied)) = tracker.write {
                let times = [(1, started, proposed), (3, proposed, persisted), (9, persisted, applied)];
                details.put_numbers(3, times.map(|(field, start, end)| (field, between(start, end))));
            }
            // time_detail_v2
            details.put_numbers(
                4,
                [
                    (1, between(arrived, started)),
                    (2, between(started, now).saturating_sub(suspended).saturating_add(offloaded)),
                    (3, suspended.saturating_sub(offloaded)),
                    (5, between(arrived, now)),
                ],
            );
        });
        details
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }

    #[inline]
    fn put_message(&mut self, field: u8, put_fields: impl FnOnce(&mut Details)) {
        self.put(field << 3 | 2);
        self.put(0);
        let start = self.len;
        put_fields(self);
        // Only numbers that no request reaches make a message longer than one byte can tell. It is left out then.
        match u8::try_from(self.len - start) {
            Ok(len @ ..0x80) => self.bytes[start - 1] = len,
            _ => self.len = start,
        }
    }

    #[inline]
    fn put_numbers<const N: usize>(&mut self, field: u8, numbers: [(u8, u64); N]) {
        self.put_message(field, |details| {
            for (field, mut number) in numbers.into_iter().filter(|(_, number)| *number != 0) {
                details.put(field << 3);
                while number >= 0x80 {
                    details.put(number as u8 | 0x80);
                    number >>= 7;
                }
                details.put(number as u8);
            }
        });
    }

    #[inline]
    fn put(&mut self, byte: u8) {
        self.bytes[self.len] = byte;
        self.len += 1;
    }
}

#[cfg(test)]
mod tests {
    use base::Prng;
    use proto::kvrpcpb::GetResponse;

    use super::*;

    #[test]
    fn the_bytes_are_those_of_the_generated_message() {
        let mut prng = Prng::new(1);
        for _ in 0..10_000 {
            // Up to two years in nanoseconds.
            let [a, b, c, d, e, f, g, h, i, j, k, l, m] = std::array::from_fn(|_| {
                let bits = prng.below(57);
                prng.below(1 << bits)
            });
            let tracker = Tracker {
                arrived: Instant(a),
                started: Instant(b),
                snapshot: Instant(c),
                suspended: Duration::from_nanos(d),
                offloaded: Duration::from_nanos(e),
                entries_visited: f,
                keys: g,
                bytes: h,
                cache_misses: i,
                write: prng.one_in(2).then_some((Instant(j), Instant(k), Instant(l))),
                ..Tracker::default()
            };
            let expected = GetResponse { exec_details_v2: Some(tracker.details(Instant(m))), ..Default::default() };
            assert_eq!(Details::new(6, &tracker, Instant(m)).as_bytes(), proto::rpc::encode(&expected));
        }
    }
}
