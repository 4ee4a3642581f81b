//! A cluster's role in a mirror, and the mirror's progress.

use std::time::Duration;

use base::TimeStamp;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{ForeignCommits, MirrorDoubt, MirrorHole};

const FORMAT: u32 = 1;

/// What a cluster is in its mirror.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[serde(rename_all = "kebab-case")]
pub enum MirrorRole {
    /// The mirror was stopped.
    #[default]
    #[display("independent")]
    Independent,
    /// It accepts writes, which the mirror follows.
    #[display("primary")]
    Primary,
    /// A primary that lets its transactions finish, and starts none.
    #[display("fenced")]
    Fenced,
    /// It gets the primary's writes, and serves reads up to its frontier.
    #[display("standby")]
    Standby,
    /// A standby whose locks, and versions above the frontier, are being removed. It then takes its next role.
    #[display("rewinding")]
    Rewinding,
    /// A standby that accepts writes of its own, until they are rewound.
    #[display("trial")]
    Trial,
}

/// The other cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorPeer {
    /// Its id.
    pub cluster_id: u64,
    /// The addresses of its PD, for messages.
    pub endpoints: String,
}

/// A key range, whose bounds are stored in hexadecimal. An empty end is unbounded.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "[String; 2]", try_from = "[String; 2]")]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct StoredRange {
    pub start: Bytes,
    pub end: Bytes,
}

impl From<StoredRange> for [String; 2] {
    fn from(range: StoredRange) -> [String; 2] {
        [range.start, range.end].map(hex::encode)
    }
}

impl TryFrom<[String; 2]> for StoredRange {
    type Error = hex::FromHexError;

    fn try_from([start, end]: [String; 2]) -> Result<StoredRange, hex::FromHexError> {
        Ok(StoredRange { start: hex::decode(start)?.into(), end: hex::decode(end)?.into() })
    }
}

impl StoredRange {
    /// Returns a range that covers this one, and whose bounds have at most `bytes`.
    #[must_use]
    pub fn widened(self, bytes: usize) -> StoredRange {
        let start = self.start.slice(..self.start.len().min(bytes));
        let Some(prefix) = self.end.get(..bytes).filter(|_| self.end.len() > bytes) else {
            return StoredRange { start, ..self };
        };
        let last = prefix.iter().rposition(|byte| *byte < u8::MAX);
        StoredRange {
            start,
            end: last.map(|last| [&prefix[..last], &[prefix[last] + 1]].concat().into()).unwrap_or_default(),
        }
    }
}

/// The record. Timestamps are 0 where there is none yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MirrorRecord {
    /// The role.
    pub role: MirrorRole,
    /// The role that follows [`MirrorRole::Rewinding`].
    pub next_role: MirrorRole,
    /// Rises with each change of this cluster's role, and with each process that begins to write to it.
    pub generation: u64,
    /// Rises with each change of the primary. Of two primaries, the one with the higher epoch is the true one.
    pub epoch: u64,
    /// The other cluster.
    pub peer: MirrorPeer,
    /// Whether every store has yet to confirm the role. One that has not may still accept writes.
    pub awaits_stores: bool,
    /// The stores that an administrator has declared to be stopped, for that confirmation.
    pub stopped_stores: Vec<u64>,
    /// How long a fence lasts, in milliseconds; 0 for ever.
    pub fence_ms: u64,
    /// The timestamp of a standby's newest complete state. A primary has a recent copy of it.
    pub frontier: u64,
    /// The standby has all changes up to this timestamp, apart from `pending`. A primary has a recent copy of it.
    pub checkpoint: u64,
    /// The user keys that have yet to be copied, in order.
    pub pending: Vec<StoredRange>,
    /// Whether those keys have no data but the mirror's.
    pub is_first_copy: bool,
    /// The frontier does not move to a timestamp below this one.
    pub complete_from: u64,
    /// Reads below this timestamp are refused.
    pub readable_from: u64,
    /// The open intervals that the frontier has jumped over, in order. One without a hole of its own lacks all keys.
    pub skipped: Vec<(u64, u64)>,
    /// The keys and periods whose history is missing.
    pub holes: Vec<MirrorHole>,
    /// The user keys whose versions below `removals_ts` have yet to be removed, in order. Reads of them wait.
    pub removals: Vec<StoredRange>,
    /// The checkpoint of those removals.
    pub removals_ts: u64,
    /// The keys that may differ at the frontier. A primary has a recent copy of them, without their ranges.
    pub doubts: Vec<MirrorDoubt>,
    /// Whether the primary runs TiKV, and `run` follows its DDL jobs.
    pub follows_ddl: bool,
    /// For a standby that runs TiKV: its own timestamp up to which its commits were examined.
    pub watched_until: u64,
    /// What that has found, until it is exported or discarded. A primary has a recent copy of it.
    pub foreign: Option<ForeignCommits>,
    /// The last revision of the primary's record; [`i64::MAX`] once that has gone back, as in a copy of its disks.
    pub peer_revision: i64,
    /// For a former primary: the feeds start here once, since it may be a copy of its disks that lacks later commits.
    pub replay_from: u64,
    /// For a former primary: it has kept the commits of its own clients up to this timestamp.
    pub closed_at: u64,
    /// For a standby that runs TiKV: its own timestamp at which it had the state of the frontier.
    pub own_ts: u64,
    /// The highest commit timestamp among the mirrored rows.
    pub last_commit: u64,
    /// The frontier at the cluster's last switch or promotion.
    pub promoted_at: u64,
    /// The cluster's writes since then are above this timestamp.
    pub opened_at: u64,
    /// The age in seconds up to which the checkpoint holds GC back.
    pub gc_hold_s: u64,
    /// Whether a TiDB has used either cluster, and so owns their GC.
    pub has_tidb: bool,
    /// The process that writes to the standby.
    pub runner: u64,
    /// That process counts this up each second.
    pub heartbeat: u64,
    /// The source's regions that the running copy has finished, and the number of all.
    pub copied_regions: (u64, u64),
    /// The frontier at the start of the last full comparison, if that found no difference.
    pub verified_at: u64,
    /// For a comparison with TiKV: a hash of its stores' start times. A restart ends the suspension of imports.
    pub verified_stores: u64,
    /// How long that comparison has taken, in milliseconds.
    pub verified_ms: u64,
    /// The Unix time in seconds up to which a TiKV source refuses imports since that comparison.
    pub verified_until_s: u64,
    /// Why the mirror does not advance, if that is known.
    pub obstacle: String,
    /// For a primary: whether the mirror stands still on purpose, because the standby is in a trial.
    pub is_peer_in_trial: bool,
    /// The revision in etcd; 0 for a record that is not stored.
    #[serde(skip)]
    pub revision: i64,
}

#[derive(Serialize, Deserialize)]
struct Stored<T> {
    format: u32,
    record: T,
}

impl MirrorRecord {
    /// The prefix of all keys of a mirror.
    pub const PREFIX: &str = "/basalt/mirror/";
    /// The key of the record.
    pub const KEY: &str = "/basalt/mirror/record";
    /// The id of the GC barrier.
    pub const GC_BARRIER: &str = "basalt-mirror";

    /// Reads a stored record.
    pub fn decode(stored: &[u8]) -> Result<MirrorRecord, String> {
        let unreadable = |error| format!("the mirror's record is unreadable: {error}");
        match serde_json::from_slice::<Stored<serde_json::Value>>(stored).map_err(unreadable)? {
            Stored { format: FORMAT, record } => serde_json::from_value(record).map_err(unreadable),
            Stored { format, .. } => {
                Err(format!("the mirror's record has format {format}, which needs a later release"))
            }
        }
    }

    /// Returns the stored form.
    pub fn encode(&self) -> Bytes {
        serde_json::to_vec(&Stored { format: FORMAT, record: self }).expect("plain data is valid JSON").into()
    }

    /// Returns the record of the next generation.
    #[must_use]
    pub fn with_role(self, role: MirrorRole) -> MirrorRecord {
        MirrorRecord { role, generation: self.generation + 1, obstacle: String::new(), is_peer_in_trial: false, ..self }
    }

    /// Returns whether the cluster refuses all writes of clients, and serves them the past.
    pub fn is_standby(&self) -> bool {
        matches!(self.role, MirrorRole::Standby | MirrorRole::Rewinding)
    }

    /// Returns whether the cluster is a primary, fenced or not.
    pub fn is_primary(&self) -> bool {
        matches!(self.role, MirrorRole::Primary | MirrorRole::Fenced)
    }

    /// Returns the timestamp up to which no key is in doubt; 0 if there is none.
    pub fn complete_at(&self) -> u64 {
        self.doubts.iter().map(|doubt| doubt.since).fold(self.frontier, u64::min)
    }

    /// Returns the frontier, or the checkpoint before there is one.
    pub fn position(&self) -> u64 {
        if self.frontier > 0 { self.frontier } else { self.checkpoint }
    }

    /// Returns the age of the [`position`](Self::position), or `None` if the mirror has not begun, or waits for a trial.
    pub fn lag(&self, now_ms: u64) -> Option<Duration> {
        (self.role != MirrorRole::Independent && self.position() > 0 && !self.is_peer_in_trial)
            .then(|| Duration::from_millis(now_ms.saturating_sub(TimeStamp(self.position()).millis())))
    }
}
