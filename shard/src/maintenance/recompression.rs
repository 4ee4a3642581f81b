//! Rewrites SSTs that are hardly read with zstd, and with LZ4 once they are read often again.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use base::Instant;
use engine::{SstUsage, data_range};
use executor::Class;
use mvcc::Cf;

use crate::shared::DiskUsage;
use crate::state::{Background, Shard};
use crate::types::add;

/// The reads within one period that make an SST hot. A backup or a comparison counts as far fewer.
const HOT_READS: u64 = 32 << 10;
const CHECKS_PER_PERIOD: u32 = 10;
/// After a rewrite, the node pauses for this many times as long as it took.
const PAUSE_FACTOR: u32 = 3;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the shard closes.
pub(crate) async fn run_recompression(shard: Rc<Shard>) {
    let (period, mut history) = (shard.ctx.config.maintenance.cold_after, ReadHistory::default());
    let mut next_check = executor::now() + period / CHECKS_PER_PERIOD;
    while !period.is_zero() && shard.run_state.sleep_while_open(Background::Recompression, next_check).await {
        let engine = shard.ctx.engine.clone();
        let list = move || [Cf::Default, Cf::Write].map(|cf| engine.sst_usage(cf)).concat();
        let ssts = executor::blocking(Class::Background, list).await;
        next_check = executor::now() + period / CHECKS_PER_PERIOD;
        for sst in history.select(executor::now(), period, ssts) {
            if !try_rewrite(&shard, sst, next_check).await {
                break;
            }
            // After a failure, the file must qualify again.
            history.0.remove(&sst.number);
        }
    }
}

/// Returns false if the rewrite cannot start before `deadline`.
async fn try_rewrite(shard: &Shard, sst: SstUsage, deadline: Instant) -> bool {
    let (ctx, mut start) = (&shard.ctx, executor::now());
    let pause_end = || Instant(ctx.resources.rewrite_pause_end.load(Ordering::Acquire));
    let _permit = loop {
        start = start.max(pause_end());
        if start >= deadline || !shard.run_state.sleep_while_open(Background::Recompression, start).await {
            return false;
        }
        if ctx.disk() != DiskUsage::Normal || shard.repairs.overlaps(&data_range(b"", b"")) {
            return false;
        }
        start = executor::now();
        match ctx.resources.storage.try_start_compaction().filter(|_| pause_end() <= start) {
            Some(permit) => break permit,
            None => start = start + RETRY_INTERVAL,
        }
    };
    // A rewrite takes the place of a compaction that the shard may need more.
    let engine = ctx.engine.clone();
    let stats = executor::blocking(Class::Background, move || engine.stats()).await;
    if stats.background_jobs > 0 || stats.pending_compaction_bytes > 0 {
        return false;
    }
    base::rare::reached("SST recompressed");
    let engine = ctx.engine.clone();
    match executor::blocking_wait(move || engine.recompress(&sst)).await {
        Ok(false) => {}
        Ok(true) if sst.is_zstd => add(&ctx.metrics.hot_rewritten_bytes_total, sst.bytes),
        Ok(true) => add(&ctx.metrics.cold_rewritten_bytes_total, sst.bytes),
        Err(error) => tracing::warn!(shard = ctx.id.0, file = sst.number, %error, "failed to recompress an SST"),
    }
    let now = executor::now();
    ctx.resources.rewrite_pause_end.fetch_max((now + now.since(start) * PAUSE_FACTOR).0, Ordering::Release);
    true
}

/// By file number: when the file's current period began, and its reads until then.
#[derive(Default)]
struct ReadHistory(BTreeMap<u64, (Instant, u64)>);

impl ReadHistory {
    /// Takes all live SSTs, and returns those to rewrite. Hot ones come first.
    fn select(&mut self, now: Instant, period: Duration, mut ssts: Vec<SstUsage>) -> Vec<SstUsage> {
        let before = std::mem::take(&mut self.0);
        ssts.retain(|sst| {
            let known = before.get(&sst.number).copied().filter(|(_, reads)| *reads <= sst.reads);
            let (since, reads) = known.unwrap_or((now, sst.reads));
            let (new_reads, is_over) = (sst.reads - reads, now.since(since) >= period);
            let is_due = if sst.is_zstd { new_reads >= HOT_READS } else { new_reads == 0 && is_over };
            let restarts = if sst.is_zstd { is_over && !is_due } else { new_reads > 0 };
            self.0.insert(sst.number, if restarts { (now, sst.reads) } else { (since, reads) });
            is_due
        });
        ssts.sort_by_key(|sst| !sst.is_zstd);
        ssts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first second at which a file with these reads is due, with a period of 10 s.
    fn due_at(is_zstd: bool, reads: impl Fn(u64) -> u64) -> Option<u64> {
        let mut history = ReadHistory::default();
        (0..100).find(|&second| {
            let sst = SstUsage { cf: Cf::Write, number: 1, level: 6, bytes: 1, reads: reads(second), is_zstd };
            history.select(Instant(0) + Duration::from_secs(second), Duration::from_secs(10), vec![sst]) == [sst]
        })
    }

    #[test]
    fn a_file_is_cold_one_period_after_its_last_read() {
        assert_eq!(due_at(false, |_| 7), Some(10));
        assert_eq!(due_at(false, |second| second.min(25)), Some(35));
        assert_eq!(due_at(false, |second| second / 10), None);
        assert_eq!(due_at(false, |second| u64::from(second < 5)), Some(15), "the count has restarted");
    }

    #[test]
    fn a_file_is_hot_only_after_many_reads_in_one_period() {
        assert_eq!(due_at(true, |_| HOT_READS), None);
        assert_eq!(due_at(true, |second| second * HOT_READS / 11), None);
        assert_eq!(due_at(true, |second| second.saturating_sub(50) * HOT_READS / 2), Some(52));
    }
}
