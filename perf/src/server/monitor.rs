//! Samples a server's metrics and process statistics.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Result;

use crate::client::tikv::Tikv;
use crate::server::metrics::Counters;
use crate::server::proc_stats::{self, ProcSample};

/// Processes count as idle if they use less than a tenth of a CPU for this long.
const IDLE_TIME: Duration = Duration::from_millis(100);

/// The sources of a server's counters. Values from several processes are summed.
#[derive(Clone, Debug, Default)]
pub(crate) struct Monitor {
    /// The addresses that serve `/metrics`.
    pub(crate) status: Vec<SocketAddr>,
    /// The server's processes on this machine.
    pub(crate) pids: Vec<u32>,
    /// The client certificates, if the server requires TLS.
    pub(crate) tls: Option<net::Tls>,
}

impl Monitor {
    /// Returns a monitor of all stores of a running cluster. It samples nothing if a store's status port is unreachable
    /// or only some stores export their CPU time, because sums over a part of the stores would mislead.
    pub(crate) async fn of_cluster(client: &Tikv, tls: Option<net::Tls>) -> Monitor {
        let status = client.status_addresses().await.unwrap_or_default();
        let mut with_cpu_time = 0;
        for address in &status {
            let Ok(counters) = Counters::fetch(*address, tls.as_ref()).await else { return Monitor::default() };
            with_cpu_time += usize::from(counters.has_cpu_time());
        }
        let is_uniform = with_cpu_time == 0 || with_cpu_time == status.len();
        if is_uniform { Monitor { status, pids: Vec::new(), tls } } else { Monitor::default() }
    }

    /// Waits, for at most `timeout`, until the local processes have finished their flushes and compactions.
    pub(crate) async fn wait_until_idle(&self, timeout: Duration) {
        let started = executor::now();
        while executor::now().since(started) < timeout {
            let before = self.cpu_nanos();
            executor::sleep(IDLE_TIME).await;
            if Duration::from_nanos(self.cpu_nanos().saturating_sub(before)) < IDLE_TIME / 10 {
                return;
            }
        }
    }

    pub(crate) async fn counters(&self) -> Result<Counters> {
        let mut sum = Counters::default();
        for status in &self.status {
            sum.add(&Counters::fetch(*status, self.tls.as_ref()).await?);
        }
        Ok(sum)
    }

    /// Returns the CPU time of the local processes. The call takes only microseconds.
    pub(crate) fn cpu_nanos(&self) -> u64 {
        self.pids.iter().copied().map(proc_stats::process_cpu_nanos).sum()
    }

    /// Reads `/proc` for the local processes. Returns zeros if there are none.
    pub(crate) fn sample(&self) -> Result<ProcSample> {
        let mut sum = ProcSample::default();
        for pid in &self.pids {
            sum += ProcSample::read(*pid)?;
        }
        Ok(sum)
    }
}
