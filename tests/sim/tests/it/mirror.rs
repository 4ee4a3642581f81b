//! Scripted runs of a mirror.

use std::time::Duration;

use basalt_tests::sim::copy_to_a_slow_standby;

#[test]
fn a_copy_stops_sending_files_that_time_out() {
    for seed in 0..3 {
        let elapsed = copy_to_a_slow_standby(seed);
        // A timeout of 5 s for each of the 40 files would take 200 s.
        assert!(elapsed < Duration::from_secs(30), "seed {seed}: the copy took {elapsed:?}");
    }
}
