//! Bounds the lines that each user can cause in the audit log.

use std::collections::BTreeMap;
use std::time::Duration;

use base::Instant;

/// Further users share one budget.
const USERS_MAX: usize = 1024;

/// A budget of lines for each user, so that one user's flood neither fills the disk nor hides another's lines.
#[derive(Debug)]
pub struct LogLimit {
    interval: Duration,
    burst: u32,
    users: BTreeMap<String, Budget>,
    others: Budget,
}

#[derive(Debug, Default)]
struct Budget {
    /// When the whole burst is available again.
    full_at: Instant,
    suppressed: u64,
}

impl LogLimit {
    /// Allows each user `burst` lines at once, and then one per `interval`.
    pub fn new(interval: Duration, burst: u32) -> LogLimit {
        LogLimit { interval, burst, users: BTreeMap::new(), others: Budget::default() }
    }

    /// If a line may be written, returns how many of the user's lines were suppressed since the last one.
    pub fn admit(&mut self, user: &str, now: Instant) -> Option<u64> {
        if !self.users.contains_key(user) && self.users.len() < USERS_MAX {
            self.users.insert(user.to_owned(), Budget::default());
        }
        let budget = self.users.get_mut(user).unwrap_or(&mut self.others);
        if budget.full_at.max(now).since(now) >= self.interval * self.burst {
            budget.suppressed += 1;
            return None;
        }
        budget.full_at = budget.full_at.max(now) + self.interval;
        Some(std::mem::take(&mut budget.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_is_bounded_and_leaves_other_users_their_lines() {
        let (mut limit, now) = (LogLimit::new(Duration::from_secs(1), 5), Instant::default());
        assert_eq!((0..100).filter_map(|_| limit.admit("flood", now)).count(), 5);
        assert_eq!(limit.admit("ann", now), Some(0));
        assert_eq!(limit.admit("flood", now + Duration::from_secs(1)), Some(95));
        let admitted = (0..5000).filter_map(|user| limit.admit(&user.to_string(), now)).count();
        assert_eq!(admitted, USERS_MAX - 2 + 5);
    }
}
