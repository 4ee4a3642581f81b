//! Decides with which values a process starts, or that it must not start.
//!
//! A new process needs every protection of the cluster. A member needs only those that it has had, so that it can restart
//! while the others are being given a new one.

use super::{AuthorizationMode, ClusterFacts, DataFormat, Fact, ServerNames};

/// The keys that a process's configuration does not set. By default it sets all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields name the keys")]
pub struct AbsentKeys {
    pub api_version: bool,
    pub enable_ttl: bool,
    pub authorization_mode: bool,
    pub encryption_method: bool,
    pub gc_life_time: bool,
    pub entry_max_size: bool,
}

impl AbsentKeys {
    /// Returns whether a configuration that yields the format `own` leaves room for `wanted`.
    pub fn allow_format(&self, own: DataFormat, wanted: DataFormat) -> bool {
        let is_same_version = (own == DataFormat::V2) == (wanted == DataFormat::V2);
        own == wanted || ((is_same_version || self.api_version) && (wanted == DataFormat::V2 || self.enable_ttl))
    }
}

/// What a process was at its last start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Past {
    /// It has never been a member.
    New,
    /// It has not recorded its values, as no release up to 0.4.0 does.
    Unknown,
    /// It ran with these values.
    Had(ClusterFacts),
}

/// A process that wants to start.
#[derive(Clone, Copy, Debug)]
pub struct Applicant {
    /// Its values, with the default for each absent key.
    pub own: ClusterFacts,
    /// The keys that may inherit.
    pub absent: AbsentKeys,
    /// Its last start.
    pub past: Past,
    /// Whether it could encrypt.
    pub has_master_key: bool,
    /// Whether it could identify users.
    pub has_tls: bool,
}

/// The values with which a process must start again, because its absent keys inherit them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inheritance {
    /// All of its values.
    pub facts: ClusterFacts,
    /// The names for those lists that it lacks.
    pub names: ServerNames,
}

/// Why a process must not start. The text names the keys, both values and the remedy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum FactConflict {
    #[error(
        "storage.api-version and storage.enable-ttl give the data format {own}, but the cluster's is {cluster}; remove both keys to inherit it"
    )]
    Format { own: DataFormat, cluster: DataFormat },
    #[error(
        "{keys} gives {own}, which is weaker than the cluster's {fact} ({cluster}); remove the key to inherit that, or run `basalt ctl facts set {fact} {own}` first",
        keys = fact.keys()
    )]
    Weaker { fact: Fact, own: String, cluster: String },
    #[error(
        "the cluster is encrypted at rest, but no master key is configured; set security.encryption.master-key, or run `basalt ctl facts set encryption off` first"
    )]
    NoMasterKey,
    #[error(
        "the cluster's authorization is {0}, which needs mutual TLS; set security.ca-path, security.cert-path and security.key-path, or run `basalt ctl facts set authorization off` first"
    )]
    NoTls(AuthorizationMode),
}

impl Applicant {
    /// Returns the values with which the process must run in a cluster that has these facts. A member keeps its format.
    ///
    /// # Errors
    /// Its configuration contradicts a fact, or lacks what a fact needs.
    pub fn admit(&self, cluster: &ClusterFacts) -> Result<ClusterFacts, FactConflict> {
        let mut values = self.own;
        if self.past == Past::New {
            if !self.absent.allow_format(self.own.format, cluster.format) {
                return Err(FactConflict::Format { own: self.own.format, cluster: cluster.format });
            }
            values.format = cluster.format;
        }
        for fact in Fact::PROTECTIONS {
            let is_weaker = self.own.is_weaker(fact, cluster);
            // The default of a released member counts, because the cluster may have relied on it.
            let inherits = self.is_absent(fact) && (is_weaker || self.past != Past::Unknown);
            let lack = self.lack(fact, cluster);
            if inherits && lack.is_none() {
                values.take(fact, cluster);
            } else if is_weaker && !self.has_never_had_more(fact) {
                let weaker = || FactConflict::Weaker { fact, own: self.own.show(fact), cluster: cluster.show(fact) };
                return Err(lack.unwrap_or_else(weaker));
            }
        }
        Ok(values)
    }

    fn is_absent(&self, fact: Fact) -> bool {
        match fact {
            Fact::Format => self.absent.api_version && self.absent.enable_ttl,
            // A process that has inherited one of these already keeps it.
            Fact::Authorization => self.absent.authorization_mode && self.own.authorization == AuthorizationMode::Off,
            Fact::Encryption => self.absent.encryption_method && !self.own.is_encrypted,
            Fact::GcLifeTime => self.absent.gc_life_time,
            Fact::EntryMaxSize => self.absent.entry_max_size,
        }
    }

    /// Returns what keeps the process from taking the cluster's value.
    fn lack(&self, fact: Fact, cluster: &ClusterFacts) -> Option<FactConflict> {
        match fact {
            Fact::Encryption if cluster.is_encrypted && !self.has_master_key => Some(FactConflict::NoMasterKey),
            Fact::Authorization if cluster.authorization != AuthorizationMode::Off && !self.has_tls => {
                Some(FactConflict::NoTls(cluster.authorization))
            }
            _ => None,
        }
    }

    fn has_never_had_more(&self, fact: Fact) -> bool {
        match &self.past {
            Past::New => false,
            Past::Unknown => true,
            Past::Had(last) => !self.own.is_weaker(fact, last),
        }
    }
}
