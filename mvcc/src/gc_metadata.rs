//! GC metadata: an estimate of how many bytes each future safe point will make removable (the garbage forecast), and
//! the timestamps below which GC has made requests unsafe (the GC horizon).

/// The lowest timestamps that still get correct results after GC. Zero if GC has removed nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Horizon {
    /// A read below this timestamp may miss a version.
    pub read_ts: u64,
    /// A transaction that starts below this timestamp may miss a conflict or its own rollback.
    pub write_ts: u64,
}

impl Horizon {
    /// Returns the field-wise maximum.
    #[must_use]
    pub fn join(self, other: Horizon) -> Horizon {
        Horizon { read_ts: self.read_ts.max(other.read_ts), write_ts: self.write_ts.max(other.write_ts) }
    }
}

/// Bytes that become garbage as the safe point passes from `first_ts` to `last_ts`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GarbageSpan {
    /// The lowest safe point that frees any of the bytes.
    pub first_ts: u64,
    /// The lowest safe point that frees all of them.
    pub last_ts: u64,
    /// The size of the garbage.
    pub bytes: u64,
}

impl GarbageSpan {
    fn join(self, other: GarbageSpan) -> GarbageSpan {
        GarbageSpan {
            first_ts: self.first_ts.min(other.first_ts),
            last_ts: self.last_ts.max(other.last_ts),
            bytes: self.bytes.saturating_add(other.bytes),
        }
    }

    /// Returns the bytes that are garbage at `safe_point`, assuming that they are spread evenly over the span.
    fn bytes_at(self, safe_point: u64) -> u64 {
        if safe_point < self.first_ts {
            return 0;
        }
        let passed = u128::from(safe_point.min(self.last_ts) - self.first_ts) + 1;
        let share = u128::from(self.bytes) * passed / (u128::from(self.last_ts - self.first_ts) + 1);
        (share as u64).max(1)
    }
}

/// An estimate of the garbage at each future safe point: a histogram of constant size.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GarbageForecast {
    /// Ordered by `first_ts`.
    spans: Vec<GarbageSpan>,
    bytes: u64,
}

impl GarbageForecast {
    const SPANS_MAX: usize = 16;

    /// Records that `bytes` become garbage once the safe point reaches `ts`.
    pub fn add(&mut self, ts: u64, bytes: u64) {
        self.add_span(GarbageSpan { first_ts: ts, last_ts: ts, bytes });
    }

    /// Records a whole span. It joins the preceding span if that one contains it or is small. Above `SPANS_MAX` spans,
    /// the two neighbours with the fewest bytes are merged.
    pub fn add_span(&mut self, span: GarbageSpan) {
        if span.bytes == 0 || span.last_ts < span.first_ts {
            return;
        }
        self.bytes = self.bytes.saturating_add(span.bytes);
        let next = self.spans.partition_point(|existing| existing.first_ts <= span.first_ts);
        let small = self.bytes / (2 * Self::SPANS_MAX as u64);
        if let Some(existing) = next.checked_sub(1).map(|i| &mut self.spans[i])
            && (span.last_ts <= existing.last_ts || existing.bytes < small)
        {
            *existing = existing.join(span);
            return;
        }
        self.spans.insert(next, span);
        if self.spans.len() > Self::SPANS_MAX {
            let pair_bytes = |i: &usize| self.spans[*i].join(self.spans[i + 1]).bytes;
            let i = (0..Self::SPANS_MAX).min_by_key(pair_bytes).unwrap_or(0);
            let second = self.spans.remove(i + 1);
            self.spans[i] = self.spans[i].join(second);
        }
    }

    /// Records all of `other`.
    pub fn append(&mut self, other: &GarbageForecast) {
        other.spans.iter().for_each(|span| self.add_span(*span));
    }

    /// Returns the estimated garbage at `safe_point`. It is 0 only if no recorded byte is garbage at that point.
    pub fn bytes_at(&self, safe_point: u64) -> u64 {
        self.spans.iter().fold(0, |sum, span| sum.saturating_add(span.bytes_at(safe_point)))
    }

    /// Returns all spans merged into one.
    pub fn summary(&self) -> GarbageSpan {
        self.spans.iter().copied().reduce(GarbageSpan::join).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forecast_is_accurate_for_any_insertion_order() {
        for step in [1, 7919] {
            let mut forecast = GarbageForecast::default();
            (0..10_000_u64).for_each(|i| forecast.add(1000 + i * step % 10_000, 10));
            assert!(forecast.spans.len() <= GarbageForecast::SPANS_MAX);
            assert_eq!((forecast.bytes_at(999), forecast.bytes_at(10_999)), (0, 100_000));
            assert!(forecast.bytes_at(1000) > 0);
            assert!(forecast.bytes_at(6000).abs_diff(50_000) < 10_000, "{forecast:?}");
        }
    }
}
