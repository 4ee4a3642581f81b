//! Loads the engine's index of locked keys: at the start, and after a bulk change has disabled it.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use base::Instant;
use executor::Class;
use mvcc::Cf;

use crate::state::Shard;
use crate::types::InjectedBug;

/// The pause after a load is this many times its duration, which tombstones can make long.
const PAUSE_PER_LOAD: u32 = 100;
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Holds the earliest time of the next load, or `None` while one runs.
pub(super) struct LockIndexLoader(Rc<Cell<Option<Instant>>>);

impl LockIndexLoader {
    pub(super) fn new() -> LockIndexLoader {
        LockIndexLoader(Rc::new(Cell::new(Some(Instant::default()))))
    }

    pub(super) fn start_if_due(&self, shard: &Rc<Shard>) {
        let (started, config) = (executor::now(), &shard.ctx.config);
        let misses_locks = config.is_injected(InjectedBug::LockIndexMissesStoredLocks);
        if self.0.get().is_none_or(|due| started < due) || (shard.ctx.engine.has_lock_index() && !misses_locks) {
            return;
        }
        self.0.set(None);
        let (next, shard, engine, bytes_max) =
            (self.0.clone(), shard.clone(), shard.ctx.engine.clone(), config.lock_index_bytes);
        let load = move || match misses_locks {
            true => engine.load_lock_index_from(Cf::Raft, bytes_max),
            false => engine.load_lock_index(bytes_max),
        };
        executor::spawn_local(Class::Background, async move {
            if executor::blocking(Class::Background, load).await {
                shard.read_cache.release_snapshot();
            }
            let now = executor::now();
            next.set(Some(now + (now.since(started) * PAUSE_PER_LOAD).min(PAUSE_MAX)));
        });
    }
}
