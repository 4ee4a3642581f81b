//! Encryption at rest in a run: each start of a node or a PD member may change the method and the master key, and
//! retire all data keys. Data keys rotate every few seconds, and unused ones are removed.
//!
//! The simulated engine has no files, so this concerns the Raft logs, PD's journal, the
//! state files and the keys themselves.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use base::Prng;
use encryption::{Encryption, MasterKey, Method, Settings, WrappingKey};
use executor::sim::SimDisk;

const METHODS: [Method; 4] = [Method::Plaintext, Method::Aes128Ctr, Method::Aes256Ctr, Method::Aes256Ctr];
/// A start that draws no method lacks the key, and so encrypts once the cluster does.
pub(super) const ABSENT_KEYS: pd_client::AbsentKeys = pd_client::AbsentKeys {
    encryption_method: true,
    api_version: false,
    enable_ttl: false,
    authorization_mode: false,
    gc_life_time: false,
    entry_max_size: false,
};
/// The alignment and the header's size of a block of the Raft log.
const UNIT: usize = 4096;
const HEADER: usize = 96;

/// The settings of one machine, across its restarts.
pub(super) struct MachineKeys {
    /// `None` in a run without encryption.
    prng: Option<RefCell<Prng>>,
    /// Whether the master key is the second of two. The other is the previous one, so a rotation may be interrupted.
    uses_second_key: Cell<bool>,
    /// The keys of the last process.
    current: RefCell<Encryption>,
}

impl MachineKeys {
    /// Has its own PRNG, so that it does not change the run's other random choices.
    pub(super) fn new(is_used: bool, seed: u64) -> MachineKeys {
        let prng = is_used.then(|| RefCell::new(Prng::new(base::hash::fold(seed, 0xE2C8))));
        MachineKeys { prng, uses_second_key: Cell::new(false), current: RefCell::default() }
    }

    /// Draws the settings of the next process.
    pub(super) fn next(&self) -> Encryption {
        let Some(mut prng) = self.prng.as_ref().map(RefCell::borrow_mut) else { return Encryption::default() };
        self.uses_second_key.update(|is_second| is_second != prng.one_in(3));
        let key = |is_second| -> Arc<dyn MasterKey> {
            Arc::new(WrappingKey { secret: [u8::from(is_second); 32], kms_ciphertext: Vec::new() })
        };
        let encryption = Encryption::new(Settings {
            method: METHODS[prng.below(METHODS.len() as u64) as usize],
            rotation_period: Duration::from_secs(prng.range(1, 20)),
            retire_until_s: prng.one_in(3).then_some(u64::MAX),
            master_key: key(self.uses_second_key.get()),
            previous_master_key: Some(key(!self.uses_second_key.get())),
        });
        self.current.replace(encryption.clone());
        encryption
    }

    /// Returns whether `needle` is in a durable, encrypted block of a Raft log. Until a new process has loaded the keys,
    /// any such block may have it.
    pub(super) fn has_durable_record(&self, disk: &SimDisk, needle: &[u8]) -> bool {
        let keys = self.current.borrow();
        let logs = disk.files().into_iter().filter(|(path, _)| path.extension().is_some_and(|end| end == "raftlog"));
        self.prng.is_some()
            && logs.filter_map(|(path, _)| disk.durable_bytes(path)).any(|file| {
                let blocks = (0..file.len()).step_by(UNIT).filter_map(|at| encrypted_records(&file[at..]));
                blocks.map(<[u8]>::to_vec).any(|mut records| {
                    !keys.has_keys()
                        || (keys.decrypt_record(&mut records).is_ok()
                            && records.windows(needle.len()).any(|window| window == needle))
                })
            })
    }
}

/// Returns the stored records if a block of format 2 starts here. See docs/reference/formats.md.
fn encrypted_records(block: &[u8]) -> Option<&[u8]> {
    let length = u32::from_le_bytes(*block.strip_prefix(b"BRLG\x02\0")?.get(6..)?.first_chunk()?);
    block.get(HEADER..HEADER + length as usize)
}
