//! The policy, which PD stores as one JSON value. docs/reference/formats.md specifies it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// The policy's key in PD's etcd. PD refuses every write to it from a client.
pub const POLICY_KEY: &str = "/basalt/authorization";
const FORMAT: u32 = 1;

/// Users and roles.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Policy {
    /// Counts the changes.
    #[serde(default)]
    pub version: u64,
    /// The roles of each user.
    pub users: BTreeMap<String, BTreeSet<String>>,
    /// The grants of each role that is not built in.
    pub roles: BTreeMap<String, Vec<Grant>>,
}

/// What a grant allows. There is no access that only writes, because locks and swaps return values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[allow(missing_docs, reason = "the names say it all")]
pub enum Access {
    Read,
    ReadWrite,
}

/// A keyspace of API V2. Only the id decides which keys it has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct Keyspace {
    pub id: u32,
    pub name: String,
}

/// Access to the keys with a prefix.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Grant {
    /// What is allowed.
    pub access: Access,
    /// With a keyspace, the prefix applies within its raw and its transactional keys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keyspace: Option<Keyspace>,
    /// In JSON, it is hexadecimal.
    #[serde(with = "hexadecimal")]
    pub prefix: Vec<u8>,
}

pub(crate) mod hexadecimal {
    use serde::{Deserialize, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&hex::encode(bytes))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
        hex::decode(String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
    }
}

/// Why a stored policy cannot be used.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum PolicyError {
    #[error("the stored policy has the unknown format {0}; upgrade this server")]
    Format(u32),
    #[error("the stored policy is malformed")]
    Malformed(#[from] serde_json::Error),
}

#[derive(Serialize, Deserialize)]
struct Stored<P> {
    format: u32,
    policy: P,
}

impl Policy {
    /// Decodes the value of [`POLICY_KEY`]. Without one, the policy is empty.
    pub fn decode(stored: Option<&[u8]>) -> Result<Policy, PolicyError> {
        let Some(stored) = stored else { return Ok(Policy::default()) };
        match serde_json::from_slice::<Stored<serde::de::IgnoredAny>>(stored)?.format {
            FORMAT => Ok(serde_json::from_slice::<Stored<Policy>>(stored)?.policy),
            other => Err(PolicyError::Format(other)),
        }
    }

    /// Returns the version in a value of [`POLICY_KEY`], unless that is unreadable. Skips the users and roles.
    pub fn version_of(stored: Option<&[u8]>) -> Option<u64> {
        #[derive(Deserialize)]
        struct Version {
            version: u64,
        }
        stored.map_or(Some(0), |stored| Some(serde_json::from_slice::<Stored<Version>>(stored).ok()?.policy.version))
    }

    /// Returns the checksum of a value of [`POLICY_KEY`].
    pub fn checksum_of(stored: &[u8]) -> u64 {
        crc32c::crc32c(stored).into()
    }

    /// Returns the value of [`POLICY_KEY`].
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(&Stored { format: FORMAT, policy: self }).expect("plain data is valid JSON")
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    /// Every later release must read this.
    const FORMAT_1: &str = r#"{"format":1,"policy":{"version":3,"users":{"ann":["gc","shop"]},"roles":{"shop":[{"access":"readwrite","keyspace":{"id":1,"name":"shop"},"prefix":""},{"access":"read","prefix":"74ff"}]}}}"#;

    #[test]
    fn the_stored_format_is_stable() {
        let policy = Policy::decode(Some(FORMAT_1.as_bytes())).expect("format 1");
        assert_eq!(policy.roles["shop"][1], Grant { access: Access::Read, keyspace: None, prefix: b"t\xff".into() });
        assert_eq!(policy.encode(), FORMAT_1.as_bytes());
        assert_matches!(Policy::decode(Some(br#"{"format":2,"policy":[]}"#)), Err(PolicyError::Format(2)));
    }
}
