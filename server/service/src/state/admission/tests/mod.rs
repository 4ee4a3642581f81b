//! Admission control on the simulated executor.

mod model;

use base::TokenBucket;
use executor::sim::{Sim, SimConfig};
use prost::Message as _;
use proto::kvrpcpb::{PrewriteRequest, RawGetResponse};

use super::*;

const LATE: Duration = Duration::from_millis(200);

fn simulate(test: impl AsyncFnOnce(Admission) + 'static) {
    let sim = Sim::new(1, SimConfig::default());
    let node = sim.add_node("node", [10, 0, 0, 1].into());
    sim.start(node, 1, |_| Box::pin(std::future::pending()));
    let run = async move {
        executor::sleep(LATE).await;
        let config = crate::config::ServiceConfig { latency_target: Duration::from_millis(50), ..Default::default() };
        test(Admission::new(ServiceResources::new(&config))).await;
    };
    sim.block_on(node, run, Duration::from_secs(60)).expect("the test finishes");
}

fn offer(admission: &Admission, tag: u32, body: &[u8], header: Header, queued: Duration) -> Option<Bytes> {
    let now = executor::now();
    admission.reject(tag, body, &header, now - queued, now).map(|(response, _)| response)
}

/// For 1.5 s, offers each command `per_step` times in every 10 ms. Returns the number of rejections.
async fn offer_for_a_while(admission: &Admission, tags: &[u32], per_step: usize, queued: Duration) -> usize {
    let mut rejected = 0;
    for _ in 0..150 {
        let tags = tags.iter().flat_map(|tag| std::iter::repeat_n(*tag, per_step));
        rejected += tags.filter_map(|tag| offer(admission, tag, &[], Header::default(), queued)).count();
        executor::sleep(Duration::from_millis(10)).await;
    }
    rejected
}

#[test]
fn overload_rejects_new_work_but_lets_transactions_finish() {
    simulate(async |admission| {
        let rejected = offer_for_a_while(&admission, &[tag::GET, tag::SCAN, tag::PREWRITE], 20, LATE).await;
        assert!(rejected > 0 && admission.shed.iter().map(Cell::get).sum::<u64>() == rejected as u64);
        let late = |tag, body: &[u8]| offer(&admission, tag, body, Header::default(), LATE);
        let errors = [
            RawGetResponse::decode(late(tag::RAW_GET, &[]).expect("shed")).expect("valid").region_error,
            proto::coprocessor::Response::decode(late(tag::COPROCESSOR, &[]).expect("shed"))
                .expect("valid")
                .region_error,
        ];
        assert_eq!(errors.map(|error| Some(error?.server_is_busy?.estimated_wait_ms)), [Some(200); 2]);
        for tag in [
            tag::COMMIT,
            tag::BATCH_ROLLBACK,
            tag::PESSIMISTIC_ROLLBACK,
            tag::CLEANUP,
            tag::RESOLVE_LOCK,
            tag::TXN_HEART_BEAT,
            tag::CHECK_TXN_STATUS,
            tag::CHECK_SECONDARY_LOCKS,
            crate::types::command::READ_INDEX,
        ] {
            assert_eq!(late(tag, &[]), None, "{tag}");
        }
        let prewrite = |for_update_ts| PrewriteRequest { start_version: 5, for_update_ts, ..Default::default() };
        assert_eq!([0, 9].map(|ts| late(tag::PREWRITE, &prewrite(ts).encode_to_vec()).is_some()), [true, false]);
        assert_eq!(offer(&admission, tag::GET, &[], Header::default(), Duration::ZERO), None);

        let node = shard::NodeResources::new(TokenBucket::unbounded(), TokenBucket::unbounded(), Default::default());
        assert_eq!(admission.resources.overload.score(executor::now()), SHEDDING_SCORE);
        assert_eq!(crate::heartbeat_slow_score(&node, &admission.resources.overload), SHEDDING_SCORE - 1);
        executor::sleep(Duration::from_secs(2)).await;
        assert_eq!(crate::heartbeat_slow_score(&node, &admission.resources.overload), 1);
        assert_eq!(late(tag::GET, &[]), None, "an idle period ends the shedding");
    });
}

#[test]
fn busy_threshold_applies_to_reads_while_the_mean_wait_exceeds_it() {
    simulate(async |admission| {
        let rejects = |tag, busy_threshold_ms| {
            offer(&admission, tag, &[], Header { busy_threshold_ms, ..Header::default() }, LATE).is_some()
        };
        assert!(!rejects(tag::GET, 100), "one late read");
        assert_eq!(offer_for_a_while(&admission, &[tag::GET, tag::PREWRITE], 1, LATE).await, 0);
        assert_eq!([rejects(tag::GET, 100), rejects(tag::GET, 300), rejects(tag::PREWRITE, 100)], [true, false, false]);
    });
}

#[test]
fn requests_in_flight_are_a_queue_only_at_a_saturated_resource() {
    simulate(async |admission| {
        let header = Header::default();
        assert!(admission.track(tag::PESSIMISTIC_LOCK, &header, 1).is_none());
        assert!(admission.track(tag::GET, &Header { is_replica_read: true, ..header }, 1).is_none());
        let scans = admission.track(tag::SCAN, &header, 2000);
        let _writes = admission.track(tag::RAW_PUT, &header, 2000);
        let all = [tag::GET, tag::SCAN, tag::RAW_PUT];
        assert_eq!(offer_for_a_while(&admission, &all, 1, Duration::ZERO).await, 0);
        executor::metrics().blocking_queued[Class::Scan.index()].set(SATURATED_JOBS);
        offer_for_a_while(&admission, &all, 1, Duration::ZERO).await;
        assert_eq!(admission.shed.each_ref().map(|shed| shed.get() > 0), [false, true, false]);
        drop(scans);
        assert_eq!(offer(&admission, tag::SCAN, &[], header, Duration::ZERO), None);
    });
}
