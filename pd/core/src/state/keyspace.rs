//! Keyspaces: named ranges of the key space, each with a 24-bit id.

use super::{RecoveryError, State, seconds};
use crate::kv::Op;
use base::UnixTime;
use prost::Message;
use proto::keyspacepb::{KeyspaceMeta, KeyspaceState};
use std::collections::{BTreeMap, BTreeSet};

/// The name of keyspace 0.
pub const DEFAULT_KEYSPACE_NAME: &str = "DEFAULT";
/// Ids above this one do not fit into the three bytes of a key's prefix.
const ID_MAX: u64 = 0xFF_FFFF;
/// Keyspace ids are reserved durably in windows of this size, as in PD.
const ID_WINDOW: u64 = 100;
const NAME_LEN_MAX: usize = 20;
/// Maximum number of entries in a keyspace's configuration.
const CONFIG_MAX: usize = 128;

/// Why a keyspace request is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum KeyspaceError {
    #[error("keyspace does not exist")]
    NotFound,
    #[error("keyspace already exists")]
    Exists,
    #[error("illegal keyspace name {0:?}, should contain only alphanumerical and underline")]
    Name(String),
    #[error("can't modify the default keyspace")]
    Default,
    #[error("no keyspace id is left")]
    Full,
    #[error("cannot change keyspace state from {from} to {to}")]
    Transition { from: &'static str, to: &'static str },
    #[error("the keyspace's configuration is too large")]
    Config,
    #[error("[PD:keyspace:ErrKeyspaceConfigPreconditionFailed]keyspace config precondition failed, {0}")]
    Precondition(String),
    #[error("the role {role:?} has a grant in the keyspace {name:?}; revoke it, so that the keyspace can be replaced")]
    Granted { role: String, name: String },
}

impl State {
    pub(super) fn create_default_keyspace(&mut self, now: UnixTime) {
        let config = default_config(BTreeMap::new());
        self.save_new(0, DEFAULT_KEYSPACE_NAME, config, now);
    }

    /// Creates a keyspace with the next id.
    pub fn create_keyspace(
        &mut self,
        name: &str,
        config: BTreeMap<String, String>,
        now: UnixTime,
    ) -> Result<KeyspaceMeta, KeyspaceError> {
        self.create_keyspace_as(None, name, config, now)
    }

    /// Like [`State::create_keyspace`], but with the `wanted` id, as a mirror needs it.
    pub fn create_keyspace_as(
        &mut self,
        wanted: Option<u32>,
        name: &str,
        config: BTreeMap<String, String>,
        now: UnixTime,
    ) -> Result<KeyspaceMeta, KeyspaceError> {
        check_keyspace_name(name)?;
        if config.len() > CONFIG_MAX || config.iter().any(|(key, value)| key.len() + value.len() > 4096) {
            return Err(KeyspaceError::Config);
        }
        if self.keyspace_by_name(name).is_some() || wanted.is_some_and(|id| self.keyspace(id).is_some()) {
            return Err(KeyspaceError::Exists);
        }
        if let Some(id) = wanted {
            if u64::from(id) > ID_MAX {
                return Err(KeyspaceError::Full);
            }
            self.skip_keyspace_ids(id.into());
            return Ok(self.save_new(id, name, default_config(config), now));
        }
        let (id, end) = self.keyspace_ids.allocate(1, ID_WINDOW);
        if id > ID_MAX {
            return Err(KeyspaceError::Full);
        }
        if let Some(end) = end {
            self.put_u64(self.keys.keyspace_alloc_id(), end);
        }
        let id = u32::try_from(id).expect("checked against 24 bits");
        Ok(self.save_new(id, name, default_config(config), now))
    }

    /// Ensures that no keyspace id up to `to` is allocated afterwards.
    pub(super) fn skip_keyspace_ids(&mut self, to: u64) {
        if let Some(end) = self.keyspace_ids.skip(to, ID_WINDOW) {
            self.put_u64(self.keys.keyspace_alloc_id(), end);
        }
    }

    /// Checks that each name and id is valid, and either unused or in use for exactly that keyspace.
    pub fn check_keyspaces_restorable(&self, ids: &BTreeMap<String, u32>) -> Result<(), RecoveryError> {
        let mut seen = BTreeSet::new();
        ids.iter().try_for_each(|(name, &id)| {
            let is_taken = !seen.insert(id) || self.keyspace(id) != self.keyspace_by_name(name);
            let checked = match u64::from(id) {
                0 => Err(KeyspaceError::Default),
                id if id > ID_MAX => Err(KeyspaceError::Full),
                _ if is_taken => Err(KeyspaceError::Exists),
                _ => check_keyspace_name(name),
            };
            checked.map_err(|reason| RecoveryError::Keyspace { name: name.clone(), id, reason })
        })
    }

    /// Recreates lost keyspaces that have passed [`State::check_keyspaces_restorable`].
    pub fn restore_keyspaces(&mut self, ids: &BTreeMap<String, u32>, now: UnixTime) {
        for (name, &id) in ids {
            if self.keyspace(id).is_none() {
                self.skip_keyspace_ids(id.into());
                self.save_new(id, name, default_config(BTreeMap::new()), now);
            }
        }
    }

    /// Returns a keyspace by name. The empty name means the default keyspace.
    pub fn keyspace_by_name(&self, name: &str) -> Option<KeyspaceMeta> {
        let name = if name.is_empty() { DEFAULT_KEYSPACE_NAME } else { name };
        let id = self.space.value(&self.keys.keyspace_id(name))?;
        self.keyspace(std::str::from_utf8(id).ok()?.parse().ok()?)
    }

    /// Returns a keyspace by id.
    pub fn keyspace(&self, id: u32) -> Option<KeyspaceMeta> {
        KeyspaceMeta::decode(self.space.value(&self.keys.keyspace(id))?.clone()).ok()
    }

    /// Returns up to `limit` keyspaces (0 for all), starting at id `start`.
    pub fn keyspaces(&self, start: u32, limit: u32) -> Vec<KeyspaceMeta> {
        let prefix = self.keys.keyspaces();
        let limit = if limit == 0 { usize::MAX } else { limit as usize };
        let all = self.space.prefix(&prefix).filter_map(|(_, record)| KeyspaceMeta::decode(record.value.clone()).ok());
        all.filter(|meta| meta.id >= start).take(limit).collect()
    }

    /// Moves a keyspace along ENABLED ↔ DISABLED → ARCHIVED → TOMBSTONE.
    pub fn set_keyspace_state(
        &mut self,
        id: u32,
        to: KeyspaceState,
        now: UnixTime,
    ) -> Result<KeyspaceMeta, KeyspaceError> {
        if id == 0 {
            return Err(KeyspaceError::Default);
        }
        let mut meta = self.keyspace(id).ok_or(KeyspaceError::NotFound)?;
        let from = meta.state();
        if from == to {
            return Ok(meta);
        }
        use KeyspaceState::{Archived, Disabled, Enabled, Tombstone};
        if !matches!((from, to), (Enabled, Disabled) | (Disabled, Enabled | Archived) | (Archived, Tombstone)) {
            return Err(KeyspaceError::Transition { from: from.as_str_name(), to: to.as_str_name() });
        }
        meta.set_state(to);
        meta.state_changed_at = seconds(now);
        self.commit(vec![Op::put(self.keys.keyspace(id), meta.encode_to_vec())]);
        Ok(meta)
    }

    /// Changes entries of a keyspace's configuration; `None` removes one. Nothing changes unless each entry of
    /// `preconditions` has its value, or is absent for `None`.
    pub fn set_keyspace_config(
        &mut self,
        name: &str,
        changes: BTreeMap<String, Option<String>>,
        preconditions: &BTreeMap<String, Option<String>>,
    ) -> Result<KeyspaceMeta, KeyspaceError> {
        let mut meta = self.keyspace_by_name(name).ok_or(KeyspaceError::NotFound)?;
        for (key, expected) in preconditions {
            let actual = meta.config.get(key);
            if actual != expected.as_ref() {
                let [actual, expected] =
                    [actual, expected.as_ref()].map(|value| value.map_or("absent".into(), |text| format!("{text:?}")));
                return Err(KeyspaceError::Precondition(format!("{key} is {actual}, and must be {expected}")));
            }
        }
        for (key, value) in changes {
            match value {
                Some(value) if key.len() + value.len() > 4096 => return Err(KeyspaceError::Config),
                Some(value) => drop(meta.config.insert(key, value)),
                None => drop(meta.config.remove(&key)),
            }
        }
        if meta.config.len() > CONFIG_MAX {
            return Err(KeyspaceError::Config);
        }
        self.commit(vec![Op::put(self.keys.keyspace(meta.id), meta.encode_to_vec())]);
        Ok(meta)
    }

    /// Removes a keyspace if it exists with this name and id, and all that another with its id would inherit. Only a mirror
    /// may do so, because the keys stay.
    pub fn remove_keyspace(&mut self, name: &str, id: u32) -> Result<(), KeyspaceError> {
        if id == 0 {
            return Err(KeyspaceError::Default);
        } else if self.keyspace(id).is_none_or(|meta| meta.name != name) {
            return Ok(());
        }
        let is_granted = |grant: &auth::Grant| grant.keyspace.as_ref().is_some_and(|keyspace| keyspace.id == id);
        let mut roles = self.policy().into_iter().flat_map(|policy| policy.roles);
        if let Some((role, _)) = roles.find(|(_, grants)| grants.iter().any(is_granted)) {
            return Err(KeyspaceError::Granted { role, name: name.into() });
        }
        let prefixes = [
            self.keys.gc_barriers(Some(id)),
            self.keys.consumption(Some(id), ""),
            auth::resource_groups::settings_prefix(id).into(),
            format!("/keyspaces/tidb/{id}/").into(),
        ];
        let below =
            prefixes.iter().flat_map(|prefix| self.space.prefix(prefix)).map(|(key, _)| Op::delete(key.clone()));
        let own = [self.keys.keyspace(id), self.keys.keyspace_id(name), self.keys.gc_safe_point(Some(id))];
        self.commit(below.chain(own.map(Op::delete)).collect());
        Ok(())
    }

    fn save_new(&mut self, id: u32, name: &str, config: BTreeMap<String, String>, now: UnixTime) -> KeyspaceMeta {
        let meta = KeyspaceMeta {
            id,
            name: name.to_owned(),
            created_at: seconds(now),
            state_changed_at: seconds(now),
            config: config.into_iter().collect(),
            ..KeyspaceMeta::default()
        };
        self.commit(vec![
            Op::put(self.keys.keyspace(id), meta.encode_to_vec()),
            Op::put(self.keys.keyspace_id(name), id.to_string().into_bytes()),
        ]);
        meta
    }
}

fn default_config(mut config: BTreeMap<String, String>) -> BTreeMap<String, String> {
    config.entry("tso_keyspace_group_id".into()).or_insert_with(|| "0".into());
    config.entry("user_kind".into()).or_insert_with(|| "basic".into());
    config.entry("gc_management_type".into()).or_insert_with(|| "unified".into());
    config
}

/// Checks the name of a new keyspace.
pub fn check_keyspace_name(name: &str) -> Result<(), KeyspaceError> {
    let legal = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_' || byte == b'-';
    if name == DEFAULT_KEYSPACE_NAME {
        return Err(KeyspaceError::Default);
    }
    if name.is_empty() || name.len() > NAME_LEN_MAX || !name.bytes().all(legal) {
        return Err(KeyspaceError::Name(name.to_owned()));
    }
    Ok(())
}
