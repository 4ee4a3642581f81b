//! A flush misses the entries that are applied while it runs, so the log must keep them.

use std::time::Duration;

use executor::Class;
use shard::InjectedBug;

use super::crash_points::NEXT_FLUSH_TIME;
use super::disk_full::{VALUE, has_key, region, run_ticks, write};
use super::harness::{Harness, SimBackend};

/// They fill more than one segment of the log.
const WRITES: usize = 25;

fn crash_after_slow_flush(seed: u64, bug: Option<InjectedBug>) -> Result<(), String> {
    let mut harness = Harness::new(seed, SimBackend::default(), bug);
    harness.run_scenario(async |node| {
        let shard = node.shard(0);
        shard::lifecycle::create_peer(&shard, region()).await.expect("create the peer");
        node.wait_until_serving().await?;
        run_ticks(&node).await;
        NEXT_FLUSH_TIME.set(Some(Duration::from_secs(10)));
        let flush = executor::spawn_local(Class::Background, async move { shard.flush().await });
        executor::sleep(Duration::from_secs(1)).await;
        // No later flush may make up for this one.
        node.shared.backend.set_full(true);
        for number in 0..WRITES {
            write(&node, number).await.expect("a write");
        }
        assert!(!flush.is_done());
        flush.await.expect("the flush");
        write(&node, WRITES).await.expect("a write");
        run_ticks(&node).await;
        node.shared.backend.set_full(false);
        // The log purges lazily, so the crash alone would not show that it has given these entries up.
        let kept = node.shard(0).ctx.metrics.log_unflushed_bytes.get();
        if kept >= (WRITES * VALUE) as u64 { Ok(()) } else { Err(format!("the log needs only {kept} bytes")) }
    })?;
    harness.run_scenario(async |node| {
        node.wait_until_serving().await?;
        (0..=WRITES).find(|number| !has_key(&node, *number)).map_or(Ok(()), |lost| Err(format!("write {lost} is lost")))
    })
}

#[test]
fn writes_during_a_flush_survive_a_crash_after_it() {
    for seed in 0..4 {
        assert_eq!(crash_after_slow_flush(seed, None), Ok(()), "seed {seed}");
        assert!(crash_after_slow_flush(seed, Some(InjectedBug::FlushMarksAtEnd)).is_err(), "seed {seed}");
    }
}
