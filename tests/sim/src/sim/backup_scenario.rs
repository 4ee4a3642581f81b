//! A scenario in which a range is backed up, deleted and restored, on a storage that fails at times.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;

use super::backup_client::{self, Error, Mode, Selection, StorageFaults};
use super::cluster::{Cluster, RECOVERY_LIMIT};
use super::invariants;
use crate::client::{CallResult, Client};

const START: &str = "key-";
const END: &str = "key.";
const KEYS: usize = 60;
const ATTEMPTS: usize = 20;

impl Cluster {
    /// Restores a backup while a node is dead. Imports of up to `inline_bytes` are ordinary writes. Returns the event hash.
    ///
    /// # Panics
    /// If a command fails for another reason than the storage, a key is missing, or the replicas do not converge.
    pub fn restore_without_a_node(mut self, inline_bytes: usize) -> u64 {
        backup_client::reset_storage(
            self.seed,
            StorageFaults { delay_max: Duration::from_millis(20), error_rate: 0.03 },
        );
        self.nodes.iter_mut().for_each(|node| node.config.shard.import.inline_bytes = inline_bytes);
        let client = self.start_scenario();
        (0..KEYS).for_each(|number| self.must_put(&client, format!("{START}{number:02}"), RECOVERY_LIMIT));
        let pairs = self.scan_backup_range(&client);
        assert_eq!(pairs.len(), KEYS, "seed {}", self.seed);
        self.repeat_command(|| async {
            let selection = Selection { keyspace: None, start: START.into(), end: END.into() };
            backup_client::back_up("scenario", Mode::Raw, selection).await.map(drop)
        });

        let deleter = client.clone();
        self.block_on(RECOVERY_LIMIT, async move {
            while deleter.delete_range(&START.into(), &END.into()).await.result != CallResult::Done(()) {}
        });
        assert_eq!(self.scan_backup_range(&client), [], "seed {}", self.seed);
        let dead = self.prng.below(self.nodes.len() as u64) as usize;
        self.kill(dead);
        self.repeat_command(|| backup_client::restore("scenario", false));
        assert_eq!(self.scan_backup_range(&client), pairs, "seed {}", self.seed);

        self.restart_node(dead);
        self.run_until_ok(RECOVERY_LIMIT, invariants::compare);
        self.sim.event_hash()
    }

    /// Runs a command again after each failure of the storage, as its user would.
    fn repeat_command<F: Future<Output = Result<(), Error>> + 'static>(&self, command: impl Fn() -> F) {
        for _ in 0..ATTEMPTS {
            match self.block_on(2 * RECOVERY_LIMIT, command()) {
                Ok(()) | Err(Error::Finished(_)) => return,
                Err(error) => assert!(error.to_string().contains("simulated storage"), "seed {}: {error}", self.seed),
            }
        }
        panic!("seed {}: the command failed {ATTEMPTS} times", self.seed);
    }

    fn scan_backup_range(&self, client: &Rc<Client>) -> Vec<(Bytes, Bytes)> {
        let client = client.clone();
        self.block_on(RECOVERY_LIMIT, async move {
            loop {
                if let CallResult::Done(pairs) = client.scan(&START.into(), &END.into()).await {
                    break pairs;
                }
            }
        })
    }
}
