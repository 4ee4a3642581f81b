//! CPU placement: the server runs on the first allowed CPU, and the generator on the last.

use anyhow::{Result, anyhow};
use core_affinity::CoreId;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Cpus {
    server: CoreId,
    generator: CoreId,
    is_pinning: bool,
}

impl Cpus {
    /// Selects the first and the last allowed CPU.
    pub(crate) fn choose() -> Result<Cpus> {
        let mut allowed = core_affinity::get_core_ids().unwrap_or_default();
        allowed.sort_by_key(|cpu| cpu.id);
        match (allowed.first(), allowed.last()) {
            (Some(server), Some(generator)) => Ok(Cpus { server: *server, generator: *generator, is_pinning: true }),
            _ => Err(anyhow!("failed to read the CPU affinity mask")),
        }
    }

    /// Returns a placement that pins nothing, so that servers and clients share all CPUs.
    pub(crate) fn unpinned(self) -> Cpus {
        Cpus { is_pinning: false, ..self }
    }

    /// Runs blocking `work` on the server's CPU, in the blocking pool.
    pub(crate) async fn on_server<T: Send + 'static>(self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let pinned = move || {
            self.pin_to_server();
            work()
        };
        executor::blocking(executor::Class::Background, pinned).await
    }

    /// Returns whether the server and the generator share a CPU, which makes throughput results meaningless.
    pub(crate) fn is_shared(self) -> bool {
        self.server.id == self.generator.id
    }

    pub(crate) fn describe(self) -> String {
        format!("server on CPU {}, generator on CPU {}", self.server.id, self.generator.id)
    }

    /// Pins the calling thread to the server's CPU. Processes and threads that it spawns later inherit the affinity.
    pub(crate) fn pin_to_server(self) {
        self.pin(self.server);
    }

    pub(crate) fn pin_to_generator(self) {
        self.pin(self.generator);
    }

    fn pin(self, cpu: CoreId) {
        if self.is_pinning && !core_affinity::set_for_current(cpu) {
            eprintln!("failed to pin to CPU {}; results will be less reliable", cpu.id);
        }
    }
}
