//! One placement rule in PD's JSON format, in which it is also stored.

use super::super::config::{LABELS_MAX, REPLICAS_MAX, ScheduleConfig};
use super::super::view::StoreView;
use base::codec::decode_memcomparable;
use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize};

/// The group and the id of the rule that mirrors the replication settings.
pub const DEFAULT_RULE: (&str, &str) = ("pd", "default");
/// A pair of stores that differs at one location label scores this many times more than at the next label.
const LEVEL_WEIGHT: u128 = 100;
const CONSTRAINTS_MAX: usize = 64;

/// Why a change of the rules is refused. The prefixes are PD's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum RuleError {
    #[error("[PD:placement:ErrRuleContent]invalid rule content, {0}")]
    Content(String),
    #[error("[PD:hex:ErrHexDecodingString]decode string {0} error")]
    Hex(String),
    #[error("[PD:placement:ErrBuildRuleList]build rule list failed, {0}")]
    Combination(String),
    #[error("cannot update the replication settings, because the rule pd/default is deleted; change the rules instead")]
    NoDefaultRule,
}

/// Asks for `count` peers of one role for each region in a key range.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct Rule {
    #[serde(default)]
    pub group_id: String,
    pub id: String,
    /// The rules of a group apply in the order of their indexes, and then of their ids.
    #[serde(default, skip_serializing_if = "is_default")]
    pub index: i64,
    /// Whether the rule cancels the earlier rules of its group.
    #[serde(default, rename = "override", skip_serializing_if = "is_default")]
    pub overrides: bool,
    #[serde(default, with = "hex_key")]
    pub start_key: Bytes,
    /// Exclusive. An empty key is unbounded.
    #[serde(default, with = "hex_key")]
    pub end_key: Bytes,
    pub role: Role,
    #[serde(default)]
    pub is_witness: bool,
    pub count: usize,
    /// A store must meet all of them.
    #[serde(default, deserialize_with = "list", skip_serializing_if = "Vec::is_empty")]
    pub label_constraints: Vec<Constraint>,
    /// Store label keys, from the widest failure domain to the narrowest.
    #[serde(default, deserialize_with = "list")]
    pub location_labels: Vec<String>,
    /// One of the location labels, or empty. No peer is added to a domain at this level that has a peer of the rule.
    #[serde(default)]
    pub isolation_level: String,
}

/// The role of a rule's peers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Votes, and may lead.
    #[default]
    Voter,
    /// Leads.
    Leader,
    /// Votes, but must not lead.
    Follower,
    /// Does not vote.
    Learner,
}

/// A condition on one label of a store. The key ignores case, and the values do not.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct Constraint {
    pub key: String,
    pub op: ConstraintOp,
    #[serde(default, deserialize_with = "list", skip_serializing_if = "Vec::is_empty")]
    pub values: Vec<String>,
}

/// The test of a [`Constraint`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ConstraintOp {
    /// The label has one of the values.
    In,
    /// The label is absent, or has none of the values.
    NotIn,
    /// The label is present.
    Exists,
    /// The label is absent.
    NotExists,
}

impl Constraint {
    fn holds(&self, store: &StoreView) -> bool {
        let value = store.label(&self.key);
        let is_listed = || !value.is_empty() && self.values.iter().any(|listed| listed == value);
        match self.op {
            ConstraintOp::In => is_listed(),
            ConstraintOp::NotIn => !is_listed(),
            ConstraintOp::Exists => !value.is_empty(),
            ConstraintOp::NotExists => value.is_empty(),
        }
    }
}

impl Rule {
    /// Returns `pd/default` as it is until an administrator changes it.
    pub fn initial(config: &ScheduleConfig) -> Rule {
        Rule { group_id: DEFAULT_RULE.0.into(), id: DEFAULT_RULE.1.into(), ..Rule::default() }.with_settings(config)
    }

    /// Returns the rule with the count, location labels and isolation level of the replication settings.
    pub fn with_settings(&self, config: &ScheduleConfig) -> Rule {
        Rule {
            count: usize::try_from(config.max_replicas).unwrap_or(usize::MAX),
            location_labels: config.location_labels.clone(),
            isolation_level: config.isolation_level.clone(),
            ..self.clone()
        }
    }

    /// The inverse of [`Rule::with_settings`].
    pub fn copy_to_settings(&self, config: &mut ScheduleConfig) {
        config.max_replicas = self.count as u64;
        config.location_labels.clone_from(&self.location_labels);
        config.isolation_level.clone_from(&self.isolation_level);
    }

    /// Returns whether this is `pd/default`.
    pub fn is_default(&self) -> bool {
        (self.group_id.as_str(), self.id.as_str()) == DEFAULT_RULE
    }

    /// Returns whether `key` is in the rule's range.
    pub fn covers(&self, key: &[u8]) -> bool {
        *self.start_key <= *key && (self.end_key.is_empty() || *key < *self.end_key)
    }

    /// Returns whether the rule's peers vote.
    pub fn votes(&self) -> bool {
        self.role != Role::Learner
    }

    /// Returns whether a store meets the constraints. A store with an exclusive label matches only if a constraint
    /// names that label, and only a TiKV store can vote.
    pub fn matches(&self, store: &StoreView) -> bool {
        let is_exclusive =
            |key: &str| key == "exclusive" || key.starts_with('$') || key == "engine" && !store.is_tikv();
        let is_named = |key: &str| self.label_constraints.iter().any(|named| named.key.eq_ignore_ascii_case(key));
        self.label_constraints.iter().all(|constraint| constraint.holds(store))
            && store.labels.keys().all(|key| !is_exclusive(key) || is_named(key))
            && (!self.votes() || store.is_tikv())
    }

    /// Returns the position of the first location label at which two stores differ.
    fn first_difference(&self, one: &StoreView, other: &StoreView) -> Option<usize> {
        self.location_labels.iter().position(|key| !one.label(key).eq_ignore_ascii_case(other.label(key)))
    }

    /// Returns the isolation score of a pair of stores. It is 0 if they share all failure domains.
    pub fn distance(&self, one: &StoreView, other: &StoreView) -> u128 {
        self.first_difference(one, other).map_or(0, |level| self.weight(level))
    }

    /// Returns the isolation score of a pair of stores that share no failure domain.
    pub fn distance_max(&self) -> u128 {
        if self.location_labels.is_empty() { 0 } else { self.weight(0) }
    }

    fn weight(&self, level: usize) -> u128 {
        LEVEL_WEIGHT.pow((self.location_labels.len() - level - 1).min(LABELS_MAX) as u32)
    }

    /// Returns whether the isolation level lets both stores have a peer of this rule.
    pub fn are_isolated(&self, one: &StoreView, other: &StoreView) -> bool {
        let required = self.location_labels.iter().position(|key| *key == self.isolation_level);
        required.is_none_or(|required| self.first_difference(one, other).is_some_and(|level| level <= required))
    }

    /// Checks the rule by itself.
    pub fn validate(&self) -> Result<(), RuleError> {
        let level = &self.isolation_level;
        let reason = if self.group_id.is_empty() {
            "group ID should not be empty".into()
        } else if self.id.is_empty() {
            "ID should not be empty".into()
        } else if !self.end_key.is_empty() && self.end_key <= self.start_key {
            "endKey should be greater than startKey".into()
        } else if !(1..=REPLICAS_MAX).contains(&(self.count as u64)) {
            format!("invalid count {}; it must be from 1 to {REPLICAS_MAX}", self.count)
        } else if self.role == Role::Leader && self.count > 1 {
            format!("define multiple leaders by count {}", self.count)
        } else if self.is_witness {
            "witnesses are not supported".into()
        } else if self.location_labels.len() > LABELS_MAX || self.label_constraints.len() > CONSTRAINTS_MAX {
            format!("a rule has at most {LABELS_MAX} location labels and {CONSTRAINTS_MAX} label constraints")
        } else if self.location_labels.iter().chain(self.label_constraints.iter().map(|c| &c.key)).any(String::is_empty)
        {
            "a label key is empty".into()
        } else if !level.is_empty() && !self.location_labels.contains(level) {
            format!("the isolation level {level:?} is not one of the location labels")
        } else {
            return Ok(());
        };
        Err(RuleError::Content(reason))
    }

    /// Checks that each bound is empty or exactly one memcomparable key. Nodes split encoded data only at such keys.
    pub fn check_encoding(&self) -> Result<(), RuleError> {
        for (name, key) in [("start", &self.start_key), ("end", &self.end_key)] {
            if !key.is_empty() && !decode_memcomparable(key).is_ok_and(|(_, length)| length == key.len()) {
                return Err(RuleError::Content(format!(
                    "{name} key should be encoded in table mode: {} is not a memcomparable key; set key-type to raw \
                     if the cluster has only raw API V1 data",
                    hex::encode(key)
                )));
            }
        }
        Ok(())
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Go encodes an empty list as `null`.
pub(super) fn list<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Vec<T>, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

mod hex_key {
    use super::RuleError;
    use bytes::Bytes;
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(super) fn serialize<S: Serializer>(key: &Bytes, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&hex::encode(key))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
        let digits = String::deserialize(deserializer)?;
        hex::decode(&digits).map(Bytes::from).map_err(|_| D::Error::custom(RuleError::Hex(digits)))
    }
}

#[cfg(test)]
mod tests {
    use super::super::super::testing::{labelled, rule};

    #[test]
    fn constraints_and_exclusive_labels_select_stores() {
        for (spec, labels, expected) in [
            ("voter 1 zone=a|b", "zone=b", true),
            ("voter 1 ZONE=a", "zone=a", true),
            ("voter 1 zone=a", "zone=A", false),
            ("voter 1 zone=a", "", false),
            ("voter 1 zone!=a", "", true),
            ("voter 1 zone!=a", "zone=a", false),
            ("voter 1 zone !disk", "zone=a", true),
            ("voter 1 zone !disk", "zone=a disk=ssd", false),
            ("voter 1 zone", "", false),
            ("voter 1", "engine=tikv", true),
            ("voter 1", "exclusive=x", false),
            ("voter 1", "$tenant=x", false),
            ("voter 1 $tenant=x", "$tenant=x", true),
            ("learner 1", "engine=tiflash", false),
            ("learner 1 engine=tiflash", "engine=tiflash", true),
            ("voter 1 engine=tiflash", "engine=tiflash", false),
        ] {
            assert_eq!(rule("g/r", spec).matches(&labelled(1, labels)), expected, "{spec} on {labels}");
        }
    }

    #[test]
    fn the_widest_differing_domain_sets_the_distance() {
        let mut rule = rule("g/r", "voter 3 @zone @rack @host");
        rule.isolation_level = "rack".into();
        let origin = labelled(1, "zone=a rack=1 host=x");
        for (labels, distance, is_isolated) in [
            ("zone=b rack=1 host=x", 10_000, true),
            ("zone=A rack=2 host=x", 100, true),
            ("zone=a rack=1 host=y", 1, false),
            ("zone=a rack=1 host=x", 0, false),
        ] {
            let other = labelled(2, labels);
            assert_eq!((rule.distance(&origin, &other), rule.are_isolated(&origin, &other)), (distance, is_isolated));
        }
    }
}
