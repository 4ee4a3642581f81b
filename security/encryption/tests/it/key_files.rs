//! The key files on a simulated disk: power losses, full disks, corruption and wrong master keys.

use std::assert_matches;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use encryption::{Encryption, KEY_FILES, KeyError, MasterKey, Method, Settings, WrappingKey};
use executor::sim::{Sim, SimConfig, SimNode};

const DIR: &str = "/data";
const PERIOD: Duration = Duration::from_secs(2);
const LIMIT: Duration = Duration::from_secs(600);

/// A method, the master key, and the previous one.
type Config = (Method, u8, Option<u8>);

fn handle((method, master_key, previous): Config) -> Encryption {
    let key = |byte| Arc::new(WrappingKey { secret: [byte; 32], kms_ciphertext: Vec::new() }) as Arc<dyn MasterKey>;
    Encryption::new(Settings {
        method,
        rotation_period: PERIOD,
        retire_until_s: None,
        master_key: key(master_key),
        previous_master_key: previous.map(key),
    })
}

struct Machine {
    sim: Sim,
    node: SimNode,
    /// Every record that a process has encrypted.
    records: Rc<RefCell<Vec<Vec<u8>>>>,
}

impl Machine {
    fn new(seed: u64) -> Machine {
        let sim = Sim::new(seed, SimConfig::default());
        let machine = Machine { node: sim.add_node("node", [10, 0, 0, 1].into()), sim, records: Rc::default() };
        machine.run(executor::fs::create_dir_all(DIR)).expect("created");
        machine
    }

    /// Runs `work` in a process of its own, which a power loss ends.
    fn run<T: 'static>(&self, work: impl Future<Output = T> + 'static) -> T {
        self.sim.start(self.node, 1, |_| Box::pin(std::future::pending()));
        let result = self.sim.block_on(self.node, work, LIMIT).expect("it ends");
        self.sim.kill(self.node);
        result
    }

    /// Starts a process that rotates its keys, and encrypts a record with each as soon as it may.
    fn start(&self, config: Config) -> Encryption {
        let (keys, records) = (handle(config), self.records.clone());
        let used = keys.clone();
        self.sim.start(self.node, 1, move |_| {
            let (keys, records) = (used.clone(), records.clone());
            Box::pin(async move {
                keys.load(Path::new(DIR)).await.expect("loaded");
                keys.activate(Path::new(DIR)).await.expect("activated");
                executor::spawn_local(executor::Class::Background, keys.clone().rotate_periodically(DIR.into()));
                let mut count = 0;
                while keys.is_enabled() {
                    if std::mem::replace(&mut count, keys.keys().len()) < count {
                        let mut record = b"text".to_vec();
                        keys.encrypt_record(&mut record);
                        records.borrow_mut().push(record);
                    }
                    executor::sleep(Duration::from_millis(1)).await;
                }
            })
        });
        keys
    }

    /// Runs a process for a second, and returns the number of its keys.
    fn serve(&self, config: Config) -> usize {
        let keys = self.start(config);
        self.sim.run_for(Duration::from_secs(1));
        self.sim.kill(self.node);
        keys.keys().len()
    }

    /// Loads the keys, which must change no file. If that succeeds, they must decrypt every record.
    fn load(&self, config: Config) -> Result<(), KeyError> {
        let (keys, before) = (handle(config), self.files());
        let loading = keys.clone();
        let loaded = self.run(async move { loading.load(Path::new(DIR)).await });
        assert_eq!(self.files(), before);
        loaded?;
        for mut record in self.records.borrow().iter().cloned() {
            assert_eq!(keys.decrypt_record(&mut record).map(|()| record), Ok(b"text".to_vec()));
        }
        Ok(())
    }

    fn files(&self) -> [Option<Vec<u8>>; 2] {
        [0, 1].map(|index| self.sim.disk(self.node).bytes(key_file(index)))
    }
}

fn key_file(index: usize) -> PathBuf {
    Path::new(DIR).join(KEY_FILES[index])
}

#[test]
fn power_loss_at_any_step_of_enabling_and_of_both_rotations_loses_no_key() {
    let old = (Method::Aes256Ctr, 1, None);
    // Enabling, a new method, a new master key, and a new master key while encryption is off.
    for (before, after) in [
        (None, old),
        (Some(old), (Method::Sm4Ctr, 1, None)),
        (Some(old), (Method::Aes256Ctr, 2, Some(1))),
        (Some(old), (Method::Plaintext, 2, Some(1))),
    ] {
        let mut between_files = 0;
        // A slow disk makes each step last for several cuts. The later ones meet a rotation of the data key.
        for cut in 0..150 {
            let machine = Machine::new(cut);
            before.into_iter().for_each(|config| assert_eq!(machine.serve(config), 1));
            machine.sim.disk(machine.node).slow(Duration::from_millis(100));
            machine.start(after);
            machine.sim.run_for(Duration::from_millis(cut * 25));
            machine.sim.kill(machine.node);
            machine.sim.disk(machine.node).slow(Duration::ZERO);
            between_files += u32::from(machine.files()[0] != machine.files()[1]);
            machine.load(after).expect("the same settings open the directory");
            machine.serve(after);
            machine.load((after.0, after.1, None)).expect("the previous key is not needed after a start");
            assert_matches!(machine.load((after.0, 3 - after.1, None)), Err(KeyError::WrongMasterKey { .. }));
        }
        assert!(between_files > 2, "{after:?}: {between_files}");
    }
}

#[test]
fn a_full_disk_postpones_the_rotation() {
    let (machine, config) = (Machine::new(0), (Method::Aes128Ctr, 1, None));
    let keys = machine.start(config);
    machine.sim.run_for(PERIOD / 2);
    for (is_full, counts) in [(true, 1..=1), (false, 4..=6)] {
        machine.sim.disk(machine.node).set_full(is_full);
        machine.sim.run_for(5 * PERIOD);
        assert!(counts.contains(&keys.keys().len()), "{:?}", keys.keys());
    }
    machine.sim.kill(machine.node);
    machine.load(config).expect("loaded");
}

#[test]
fn one_damaged_file_is_restored_and_two_are_no_wrong_key() {
    let (machine, config) = (Machine::new(0), (Method::Aes256Ctr, 1, None));
    machine.serve(config);
    let corrupt = |index: usize, offset: usize| {
        let byte = machine.files()[index].as_ref().expect("a file")[offset];
        assert!(machine.sim.disk(machine.node).corrupt(key_file(index), offset as u64, &[byte ^ 1]));
    };
    for offset in (0..80).step_by(3) {
        match offset % 4 {
            index @ 0..2 => corrupt(index, offset),
            index => machine.run(executor::fs::remove_file(key_file(index - 2))).expect("removed"),
        }
        machine.load(config).expect("the other file suffices");
        machine.serve(config);
        assert_eq!(machine.files()[0], machine.files()[1]);
    }
    (0..2).for_each(|index| corrupt(index, 30));
    assert_matches!(machine.load(config), Err(KeyError::Corrupt { .. }));
}

#[test]
fn two_outdated_or_missing_files_are_refused_before_they_get_a_key() {
    let (machine, config) = (Machine::new(0), (Method::Aes256Ctr, 1, None));
    machine.start(config);
    machine.sim.run_for(PERIOD / 2);
    let outdated = machine.files()[0].clone().expect("a file");
    machine.sim.run_for(2 * PERIOD);
    machine.sim.kill(machine.node);
    (0..2).for_each(|index| {
        machine.run(executor::fs::write_atomic_owned(key_file(index), outdated.clone())).expect("written")
    });
    assert_matches!(machine.load((Method::Sm4Ctr, 2, Some(1))), Err(KeyError::Outdated { .. }));
    (0..2).for_each(|index| machine.run(executor::fs::remove_file(key_file(index))).expect("removed"));
    assert_matches!(machine.load(config), Err(KeyError::Missing { .. }));
}

#[test]
fn an_outdated_file_never_replaces_a_newer_one() {
    let machine = Machine::new(0);
    machine.serve((Method::Aes256Ctr, 1, None));
    let outdated = machine.files()[0].clone().expect("a file");
    machine.serve((Method::Aes256Ctr, 2, Some(1)));
    machine.run(executor::fs::write_atomic_owned(key_file(0), outdated)).expect("written");
    assert_matches!(machine.load((Method::Aes256Ctr, 1, None)), Err(KeyError::WrongMasterKey { .. }));
    machine.serve((Method::Aes256Ctr, 2, Some(1)));
    machine.load((Method::Aes256Ctr, 2, None)).expect("all keys are there");
    let without_master_key = machine.run(async { Encryption::default().load(Path::new(DIR)).await });
    assert_matches!(without_master_key, Err(KeyError::NoMasterKey { .. }));
}

/// Returns a machine with four keys, and a record of each.
fn with_four_keys(seed: u64, config: Config) -> Machine {
    let machine = Machine::new(seed);
    machine.start(config);
    machine.sim.run_for(7 * PERIOD / 2);
    machine.sim.kill(machine.node);
    assert_eq!(machine.records.borrow().len(), 4);
    machine
}

async fn loaded(config: Config) -> Encryption {
    let keys = handle(config);
    keys.load(Path::new(DIR)).await.expect("loaded");
    keys
}

#[test]
fn power_loss_at_any_step_of_a_removal_beside_a_rotation_loses_no_needed_key() {
    let (config, mut removals) = ((Method::Aes256Ctr, 1, None), 0);
    for cut in 0..100 {
        let machine = with_four_keys(cut, config);
        let before = machine.run(loaded(config)).keys();
        machine.records.borrow_mut().remove(2);
        let (held, in_file) = (machine.records.borrow()[0].clone(), before[1].id);
        machine.sim.run_for(PERIOD);
        machine.sim.disk(machine.node).slow(Duration::from_millis(100));
        machine.run(async move {
            let keys = loaded(config).await;
            let _hold = keys.hold_record(&held);
            let removal = keys.remove_unused_keys(Path::new(DIR), async || Ok([in_file].into()));
            let both = futures_util::future::join(removal, keys.clone().rotate_periodically(DIR.into()));
            drop(executor::timeout(Duration::from_millis(cut * 25), both).await);
        });
        machine.load(config).expect("loaded");
        let after = machine.run(loaded(config)).keys();
        assert!(after.is_sorted_by_key(|key| key.created_at_s), "{after:?}");
        removals += u32::from(!after.contains(&before[2]));
    }
    assert!((1..100).contains(&removals), "{removals}");
}

#[test]
fn a_key_stays_if_its_file_moves_or_is_finished_during_a_search() {
    let config = (Method::Aes256Ctr, 1, None);
    let machine = with_four_keys(0, config);
    let records = machine.records.borrow().clone();
    machine.run(async move {
        let keys = loaded(config).await;
        let writer = Cell::new(keys.hold_record(&records[0]));
        let search = async || {
            let is_first = writer.take().is_some();
            drop(keys.hold_record(&records[1]));
            Ok(BTreeSet::from_iter((!is_first).then(|| keys.keys()[2].id)))
        };
        keys.remove_unused_keys(Path::new(DIR), search).await.expect("searched");
        let failing = async || Err(std::io::ErrorKind::InvalidData.into());
        assert!(keys.remove_unused_keys(Path::new(DIR), failing).await.is_err());
    });
    machine.load(config).expect("loaded");
}

#[test]
fn a_removed_key_in_an_outdated_file_never_encrypts_again() {
    let config = (Method::Aes256Ctr, 1, None);
    for index in 0..2 {
        let machine = with_four_keys(0, config);
        let outdated = machine.files()[index].clone().expect("a file");
        machine.run(async move {
            let keys = loaded(config).await;
            keys.remove_unused_keys(Path::new(DIR), async || Ok(BTreeSet::new())).await.expect("removed");
            executor::fs::write_atomic_owned(key_file(index), outdated).await.expect("written");
            assert_eq!(loaded(config).await.keys()[3..], keys.keys());
        });
    }
}
