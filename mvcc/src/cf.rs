//! The four column families that every shard has.

/// A column family (CF) of the engine, with the same name and contents as in TiKV.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Cf {
    /// Raw values, and transactional values that are too long for a write record.
    Default,
    /// Percolator locks: one per locked key.
    Lock,
    /// Percolator write records: commits and rollbacks, newest first within a key.
    Write,
    /// Per-peer metadata (apply state, region state). Never client data.
    Raft,
}

impl Cf {
    /// All CFs, in the order in which databases open them and snapshots carry them.
    pub const ALL: [Cf; 4] = [Cf::Default, Cf::Lock, Cf::Write, Cf::Raft];
    /// The CFs that hold client data, in the order of a Raft snapshot's files.
    pub const DATA: [Cf; 3] = [Cf::Default, Cf::Lock, Cf::Write];

    /// Returns the CF's name on disk and on the wire.
    pub const fn name(self) -> &'static str {
        match self {
            Cf::Default => "default",
            Cf::Lock => "lock",
            Cf::Write => "write",
            Cf::Raft => "raft",
        }
    }

    /// Returns the CF with this name. An empty name means `default`, as in `raft_cmdpb.PutRequest.cf`.
    pub fn from_name(name: &str) -> Option<Cf> {
        match name {
            "" | "default" => Some(Cf::Default),
            "lock" => Some(Cf::Lock),
            "write" => Some(Cf::Write),
            "raft" => Some(Cf::Raft),
            _ => None,
        }
    }

    /// Returns an index below 4, for per-CF arrays.
    pub const fn index(self) -> usize {
        self as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip() {
        for (i, cf) in Cf::ALL.into_iter().enumerate() {
            assert_eq!(Cf::from_name(cf.name()), Some(cf));
            assert_eq!(cf.index(), i);
        }
        assert_eq!(Cf::from_name(""), Some(Cf::Default));
        assert_eq!(Cf::from_name("Default"), None);
    }
}
