//! How a command's changes are carried out: in memory, if they are about pessimistic locks there alone, else as an entry.

use std::pin::pin;

use base::RegionId;
use bytes::Bytes;
use executor::Class;
use futures_util::FutureExt as _;
use mvcc::txn::Released;
use mvcc::{Cf, Modify};
use proto::kvrpcpb::Context;

use crate::request::Request;
use crate::response::Outcome;
use shard::{Latched, PlantedFault, RegionError, Retry};

/// What a command wants to have changed.
pub(super) struct Change {
    /// In which term it has looked at its keys.
    pub(super) term: Option<u64>,
    pub(super) is_atomic: bool,
    pub(super) context: Context,
    pub(super) changes: Vec<Modify>,
    pub(super) released: Vec<Released>,
    /// It has met a lock that is stored.
    pub(super) met_stored_lock: bool,
    /// Its answer goes before the changes are applied. They are locks that may be lost.
    pub(super) is_pipelined: bool,
    /// It may commit its transaction.
    pub(super) commits: bool,
    /// The latches of its keys, until it is over.
    pub(super) latched: Latched,
}

impl Request {
    /// Carries a change out, and tells those who wait for its keys.
    pub(super) async fn carry_out(&mut self, change: Change) -> Outcome<()> {
        let Change { term, is_atomic, context, changes, released, met_stored_lock, is_pipelined, commits, latched } =
            change;
        let (shard, region, service) = (self.shard(&context)?, RegionId(context.region_id), self.service.clone());
        let locks: Vec<(Bytes, Bytes)> = changes.iter().filter_map(lock).collect();
        let tell = move || {
            locks.iter().for_each(|(key, lock)| service.waits.locked(key, lock));
            service.waits.released(&released);
        };
        if !met_stored_lock && shard.keep_in_memory(term, &context, &changes)? {
            tell();
            return Ok(());
        }
        let replaced = shard.look_beside(region, |locks| locks.replaced_by(&changes));
        // client-rust and client-java make unary calls, and report a failure if their retries find no leader. client-go batches its
        // commands and remembers a failed one, so it is better off trying the next leader at once.
        let is_held = commits && self.deadline.is_some();
        let retry = if is_held { self.no_retry(&context, shard.config.tick) } else { Retry::Safe };
        let writing = shard.begin_write_in(term, &context, changes, is_atomic, self.deadline, retry).await?;
        let replaced =
            if shard.config.is_planted(PlantedFault::ReplacedLockRemembered) { Vec::new() } else { replaced };
        let keeper = shard.clone();
        let end = async move {
            let _latched = latched;
            let done = writing.done().await;
            if matches!(done, Ok(_) | Err(RegionError::Undetermined)) {
                keeper.forget_locks(region, &replaced);
            }
            if done.is_ok() {
                tell();
            }
            done
        };
        if !is_pipelined || !shard.config.pessimistic.pipelined {
            self.ledger.wrote(&end.await?);
            return Ok(());
        }
        let mut end = Box::pin(end);
        let done = {
            let mut taken = pin!(shard.taken().fuse());
            futures_util::select_biased! {
                done = (&mut end).fuse() => Some(done),
                () = taken => None,
            }
        };
        let done = match done {
            None if shard.surely_applies(&context) => {
                // Whoever follows waits for the latches.
                executor::spawn_local(Class::Foreground, end);
                return Ok(());
            }
            None => end.await,
            Some(done) => done,
        };
        self.ledger.wrote(&done?);
        Ok(())
    }
}

/// The lock that a change writes, and on which key.
fn lock(change: &Modify) -> Option<(Bytes, Bytes)> {
    match change {
        Modify::Put { cf: Cf::Lock, key, value } => Some((key.clone(), value.clone())),
        _ => None,
    }
}
