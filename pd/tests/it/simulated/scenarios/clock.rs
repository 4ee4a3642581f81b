//! Wall clock steps.

use super::{Cluster, cx, secs, stub};
use proto::pdpb;

const HOUR_NS: i64 = 3_600_000_000_000;

/// Returns the milliseconds by which the physical part of timestamps advances in ten seconds.
fn advance(cluster: &Cluster) -> u64 {
    let physical = || cluster.timestamps.borrow().last().expect("a timestamp").1 >> 18;
    cluster.sim.run_for(secs(4));
    let before = physical();
    cluster.sim.run_for(secs(10));
    physical() - before
}

#[test]
fn timestamps_advance_while_the_wall_clock_is_behind() {
    for members in [1, 3] {
        let cluster = Cluster::new(members);
        let step_all = |nanos| (0..members).for_each(|at| cluster.sim.step_clock(cluster.machines[at], nanos));
        let metric = |name| cluster.metric(cluster.leader(0), name);
        cluster.take_timestamps();
        assert!((9_900..10_100).contains(&advance(&cluster)));
        // While PD's clock is ahead of the wall clock, it runs 5% slow until the wall clock catches up.
        step_all(-HOUR_NS);
        assert!((9_400..9_600).contains(&advance(&cluster)));
        assert_eq!((metric("pd_clock_steps_backward_total"), metric("pd_clock_steps_forward_total")), (1, 0));
        assert_eq!(metric("pd_clock_lead_seconds"), 3_599);

        let old = cluster.leader(0);
        cluster.sim.kill(cluster.machines[old]);
        cluster.start(old);
        assert!((9_400..9_600).contains(&advance(&cluster)), "the next leader continues at the same rate");

        step_all(2 * HOUR_NS);
        assert!((9_900..10_100).contains(&advance(&cluster)));
        assert_eq!((metric("pd_clock_steps_forward_total"), metric("pd_clock_lead_seconds")), (1, 0));
    }
}

/// Returns how many seconds the last timestamp is ahead of the first member's wall clock.
fn lead_seconds(cluster: &Cluster) -> i64 {
    let physical = cluster.timestamps.borrow().last().expect("a timestamp").1 >> 18;
    (physical / 1000).cast_signed() - cluster.sim.unix_time(cluster.machines[0]).seconds().cast_signed()
}

#[test]
fn timestamps_take_a_long_step_only_with_the_stores() {
    for restarts in [false, true] {
        let cluster = Cluster::new(1);
        cluster.bootstrap();
        cluster.take_timestamps();
        cluster.sim.run_for(secs(1));
        cluster.sim.step_clock(cluster.machines[0], HOUR_NS);
        if restarts {
            cluster.sim.kill(cluster.machines[0]);
            cluster.start(0);
            cluster.sim.run_for(secs(3));
            let issued = cluster.timestamps.borrow().len();
            cluster.sim.run_for(secs(3));
            assert_eq!(cluster.timestamps.borrow().len(), issued, "no store has reported");
            cluster.heartbeats(&[1], 5);
        }
        assert!((9_900..10_100).contains(&advance(&cluster)));
        assert!((-3_605..-3_590).contains(&lead_seconds(&cluster)), "{}", lead_seconds(&cluster));
        // These stores report no clock, and so agree with PD.
        cluster.heartbeats(&[1, 2, 3], 5);
        assert!((-1..=0).contains(&lead_seconds(&cluster)), "{}", lead_seconds(&cluster));
    }
}

#[test]
fn service_safe_point_ttl_is_unaffected_by_clock_steps() {
    let cluster = Cluster::new(1);
    cluster.bootstrap();
    let header = cluster.header();
    let is_held = || cluster.get(0, "gc/safepoint")["service_gc_safe_points"].to_string().contains("backup");
    cluster.sim.step_clock(cluster.machines[0], -HOUR_NS);
    cluster.run(async move {
        let request =
            pdpb::UpdateServiceGcSafePointRequest { header, service_id: "backup".into(), ttl: 60, safe_point: 5 };
        stub(0).update_service_gc_safe_point(cx(), &request).await.expect("a response");
    });
    cluster.sim.step_clock(cluster.machines[0], HOUR_NS);
    cluster.sim.run_for(secs(50));
    assert!(is_held());
    cluster.sim.step_clock(cluster.machines[0], -HOUR_NS);
    cluster.sim.run_for(secs(20));
    assert!(!is_held());
}
