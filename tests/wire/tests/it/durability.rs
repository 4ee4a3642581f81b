//! Every acknowledged write needs a durable Raft log write, as observed through the kernel. A kill test cannot detect a
//! missing sync, because the page cache survives the process. Injected faults prove that these tests do detect one.

use std::time::{Duration, Instant};

use crate::common::sync_trace::SyncTracer;
use crate::common::{Node, block_on, bytes, start};
use proto::kvrpcpb::{self as kv, Context};

/// Number of puts whose sync is blocked.
const HELD: u64 = 8;
/// How long a sync stays blocked. A premature acknowledgement arrives much sooner.
const HOLD_TIME: Duration = Duration::from_millis(100);
/// Number of sequential puts.
const SEQUENTIAL: u64 = 100;
/// Number of concurrent puts.
const CONCURRENT: u64 = 2000;
const IN_FLIGHT: u64 = 64;
const DURABLE: &str = "basalt_core_log_durable_total";

async fn put(node: &Node, context: &Context, key: String) {
    let request = kv::RawPutRequest {
        context: Some(context.clone()),
        key: bytes(key),
        value: bytes([7; 100]),
        ..Default::default()
    };
    let response: kv::RawPutResponse = node.tikv.tikv("RawPut", &request).await;
    assert_eq!(response, kv::RawPutResponse::default());
}

/// Starts a traced node and runs `verify`. An error describes the durability violation.
fn check(
    io: &str,
    log_sync: &str,
    fault: &str,
    verify: impl AsyncFnOnce(&Node, &Context, &SyncTracer) -> Result<(), String>,
) -> Result<(), String> {
    // A basic ring, which has only the io_uring features of Linux 5.8, posts completions outside `io_uring_enter`,
    // where the tracer misses them.
    let is_basic = executor::preflight(executor::IoChoice::Auto, None).is_ok_and(|io| io.reason.contains("basic"));
    let io = if io == "auto" && is_basic { "glommio" } else { io };
    let config = format!("[basalt]\nlog-sync = \"{log_sync}\"\n");
    let (cluster, dir) = start(1, io, &config, &["--inject-fault", fault]);
    let tracer = SyncTracer::attach(cluster.node_pid);
    let result = block_on(async {
        let node = Node::connect(cluster, dir).await;
        let context = node.context(b"").await;
        let result = verify(&node, &context, &tracer).await;
        tracer.release();
        let Node { cluster, .. } = node;
        cluster.stop();
        result
    });
    tracer.join();
    result
}

/// Checks that each sequential put has its own durable write, and that concurrent puts share theirs.
async fn check_sync_counts(node: &Node, context: &Context, tracer: &SyncTracer) -> Result<(), String> {
    let (before, counted_before) = (tracer.completed(), node.cluster.metric(DURABLE));
    for i in 0..SEQUENTIAL {
        let done = tracer.completed();
        put(node, context, format!("sequential-{i}")).await;
        if tracer.completed() == done {
            return Err(format!("put {i} was acknowledged without a durable write"));
        }
    }
    let counted = node.cluster.metric(DURABLE) - counted_before;
    if counted < SEQUENTIAL {
        return Err(format!("the node counts {counted} durable writes for {SEQUENTIAL} sequential puts"));
    }
    // The node counts a write when it starts, so the kernel's count may lag.
    let started = Instant::now();
    while tracer.completed() - before < counted {
        if started.elapsed() > Duration::from_secs(30) {
            return Err(format!(
                "the node counts {counted} durable writes, the kernel {}",
                tracer.completed() - before
            ));
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let before = tracer.completed();
    let one = |lane: u64| async move {
        for i in (0..CONCURRENT).filter(|i| i % IN_FLIGHT == lane) {
            put(node, context, format!("concurrent-{i}")).await;
        }
    };
    join_all((0..IN_FLIGHT).map(one)).await;
    let durable = tracer.completed() - before;
    println!("{CONCURRENT} puts, {IN_FLIGHT} in flight: {durable} durable writes");
    match durable {
        0 => Err("many puts without a durable write".into()),
        1..CONCURRENT => Ok(()),
        _ => Err(format!("{durable} durable writes for {CONCURRENT} puts: no group commit")),
    }
}

/// Checks that a put is not acknowledged while its sync is blocked.
async fn check_held_sync(node: &Node, context: &Context, tracer: &SyncTracer) -> Result<(), String> {
    for i in 0..HELD {
        // Let the log finish the seal that it writes when it goes idle.
        tokio::time::sleep(Duration::from_millis(50)).await;
        tracer.hold();
        let mut acknowledged = std::pin::pin!(put(node, context, format!("held-{i}")));
        let mut held_for = Duration::ZERO;
        while held_for < HOLD_TIME {
            let was_holding = tracer.is_holding();
            if tokio::time::timeout(Duration::from_millis(5), &mut acknowledged).await.is_ok() {
                return Err(format!("put {i} was acknowledged before its sync"));
            }
            if was_holding {
                held_for += Duration::from_millis(5);
            }
        }
        tracer.release();
        acknowledged.await;
    }
    Ok(())
}

/// Polls all futures to completion.
async fn join_all(futures: impl Iterator<Item = impl Future<Output = ()>>) {
    let mut open: Vec<_> = futures.map(Box::pin).collect();
    std::future::poll_fn(|cx| {
        open.retain_mut(|future| future.as_mut().poll(cx).is_pending());
        if open.is_empty() { std::task::Poll::Ready(()) } else { std::task::Poll::Pending }
    })
    .await;
}

#[test]
fn every_acknowledged_put_is_durable() {
    for (io, log_sync) in [("auto", "fdatasync"), ("auto", "dsync"), ("epoll", "fdatasync"), ("epoll", "dsync")] {
        let verify = async |node: &Node, context: &Context, tracer: &SyncTracer| {
            check_held_sync(node, context, tracer).await?;
            check_sync_counts(node, context, tracer).await
        };
        check(io, log_sync, "none", verify).unwrap_or_else(|why| panic!("{io}, {log_sync}: {why}"));
    }
}

#[test]
fn missing_sync_is_detected() {
    for log_sync in ["fdatasync", "dsync"] {
        // Both checks detect it, although the node's own counter is normal.
        let why = check("auto", log_sync, "no-sync", check_sync_counts).expect_err("the missing sync is detected");
        assert!(why.contains("without a durable write"), "{log_sync}: {why}");
        let why = check("auto", log_sync, "no-sync", check_held_sync).expect_err("the missing sync is detected");
        assert!(why.contains("before its sync"), "{log_sync}: {why}");
    }
}

#[test]
fn acknowledgement_before_sync_is_detected() {
    for log_sync in ["fdatasync", "dsync"] {
        let why = check("auto", log_sync, "late-sync", check_held_sync)
            .expect_err("the sync comes after the acknowledgement");
        assert!(why.contains("before its sync"), "{log_sync}: {why}");
    }
}
