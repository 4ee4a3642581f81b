//! Decides how long a lane holds its rejections back.
//!
//! A client that retries at once keeps all its requests circling, and the rejections then take most of the core. A late
//! rejection slows that circle down. Clients that back off or give up cause fewer rejections, and get them at once.

/// Holding starts after this many windows in a row with three rejections for every two admitted requests.
const CROWDED_WINDOWS: u32 = 5;
const MILLIS_MIN: u32 = 16;
/// No longer than client-go backs off after a rejection.
const MILLIS_MAX: u32 = 1000;

#[derive(Debug, Default)]
pub(super) struct Hold {
    millis: u32,
    crowded_windows: u32,
}

impl Hold {
    pub(super) fn millis(&self) -> u32 {
        self.millis
    }

    /// Once it has started, holding aims at one rejection for every four admitted requests.
    pub(super) fn close_window(&mut self, admitted: u64, rejected: u64) {
        self.crowded_windows = if 2 * rejected > 3 * admitted { self.crowded_windows.saturating_add(1) } else { 0 };
        if 4 * rejected <= admitted {
            self.millis = self.millis * 7 / 8;
        } else if self.millis > 0 || self.crowded_windows >= CROWDED_WINDOWS {
            self.millis = (2 * self.millis).clamp(MILLIS_MIN, MILLIS_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the rejections of 50 windows of 100 ms, each of which admits 10,000 requests.
    fn run(hold: &mut Hold, rejections: impl Fn(u32) -> u64) -> u64 {
        let window = |_| {
            let rejected = rejections(hold.millis());
            hold.close_window(10_000, rejected);
            rejected
        };
        (0..50).map(window).sum()
    }

    #[test]
    fn immediate_retries_are_slowed_down_until_they_end() {
        let (mut hold, retries) = (Hold::default(), |millis| 16_000 * 100 / u64::from(millis + 10));
        run(&mut hold, retries);
        assert!(run(&mut hold, retries) < 50 * 2500);
        run(&mut hold, |_| 0);
        assert_eq!(hold.millis(), 0);
    }

    #[test]
    fn twice_the_capacity_without_retries_is_rejected_at_once() {
        let mut hold = Hold::default();
        (1..CROWDED_WINDOWS).for_each(|_| hold.close_window(10_000, 90_000));
        run(&mut hold, |_| 12_000);
        assert_eq!(hold.millis(), 0);
    }
}
