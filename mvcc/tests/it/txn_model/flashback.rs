//! Runs a flashback at the end of a history, in small batches of changes (slices) and with restarts. Later reads must
//! return the values at the target timestamp, `version`, and earlier reads must be unaffected.

use bytes::Bytes;
use mvcc::raw::Step;
use mvcc::txn::command::Flashback;
use mvcc::txn::{LockFilter, LockScan, ReadOptions, TimeStamp, get};
use proto::kvrpcpb as kv;

use super::{KEYS, World};

impl World {
    pub(super) fn flash_back(&mut self) {
        let version = self.prng.range(1, self.now + 1);
        let (start_ts, commit_ts) = (self.ts(), self.ts());
        let prepare = kv::PrepareFlashbackToVersionRequest { start_ts, version, ..Default::default() };
        let to_version = kv::FlashbackToVersionRequest { start_ts, commit_ts, version, ..Default::default() };
        self.region.store_all();
        self.run_flashback(&Flashback::prepare(&prepare).expect("valid timestamps"));
        let filter = LockFilter::UpTo(TimeStamp::MAX);
        let locks = self.region.scan_locks(LockScan::new(filter, b"", b"", b"", b"", 0));
        assert!(locks.is_empty(), "seed {}: {locks:?} stay after a flashback", self.seed);
        self.run_flashback(&Flashback::to_version(&to_version).expect("valid timestamps"));
        for key in KEYS.map(|key| Bytes::from_static(key.as_bytes())) {
            let before = self.prng.range(1, commit_ts);
            for (read_ts, expected_ts) in [(u64::MAX, version), (commit_ts, version), (before, before)] {
                let options = ReadOptions { ts: TimeStamp(read_ts), ..ReadOptions::default() };
                let found = self.region.run(None, |reader| get(reader, &key, &options));
                assert_eq!(
                    found,
                    Ok(self.expected_value(&key, expected_ts)),
                    "seed {}: {key:?} at {read_ts}",
                    self.seed
                );
            }
        }
        self.counts.flashed_back += 1;
    }

    /// Runs `work` to completion. Restarts it at random, before or after a slice is applied.
    fn run_flashback(&mut self, work: &Flashback) {
        let mut current = work.clone();
        loop {
            let step = current.step(&self.region.view(), self.prng.range(1, 6)).expect("readable");
            if step == Step::More && !self.prng.one_in(3) {
                continue;
            }
            let changes = current.drain();
            if step == Step::Done && changes.is_empty() {
                break;
            }
            let is_interrupted = self.prng.one_in(8);
            if !is_interrupted {
                self.region.change(&changes);
            }
            if is_interrupted || self.prng.one_in(8) {
                current = work.clone();
            }
        }
        let mut again = work.clone();
        while again.step(&self.region.view(), 9).expect("readable") == Step::More {}
        assert_eq!(again.drain(), [], "seed {}: a repeated flashback is not idempotent", self.seed);
    }
}
