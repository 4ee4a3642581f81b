//! The authorization policy. Its key is reserved, so only these commands change it.

use super::State;
use crate::kv::{Op, Record};
use auth::{Change, POLICY_KEY, Policy, PolicyError};

impl State {
    /// Returns the record of the policy, once that has been changed.
    pub fn policy_record(&self) -> Option<&Record> {
        self.space.get(POLICY_KEY.as_bytes())
    }

    /// Returns the policy.
    pub fn policy(&self) -> Result<Policy, PolicyError> {
        Policy::decode(self.policy_record().map(|record| &record.value[..]))
    }

    /// Changes the policy, and returns its new version or the reason for the refusal. An import also replaces a policy
    /// that cannot be read.
    pub fn change_policy(&mut self, change: Change) -> Result<u64, String> {
        let before = match self.policy() {
            Err(_) if matches!(change, Change::Import { .. }) => Policy::default(),
            policy => policy.map_err(|error| error.to_string())?,
        };
        // The lookup takes an empty name for the default keyspace, which a grant must name.
        let keyspace_id = |name: &str| self.keyspace_by_name(name).filter(|_| !name.is_empty()).map(|found| found.id);
        let policy = before.changed(change, keyspace_id).map_err(|error| error.to_string())?;
        self.commit(vec![Op::put(POLICY_KEY, policy.encode())]);
        Ok(policy.version)
    }
}
