//! What is counted about a server.

use std::net::SocketAddr;

use crate::server::metrics::Counters;
use crate::server::proc_stats::{self, ProcSample};

/// The server whose work is counted, as far as it can be watched. It may be several processes: then their work is one sum.
#[derive(Clone, Debug, Default)]
pub(crate) struct Watched {
    /// Where each serves `/metrics`.
    pub(crate) status: Vec<SocketAddr>,
    /// The processes that are on this machine.
    pub(crate) pids: Vec<u32>,
    /// The generator's certificates, if the server wants some.
    pub(crate) tls: Option<net::Tls>,
}

impl Watched {
    /// What the server counts by itself.
    ///
    /// # Errors
    /// If a process does not answer.
    pub(crate) async fn counters(&self) -> Result<Counters, String> {
        let mut sum = Counters::default();
        for status in &self.status {
            sum.add(&Counters::fetch(*status, self.tls.as_ref()).await?);
        }
        Ok(sum)
    }

    /// CPU time of those of its processes that are on this machine, in nanoseconds. It costs microseconds.
    pub(crate) fn cpu_nanos(&self) -> u64 {
        self.pids.iter().copied().map(proc_stats::process_cpu_nanos).sum()
    }

    /// What the kernel counts about its processes; nothing if none is on this machine.
    ///
    /// # Errors
    /// If one is gone.
    pub(crate) fn sample(&self) -> Result<ProcSample, String> {
        let mut sum = ProcSample::default();
        for pid in &self.pids {
            sum.add(&ProcSample::read(*pid)?);
        }
        Ok(sum)
    }
}
