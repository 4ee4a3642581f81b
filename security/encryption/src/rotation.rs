//! Loads, creates and rotates the keys of a directory.
//!
//! The two key files are replaced one after the other, and a new key is used only once both have it. After a crash in
//! between, either file thus has every key in use. An intact file is never replaced unless it was decrypted, because it
//! may have keys that the other lacks.
//!
//! A third file then records the new key's ID. It reveals outdated key files before a start has read or written any
//! data, and so before they get a key that the right ones lack.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use executor::Class;

use crate::data_key::DataKey;
use crate::key_file::{FORMAT, KeyFile};
use crate::keys::{Shared, State};
use crate::master_key::RecoverError::{Unusable, Wrong};
use crate::{
    Encryption, KEY_FILES, KeyError, KeyId, MasterKey, Method, RecoverError, RecoveredKey, Settings, WrappingKey,
};

/// The file with the ID of the last data key that may be in use.
const NEWEST_KEY_FILE: &str = "newest-key-id";

/// The longest time between two checks of the current key's age.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The time between two checks that the key files exist.
const PRESENCE_INTERVAL: Duration = Duration::from_secs(5);

impl Encryption {
    /// Reads the data keys of `dir`, if it has any. Changes no file. The caller must hold the directory's lock.
    ///
    /// # Errors
    /// The directory has keys that are missing or that the master keys cannot decrypt, or the master key is unusable.
    pub async fn load(&self, dir: &Path) -> Result<(), KeyError> {
        let (mut files, newest) = (read_files(dir).await?, read_newest_id(dir).await);
        if files.is_empty() && newest.is_some() {
            return Err(KeyError::Missing { dir: dir.to_owned() });
        }
        let Some(shared) = &self.0 else {
            return if files.is_empty() { Ok(()) } else { Err(KeyError::NoMasterKey { dir: dir.to_owned() }) };
        };
        let (settings, mut state) = (&shared.settings, State::default());
        if files.is_empty() {
            state.wrapping = Some(new_wrapping_key(&settings.master_key).await?);
            shared.set_state(state);
            return Ok(());
        }
        state.needs_repair = files.len() < KEY_FILES.len() || files[0] != files[1];
        files.dedup();
        let mut has_previous_key = false;
        for file in &files {
            let (wrapping, mut keys) = decrypt_with_either(settings, dir, file).await?;
            has_previous_key |= wrapping.is_none();
            state.wrapping = wrapping;
            let has = |id| state.keys.iter().any(|known| known.info.id == id);
            keys.retain(|key| !has(key.info.id));
            // An outdated copy has keys that were removed since. None of them may encrypt again.
            let at = if newest.is_some_and(has) { 0 } else { state.keys.len() };
            state.keys.splice(at..at, keys);
        }
        let until_s = settings.retire_until_s.filter(|_| settings.method != Method::Plaintext);
        let retired = state.keys.iter().filter(|key| Some(key.info.created_at_s) <= until_s);
        state.retired = retired.map(|key| key.info.id).collect();
        if let Some(id) = newest.filter(|id| !state.keys.iter().any(|key| key.info.id == *id)) {
            return Err(KeyError::Outdated { dir: dir.to_owned(), id });
        }
        state.needs_repair |= newest != state.keys.last().map(|key| key.info.id);
        state.wrapping.take_if(|_| has_previous_key);
        shared.set_state(state);
        Ok(())
    }

    /// Stores what the settings require before new data is written: a key for a new method or in place of a retired one,
    /// all keys under a new master key, or a damaged file.
    ///
    /// A new master key also gets a new data key, which no copy of the old files reveals.
    ///
    /// A key that is merely old stays until [`rotate_periodically`](Self::rotate_periodically) runs, so that a full disk
    /// does not fail the start.
    ///
    /// # Errors
    /// The master key is unusable, or the files cannot be written. No data is lost.
    pub async fn activate(&self, dir: &Path) -> Result<(), KeyError> {
        let Some(shared) = &self.0 else { return Ok(()) };
        let (method, state) = (shared.method(), State::clone(&shared.state()));
        let last_method = state.keys.last().map(|key| key.info.method);
        let is_retired = state.keys.last().is_some_and(|key| state.retired.contains(&key.info.id));
        if !state.retired.is_empty() {
            base::rare::reached("data key retired");
        }
        if state.wrapping.is_none() {
            // Encryption may be turned on again, and then continues with the last key.
            add_key(shared, dir, last_method.filter(|_| method == Method::Plaintext).unwrap_or(method)).await?;
            tracing::info!("encrypted the data keys with the new master key; the previous one is now unused");
        } else if method != Method::Plaintext && (last_method != Some(method) || is_retired) {
            add_key(shared, dir, method).await?;
        } else if state.needs_repair {
            store(shared, dir, state).await?;
        }
        Ok(())
    }

    /// Replaces the data key whenever it is older than the rotation period. After a failure, such as a full disk, the
    /// current key stays in use until the next attempt. Also rewrites key files that were deleted. Runs until it is dropped.
    pub async fn rotate_periodically(self, dir: PathBuf) {
        futures_util::future::join(Box::pin(self.rotate(&dir)), Box::pin(self.restore_deleted_files(&dir))).await;
    }

    /// Without the files, the keys exist only in memory, and the next restart would lose all data.
    async fn restore_deleted_files(&self, dir: &Path) {
        let Some(shared) = self.0.as_ref().filter(|_| self.has_keys()) else { return };
        loop {
            executor::sleep(PRESENCE_INTERVAL).await;
            let _changing = shared.changing.lock().await;
            let Ok(names) = executor::fs::read_dir(dir).await else { continue };
            if KEY_FILES.iter().all(|file| !names.iter().any(|name| name == file)) {
                let state = State::clone(&shared.state());
                match store(shared, dir, state).await {
                    Ok(()) => tracing::warn!(dir = %dir.display(), "a file with data keys was deleted; wrote it again"),
                    Err(error) => {
                        tracing::error!(%error, "a file with data keys is missing; do not restart this process")
                    }
                }
            }
        }
    }

    async fn rotate(&self, dir: &Path) {
        let Some(shared) = self.0.as_ref().filter(|_| self.is_enabled()) else { return };
        let (method, period) = (shared.method(), shared.settings.rotation_period);
        loop {
            let created_at_s = shared.state().keys.last().map_or(0, |key| key.info.created_at_s);
            // A key from the future must not outlive a correction of the clock.
            let age = Duration::from_secs(executor::unix_time().seconds().abs_diff(created_at_s));
            if age >= period
                && let Err(error) = add_key(shared, dir, method).await
            {
                tracing::warn!(%error, "failed to rotate the data key; the current one stays in use");
            }
            executor::sleep(period.min(CHECK_INTERVAL)).await;
        }
    }
}

/// Returns the intact key files. There is one unless the directory has never been encrypted.
async fn read_files(dir: &Path) -> Result<Vec<KeyFile>, KeyError> {
    let (mut files, mut failure) = (Vec::new(), None);
    for path in KEY_FILES.map(|name| dir.join(name)) {
        match executor::fs::read(&path).await.map(|bytes| KeyFile::parse(&bytes)) {
            Ok(Some(file)) if file.format > FORMAT => return Err(KeyError::NewerFormat { path, format: file.format }),
            Ok(Some(file)) => files.push(file),
            Ok(None) => failure = failure.or(Some(KeyError::Corrupt { dir: dir.to_owned() })),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => failure = Some(KeyError::Io { action: "read", path, error }),
        }
    }
    match failure {
        Some(failure) if files.is_empty() => return Err(failure),
        Some(_) => tracing::warn!(dir = %dir.display(), "one file with data keys is damaged; using the other"),
        None => {}
    }
    Ok(files)
}

/// Returns `None` if the file is missing or damaged. The key files are then trusted.
async fn read_newest_id(dir: &Path) -> Option<KeyId> {
    let bytes = executor::fs::read(dir.join(NEWEST_KEY_FILE)).await.ok()?;
    let id = KeyId(u64::from_le_bytes(*bytes.first_chunk()?));
    (bytes == encode_id(id)).then_some(id)
}

fn encode_id(KeyId(id): KeyId) -> Vec<u8> {
    [&id.to_le_bytes()[..], &crc32c::crc32c(&id.to_le_bytes()).to_le_bytes()].concat()
}

/// A file's wrapping key, unless that must be replaced, and its data keys.
type Decrypted = (Option<WrappingKey>, Vec<Arc<DataKey>>);

async fn decrypt_with_either(settings: &Settings, dir: &Path, file: &KeyFile) -> Result<Decrypted, KeyError> {
    let first = match decrypt(&settings.master_key, file).await {
        Ok(decrypted) => return Ok(decrypted),
        Err(error) => error,
    };
    let second = match &settings.previous_master_key {
        Some(previous) => Some(decrypt(previous, file).await),
        None => None,
    };
    let wrong = |reasons| Err(KeyError::WrongMasterKey { dir: dir.to_owned(), reasons });
    match (first, second) {
        (_, Some(Ok((_, keys)))) => Ok((None, keys)),
        (Unusable(why), _) => Err(KeyError::MasterKey(why)),
        (Wrong(_), Some(Err(Unusable(why)))) => Err(KeyError::PreviousMasterKey(why)),
        (Wrong(why), Some(Err(Wrong(second)))) => wrong(format!("master-key: {why}; previous-master-key: {second}")),
        (Wrong(why), None) => wrong(format!("master-key: {why}")),
    }
}

async fn decrypt(master_key: &Arc<dyn MasterKey>, file: &KeyFile) -> Result<Decrypted, RecoverError> {
    let (master_key, ciphertext) = (master_key.clone(), file.kms_ciphertext.clone());
    let RecoveredKey { secret, is_superseded } =
        executor::blocking(Class::Background, move || master_key.recover(&ciphertext)).await?;
    let keys = file.decrypt(&secret).ok_or_else(|| Wrong("another key has encrypted them".into()))?;
    Ok(((!is_superseded).then(|| WrappingKey { secret, kms_ciphertext: file.kms_ciphertext.clone() }), keys))
}

async fn new_wrapping_key(master_key: &Arc<dyn MasterKey>) -> Result<WrappingKey, KeyError> {
    let master_key = master_key.clone();
    executor::blocking(Class::Background, move || master_key.wrapping_key()).await.map_err(KeyError::MasterKey)
}

async fn add_key(shared: &Shared, dir: &Path, method: Method) -> Result<(), KeyError> {
    let _changing = shared.changing.lock().await;
    let (mut state, key) = (State::clone(&shared.state()), DataKey::generate(method).expect("the method encrypts"));
    let id = key.info.id;
    state.keys.push(key);
    store(shared, dir, state).await?;
    base::rare::reached("data key created");
    tracing::info!(%id, %method, "created a data key");
    Ok(())
}

/// Writes all three files, and only then makes `state` current.
pub(crate) async fn store(shared: &Shared, dir: &Path, state: State) -> Result<(), KeyError> {
    let wrapping = match state.wrapping {
        Some(wrapping) => wrapping,
        None => new_wrapping_key(&shared.settings.master_key).await?,
    };
    let bytes = KeyFile::encode(&state.keys, &wrapping);
    let newest = encode_id(state.keys.last().expect("only a directory with keys has key files").info.id);
    // In between, the first file has all keys in their order, from which release 0.3.0 takes the newest.
    let first = usize::from(state.keys.len() < shared.state().keys.len());
    for (name, bytes) in [(KEY_FILES[first], &bytes), (KEY_FILES[1 - first], &bytes), (NEWEST_KEY_FILE, &newest)] {
        let path = dir.join(name);
        let written = executor::fs::write_atomic(&path, bytes).await;
        written.map_err(|error| KeyError::Io { action: "write", path, error })?;
    }
    shared.set_state(State { wrapping: Some(wrapping), needs_repair: false, ..state });
    Ok(())
}
