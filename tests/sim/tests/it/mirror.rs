//! Scripted runs of a mirror.

use std::time::Duration;

use basalt_tests::sim::{
    copy_to_a_slow_standby, follow_a_tikv_that_cannot_split, follow_a_tikv_under_writes_of_r_keys,
};

#[test]
fn a_copy_stops_sending_files_that_time_out() {
    for seed in 0..3 {
        let elapsed = copy_to_a_slow_standby(seed);
        // A timeout of 5 s for each of the 40 files would take 200 s.
        assert!(elapsed < Duration::from_secs(30), "seed {seed}: the copy took {elapsed:?}");
    }
}

#[test]
fn a_mirror_splits_off_the_keys_whose_writes_end_its_subscriptions_on_tikv() {
    for seed in 0..3 {
        assert!(follow_a_tikv_under_writes_of_r_keys(seed, None), "seed {seed}: the standby has not caught up");
    }
    assert!(!follow_a_tikv_under_writes_of_r_keys(0, Some(Duration::MAX)), "the writes hold no feed up");
}

#[test]
fn a_mirror_warns_once_that_it_cannot_split_a_tikv() {
    for seed in 0..3 {
        let messages = follow_a_tikv_that_cannot_split(seed);
        let warnings = messages.iter().filter(|message| message.starts_with("warning: cannot split"));
        assert_eq!(warnings.count(), 1, "seed {seed}: {messages:?}");
    }
}
