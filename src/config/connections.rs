//! Derives the connection limits of a node or a PD member.

use anyhow::{Result, ensure};

/// The memory of the process for each connection that it accepts by default.
const MEMORY_PER_CONNECTION: u64 = 128 << 10;
/// Memory does not lower the default limit of a core below this.
const CORE_CONNECTIONS_MIN: u64 = 4096;
/// The largest reserve, enough for eight connections from each of 500 nodes.
const RESERVED_MAX: u64 = 4096;

/// What a process has for connections.
pub(super) struct ConnectionRoom {
    pub(super) files: u64,
    pub(super) memory_bytes: u64,
    pub(super) cores: u64,
}

impl ConnectionRoom {
    /// Sets the limits of each core. `wanted` is the value of the setting `key`, or 0.
    pub(super) fn apply(&self, (key, wanted): (&str, u64), server: &mut net::ServerConfig) -> Result<()> {
        let reserved = (self.files / 8).min(RESERVED_MAX) / self.cores;
        let by_files = (self.files / self.cores - reserved).max(1);
        let by_memory = (self.memory_bytes / MEMORY_PER_CONNECTION / self.cores).max(CORE_CONNECTIONS_MIN);
        ensure!(
            wanted.div_ceil(self.cores) <= by_files,
            "{key} is {wanted}, but the limit of open files allows {}; raise it (ulimit -Hn, LimitNOFILE)",
            by_files * self.cores
        );
        server.connections_max = if wanted == 0 { by_files.min(by_memory) } else { wanted.div_ceil(self.cores) };
        server.reserved_connections = reserved;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_follows_files_memory_and_the_setting() {
        let limits = |files, wanted| {
            let (room, mut server) = (ConnectionRoom { files, memory_bytes: 8 << 30, cores: 2 }, Default::default());
            room.apply(("key", wanted), &mut server)
                .ok()
                .map(|()| (server.connections_max, server.reserved_connections))
        };
        assert_eq!(limits(500_000, 0), Some((32_768, 2048)));
        assert_eq!(limits(500_000, 200_000), Some((100_000, 2048)));
        assert_eq!(limits(1600, 0), Some((700, 100)));
        assert_eq!(limits(1600, 1401), None);
    }
}
