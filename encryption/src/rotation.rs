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
use crate::{Encryption, KEY_FILES, KeyError, KeyId, MasterKey, Method, WrappingKey};

/// The file with the ID of the last data key that may be in use.
const NEWEST_KEY_FILE: &str = "newest-key-id";

/// The longest time between two checks of the current key's age.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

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
            let wrong = |reasons| KeyError::WrongMasterKey { dir: dir.to_owned(), reasons };
            let keys = match (decrypt(&settings.master_key, file).await, &settings.previous_master_key) {
                (Ok((wrapping, keys)), _) => {
                    state.wrapping = Some(wrapping);
                    keys
                }
                (Err(why), None) => return Err(wrong(format!("master-key: {why}"))),
                (Err(why), Some(previous)) => {
                    has_previous_key = true;
                    let both = |second| wrong(format!("master-key: {why}; previous-master-key: {second}"));
                    decrypt(previous, file).await.map_err(both)?.1
                }
            };
            for key in keys {
                if !state.keys.iter().any(|known| known.info.id == key.info.id) {
                    state.keys.push(key);
                }
            }
        }
        if let Some(id) = newest.filter(|id| !state.keys.iter().any(|key| key.info.id == *id)) {
            return Err(KeyError::Outdated { dir: dir.to_owned(), id });
        }
        state.needs_repair |= newest != state.keys.last().map(|key| key.info.id);
        state.wrapping.take_if(|_| has_previous_key);
        shared.set_state(state);
        Ok(())
    }

    /// Stores what the settings require before new data is written: a key for a new method, all keys under a new
    /// master key, or a damaged file. A new master key also gets a new data key, which no copy of the old files reveals.
    ///
    /// A key that is merely old stays until [`rotate_periodically`](Self::rotate_periodically) runs, so that a full disk
    /// does not fail the start.
    ///
    /// # Errors
    /// The master key is unusable, or the files cannot be written. No data is lost.
    pub async fn activate(&self, dir: &Path) -> Result<(), KeyError> {
        let Some(shared) = &self.0 else { return Ok(()) };
        let (method, state) = (shared.settings.method, shared.state().clone());
        let last_method = state.keys.last().map(|key| key.info.method);
        if state.wrapping.is_none() {
            // Encryption may be turned on again, and then continues with the last key.
            add_key(shared, dir, last_method.filter(|_| method == Method::Plaintext).unwrap_or(method)).await?;
            tracing::info!("encrypted the data keys with the new master key; previous-master-key is now unused");
        } else if method != Method::Plaintext && last_method != Some(method) {
            add_key(shared, dir, method).await?;
        } else if state.needs_repair {
            store(shared, dir, state).await?;
        }
        Ok(())
    }

    /// Replaces the data key whenever it is older than the rotation period. After a failure, such as a full disk, the
    /// current key stays in use until the next attempt. Runs until it is dropped.
    pub async fn rotate_periodically(self, dir: PathBuf) {
        let Some(shared) = self.0.as_ref().filter(|_| self.is_enabled()) else { return };
        let (method, period) = (shared.settings.method, shared.settings.rotation_period);
        loop {
            let created_at_s = shared.state().keys.last().map_or(0, |key| key.info.created_at_s);
            // A key from the future must not outlive a correction of the clock.
            let age = Duration::from_secs(executor::unix_time().seconds().abs_diff(created_at_s));
            if age >= period
                && let Err(error) = add_key(shared, &dir, method).await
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

/// Returns the file's wrapping key and its data keys.
async fn decrypt(master_key: &Arc<dyn MasterKey>, file: &KeyFile) -> Result<(WrappingKey, Vec<Arc<DataKey>>), String> {
    let (master_key, ciphertext) = (master_key.clone(), file.kms_ciphertext.clone());
    let secret = executor::blocking(Class::Background, move || master_key.recover(&ciphertext)).await?;
    let keys = file.decrypt(&secret).ok_or("another key has encrypted them")?;
    Ok((WrappingKey { secret, kms_ciphertext: file.kms_ciphertext.clone() }, keys))
}

async fn new_wrapping_key(master_key: &Arc<dyn MasterKey>) -> Result<WrappingKey, KeyError> {
    let master_key = master_key.clone();
    executor::blocking(Class::Background, move || master_key.wrapping_key()).await.map_err(KeyError::MasterKey)
}

async fn add_key(shared: &Shared, dir: &Path, method: Method) -> Result<(), KeyError> {
    let (mut state, key) = (shared.state().clone(), DataKey::generate(method).expect("the method encrypts"));
    let id = key.info.id;
    state.keys.push(key);
    store(shared, dir, state).await?;
    base::rare::reached("data key created");
    tracing::info!(%id, %method, "created a data key");
    Ok(())
}

/// Writes all three files, and only then makes `state` current.
async fn store(shared: &Shared, dir: &Path, state: State) -> Result<(), KeyError> {
    let wrapping = match state.wrapping {
        Some(wrapping) => wrapping,
        None => new_wrapping_key(&shared.settings.master_key).await?,
    };
    let bytes = KeyFile::encode(&state.keys, &wrapping);
    let newest = encode_id(state.keys.last().expect("only a directory with keys has key files").info.id);
    for (name, bytes) in [(KEY_FILES[0], &bytes), (KEY_FILES[1], &bytes), (NEWEST_KEY_FILE, &newest)] {
        let path = dir.join(name);
        let written = executor::fs::write_atomic(&path, bytes).await;
        written.map_err(|error| KeyError::Io { action: "write", path, error })?;
    }
    shared.set_state(State { keys: state.keys, wrapping: Some(wrapping), needs_repair: false });
    Ok(())
}
