//! The release of a store and its level of the version gate, which it reports in `metapb.Store.git_hash`.
//!
//! | `git_hash` | Release | Level of its directory | Highest level that it supports |
//! |---|---|---|---|
//! | empty | up to 0.2.0 | 1 | 1 |
//! | `basalt-0.3.0` | 0.3.0 | 1 | 2 |
//! | `basalt-0.3.0+format.2` | 0.3.0 | 2 | 2 |
//! | `basalt-VERSION+level.L.S`, and `+format.2` from level 2 on | later | L | S |
//! | any other | TiKV | 1 | 1 |

use serde::{Deserialize, Serialize};

use crate::metapb::{Store, StoreState};

const PREFIX: &str = "basalt-";
const LEVELS: &str = "+level.";
/// Nodes of release 0.3.0 look for this at the end.
const SUFFIX: &str = "+format.2";
const TIKV: &str = "TiKV";
/// The release of each level, from level 1 on.
const RELEASES: [&str; 3] = ["0.2.0", "0.3.0", "0.4.0"];

/// A set of messages and stored formats. Each level includes those below it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, derive_more::Display)]
pub struct Level(pub u32);

impl Level {
    /// What release 0.2.0 understands.
    pub const V0_2: Level = Level(1);
    /// What release 0.3.0 understands.
    pub const V0_3: Level = Level(2);
    /// What release 0.4.0 understands.
    pub const V0_4: Level = Level(3);
    /// The lowest level at which this release runs. A node raises an older directory to it.
    pub const FLOOR: Level = Level::V0_4;
    /// The highest level that this release supports.
    pub const NEWEST: Level = Level(RELEASES.len() as u32);

    /// Returns the oldest release that can run at this level.
    pub fn release(self) -> &'static str {
        RELEASES.get(self.0.saturating_sub(1) as usize).copied().unwrap_or("a later release")
    }
}

/// What a store has registered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Release<'a> {
    /// Basalt's version, `<=0.2.0` or `TiKV`.
    pub name: &'a str,
    /// The level of the store's data directory. It never falls.
    pub level: Level,
    /// The highest level that the release supports.
    pub supported: Level,
}

impl<'a> Release<'a> {
    /// Returns the release of `store`.
    pub fn of(store: &'a Store) -> Release<'a> {
        Release::parse(&store.git_hash)
    }

    /// Reads a `git_hash`. No other code decides a store's level.
    pub fn parse(git_hash: &'a str) -> Release<'a> {
        let Some(rest) = git_hash.strip_prefix(PREFIX) else {
            let name = if git_hash.is_empty() { "<=0.2.0" } else { TIKV };
            return Release { name, level: Level::V0_2, supported: Level::V0_2 };
        };
        let levels = || {
            let (level, supported) = rest.split_once(LEVELS)?.1.split('+').next()?.split_once('.')?;
            Some((Level(level.parse().ok()?), Level(supported.parse().ok()?)))
        };
        let (level, supported) =
            levels().unwrap_or((if rest.ends_with(SUFFIX) { Level::V0_3 } else { Level::V0_2 }, Level::V0_3));
        Release { name: rest.split_once('+').map_or(rest, |(name, _)| name), level, supported }
    }

    /// Returns the `git_hash` of this release, for a directory at `level`.
    pub fn git_hash(level: Level) -> String {
        let suffix = if level >= Level::V0_3 { SUFFIX } else { "" };
        format!("{PREFIX}{}{LEVELS}{level}.{}{suffix}", env!("CARGO_PKG_VERSION"), Level::NEWEST)
    }

    /// Returns whether the store is not a Basalt node.
    pub fn is_tikv(self) -> bool {
        self.name == TIKV
    }

    /// Returns the oldest release to which the store can go back, in a cluster at `level`.
    pub fn can_go_back_to(self, level: Level) -> Option<&'static str> {
        // A release need not add a level.
        let is_later = !self.is_tikv() && !self.name.trim_start_matches("<=").starts_with(level.release());
        (level < self.supported || (level == self.supported && is_later)).then(|| level.release())
    }
}

/// The levels of a cluster's stores. A store that is down counts until it is removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterLevels {
    /// The cluster's level: the highest of any directory. The other stores follow it.
    pub highest: Level,
    /// The level that all directories have reached.
    pub lowest: Level,
    /// The highest level that all releases support.
    pub supported: Level,
}

impl ClusterLevels {
    /// Takes PD's list of stores.
    pub fn of(stores: &[Store]) -> ClusterLevels {
        let live = || stores.iter().filter(|store| store.state() != StoreState::Tombstone).map(Release::of);
        ClusterLevels {
            highest: live().map(|release| release.level).max().unwrap_or(Level::V0_2),
            lowest: live().map(|release| release.level).min().unwrap_or(Level::V0_2),
            supported: live().map(|release| release.supported).min().unwrap_or(Level::NEWEST),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_release_without_a_level_of_its_own_can_go_back() {
        let back = |git_hash, level| Release::parse(git_hash).can_go_back_to(level);
        assert_eq!(back("basalt-0.5.0+level.3.3+format.2", Level::V0_4), Some("0.4.0"));
        assert_eq!(back("basalt-0.4.0+level.2.3+format.2", Level::V0_3), Some("0.3.0"));
        assert_eq!(back("basalt-0.4.0-dev+level.3.3+format.2", Level::V0_4), None);
        assert_eq!([back("", Level::V0_2), back("3f2a", Level::V0_2)], [None; 2]);
    }
}
