//! What the tests of several crates share. Each test is a process of its own, so they coordinate through the system.

pub mod raw;

use std::fmt::Display;
use std::fs::OpenOptions;
use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{self, UnixDatagram};

/// Below the ephemeral ports, which any connection may take, and below those of the TiDB tests.
const PORTS: std::ops::Range<u16> = 12_000..20_000;

/// Returns a free loopback address for a server that must know it before it starts. No other test gets the port until
/// this process ends.
///
/// # Panics
/// If no port is free.
pub fn reserve_address() -> SocketAddr {
    let reserve = |port| {
        // An abstract socket is a lock that the kernel releases.
        let name = net::SocketAddr::from_abstract_name(format!("basalt-test-port-{port}")).ok()?;
        let lock = UnixDatagram::bind_addr(&name).ok()?;
        let address = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok()?.local_addr().ok()?;
        std::mem::forget(lock);
        Some(address)
    };
    PORTS
        .cycle()
        .skip(std::process::id() as usize % PORTS.len())
        .take(PORTS.len())
        .find_map(reserve)
        .expect("a free port")
}

/// Records that the machine cannot run this test or a part of it. `make test` lists all skips, and CI fails on one that
/// `.ci/allowed-skips.txt` does not name.
///
/// # Panics
/// If the record cannot be written.
pub fn skip(reason: impl Display) {
    let line = format!("SKIPPED: {}, since {reason}\n", std::thread::current().name().unwrap_or("a test"));
    eprint!("{line}");
    if let Some(path) = std::env::var_os("BASALT_SKIPS") {
        let file = OpenOptions::new().create(true).append(true).open(path);
        file.and_then(|mut file| file.write_all(line.as_bytes())).expect("the list of skips is writable");
    }
}
