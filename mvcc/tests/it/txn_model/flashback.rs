//! A flashback at the end of a history, in slices and with ends in between: from then on everybody reads what was there at
//! the version, and before it what there was.

use bytes::Bytes;
use mvcc::raw::Step;
use mvcc::txn::command::Flashback;
use mvcc::txn::{LockScan, ReadOptions, TimeStamp, Whose, get};
use proto::kvrpcpb as kv;

use super::{KEYS, World};

impl World {
    pub(super) fn flash_back(&mut self) {
        let version = self.prng.range(1, self.now + 1);
        let (start_ts, commit_ts) = (self.ts(), self.ts());
        let prepare = kv::PrepareFlashbackToVersionRequest { start_ts, version, ..Default::default() };
        let to_version = kv::FlashbackToVersionRequest { start_ts, commit_ts, version, ..Default::default() };
        self.region.store_all();
        self.carry_out(&Flashback::prepare(&prepare).expect("it leads back"));
        let whose = Whose::UpTo(TimeStamp::MAX);
        let locks = self.region.find(LockScan::new(whose, b"", b"", b"", b"", 0));
        assert!(locks.is_empty(), "seed {}: {locks:?} stay after a flashback", self.seed);
        self.carry_out(&Flashback::to_version(&to_version).expect("it leads back"));
        for key in KEYS.map(|key| Bytes::from_static(key.as_bytes())) {
            let before = self.prng.range(1, commit_ts);
            for (read_ts, then) in [(u64::MAX, version), (commit_ts, version), (before, before)] {
                let options = ReadOptions { ts: TimeStamp(read_ts), ..ReadOptions::default() };
                let found = self.region.run(None, |reader| get(reader, &key, &options));
                assert_eq!(found, Ok(self.truth(&key, then)), "seed {}: {key:?} at {read_ts}", self.seed);
            }
        }
        self.counts.flashed_back += 1;
    }

    /// Carries `work` out to its end. Now and then it begins anew, before or after what was planned is written.
    fn carry_out(&mut self, work: &Flashback) {
        let mut left = work.clone();
        loop {
            let step = left.step(&self.region.view(), self.prng.range(1, 6)).expect("readable");
            if step == Step::More && !self.prng.one_in(3) {
                continue;
            }
            let changes = left.drain();
            if step == Step::Done && changes.is_empty() {
                break;
            }
            let ends_early = self.prng.one_in(8);
            if !ends_early {
                self.region.change(&changes);
            }
            if ends_early || self.prng.one_in(8) {
                left = work.clone();
            }
        }
        let mut again = work.clone();
        while again.step(&self.region.view(), 9).expect("readable") == Step::More {}
        assert_eq!(again.drain(), [], "seed {}: a flashback that comes again changes more", self.seed);
    }
}
