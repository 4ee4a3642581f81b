//! A sole voter acknowledges a write before its log has the commit index, so a restart applies it only after an election.

use std::time::Duration;

use shard::InjectedBug;

use super::disk_full::{has_key, region, write};
use super::harness::{Harness, SimBackend};

fn read_right_after_a_crash(seed: u64, bug: Option<InjectedBug>) -> Result<(), String> {
    let mut harness = Harness::new(seed, SimBackend::default(), bug);
    harness.run_scenario(async |node| {
        shard::lifecycle::create_peer(&node.shard(0), region()).await.expect("create the peer");
        node.wait_until_serving().await?;
        write(&node, 0).await.expect("a write");
        Ok(())
    })?;
    harness.slow_disk(Duration::from_millis(20));
    harness.run_scenario(async |node| {
        node.wait_until_serving().await?;
        if has_key(&node, 0) { Ok(()) } else { Err("the region serves without the write".into()) }
    })
}

#[test]
fn a_new_leader_serves_only_after_it_has_applied_its_log() {
    for seed in 0..4 {
        assert_eq!(read_right_after_a_crash(seed, None), Ok(()), "seed {seed}");
        let with_bug = read_right_after_a_crash(seed, Some(InjectedBug::NewLeaderReadsBeforeApply));
        assert_eq!(with_bug, Err("the region serves without the write".into()), "seed {seed}");
    }
}
