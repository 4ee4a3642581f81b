//! The features that a seed of a mixed run switches on or off.

use std::fmt;

use base::Prng;

macro_rules! features {
    ($($(#[$doc:meta])+ $name:ident $percent:literal,)+) => {
        /// A workload, a setting, or a fault that lasts while others are injected.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Feature {
            $($(#[$doc])+ $name,)+
        }

        /// Each feature, and the percentage of seeds that draw it.
        const CHANCES: &[(Feature, u64)] = &[$((Feature::$name, $percent),)+];
    };
}

features! {
    /// Nodes use API V2, under which raw and transactional data coexist.
    ApiV2 50,
    /// Raw puts, deletes, swaps, scans and range deletes.
    Raw 55,
    /// Concurrent transactions of all kinds.
    Transactions 30,
    /// Transactional key ranges with one owner each, whose exact history is known.
    Tables 65,
    /// Raw values expire.
    Ttl 50,
    /// Each table has a keyspace, and the middle one has its own safe point.
    Keyspaces 50,
    /// The safe point follows a second behind the clients.
    Gc 65,
    /// The nodes advance the safe point, instead of a client.
    NodeGc 30,
    /// Two tenants leave locks that the GC client does not see. One also leaves bad locks, and sends future safe points.
    CarelessGc 40,
    /// Raw and transactional imports.
    Imports 50,
    /// Backups, which are restored later.
    Backups 35,
    /// Flashbacks of a table.
    Flashback 50,
    /// Tables are dropped with `UnsafeDestroyRange`.
    DestroyRange 30,
    /// Coprocessor checksums, with TiDB's result cache.
    Coprocessor 50,
    /// Shared locks.
    SharedLocks 50,
    /// A client sends future timestamps and long split keys.
    CarelessClient 30,
    /// Placement rules that pin leaders, and change.
    Rules 35,
    /// Every region has a learner.
    Learners 25,
    /// PD merges small regions.
    Merges 50,
    /// An administrator submits random operators.
    Operators 60,
    /// Nodes have several cores, between which regions migrate.
    Cores 50,
    /// Idle regions hibernate.
    Hibernation 75,
    /// Clients pause around some faults.
    IdlePeriods 30,
    /// Replicas compare their data every few seconds.
    Comparison 35,
    /// At first one replica has a lost, surplus or changed key, until an administrator follows the advice.
    OddReplica 20,
    /// An administrator rebuilds replicas, so that snapshots replace the data of running peers.
    Rebuilds 35,
    /// Five nodes, with three or five voters.
    FiveNodes 15,
    /// PD starts with three members.
    PdGroup 20,
    /// Nodes are tens of milliseconds apart.
    WideArea 20,
    /// Raft messages are lost, duplicated and delayed.
    MessageFaults 35,
    /// Clients cancel requests.
    Cancellation 50,
    /// Background tasks pause for long at their awaits.
    BackgroundPauses 50,
    /// SST blocks are corrupted, on up to two nodes at a time.
    SstCorruption 40,
    /// A disk is full during other faults.
    FullDisks 25,
    /// A node's compactions are far behind during other faults.
    CompactionDebt 25,
    /// Nodes have few pool threads, and a disk budget for which flushes, compactions and snapshots wait.
    Throttling 30,
    /// A node is down or isolated during other faults.
    Outages 40,
    /// At the end, each fault is repeated on the idle cluster. Then a fault lasts until the health verdict shows it.
    HealthFault 15,
    /// At the end, all nodes but one are lost.
    LostQuorum 10,
    /// Subscribers follow the changes of all workloads that have versions.
    ChangeFeeds 40,
    /// A log backup runs, and is read at each checkpoint. With `Backups`, some are rolled forward.
    LogBackup 30,
    /// Nodes and PD members encrypt their files, and change methods and keys.
    Encryption 40,
    /// Tables have TiDB's keys and an index, whose lookups are pushed down.
    IndexLookups 50,
    /// Some swaps delete their key.
    DeletingSwaps 40,
    /// An administrator has PD spread the leaders, peers or learners of key ranges.
    RangeJobs 25,
    /// All replicas of a table are scanned after each operation, so that they keep its rows in their range caches.
    HotScans 10,
    /// Raft logs are outside the data directory. Starts move them, and are interrupted or lack the mount.
    LogDisk 35,
    /// An administrator briefly halts, pauses or retunes scheduling, grants leaders and scatters ranges.
    Runbooks 25,
    /// An administrator changes the caches, rate limits, split sizes and lock modes of running nodes.
    SettingChanges 30,
    /// A mirror follows the cluster, and later switches between the two. The other cluster may pose as TiKV.
    Mirror 20,
    /// A node returns with older copies of its engines, and then of its whole disk.
    OlderCopies 25,
    /// Nodes restart without the keys of the cluster facts, and new nodes contradict the facts.
    DifferingSettings 25,
    /// The wall clock of a node or of PD's leader is weeks off during other faults.
    WrongClocks 30,
    /// The machines of leaders are paused with their steady clocks, or with all clocks if reads ask a quorum.
    PausedMachines 25,
}

impl Feature {
    /// Returns all features.
    pub fn all() -> impl Iterator<Item = Feature> {
        CHANCES.iter().map(|(feature, _)| *feature)
    }

    /// Returns whether the feature has any effect among `others`.
    fn applies(self, others: Features) -> bool {
        use Feature::{ApiV2, Raw, Tables};
        match self {
            Feature::CarelessClient => others.has(Feature::Transactions) || others.has(Tables),
            Feature::Ttl | Feature::DeletingSwaps => others.has(Raw),
            Feature::HotScans => others.has(Tables),
            Feature::Keyspaces | Feature::IndexLookups => others.has(ApiV2) && others.has(Tables),
            Feature::Gc | Feature::ChangeFeeds | Feature::LogBackup | Feature::Mirror => {
                others.has(ApiV2) || !others.has(Raw)
            }
            Feature::NodeGc | Feature::CarelessGc => others.has(Feature::Gc),
            Feature::Imports | Feature::Backups => others.has(Raw) || others.has(Tables),
            Feature::Flashback | Feature::DestroyRange | Feature::Coprocessor | Feature::SharedLocks => {
                others.has(Tables)
            }
            _ => true,
        }
    }
}

/// A set of features.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Features(u64);

impl Features {
    /// Draws each feature independently. Those from `Encryption` on have their own PRNG, so that they do not change a
    /// seed's faults.
    pub(super) fn draw(seed: u64, prng: &mut Prng) -> Features {
        let mut own = Prng::new(base::hash::fold(seed, 0xE2C7));
        let mut chance = |feature| if feature >= Feature::Encryption { own.below(100) } else { prng.below(100) };
        let drawn = CHANCES.iter().filter(|(feature, percent)| chance(*feature) < *percent);
        drawn.map(|(feature, _)| *feature).collect()
    }

    /// Returns the nearest set that can run. Under API V2 all features fit together, so every pair is valid.
    pub(super) fn made_valid(mut self) -> Features {
        if !self.has(Feature::ApiV2) && self.has(Feature::Raw) {
            self = self.without(Feature::Transactions).without(Feature::Tables);
        }
        if !self.has(Feature::Raw) && !self.has(Feature::Transactions) {
            self.0 |= 1 << Feature::Tables as u64;
        }
        Feature::all().fold(self, |set, feature| if feature.applies(set) { set } else { set.without(feature) })
    }

    pub(super) fn without(self, feature: Feature) -> Features {
        Features(self.0 & !(1 << feature as u64))
    }

    /// Returns whether the set contains `feature`.
    pub fn has(self, feature: Feature) -> bool {
        self.0 & 1 << feature as u64 != 0
    }

    /// Returns the features of the set.
    pub fn iter(self) -> impl Iterator<Item = Feature> {
        Feature::all().filter(move |feature| self.has(*feature))
    }
}

impl FromIterator<Feature> for Features {
    fn from_iter<I: IntoIterator<Item = Feature>>(features: I) -> Features {
        Features(features.into_iter().fold(0, |bits, feature| bits | 1 << feature as u64))
    }
}

impl fmt::Debug for Features {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}
