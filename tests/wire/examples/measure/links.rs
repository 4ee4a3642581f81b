//! Sites with a delay between them. Each is a network namespace with a TUN device, and this process routes the packets,
//! because not every kernel has netem. Requires root. No traffic leaves the machine.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::process::Command;
use std::sync::{Arc, Mutex, MutexGuard, mpsc};
use std::time::{Duration, Instant};

pub(crate) const SITES: usize = 3;
/// The endpoint of this process, after those of the sites.
const CLIENT: usize = SITES;
const MTU: usize = 9000;
/// The last byte of the first endpoint's address.
const FIRST_HOST: usize = 10;

#[derive(Default)]
struct Routes {
    round_trips: [[Duration; SITES]; SITES],
    is_cut: [bool; SITES],
    client_site: usize,
}

impl Routes {
    /// Returns the delay of a packet between two endpoints, or `None` if it is lost.
    fn delay(&self, from: usize, to: usize) -> Option<Duration> {
        let [from, to] = [from, to].map(|endpoint| if endpoint == CLIENT { self.client_site } else { endpoint });
        (from == to || !(self.is_cut[from] || self.is_cut[to])).then(|| self.round_trips[from][to] / 2)
    }
}

/// The network. It starts without delays, and its namespaces are removed on drop.
pub(crate) struct Links {
    routes: Arc<Mutex<Routes>>,
}

fn name(endpoint: usize) -> String {
    format!("bl{}s{endpoint}", std::process::id())
}

/// Returns the IP address of a site.
pub(crate) fn address(site: usize) -> String {
    format!("10.214.{}.{}", std::process::id() % 250, FIRST_HOST + site)
}

/// Returns the command prefix that runs a program at a site.
pub(crate) fn prefix(site: usize) -> Vec<String> {
    ["ip", "netns", "exec", &name(site)].map(str::to_owned).into()
}

fn ip(arguments: &[&str]) -> bool {
    Command::new("ip").args(arguments).status().is_ok_and(|status| status.success())
}

/// Creates the device of an endpoint, which lasts until the file is closed.
fn create_device(endpoint: usize) -> File {
    let (name, file) = (name(endpoint), File::options().read(true).write(true).open("/dev/net/tun").expect("root"));
    // SAFETY: `ifreq` is plain data, for which zeroes are valid.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    request.ifr_name.iter_mut().zip(name.bytes()).for_each(|(slot, byte)| *slot = byte as libc::c_char);
    request.ifr_ifru.ifru_flags = (libc::IFF_TUN | libc::IFF_NO_PI) as libc::c_short;
    // SAFETY: TUNSETIFF reads and writes one `ifreq`.
    assert_eq!(unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &mut request) }, 0, "failed to create {name}");
    let is_site = endpoint != CLIENT;
    let inside = |arguments: &[&str]| ip(&[&["-n", &name][..if is_site { 2 } else { 0 }], arguments].concat());
    let isolate = || {
        ip(&["netns", "add", &name])
            && ip(&["link", "set", &name, "netns", &name])
            && inside(&["link", "set", "lo", "up"])
    };
    let is_ready = (!is_site || isolate())
        && inside(&["addr", "add", &format!("{}/24", address(endpoint)), "dev", &name])
        && inside(&["link", "set", &name, "mtu", &MTU.to_string(), "txqueuelen", "10000", "up"]);
    assert!(is_ready, "failed to set up {name}");
    file
}

/// Starts the thread that delivers the packets of one link in order, each at its time.
fn start_link(device: Arc<File>) -> mpsc::Sender<(Instant, Vec<u8>)> {
    let (sender, packets) = mpsc::channel::<(Instant, Vec<u8>)>();
    std::thread::spawn(move || {
        for (due, packet) in packets {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            drop((&*device).write(&packet));
        }
    });
    sender
}

/// Routes the packets of one endpoint until its device is removed.
fn route(from: usize, devices: &[Arc<File>], routes: &Mutex<Routes>) {
    let (links, mut buffer): (Vec<_>, _) = (devices.iter().cloned().map(start_link).collect(), vec![0; MTU]);
    while let Ok(length) = (&*devices[from]).read(&mut buffer) {
        // An IPv4 header has the version in its first four bits, and ends with the destination.
        let to = usize::from(buffer[19]).wrapping_sub(FIRST_HOST);
        if buffer[0] >> 4 == 4
            && to <= CLIENT
            && let Some(delay) = routes.lock().expect("no panic while locked").delay(from, to)
        {
            drop(links[to].send((Instant::now() + delay, buffer[..length].to_vec())));
        }
    }
}

impl Links {
    pub(crate) fn create() -> Links {
        let links = Links { routes: Arc::default() };
        let devices: Vec<_> = (0..=CLIENT).map(|endpoint| Arc::new(create_device(endpoint))).collect();
        for from in 0..=CLIENT {
            let (devices, routes) = (devices.clone(), links.routes.clone());
            std::thread::spawn(move || route(from, &devices, &routes));
        }
        links
    }

    fn routes(&self) -> MutexGuard<'_, Routes> {
        self.routes.lock().expect("no panic while locked")
    }

    /// Sets the round trips between sites 0 and 1, 1 and 2, and 2 and 0.
    pub(crate) fn set_round_trips(&self, millis: [u64; SITES]) {
        let round_trips = &mut self.routes().round_trips;
        for (site, round_trip) in millis.map(Duration::from_millis).into_iter().enumerate() {
            let next = (site + 1) % SITES;
            (round_trips[site][next], round_trips[next][site]) = (round_trip, round_trip);
        }
    }

    /// Places this process at a site.
    pub(crate) fn move_client(&self, site: usize) {
        self.routes().client_site = site;
    }

    /// Drops all packets between a site and the others, or stops doing so.
    pub(crate) fn set_cut(&self, site: usize, is_cut: bool) {
        self.routes().is_cut[site] = is_cut;
    }
}

impl Drop for Links {
    fn drop(&mut self) {
        for endpoint in 0..SITES {
            ip(&["netns", "del", &name(endpoint)]);
        }
    }
}
