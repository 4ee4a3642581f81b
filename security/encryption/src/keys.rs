//! The handle to a directory's data keys, which all threads of a process share.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};

use crate::data_key::{DataKey, Descriptor, key_id};
use crate::{DecryptError, KeyHold, KeyId, KeyInfo, Keystream, MasterKey, Method, WrappingKey};

/// The settings under `security.encryption`.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The method for new data.
    pub method: Method,
    /// The age at which a data key is replaced.
    pub rotation_period: Duration,
    /// A start retires the data keys that were created up to this Unix time, unless the method is plain text.
    pub retire_until_s: Option<u64>,
    /// The key that encrypts the data keys.
    pub master_key: Arc<dyn MasterKey>,
    /// The key that is tried if `master_key` fails to decrypt them.
    pub previous_master_key: Option<Arc<dyn MasterKey>>,
}

/// The data keys of one directory. The default has no master key, and writes plain text.
///
/// A process calls [`load`](Self::load) before it reads any data, and [`activate`](Self::activate) before it writes.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("Encryption({})", self.method())]
pub struct Encryption(pub(crate) Option<Arc<Shared>>);

pub(crate) struct Shared {
    pub(crate) settings: Settings,
    /// See [`Encryption::require`].
    is_required: AtomicBool,
    /// A reader of a replaced state holds its keys, which can only delay their removal.
    state: ArcSwap<State>,
    /// Serializes rotations and removals.
    pub(crate) changing: std::panic::AssertUnwindSafe<futures_util::lock::Mutex<()>>,
}

#[derive(Clone, Default)]
pub(crate) struct State {
    /// Oldest first. The last one encrypts new data.
    pub(crate) keys: Vec<Arc<DataKey>>,
    /// Those of `keys` whose data must be rewritten.
    pub(crate) retired: Vec<KeyId>,
    /// The wrapping key of the stored keys, if it comes from the current master key.
    pub(crate) wrapping: Option<WrappingKey>,
    /// A key file is missing, corrupt or outdated.
    pub(crate) needs_repair: bool,
}

impl Shared {
    fn new(settings: Settings, state: State) -> Arc<Shared> {
        let state = ArcSwap::from_pointee(state);
        Arc::new(Shared { settings, is_required: AtomicBool::new(false), state, changing: Default::default() })
    }

    /// Returns the method for new data.
    pub(crate) fn method(&self) -> Method {
        if self.settings.method != Method::Plaintext || !self.is_required.load(Ordering::Relaxed) {
            return self.settings.method;
        }
        self.state().keys.last().map_or(Method::Aes256Ctr, |key| key.info.method)
    }

    pub(crate) fn state(&self) -> Guard<Arc<State>> {
        self.state.load()
    }

    pub(crate) fn set_state(&self, state: State) {
        self.state.store(Arc::new(state));
    }
}

impl Encryption {
    /// Returns a handle without keys.
    pub fn new(settings: Settings) -> Encryption {
        Encryption(Some(Shared::new(settings, State::default())))
    }

    /// Returns a handle that has these keys, and encrypts with a new one that is never stored. It suits data that ends
    /// with the process.
    pub fn with_temporary_key(&self, method: Method) -> Encryption {
        let master_key = Arc::new(WrappingKey { secret: crate::random::bytes(), kms_ciphertext: Vec::new() });
        let settings = Settings {
            method,
            rotation_period: Duration::MAX,
            retire_until_s: None,
            master_key,
            previous_master_key: None,
        };
        let mut state = self.0.as_ref().map(|shared| State::clone(&shared.state())).unwrap_or_default();
        // Each handle has its own holds.
        let copies = state.keys.iter().filter_map(|key| DataKey::new(key.info, key.secret.clone()));
        state.keys = copies.chain(DataKey::generate(method)).collect();
        Encryption(Some(Shared::new(settings, state)))
    }

    /// Returns whether a master key is configured.
    pub fn has_master_key(&self) -> bool {
        self.0.is_some()
    }

    /// Makes a handle with a master key encrypt, even if its settings have no method. It then keeps the method of its
    /// last data key, or else takes AES-256. Call it before [`activate`](Self::activate).
    pub fn require(&self) {
        self.0.iter().for_each(|shared| shared.is_required.store(true, Ordering::Relaxed));
    }

    /// Returns the method for new data.
    pub fn method(&self) -> Method {
        self.0.as_ref().map_or(Method::Plaintext, |shared| shared.method())
    }

    /// Returns whether the directory may hold encrypted data.
    pub fn has_keys(&self) -> bool {
        self.0.as_ref().is_some_and(|shared| !shared.state().keys.is_empty())
    }

    /// Returns whether new data is encrypted. This does not change after [`activate`](Self::activate).
    pub fn is_enabled(&self) -> bool {
        self.method() != Method::Plaintext && self.has_keys()
    }

    /// Describes the data keys, oldest first.
    pub fn keys(&self) -> Vec<KeyInfo> {
        self.0.iter().flat_map(|shared| Vec::from_iter(shared.state().keys.iter().map(|key| key.info))).collect()
    }

    /// Returns the retired keys that have not been removed yet.
    pub fn retired_keys(&self) -> Vec<KeyId> {
        self.0.iter().flat_map(|shared| shared.state().retired.clone()).collect()
    }

    /// Returns whether data under `key` must be rewritten: it is plain text (`None`), or its key is retired.
    pub(crate) fn is_outdated(&self, key: Option<KeyId>) -> bool {
        self.is_enabled() && key.is_none_or(|id| self.retired_keys().contains(&id))
    }

    /// Holds all present keys. Call it before the first [removal](Self::remove_unused_keys).
    pub fn hold_all(&self) -> Vec<KeyHold> {
        self.0.iter().flat_map(|shared| shared.state().keys.clone()).map(KeyHold).collect()
    }

    /// Returns whether both are handles to the same keys.
    pub fn is_same(&self, other: &Encryption) -> bool {
        self.0.as_ref().map(Arc::as_ptr) == other.0.as_ref().map(Arc::as_ptr)
    }

    /// Returns an unused keystream, or `None` if new data is plain text.
    pub(crate) fn new_keystream(&self) -> Option<Keystream> {
        let shared = self.0.as_ref().filter(|shared| shared.method() != Method::Plaintext)?;
        let key = shared.state().keys.last().cloned();
        key.map(Keystream::with_new_iv)
    }

    pub(crate) fn keystream(&self, descriptor: &Descriptor) -> Result<Keystream, DecryptError> {
        let id = key_id(descriptor);
        let key = self.0.as_ref().and_then(|shared| shared.state().keys.iter().rfind(|key| key.info.id == id).cloned());
        let key = key.ok_or(DecryptError::UnknownKey(id))?;
        key.was_looked_up.store(true, Ordering::SeqCst);
        Ok(Keystream::with_iv_of(key, descriptor))
    }
}
