//! Overload: batched raw requests in an open loop at twice the server's peak rate.
//!
//! The generator drops nothing, and has enough workers for the whole backlog of a server that refuses nothing. A
//! request that gets `ServerIsBusy` counts as refused and is not retried.

use std::time::Duration;

use anyhow::Result;

use crate::case;
use crate::client::http2::BATCH;
use crate::client::tikv::RpcMode;
use crate::load::Load;
use crate::load::pace::{Pace, WaitMode};
use crate::results::outcomes::Overload;
use crate::suite::SystemUnderTest;
use crate::workload::raw::{self, RawOperation, RawWorker, raw_workload_name};

/// The default of `basalt.latency-target`.
pub(crate) const DEFAULT_TARGET: Duration = Duration::from_millis(50);
/// Operations in flight at which the peak is measured. With fewer, group commit is not at its best.
const PEAK_IN_FLIGHT: usize = 1024;
/// The start of an overload, which is measured separately. A server queues requests for a while before it sheds any,
/// and then has to drain that queue.
const ONSET: Duration = Duration::from_secs(3);
const WORKERS_MIN: usize = 256;
/// Bounds the generator's memory to a few hundred MiB. Beyond it requests are sent late, which counts as latency.
const WORKERS_MAX: usize = 16 << 10;

/// Measures the closed-loop peak, then offers half of it and twice it. `target` is the server's latency target.
pub(crate) async fn measure(system: &SystemUnderTest, operation: RawOperation, target: Duration) -> Result<Overload> {
    let (op_mode, window, monitor) = ((operation, RpcMode::Batched), system.settings.window, &system.monitor);
    let mut prng = system.prng();
    let closed = system.raw_workers(op_mode, raw::spread(RpcMode::Batched, PEAK_IN_FLIGHT), &mut prng);
    // Like the overload, the peak is measured after an onset, so that both include flushes and compactions.
    let peak = Load::start(closed, Pace::Closed).run_during(async |load| {
        executor::sleep(ONSET).await;
        case::observe(load, monitor, window).await
    });
    let peak = peak.await?.operations_per_second;
    let mut prepare = |per_second: f64| {
        let messages = per_second / BATCH as f64;
        let count = ((messages * window.as_secs_f64()) as usize).clamp(WORKERS_MIN, WORKERS_MAX);
        let workers = system.raw_workers(op_mode, (count, BATCH), &mut prng);
        let workers = workers.into_iter().map(RawWorker::without_busy_retries).collect();
        move || Load::start(workers, Pace::open(messages, None, WaitMode::Sleep))
    };
    // Creating workers between the loads would take long enough to look like a pause of the server.
    let (half, twice) = (prepare(peak / 2.0), prepare(peak * 2.0));
    let before = case::interval(half(), monitor, window / 4).await?;
    let observed = twice().run_during(async |load| {
        let onset = case::observe(load, monitor, ONSET).await?;
        Ok((onset, case::observe(load, monitor, window).await?, executor::now()))
    });
    let (onset, during, ended) = observed.await?;
    Ok(Overload {
        server: system.name.clone(),
        workload: raw_workload_name(op_mode),
        offered_per_second: peak * 2.0,
        operations_per_second: during.operations_per_second,
        refused_per_second: during.refused_per_second,
        p99_before: before.latency.p99,
        p99: during.latency.p99,
        p99_onset: onset.latency.p99,
        target_micros: target.as_secs_f64() * 1e6,
        recovery_seconds: executor::now().since(ended).as_secs_f64(),
        generator_cpus: during.generator_cpus,
        stalled_share: during.stalled_share,
    })
}
