//! What a campaign of mixed runs has reached.

use std::collections::BTreeSet;

use base::rare::Counts;

use super::{Mix, Switch};

/// The name of every [`base::rare`] mark. A test compares the list with the source.
pub const RARE_STATES: &[&str] = &[
    "GC overtakes a flashback",
    "GC passes an abandoned transaction",
    "PD member has lost entries",
    "Raft logs moved",
    "SST recompressed",
    "SST rewritten for encryption",
    "TiKV promoted under load",
    "TiKV's GC ignores a mirror",
    "a compaction expires a value",
    "a feed divides an interrupted scan",
    "a feed spills its backlog",
    "a restore compares raw keys one by one",
    "a restore leaves out a replica",
    "a resumed restore ingests a piece again",
    "bank audited on a mirror's second site",
    "bulk write gives way to small ones",
    "comparison at a barrier",
    "conflict check without a seek",
    "coprocessor cache hit",
    "corrupt leader with a corrupt follower",
    "corrupt log rebuilt",
    "corrupt merge source",
    "corruption on a mirror's second site",
    "data key created",
    "data key removed",
    "data key retired",
    "destruction during a migration",
    "destruction during a size scan",
    "external storage fails",
    "garbage estimated from properties",
    "group of migrations",
    "idle cluster with a cut link",
    "import during a GC sweep",
    "import on a mirror's second site",
    "import that a replica has not confirmed",
    "import whose replicas count TTLs from different times",
    "incremental backup after an import",
    "incremental backup restored",
    "index lookup finds a row",
    "ingestion of a snapshot",
    "inline value backed up",
    "late commit recorded as a gap",
    "late commit refused",
    "leaders leave a slow disk",
    "lock never stored on a follower",
    "log backup through a mirror's switch",
    "memory granted after a wait",
    "memory quota overdrawn",
    "merge fenced at its target",
    "merge source with lost entries",
    "migration by linked SSTs",
    "mirror cancels a promotion",
    "mirror command killed",
    "mirror ends a flashback",
    "mirror fences a former primary",
    "mirror joins its range deletes",
    "mirror process killed",
    "mirror removes a range at once",
    "mirror repairs what TiKV omits",
    "mirror saves a foreign commit",
    "mirror settles a doubt",
    "mirror switched",
    "mirror switched with a TiKV",
    "mirror undoes its writes on a TiKV",
    "mirror's former primary rewound",
    "mirror's trial rewound",
    "old write during a GC sweep",
    "older copy of a whole node",
    "older engine refused",
    "outvoted leader",
    "peer destroyed before its snapshot is reported",
    "queue restored across range deletes",
    "raw range restored",
    "raw range restored to a moment",
    "read refused below the safe point",
    "records of range deletes lost",
    "repair behind a disk backlog",
    "replica changed during a comparison",
    "replica rebuilt",
    "replica without the files of an import",
    "restore from a copy with missing files",
    "restore on a mirror's second site",
    "restore refused across a gap",
    "scan of cached runs",
    "settings changed at run time",
    "shard removed",
    "size estimated from a sample",
    "snapshot during a GC sweep",
    "snapshot for lost entries",
    "snapshot withheld by a verdict",
    "split at a long key",
    "split or merge during a GC sweep",
    "standby compared at its frontier",
    "standby compared in its past",
    "start on a full disk",
    "start refused for lost files",
    "start with the engine ahead of the log",
    "start without the log disk",
    "table restored",
    "table restored to a moment",
    "the buffer of a log backup is full",
    "two corrupt replicas and an outdated one",
    "unsafe recovery from one node",
    "work for a hibernating peer",
    "write blocked by a shared lock",
    "write during an incremental scan",
    "write during the load of a run",
    "write throttled for a follower",
    "writes wait for the next round of a busy shard",
];

/// The pairs of switches and the rare states of some runs.
#[derive(Debug, Default)]
pub struct Coverage {
    pairs: BTreeSet<(Switch, Switch)>,
    /// The number of runs that reached each rare state.
    pub states: Counts,
}

fn pairs(switches: &BTreeSet<Switch>) -> impl Iterator<Item = (Switch, Switch)> {
    switches.iter().flat_map(|second| switches.range(..second).map(|first| (*first, *second)))
}

impl Coverage {
    /// Adds a run and its rare states.
    pub fn add(&mut self, mix: &Mix, states: &Counts) {
        self.pairs.extend(pairs(&mix.switches()));
        states.keys().for_each(|state| *self.states.entry(state).or_default() += 1);
    }

    /// Returns the pairs of features and faults that no run has had together.
    pub fn missing_pairs(&self) -> Vec<(Switch, Switch)> {
        pairs(&Switch::all().collect()).filter(|pair| !self.pairs.contains(pair)).collect()
    }

    /// Returns the rare states that no run has reached.
    pub fn missing_states(&self) -> Vec<&'static str> {
        RARE_STATES.iter().copied().filter(|state| !self.states.contains_key(state)).collect()
    }
}
