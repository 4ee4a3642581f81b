//! The authorization policy. Its key is reserved, so only these commands change it.
//!
//! A PD that has lost changes may have a policy with rights that were taken away since. Stores therefore report the
//! newest version that they have seen. If PD has missed it, PD *withdraws* its policy: an empty one with a higher version
//! takes its place, and only the configured names have access.
//!
//! A forced group may count up to that version with changes of its own. So it compares the reports of earlier
//! incarnations with the version that it started with. An older copy of PD's directory may do so too, within one incarnation.
//! That shows in the version's checksum.

use std::collections::BTreeMap;

use super::State;
use crate::kv::{Op, Record};
use auth::{Change, POLICY_KEY, Policy, PolicyError};
use proto::Watermarks;

/// How many versions keep their checksum.
const CHECKSUMS_MAX: u64 = 256;
/// The key and the value of the notice with which the health checks report a withdrawal.
const NOTICE_KEY: &str = "/basalt/notices/authorization";
const NOTICE: &str = concat!(
    r#"{"time_ms":0,"notices":[{"kind":"policy-withdrawn","is_problem":true,"message":"#,
    r#""PD has lost changes of the authorization policy, so only the configured names have access; "#,
    r#"run `basalt ctl auth import` with a current export"}]}"#
);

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
        let is_import = matches!(change, Change::Import { .. });
        let before = match self.policy() {
            Err(_) if is_import => Policy { version: self.policy_version().unwrap_or(0), ..Policy::default() },
            policy => policy.map_err(|error| error.to_string())?,
        };
        // The lookup takes an empty name for the default keyspace, which a grant must name.
        let keyspace_id = |name: &str| self.keyspace_by_name(name).filter(|_| !name.is_empty()).map(|found| found.id);
        let policy = before.changed(change, keyspace_id).map_err(|error| error.to_string())?;
        let (mut obsolete, mut checksums, value) = (vec![NOTICE_KEY.into()], self.policy_checksums(), policy.encode());
        checksums.insert(policy.version, Policy::checksum_of(&value));
        checksums.retain(|version, _| !is_import && policy.version.abs_diff(*version) < CHECKSUMS_MAX);
        if is_import {
            obsolete.extend([self.keys.forced_policy_version(), self.keys.withdrawn_policy()]);
        }
        let deletes = obsolete.into_iter().filter(|key: &Vec<u8>| self.space.get(key).is_some()).map(Op::delete);
        let ops = deletes.chain([self.put_checksums(&checksums), Op::put(POLICY_KEY, value)]).collect();
        self.commit(ops);
        Ok(policy.version)
    }

    /// Returns the policy that was withdrawn, unless one has been imported since.
    pub fn withdrawn_policy(&self) -> Option<Policy> {
        Policy::decode(Some(&self.space.get(&self.keys.withdrawn_policy())?.value[..])).ok()
    }

    /// Returns whether the store with these watermarks has seen a policy that PD has not.
    pub fn is_policy_behind(&self, seen: &Watermarks) -> bool {
        seen.policy_version > 0
            && self.policy_version().is_some_and(|version| seen.policy_version > version || self.is_outdated_by(seen))
    }

    /// Raises the policy's version above one that PD has missed. Returns whether that has withdrawn the policy.
    pub fn catch_up_policy(&mut self, seen: &Watermarks) -> bool {
        let Some(policy) = self.is_policy_behind(seen).then(|| self.policy()).and_then(Result::ok) else {
            return false;
        };
        let (version, is_outdated) = (policy.version.max(seen.policy_version) + 1, self.is_outdated_by(seen));
        if is_outdated && seen.incarnation < self.incarnation() {
            self.put_u64(self.keys.forced_policy_version(), seen.policy_version);
        }
        let no_checksums = self.put_checksums(&BTreeMap::new());
        if !is_outdated || (policy.users.is_empty() && policy.roles.is_empty()) {
            self.commit(vec![no_checksums, Op::put(POLICY_KEY, Policy { version, ..policy }.encode())]);
            return false;
        }
        self.commit(vec![
            no_checksums,
            Op::put(self.keys.withdrawn_policy(), policy.encode()),
            Op::put(POLICY_KEY, Policy { version, ..Policy::default() }.encode()),
            Op::put(NOTICE_KEY, NOTICE),
        ]);
        true
    }

    /// Records the last version that a forced group shares with the group before it.
    pub(super) fn record_forced_policy(&mut self) {
        if let Some(version) = self.policy_version().filter(|version| *version > 0) {
            self.put_u64(self.keys.forced_policy_version(), version);
        }
    }

    fn policy_version(&self) -> Option<u64> {
        Policy::version_of(self.policy_record().map(|record| &record.value[..]))
    }

    /// A policy that was imported or begun after a recovery is newer than all of earlier incarnations.
    fn is_outdated_by(&self, seen: &Watermarks) -> bool {
        let is_earlier = seen.incarnation < self.incarnation();
        let shared = if is_earlier { self.get_u64(&self.keys.forced_policy_version()) } else { self.policy_version() };
        let differs = |checksum: &u64| ![0, *checksum].contains(&seen.policy_checksum);
        shared.is_some_and(|shared| seen.policy_version > shared)
            || (!is_earlier && self.policy_checksums().get(&seen.policy_version).is_some_and(differs))
    }

    fn policy_checksums(&self) -> BTreeMap<u64, u64> {
        let stored = self.space.get(&self.keys.policy_checksums());
        stored.and_then(|stored| serde_json::from_slice(&stored.value).ok()).unwrap_or_default()
    }

    fn put_checksums(&self, checksums: &BTreeMap<u64, u64>) -> Op {
        Op::put(self.keys.policy_checksums(), serde_json::to_vec(checksums).expect("numbers are valid JSON"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::{ClusterId, UnixTime};

    fn add(state: &mut State, user: &str) {
        state.change_policy(Change::AddUser { user: user.into(), roles: Vec::new() }).expect("a valid change");
    }

    /// Returns a state whose policy has version 1.
    fn with_ann(is_forced: bool) -> State {
        let mut state = State::create(ClusterId(7));
        add(&mut state, "ann");
        if is_forced {
            state.resume_as_survivor(UnixTime(1_800_000_000_000_000_000));
        }
        state
    }

    /// Returns the version and the number of users after a store has reported `policy_version`.
    fn after_report(state: &mut State, incarnation: u64, policy_version: u64) -> (u64, usize) {
        let seen = Watermarks { incarnation, policy_version, ..Watermarks::default() };
        state.catch_up_policy(&seen);
        assert!(!state.is_policy_behind(&seen));
        state.policy().map(|policy| (policy.version, policy.users.len())).expect("a policy")
    }

    #[test]
    fn a_policy_is_withdrawn_only_if_a_store_has_seen_a_later_one() {
        for is_forced in [false, true] {
            let mut state = with_ann(is_forced);
            assert_eq!(after_report(&mut state, 0, 1), (1, 1));
            assert_eq!(after_report(&mut state, 0, 2), (3, 0));
            assert_eq!(after_report(&mut state, 0, 5), (6, 0));
            assert!(state.withdrawn_policy().is_some_and(|policy| policy.users.contains_key("ann")));
        }
    }

    #[test]
    fn changes_of_an_older_copy_hide_no_missed_one() {
        let (mut original, mut copy) = (with_ann(false), with_ann(false));
        add(&mut original, "bob");
        let policy_checksum = Policy::checksum_of(&original.policy_record().expect("a policy").value);
        let seen = Watermarks { policy_version: 2, policy_checksum, ..Watermarks::default() };
        for user in ["eve", "joe"] {
            add(&mut original, user);
            add(&mut copy, user);
            assert!(copy.is_policy_behind(&seen) && !original.is_policy_behind(&seen));
        }
        assert!(copy.catch_up_policy(&seen) && !copy.is_policy_behind(&seen));
    }

    #[test]
    fn changes_of_a_forced_group_hide_no_missed_one() {
        let mut state = with_ann(true);
        add(&mut state, "bob");
        add(&mut state, "eve");
        let incarnation = state.incarnation();
        assert_eq!(after_report(&mut state, incarnation, 3), (3, 3));
        assert_eq!(after_report(&mut state, 0, 2), (4, 0));
    }

    #[test]
    fn an_import_outranks_the_policies_of_earlier_incarnations() {
        let mut state = with_ann(true);
        after_report(&mut state, 0, 2);
        let policy = state.withdrawn_policy().expect("a withdrawn policy");
        assert_eq!(state.change_policy(Change::Import { policy }), Ok(4));
        assert_eq!(after_report(&mut state, 0, 9), (10, 1));
        assert!(state.withdrawn_policy().is_none() && state.space.get(NOTICE_KEY.as_bytes()).is_none());
    }
}
