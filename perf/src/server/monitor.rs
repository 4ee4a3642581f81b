//! Samples a server's metrics and process statistics.

use std::net::SocketAddr;

use anyhow::Result;

use crate::server::metrics::Counters;
use crate::server::proc_stats::{self, ProcSample};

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
            sum.add(&ProcSample::read(*pid)?);
        }
        Ok(sum)
    }
}
