//! A node on io_uring does its socket and log I/O through the ring of its core.

use executor::{IoChoice, IoKind};

use crate::common::{Node, block_on, start};

const REQUESTS: u64 = 500;
const ENTERS: &str = "basalt_core_ring_enters_total";

#[test]
fn requests_take_few_ring_calls_and_no_log_thread() {
    if !executor::preflight(IoChoice::Auto, None)
        .is_ok_and(|io| io.kind == IoKind::Uring && !io.reason.contains("basic"))
    {
        return test_support::skip("this kernel has no io_uring with all features");
    }
    let (cluster, dir) = start(1, "uring", "[basalt]\nlog-sync = \"dsync\"\n", &[]);
    block_on(async {
        let node = Node::connect(cluster, dir).await;
        let context = node.context(b"").await;
        let (key, value) = (crate::common::bytes("key"), crate::common::bytes("value"));
        let put = proto::kvrpcpb::RawPutRequest { context: Some(context), key, value, ..Default::default() };
        let before = node.cluster.metric(ENTERS);
        for _ in 0..REQUESTS {
            let response: proto::kvrpcpb::RawPutResponse = node.tikv.tikv("RawPut", &put).await;
            assert_eq!(response, Default::default());
        }
        let enters = node.cluster.metric(ENTERS) - before;
        assert!((REQUESTS..=5 * REQUESTS).contains(&enters), "{enters} calls for {REQUESTS} puts");
        for thread in std::fs::read_dir(format!("/proc/{}/task", node.cluster.node_pid)).expect("the node runs") {
            let name = std::fs::read_to_string(thread.expect("a thread").path().join("comm")).unwrap_or_default();
            assert!(!name.trim().ends_with("-log"), "{name}");
        }
        let Node { cluster, .. } = node;
        cluster.stop();
    });
}
