//! The machine's load: CPU time, memory, and the traffic of disks and network interfaces.

use crate::item::{fraction, item, usage};
use procfs::net::DeviceStatus;
use procfs::{CpuTime, Current as _, CurrentSI as _, DiskStat, KernelStats, LoadAverage, Meminfo};
use proto::diagnosticspb::ServerInfoItem;
use std::collections::BTreeMap;
use std::time::Duration;

/// The unit of `/proc/diskstats`, whatever the device's sector size.
const SECTOR_BYTES: u64 = 512;

type Counters = Vec<(&'static str, u64)>;

/// The kernel's counters and gauges at one time.
#[derive(Default)]
pub(crate) struct Sample {
    cpu: Counters,
    /// By kind and name.
    devices: BTreeMap<(&'static str, String), Counters>,
    gauges: Vec<ServerInfoItem>,
}

impl Sample {
    pub(crate) fn take() -> Sample {
        let disks =
            procfs::diskstats().unwrap_or_default().into_iter().filter(|disk| disk.reads > 0 || disk.writes > 0);
        let disks = disks.map(|disk| (("io", disk.name.clone()), disk_counters(&disk)));
        let interfaces = procfs::net::dev_status().unwrap_or_default().into_iter();
        let interfaces = interfaces.map(|(name, status)| (("net", name), interface_counters(&status)));
        Sample {
            cpu: KernelStats::current().map(|stats| cpu_counters(&stats.total)).unwrap_or_default(),
            devices: disks.chain(interfaces).collect(),
            gauges: gauges(),
        }
    }

    /// Returns the gauges, the shares of CPU time, and the devices' rates per second since an earlier sample.
    pub(crate) fn items_since(self, before: &Sample, elapsed: Duration) -> Vec<ServerInfoItem> {
        let mut items = self.gauges;
        let total = growth(&before.cpu, &self.cpu).map(|(_, ticks)| ticks).sum();
        items.push(item(
            "cpu",
            "usage",
            growth(&before.cpu, &self.cpu).map(|(key, ticks)| (key, fraction(ticks, total))),
        ));
        let rate = |(key, count)| (format!("{key}/s"), format!("{:.2}", count as f64 / elapsed.as_secs_f64()));
        for (device, counters) in &self.devices {
            if let Some(earlier) = before.devices.get(device) {
                items.push(item(device.0, &device.1, growth(earlier, counters).map(rate)));
            }
        }
        items
    }
}

/// Returns the increase of each counter, or 0 for one that was reset.
fn growth(before: &Counters, after: &Counters) -> impl Iterator<Item = (&'static str, u64)> {
    before.iter().zip(after).map(|((key, before), (_, after))| (*key, after.saturating_sub(*before)))
}

fn gauges() -> Vec<ServerInfoItem> {
    let mut items = Vec::new();
    if let Ok(load) = LoadAverage::current() {
        items.push(item("cpu", "cpu", [("load1", load.one), ("load5", load.five), ("load15", load.fifteen)]));
    }
    if let Ok(memory) = Meminfo::current() {
        items.push(item("memory", "virtual", usage(memory.mem_total, memory.mem_available.unwrap_or(memory.mem_free))));
        items.push(item("memory", "swap", usage(memory.swap_total, memory.swap_free)));
    }
    items
}

/// Omits the time spent in virtual machine guests, which `user` and `nice` already include.
fn cpu_counters(time: &CpuTime) -> Counters {
    vec![
        ("user", time.user),
        ("nice", time.nice),
        ("system", time.system),
        ("idle", time.idle),
        ("iowait", time.iowait.unwrap_or(0)),
        ("irq", time.irq.unwrap_or(0)),
        ("softirq", time.softirq.unwrap_or(0)),
        ("steal", time.steal.unwrap_or(0)),
    ]
}

fn disk_counters(disk: &DiskStat) -> Counters {
    vec![
        ("read_count", disk.reads),
        ("merged_read_count", disk.merged),
        ("read_bytes", disk.sectors_read.saturating_mul(SECTOR_BYTES)),
        ("write_count", disk.writes),
        ("merged_write_count", disk.writes_merged),
        ("write_bytes", disk.sectors_written.saturating_mul(SECTOR_BYTES)),
    ]
}

fn interface_counters(status: &DeviceStatus) -> Counters {
    vec![
        ("rx-bytes", status.recv_bytes),
        ("rx-packets", status.recv_packets),
        ("rx-errors", status.recv_errs),
        ("tx-bytes", status.sent_bytes),
        ("tx-packets", status.sent_packets),
        ("tx-errors", status.sent_errs),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_become_shares_and_rates() {
        let sample = |user, idle, devices: &[(&str, u64)]| Sample {
            cpu: vec![("user", user), ("idle", idle)],
            devices: devices.iter().map(|(name, bytes)| (("net", (*name).into()), vec![("rx", *bytes)])).collect(),
            ..Sample::default()
        };
        let before = sample(10, 100, &[("a", 5), ("reset", 9), ("gone", 1)]);
        let after = sample(20, 130, &[("a", 12), ("reset", 2), ("new", 1)]);
        let expected = [
            item("cpu", "usage", [("user", "0.25"), ("idle", "0.75")]),
            item("net", "a", [("rx/s", "14.00")]),
            item("net", "reset", [("rx/s", "0.00")]),
        ];
        assert_eq!(after.items_since(&before, Duration::from_millis(500)), expected);
    }
}
