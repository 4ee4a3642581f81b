//! The parts of a mirror's record that say where a copy differs from its source.

use serde::{Deserialize, Serialize};

use super::StoredRange;

/// Keys whose history the cluster lacks for a period. Reads of them are refused there.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MirrorHole {
    /// Encoded keys.
    pub range: StoredRange,
    /// The last timestamp before the period.
    pub after: u64,
    /// The first timestamp after it, or [`MirrorHole::OPEN`].
    pub before: u64,
    /// The standby has removed the versions, as its primary has. Once it is open, reads there find no keys either.
    pub is_removal: bool,
}

impl MirrorHole {
    /// The end of a period that lasts until the frontier moves.
    pub const OPEN: u64 = u64::MAX;
}

/// Keys that may differ from the primary's even at the frontier, until the mirror has compared them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MirrorDoubt {
    /// What has changed them, such as `DDL job 112`. It identifies the entry.
    pub cause: String,
    /// They were right up to this timestamp; 0 if that is unknown.
    pub since: u64,
    /// All of the user keys, in order.
    pub ranges: Vec<StoredRange>,
    /// Those that are left to compare.
    pub pending: Vec<StoredRange>,
    /// Whether the cause still changes them, so that a comparison must wait.
    pub is_running: bool,
}

/// The commits of other clients on a standby that runs TiKV, which cannot refuse them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ForeignCommits {
    /// TiKV's timestamp of the first.
    pub first: u64,
    /// TiKV's timestamp of the last.
    pub last: u64,
}

impl ForeignCommits {
    /// Returns the period that covers both.
    #[must_use]
    pub fn join(self, other: ForeignCommits) -> ForeignCommits {
        ForeignCommits { first: self.first.min(other.first), last: self.last.max(other.last) }
    }
}
