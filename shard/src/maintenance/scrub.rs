//! Verifies all SSTs in the background at a bounded rate, to find corruption while other replicas are still intact.

use std::rc::Rc;
use std::time::Duration;

use base::TokenBucket;
use engine::{ScrubCursor, SstFile};
use executor::Class;
use mvcc::Cf;

use crate::state::{Background, Shard};
use crate::types::{MaintenanceConfig, add};

const SLICE_BYTES: u64 = 256 << 10;

const POLL: Duration = Duration::from_secs(1);

/// Maximum delay of the first pass, so that a node that restarts often is scrubbed too.
const FIRST_PASS: Duration = Duration::from_secs(600);

/// Minimum interval between passes that read errors trigger.
const REQUESTED_PAUSE: Duration = Duration::from_secs(5);

/// Runs until the shard closes. If periodic scrubbing is off, only errors trigger a pass.
pub(crate) async fn run_scrub(shard: Rc<Shard>) {
    let reports = shard.ctx.engine.corruption();
    let (mut started_at, mut pause_max, mut next_requested) = (executor::now(), FIRST_PASS, executor::now());
    while !shard.run_state.is_closing() {
        let (now, config) = (executor::now(), shard.ctx.settings().maintenance);
        let is_requested = now >= next_requested && reports.take_scrub_request();
        let is_due = config.scrub_bytes_per_second > 0 && now.since(started_at) >= config.scrub_interval.min(pause_max);
        if is_due || is_requested {
            (started_at, pause_max) = (now, Duration::MAX);
            scrub_all(&shard, is_requested).await;
            next_requested = executor::now() + REQUESTED_PAUSE;
        }
        let _ = executor::timeout(POLL, shard.run_state.wait_for_wake(Background::Scrub)).await;
    }
}

/// Returns the read rate of a pass over `bytes`.
fn pass_rate(config: &MaintenanceConfig, bytes: u64) -> u64 {
    match config.scrub_bytes_per_second {
        0 => MaintenanceConfig::default().scrub_bytes_per_second,
        rate if config.scrub_keeps_interval => rate.max(bytes / config.scrub_interval.as_secs().max(1)),
        rate => rate,
    }
}

/// A periodic pass ends early if the scrub is turned off.
async fn scrub_all(shard: &Shard, is_requested: bool) {
    let engine = shard.ctx.engine.clone();
    let Ok(mut files) = executor::blocking(Class::Background, move || engine.sst_files()).await else { return };
    // Start at a random file, so that restarts favour none. The Raft CF goes first: recovery reads all of it.
    files.sort_by_key(|file| file.number);
    let first = executor::with_rng(|rng| rng.below(files.len().max(1) as u64));
    files.rotate_left(first as usize);
    files.sort_by_key(|file| file.cf != Cf::Raft);
    let (bandwidth, pass_bytes) = (TokenBucket::unbounded(), files.iter().map(|file| file.bytes).sum());
    for file in files {
        if !is_requested && shard.ctx.settings().maintenance.scrub_bytes_per_second == 0 {
            return;
        }
        scrub_file(shard, file, &bandwidth, pass_bytes).await;
    }
    add(&shard.ctx.metrics.scrub_passes_total, 1);
}

async fn scrub_file(shard: &Shard, mut file: SstFile, bandwidth: &TokenBucket, pass_bytes: u64) {
    let (mut cursor, mut is_done) = (ScrubCursor::default(), false);
    while !is_done && !shard.run_state.is_closing() {
        let (engine, before) = (shard.ctx.engine.clone(), cursor.bytes);
        let work = move || (engine.scrub(&file, &mut cursor, SLICE_BYTES), file, cursor);
        (is_done, file, cursor) = executor::blocking(Class::Background, work).await;
        add(&shard.ctx.metrics.scrubbed_bytes_total, cursor.bytes - before);
        let (now, bytes) = (executor::now(), cursor.bytes - before);
        bandwidth.set_rate(pass_rate(&shard.ctx.settings().maintenance, pass_bytes));
        let wait = bandwidth.take(now, bytes).max(shard.ctx.resources.disk_budget.take(now, bytes));
        if !wait.is_zero() {
            let _ = executor::timeout(wait, shard.run_state.wait_for_wake(Background::Scrub)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pass_takes_at_most_its_interval_unless_the_rate_is_set() {
        let config = MaintenanceConfig::default();
        let (floor, bytes) = (config.scrub_bytes_per_second, 50_000_000 * config.scrub_interval.as_secs());
        assert_eq!([1, bytes].map(|bytes| pass_rate(&config, bytes)), [floor, 50_000_000]);
        assert_eq!(pass_rate(&MaintenanceConfig { scrub_keeps_interval: false, ..config }, bytes), floor);
    }
}
