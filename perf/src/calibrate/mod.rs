//! Calibration: measures the cost of basic operations on this machine, in the same run as the results they bound.

mod cpu;
pub(crate) mod disk;
mod loopback;
pub(crate) mod rocks;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};

use crate::load::latency::LatencySummary;
use crate::server::cpus::Cpus;

/// Costs of basic operations, measured on one otherwise idle CPU.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub(crate) struct Calibration {
    /// Duration of a trivial system call.
    pub(crate) syscall_nanos: f64,
    /// Copy bandwidth for 4 KiB in the CPU cache.
    pub(crate) copy_hot_bytes_per_second: f64,
    /// Copy bandwidth for uncached memory.
    pub(crate) copy_cold_bytes_per_second: f64,
    /// CRC-32C throughput on a single stream.
    pub(crate) crc_bytes_per_second: f64,
    /// Time to decode the request and encode the response of a raw get.
    pub(crate) protobuf_get_nanos: f64,
    /// Time to decode the request and encode the response of a raw put.
    pub(crate) protobuf_put_nanos: f64,
    /// CPU time of the sender per byte of a large write to a loopback socket.
    pub(crate) send_byte_nanos: f64,
    /// Round-trip time of 100 bytes over loopback TCP between blocking threads, in microseconds.
    pub(crate) loopback: LatencySummary,
    pub(crate) durable: Vec<DurableWrites>,
}

/// Throughput and latency of durable direct writes into a preallocated file.
#[derive(Clone, Copy, Debug, Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct DurableWrites {
    pub(crate) in_flight: usize,
    pub(crate) bytes: usize,
    pub(crate) per_second: f64,
    /// In microseconds.
    pub(crate) latency: LatencySummary,
}

impl Calibration {
    /// Returns the measurement closest to writes of `bytes` bytes with at most `in_flight` concurrent writes.
    pub(crate) fn durable(&self, in_flight: usize, bytes: f64) -> Option<&DurableWrites> {
        let fits = |case: &&DurableWrites| case.in_flight <= in_flight;
        // Use the smallest measured size that holds the bytes, or else the largest size.
        let size = self.durable.iter().map(|case| case.bytes).filter(|size| *size as f64 >= bytes).min();
        let size = size.or_else(|| self.durable.iter().map(|case| case.bytes).max())?;
        self.durable.iter().filter(|case| case.bytes == size).filter(fits).max_by_key(|case| case.in_flight)
    }
}

/// Runs each microbenchmark for `window`. Creates `file` for the durable writes and removes it afterwards.
pub(crate) async fn run(file: PathBuf, cpus: Cpus, window: Duration) -> Result<Calibration> {
    cpus.on_server(move || {
        Ok(Calibration {
            syscall_nanos: cpu::syscall(window),
            copy_hot_bytes_per_second: cpu::copy(4 << 10, window),
            copy_cold_bytes_per_second: cpu::copy(64 << 20, window),
            crc_bytes_per_second: cpu::crc(window),
            protobuf_get_nanos: cpu::protobuf_get(window),
            protobuf_put_nanos: cpu::protobuf_put(window),
            send_byte_nanos: loopback::send_byte_nanos(cpus, window).context("failed to measure socket writes")?,
            loopback: loopback::round_trips(cpus, window).context("failed to measure loopback")?,
            durable: disk::durable_writes(&file, window).context("failed to measure durable writes")?,
        })
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selects_the_closest_durable_write_measurement() {
        let case = |in_flight, bytes| DurableWrites { in_flight, bytes, ..Default::default() };
        let durable = vec![case(1, 4096), case(4, 4096), case(16, 4096), case(1, 65_536)];
        let calibration = Calibration { durable, ..Default::default() };
        let found = |in_flight, bytes| calibration.durable(in_flight, bytes).map(|case| (case.in_flight, case.bytes));
        assert_eq!(found(1, 100.0), Some((1, 4096)));
        assert_eq!(found(8, 4096.0), Some((4, 4096)));
        assert_eq!(found(8, 4097.0), Some((1, 65_536)));
        assert_eq!(found(8, 1e9), Some((1, 65_536)));
        assert_eq!(Calibration::default().durable(1, 1.0).map(|case| case.bytes), None);
    }
}
