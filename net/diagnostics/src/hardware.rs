//! The machine's CPUs, memory and network interfaces, and the disk of the data directory.

use crate::item::{item, read_text, usage};
use procfs::{CpuInfo, Current as _, Meminfo};
use proto::diagnosticspb::ServerInfoItem;
use std::collections::BTreeSet;
use std::path::Path;

/// The bits of an interface's flags, from `netdevice(7)`.
const INTERFACE_FLAGS: [(&str, u32); 5] = [
    ("is-up", 0x1),
    ("is-broadcast", 0x2),
    ("is-loopback", 0x8),
    ("is-point-to-point", 0x10),
    ("is-multicast", 0x1000),
];

pub(crate) fn items(data_dir: &Path) -> Vec<ServerInfoItem> {
    let memory = Meminfo::current().ok().map(|memory| item("memory", "memory", [("capacity", memory.mem_total)]));
    let interfaces = procfs::net::dev_status().unwrap_or_default().into_keys().filter_map(|name| interface(&name));
    [cpu(), memory, disk(data_dir)].into_iter().flatten().chain(interfaces).collect()
}

fn cpu() -> Option<ServerInfoItem> {
    let info = CpuInfo::current().ok()?;
    // Where the kernel shows no topology, each CPU counts as a core.
    let core_of = |cpu| (info.physical_id(cpu), info.get_field(cpu, "core id").ok_or(cpu));
    let cores: BTreeSet<_> = (0..info.num_cores()).map(core_of).collect();
    let pairs = [
        ("cpu-arch", Some(std::env::consts::ARCH.to_owned())),
        ("cpu-logical-cores", Some(info.num_cores().to_string())),
        ("cpu-physical-cores", Some(cores.len().to_string())),
        ("cpu-frequency", info.get_field(0, "cpu MHz").map(|mhz| format!("{mhz}MHz"))),
        ("cpu-vendor-id", info.vendor_id(0).map(str::to_owned)),
        ("cache", info.get_field(0, "cache size").map(str::to_owned)),
    ];
    Some(item("cpu", "cpu", pairs.into_iter().filter_map(|(key, value)| Some((key, value?)))))
}

/// Other file systems are not queried, because one that hangs would hold a thread of the blocking pool.
fn disk(data_dir: &Path) -> Option<ServerInfoItem> {
    let data_dir = data_dir.canonicalize().ok()?;
    let mounts = procfs::mounts().ok()?.into_iter().filter(|mount| data_dir.starts_with(&mount.fs_file));
    let mount = mounts.max_by_key(|mount| mount.fs_file.len())?;
    let (total, free) = executor::fs::disk_space_blocking(&data_dir).ok()?;
    let pairs = [("fstype", mount.fs_vfstype), ("path", mount.fs_file)].into_iter().chain(usage(total, free));
    Some(item("disk", mount.fs_spec.trim_start_matches("/dev/"), pairs))
}

fn interface(name: &str) -> Option<ServerInfoItem> {
    let read = |file| read_text(format!("/sys/class/net/{name}/{file}"));
    let flags = u32::from_str_radix(read("flags")?.trim_start_matches("0x"), 16).ok()?;
    let flags = INTERFACE_FLAGS.map(|(key, bit)| (key, (flags & bit != 0).to_string()));
    Some(item("net", name, [("mac", read("address")?)].into_iter().chain(flags)))
}
