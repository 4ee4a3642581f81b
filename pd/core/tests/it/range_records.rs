//! The queue of range jobs, the scan of key ranges, and the stored formats of jobs and affinity groups.

use base::{Instant, Prng, UnixTime};
use pd_core::region_tree::RegionTree;
use pd_core::schedule::affinity::Group;
use pd_core::schedule::key_ranges::{KeyRange, KeyRanges, RegionCursor};
use pd_core::schedule::range::{JobError, JobResult, JobSpec, JobStatus, RangeJob, RangeJobs, ScatterRule};
use pd_core::schedule::{ScheduleConfig, Scheduler, StoreView, stored};
use proto::{metapb, pdpb};

const SECOND: u64 = 1_000_000_000;

fn ranges(bounds: &[(&'static str, &'static str)]) -> KeyRanges {
    let ranges = bounds.iter().map(|&(start, end)| KeyRange { start: start.into(), end: end.into() });
    KeyRanges::try_from(Vec::from_iter(ranges)).expect("valid ranges")
}

fn spec(alias: &str) -> JobSpec {
    let ranges = ranges(&[("t1", "t2")]);
    JobSpec { alias: alias.into(), rule: ScatterRule::Leaders, ranges, timeout_ns: 1800 * SECOND }
}

fn report(region_tree: &mut RegionTree, id: u64, start: String, end: String) {
    let peers = Vec::from_iter((1..=3).map(|store_id| metapb::Peer { id: store_id, store_id, ..Default::default() }));
    let (leader, region_epoch) = (Some(peers[id as usize % 3]), Some(metapb::RegionEpoch::default()));
    let (start_key, end_key) = (start.into(), end.into());
    let region = Some(metapb::Region { id, start_key, end_key, region_epoch, peers, ..Default::default() });
    region_tree.heartbeat(&pdpb::RegionHeartbeatRequest { region, leader, ..Default::default() }, 0).expect("accepted");
}

#[test]
fn format_1_is_read_and_written() {
    let fixture = |name| std::fs::read_to_string(format!("tests/fixtures/{name}_v1.json")).expect("a fixture");
    let mut jobs = RangeJobs::default();
    jobs.add(spec("shop.orders."), UnixTime(SECOND)).expect("added");
    jobs.end(1, Some(JobResult::Even), UnixTime(9 * SECOND)).expect("ended");
    let (job, text) = (jobs.all()[&1].as_ref(), fixture("range_job"));
    assert_eq!(stored::decode(text.as_bytes()).as_ref(), Some(job));
    assert_eq!(stored::encode(job), text.trim().as_bytes());
    assert_eq!(stored::decode::<RangeJob>(text.replace("\"format\":1", "\"format\":2").as_bytes()), None);

    let (ranges, text) = (ranges(&[("t1", "t2")]), fixture("affinity_group"));
    let group =
        Group { create_timestamp: 1_700_000_000, ranges, leader_store_id: 4, voter_store_ids: [1, 4, 5].into() };
    assert_eq!(stored::encode(&group), text.trim().as_bytes());
    assert_eq!(stored::decode(text.as_bytes()), Some(group));
}

#[test]
fn jobs_run_in_order_and_both_lists_are_bounded() {
    let mut jobs = RangeJobs::default();
    jobs.restore(10, None);
    for id in 11..=266 {
        assert_eq!(jobs.add(spec(&id.to_string()), UnixTime(id)), Ok(id));
    }
    assert_eq!(jobs.add(spec("12"), UnixTime(300)), Err(JobError::Exists(12)));
    assert_eq!(jobs.add(spec("more"), UnixTime(300)), Err(JobError::Full));
    jobs.end(266, None, UnixTime(300)).expect("cancelled");
    for id in 11..=265 {
        assert_eq!(jobs.running().map(|(id, _)| id), Some(id));
        assert_eq!(jobs.all().values().filter(|job| job.status == JobStatus::Running).count(), 1);
        jobs.take_changed();
        jobs.end(id, Some(JobResult::Even), UnixTime(300 + id)).expect("finished");
    }
    assert_eq!(jobs.take_changed(), [166, 265].into());
    assert!(jobs.all().keys().copied().eq(167..=266));
    assert_eq!(jobs.end(266, None, UnixTime(900)), Err(JobError::Ended(266)));
    assert_eq!(jobs.end(11, None, UnixTime(900)), Err(JobError::NotFound(11)));
}

#[test]
fn a_timeout_counts_from_the_start_and_a_new_job_stays_visible() {
    let (mut jobs, at, even) = (RangeJobs::default(), |seconds| UnixTime(seconds * SECOND), Some(JobResult::Even));
    for alias in ["a", "b"] {
        jobs.add(spec(alias), at(10)).expect("added");
    }
    assert_eq!([10, 11].map(|now| jobs.all()[&1].due_result(even, at(now))), [None, even]);
    jobs.end(1, even, at(100)).expect("finished");
    assert_eq!([1899, 1900].map(|now| jobs.all()[&2].due_result(None, at(now))), [None, Some(JobResult::Timeout)]);
}

#[test]
fn a_cursor_returns_each_overlapping_region_once_and_notices_holes() {
    let mut region_tree = RegionTree::default();
    for (id, start, end) in [(1, "", "b"), (2, "b", "e"), (3, "e", "f"), (4, "h", "k"), (5, "k", "")] {
        report(&mut region_tree, id, start.into(), end.into());
    }
    for (bounds, ids, has_holes) in [
        (&[("b", "c"), ("d", "e"), ("x", "")][..], &[2, 5][..], false),
        (&[("", "")], &[1, 2, 3, 4, 5], true),
        (&[("f", "g"), ("j", "k")], &[4], true),
        (&[], &[], false),
    ] {
        let (ranges, mut cursor) = (ranges(bounds), RegionCursor::default());
        let found = Vec::from_iter(std::iter::from_fn(|| cursor.advance(&ranges, &region_tree)).map(|it| it.meta.id));
        assert_eq!((&found[..], cursor.has_holes()), (ids, has_holes), "{bounds:?}");
        assert!(region_tree.iter().all(|region| ranges.overlaps(region) == ids.contains(&region.meta.id)));
    }
}

#[test]
fn a_tick_visits_a_bounded_number_of_regions_and_only_those_of_the_job() {
    let (now, mut region_tree, mut prng) = (Instant(1000 * SECOND), RegionTree::default(), Prng::new(1));
    for id in 1..=100_000 {
        report(&mut region_tree, id, format!("{id:06}"), format!("{:06}", id + 1));
    }
    let mut scheduler = Scheduler::new(ScheduleConfig::default(), now);
    let store = |id| (id, StoreView { id, last_heartbeat: now, has_reported: true, ..StoreView::default() });
    scheduler.set_stores((1..=3).map(store).collect());
    for (id, bounds, regions) in [(1, ("000001", "100001"), 100_000), (2, ("050000", "050030"), 30)] {
        scheduler.set_range_job(now, Some((id, &JobSpec { ranges: ranges(&[bounds]), ..spec("a") })));
        let mut visits = 0;
        for _ in 0..100 {
            scheduler.start_tick(now, &region_tree);
            let before = visits;
            while scheduler.has_range_work() {
                assert_eq!(scheduler.balance_range(now, &region_tree, &mut prng), None);
                visits += 1;
                assert!(visits - before <= 1024);
            }
        }
        assert_eq!((scheduler.range_result(), visits), (Some(JobResult::Even), regions + 1));
    }
}
