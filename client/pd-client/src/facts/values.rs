//! The values of the facts, and their order from weak to strong.

use std::time::Duration;

use net::AuthorizationMode;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The combination of `storage.api-version` and `storage.enable-ttl`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[serde(rename_all = "UPPERCASE")]
pub enum DataFormat {
    /// API V1 without TTLs.
    #[default]
    V1,
    /// API V1, with a TTL after each raw value.
    #[display("V1TTL")]
    V1Ttl,
    /// API V2.
    V2,
}

/// One of the [`ClusterFacts`]. It displays as its name in `basalt ctl facts`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, derive_more::Display)]
#[serde(rename_all = "kebab-case")]
#[allow(missing_docs, reason = "see the fields of `ClusterFacts`")]
pub enum Fact {
    #[display("format")]
    Format,
    #[display("authorization")]
    Authorization,
    #[display("encryption")]
    Encryption,
    #[display("gc-life-time")]
    GcLifeTime,
    #[display("raft-entry-max-size")]
    EntryMaxSize,
}

impl Fact {
    /// All facts.
    pub const ALL: [Fact; 5] =
        [Fact::Format, Fact::Authorization, Fact::Encryption, Fact::GcLifeTime, Fact::EntryMaxSize];
    /// The facts whose values are weaker and stronger than each other.
    pub const PROTECTIONS: [Fact; 4] = [Fact::Authorization, Fact::Encryption, Fact::GcLifeTime, Fact::EntryMaxSize];

    /// Names the configuration keys that set it.
    pub fn keys(self) -> &'static str {
        match self {
            Fact::Format => "storage.api-version and storage.enable-ttl",
            Fact::Authorization => "security.authorization.mode",
            Fact::Encryption => "security.encryption.data-encryption-method",
            Fact::GcLifeTime => "basalt.gc-life-time",
            Fact::EntryMaxSize => "raftstore.raft-entry-max-size",
        }
    }
}

/// The values of a cluster, or those with which one process runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterFacts {
    /// The encoding of raw keys and values.
    pub format: DataFormat,
    /// What happens to a call that the policy denies.
    pub authorization: AuthorizationMode,
    /// Whether new data is encrypted at rest, with any method.
    pub is_encrypted: bool,
    /// How long the nodes keep old versions. 0 leaves GC to clients, and so is the longest.
    pub gc_life_time_ms: u64,
    /// The size of the largest write.
    pub entry_bytes_max: u64,
}

impl ClusterFacts {
    /// Values that any others raise.
    pub const WEAKEST: ClusterFacts = ClusterFacts {
        format: DataFormat::V1,
        authorization: AuthorizationMode::Off,
        is_encrypted: false,
        gc_life_time_ms: 1,
        entry_bytes_max: 1,
    };

    /// Returns the GC life time, which is zero if the nodes never advance the safe point.
    pub fn gc_life_time(&self) -> Duration {
        Duration::from_millis(self.gc_life_time_ms)
    }

    /// Returns whether `fact` protects less here than in `other`. No format is weaker than another.
    pub fn is_weaker(&self, fact: Fact, other: &ClusterFacts) -> bool {
        let strength = |facts: &ClusterFacts| match fact {
            Fact::Format => 0,
            Fact::Authorization => facts.authorization as u64,
            Fact::Encryption => facts.is_encrypted.into(),
            Fact::GcLifeTime => facts.gc_life_time_ms.wrapping_sub(1),
            Fact::EntryMaxSize => facts.entry_bytes_max,
        };
        strength(self) < strength(other)
    }

    /// Takes the value of `fact` from `other`.
    pub fn take(&mut self, fact: Fact, other: &ClusterFacts) {
        match fact {
            Fact::Format => self.format = other.format,
            Fact::Authorization => self.authorization = other.authorization,
            Fact::Encryption => self.is_encrypted = other.is_encrypted,
            Fact::GcLifeTime => self.gc_life_time_ms = other.gc_life_time_ms,
            Fact::EntryMaxSize => self.entry_bytes_max = other.entry_bytes_max,
        }
    }

    /// Takes each protection that is stronger in `other`.
    pub fn raise(&mut self, other: &ClusterFacts) {
        for fact in Fact::PROTECTIONS {
            if self.is_weaker(fact, other) {
                self.take(fact, other);
            }
        }
    }

    /// Returns the most common format of `reports`, the first of those on a tie, and their strongest protections.
    pub fn of_members(reports: &[ClusterFacts]) -> Option<ClusterFacts> {
        let count = |facts: &&ClusterFacts| reports.iter().filter(|other| other.format == facts.format).count();
        let mut facts = *reports.iter().rev().max_by_key(count)?;
        reports.iter().for_each(|report| facts.raise(report));
        Some(facts)
    }

    /// Writes the value of `fact` as `basalt ctl facts set` takes it.
    pub fn show(&self, fact: Fact) -> String {
        match fact {
            Fact::Format => self.format.to_string(),
            Fact::Authorization => self.authorization.to_string(),
            Fact::Encryption => if self.is_encrypted { "on" } else { "off" }.to_owned(),
            Fact::GcLifeTime if self.gc_life_time_ms == 0 => "0s".to_owned(),
            Fact::GcLifeTime => in_largest_unit(self.gc_life_time_ms, &TIME_UNITS),
            Fact::EntryMaxSize => in_largest_unit(self.entry_bytes_max, &SIZE_UNITS),
        }
    }

    /// Reads a node's `/config`. A release that lacks a key counts as having its weakest value.
    pub fn from_config(config: &Value) -> Option<ClusterFacts> {
        let (storage, security) = (&config["storage"], &config["security"]);
        let format = match (storage["api-version"].as_u64()?, storage["enable-ttl"].as_bool()?) {
            (2, _) => DataFormat::V2,
            (_, true) => DataFormat::V1Ttl,
            (_, false) => DataFormat::V1,
        };
        let method = security["encryption"]["data-encryption-method"].as_str();
        Some(ClusterFacts {
            format,
            authorization: AuthorizationMode::deserialize(&security["authorization"]["mode"]).unwrap_or_default(),
            is_encrypted: method.is_some_and(|method| method != "plaintext"),
            gc_life_time_ms: amount(&config["basalt"]["gc-life-time"], &TIME_UNITS)
                .unwrap_or(ClusterFacts::WEAKEST.gc_life_time_ms),
            entry_bytes_max: amount(&config["raftstore"]["raft-entry-max-size"], &SIZE_UNITS)
                .unwrap_or(ClusterFacts::WEAKEST.entry_bytes_max),
        })
    }
}

const TIME_UNITS: [(u64, &str); 5] = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1000, "s"), (1, "ms")];
const SIZE_UNITS: [(u64, &str); 3] = [(1 << 20, "MiB"), (1 << 10, "KiB"), (1, "B")];

fn in_largest_unit(amount: u64, units: &[(u64, &str)]) -> String {
    let (size, name) = units.iter().find(|(size, _)| amount.is_multiple_of(*size)).expect("the last unit is 1");
    format!("{}{name}", amount / size)
}

/// Parses a whole number with one unit.
fn amount(value: &Value, units: &[(u64, &str)]) -> Option<u64> {
    units.iter().find_map(|(size, name)| value.as_str()?.strip_suffix(name)?.parse::<u64>().ok()?.checked_mul(*size))
}
