//! The built-in roles.

use std::fmt;

/// A set of built-in roles.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Roles(u8);

#[allow(missing_docs, reason = "docs/authorization.md describes each role")]
impl Roles {
    pub const NONE: Roles = Roles(0);
    pub const MONITOR: Roles = Roles(1);
    pub const GC: Roles = Roles(1 << 1);
    pub const CDC: Roles = Roles(1 << 2);
    pub const BACKUP: Roles = Roles(1 << 3);
    pub const TIDB: Roles = Roles(1 << 4);
    pub const ADMIN: Roles = Roles(1 << 5);
    pub const NODE: Roles = Roles(1 << 6);
}

/// Each role's name, the role, and the other roles that it includes.
const ALL: [(&str, Roles, Roles); 7] = [
    ("monitor", Roles::MONITOR, Roles::NONE),
    ("gc", Roles::GC, Roles::NONE),
    ("cdc", Roles::CDC, Roles::NONE),
    ("backup", Roles::BACKUP, Roles::NONE),
    ("tidb", Roles::TIDB, Roles::MONITOR.or(Roles::GC)),
    ("admin", Roles::ADMIN, Roles(Roles::ADMIN.0 - 1)),
    ("node", Roles::NODE, Roles(Roles::NODE.0 - 1)),
];

impl Roles {
    /// Returns the built-in role `name`, with the roles that it includes.
    pub fn named(name: &str) -> Option<Roles> {
        ALL.iter().find(|(known, ..)| *known == name).map(|(_, role, included)| role.or(*included))
    }

    /// Returns the names of the built-in roles that a policy can give to a user.
    pub fn assignable() -> impl Iterator<Item = &'static str> {
        ALL.iter().filter(|(_, role, _)| *role != Roles::NODE).map(|(name, ..)| *name)
    }

    /// Returns the union.
    #[must_use]
    pub const fn or(self, other: Roles) -> Roles {
        Roles(self.0 | other.0)
    }

    /// Returns whether the sets have a role in common.
    pub fn has_any(self, other: Roles) -> bool {
        self.0 & other.0 != 0
    }

    pub(crate) fn has_all(self, other: Roles) -> bool {
        self.0 & other.0 == other.0
    }
}

/// Lists the roles as alternatives.
impl fmt::Display for Roles {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = ALL.iter().filter(|(_, role, _)| self.has_any(*role)).map(|(name, ..)| *name);
        out.write_str(&names.collect::<Vec<_>>().join(" or "))
    }
}
