//! What each role lets clients read and write.

use super::*;

const FRONTIER: u64 = 100;
const ALL: [Access; 4] = [Access::Open, Access::Fenced, Access::Standby, Access::Rewinding];

/// Returns a view whose lease outlasts the test.
fn view(access: Access) -> MirrorView {
    let read_at = executor::now() + Duration::from_secs(86_400);
    MirrorView {
        access,
        frontier: FRONTIER,
        is_mirrored: true,
        peer: "other:2379".into(),
        read_at,
        ..Default::default()
    }
}

fn gate(view: MirrorView) -> MirrorGate {
    let gate = MirrorGate::default();
    gate.publish(view);
    gate
}

fn allowed_writes(gate: &MirrorGate) -> [bool; 3] {
    [WriteIntent::Finish, WriteIntent::New, WriteIntent::Unversioned].map(|intent| gate.check_write(intent).is_ok())
}

fn verdict(gate: &MirrorGate, ts: u64) -> &'static str {
    match gate.check_read(TimeStamp(ts)) {
        Ok(()) => "served",
        Err(ReadRefusal::NotYet(_)) => "not yet",
        Err(ReadRefusal::Skipped(_)) => "skipped",
        Err(ReadRefusal::Incomplete(..)) => "incomplete",
        Err(ReadRefusal::Never(_)) => "never",
    }
}

#[test]
fn a_cluster_without_a_mirror_is_not_restricted() {
    for gate in [MirrorGate::default(), gate(MirrorView { is_mirrored: false, ..view(Access::Open) })] {
        assert_eq!((allowed_writes(&gate), verdict(&gate, u64::MAX)), ([true; 3], "served"));
        assert_eq!((gate.read_ts(TimeStamp::MAX), gate.frontier()), (TimeStamp::MAX, None));
        assert!(gate.is_open() && gate.is_final(TimeStamp(1)) && !gate.records_gaps());
    }
}

#[test]
fn a_fence_lets_transactions_finish_and_a_standby_refuses_all_writes() {
    let expected = [[true, true, false], [true, false, false], [false; 3], [false; 3]];
    assert_eq!(ALL.map(|access| allowed_writes(&gate(view(access)))), expected);
    assert_eq!(ALL.map(|access| gate(view(access)).is_open()), [true, false, false, false]);
    assert_eq!(ALL.map(|access| gate(view(access)).records_gaps()), [true, true, false, false]);
    for access in [Access::Fenced, Access::Standby] {
        assert!(gate(view(access)).check_write(WriteIntent::New).is_err_and(|text| text.contains("other:2379")));
    }
}

#[test]
fn a_standby_serves_reads_from_its_first_complete_state_to_its_frontier() {
    for access in [Access::Standby, Access::Rewinding] {
        let standby = gate(MirrorView { readable_from: 10, ..view(access) });
        let verdicts = [9, 10, FRONTIER, FRONTIER + 1].map(|ts| verdict(&standby, ts));
        assert_eq!(verdicts, ["never", "served", "served", "not yet"]);
        assert_eq!((standby.read_ts(TimeStamp::MAX).0, standby.frontier()), (FRONTIER, Some(TimeStamp(FRONTIER))));
        assert_eq!(verdict(&gate(MirrorView { frontier: 0, ..view(access) }), 0), "incomplete");
    }
}

#[test]
fn a_rewound_standby_names_a_timestamp_to_read_at_only_once_it_has_caught_up() {
    let refusal = |frontier| match gate(MirrorView { frontier, readable_from: 200, ..view(Access::Standby) })
        .check_read(TimeStamp(FRONTIER))
    {
        Err(ReadRefusal::Never(text)) => text,
        other => panic!("{other:?}"),
    };
    assert!(refusal(199).starts_with("this cluster is a standby that has not caught up"));
    assert!(refusal(200).ends_with("read at 200 or later"));
}

#[test]
fn a_cluster_lacks_the_history_before_its_copy_in_every_role() {
    for access in ALL {
        let gate = gate(MirrorView { readable_from: 10, skipped: vec![(20, 30)], ..view(access) });
        let moments = [9, 10, 20, 21, 30].map(TimeStamp);
        assert_eq!(moments.map(|ts| gate.has_snapshot(ts)), [false, true, true, false, true]);
        assert_eq!(moments.map(|ts| gate.check_changes_after(ts).is_ok()), [false, true, true, true, true]);
    }
}

#[test]
fn a_standby_moves_reads_at_the_end_of_a_skipped_interval_to_its_start() {
    for access in [Access::Standby, Access::Rewinding] {
        let gate = gate(MirrorView { skipped: vec![(20, 30), (30, 35), (50, 60)], ..view(access) });
        for (ts, moved) in [(20, 20), (21, 20), (29, 20), (30, 30), (31, 30), (35, 35), (49, 49), (59, 50), (60, 60)] {
            let expected = if ts == moved { "served" } else { "skipped" };
            assert_eq!((gate.read_ts(TimeStamp(ts)).0, verdict(&gate, ts)), (moved, expected), "{access:?} at {ts}");
        }
    }
}

#[test]
fn a_skipped_interval_leaves_the_history_of_other_keys_readable() {
    let [after, moment, tail, before] = [1000, 2000, 2900, 3000].map(|ms| TimeStamp::from_millis(ms).0);
    for access in ALL {
        let holes = vec![Hole { start: "b".into(), end: "d".into(), after, before }];
        let gate = gate(MirrorView { frontier: before, skipped: vec![(after, before)], holes, ..view(access) });
        let has =
            |ts, key: &'static str| gate.check_history(TimeStamp(ts), [(key.to_owned(), format!("{key}0"))]).is_ok();
        assert_eq!((gate.read_ts(TimeStamp(moment)).0, verdict(&gate, moment)), (moment, "served"));
        assert_eq!(["a", "c", "d"].map(|key| has(moment, key)), [true, false, true]);
        assert!(has(after, "c") && has(before, "c"));
        assert_eq!(verdict(&gate, tail), if view(access).is_standby() { "skipped" } else { "never" });
    }
}

#[test]
fn a_removal_holds_up_only_later_reads_of_its_regions() {
    let gate = gate(MirrorView { removals: vec![("b".into(), "d".into())], removals_ts: 50, ..view(Access::Standby) });
    let waits =
        |ts, start: &'static str| gate.check_removals(TimeStamp(ts), || Some((start.into(), "z".into()))).is_err();
    assert_eq!([waits(49, "a"), waits(50, "a"), waits(50, "d")], [false, true, false]);
}

#[test]
fn a_closed_cluster_knows_the_transactions_that_it_has_served() {
    let served = |access| {
        let gate = gate(MirrorView { opened_at: 10, closed_at: 20, ..view(access) });
        [10, 11, 20, 21].map(|ts| gate.has_served(TimeStamp(ts)))
    };
    assert_eq!(served(Access::Standby), [false, true, true, false]);
    assert_eq!(served(Access::Fenced), [false, true, true, true]);
}

#[test]
fn only_a_fenced_node_stops_reading_at_a_timestamp_when_its_lease_ends() {
    let expired = |access| gate(MirrorView { read_at: Instant(0), ..view(access) });
    assert_eq!(ALL.map(|access| verdict(&expired(access), FRONTIER)), ["served", "not yet", "served", "served"]);
    assert_eq!(verdict(&gate(view(Access::Fenced)), FRONTIER + 1), "served");
}

#[test]
fn a_standby_reads_the_latest_data_only_during_its_lease() {
    let expired = gate(MirrorView { read_at: Instant(0), ..view(Access::Standby) });
    assert_eq!(verdict(&expired, expired.read_ts(TimeStamp::MAX).0), "not yet");
}

#[test]
fn a_safe_ts_is_final_only_above_the_opening_of_a_cluster() {
    let is_final = |access, ts| gate(MirrorView { opened_at: 50, ..view(access) }).is_final(TimeStamp(ts));
    assert_eq!(ALL.map(|access| is_final(access, 51)), [true, true, false, false]);
    assert!(!is_final(Access::Open, 50));
}
