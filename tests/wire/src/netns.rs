//! A private test network: one namespace per node, joined by a bridge. Links can be cut in one direction or throttled.
//! Requires root. No traffic leaves the machine.

use std::process::{Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Allows one network at a time, because its users measure time.
static EXCLUSIVE: Mutex<()> = Mutex::new(());

/// A bridge and its namespaces, removed on drop.
pub struct TestNetwork {
    _guard: MutexGuard<'static, ()>,
    /// Unique per process, and short because interface names are limited to 15 characters.
    name: String,
    /// Third octet of the addresses.
    net: u32,
    nodes: usize,
}

/// Runs `ip` or `tc` and returns whether it succeeded.
fn run(program: &str, arguments: &[&str]) -> bool {
    let mut command = Command::new(program);
    let status = command.args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status();
    status.is_ok_and(|status| status.success())
}

impl TestNetwork {
    /// Creates a network for `nodes` nodes. Prints a notice and returns `None` if that is not permitted.
    pub fn create(nodes: usize) -> Option<TestNetwork> {
        let pid = std::process::id();
        // A test that panicked has already removed its network.
        let guard = EXCLUSIVE.lock().unwrap_or_else(PoisonError::into_inner);
        let network = TestNetwork { _guard: guard, name: format!("bs{pid}"), net: pid % 250, nodes };
        if network.build() {
            return Some(network);
        }
        test_support::skip("it cannot create network namespaces; this needs root, `ip` and veth interfaces");
        None
    }

    fn build(&self) -> bool {
        let bridge = &self.name;
        run("ip", &["link", "add", bridge, "type", "bridge"])
            && run("ip", &["addr", "add", &format!("{}/24", self.host()), "dev", bridge])
            && run("ip", &["link", "set", bridge, "up"])
            && (0..self.nodes).all(|node| self.build_node(node))
    }

    fn build_node(&self, node: usize) -> bool {
        let (namespace, outer, inner) = (self.namespace(node), self.outer(node), format!("{}i{node}", self.name));
        let inside = |arguments: &[&str]| run("ip", &[&["-n", &namespace][..], arguments].concat());
        run("ip", &["netns", "add", &namespace])
            && run("ip", &["link", "add", &outer, "type", "veth", "peer", "name", &inner])
            && run("ip", &["link", "set", &inner, "netns", &namespace])
            && run("ip", &["link", "set", &outer, "master", &self.name, "up"])
            && inside(&["link", "set", "lo", "up"])
            && inside(&["addr", "add", &format!("{}/24", self.address(node)), "dev", &inner])
            && inside(&["link", "set", &inner, "up"])
    }

    fn namespace(&self, node: usize) -> String {
        format!("{}n{node}", self.name)
    }

    /// Returns the bridge-side interface of a node's link.
    fn outer(&self, node: usize) -> String {
        format!("{}o{node}", self.name)
    }

    /// Returns the address of the test process.
    pub fn host(&self) -> String {
        format!("10.213.{}.1", self.net)
    }

    /// Returns the address of a node.
    pub fn address(&self, node: usize) -> String {
        format!("10.213.{}.{}", self.net, 10 + node)
    }

    /// Returns the command prefix that runs a program in the node's namespace.
    pub fn prefix(&self, node: usize) -> Vec<String> {
        ["ip", "netns", "exec", &self.namespace(node)].map(str::to_string).into()
    }

    fn route(&self, action: &str, from: usize, to: usize) -> bool {
        let target = format!("{}/32", self.address(to));
        run("ip", &["-n", &self.namespace(from), "route", action, "blackhole", &target])
    }

    /// Drops all packets from `from` to `to`. The other direction is unaffected.
    ///
    /// # Panics
    /// If `ip` fails.
    pub fn cut(&self, from: usize, to: usize) {
        assert!(self.route("replace", from, to), "failed to cut the link from {from} to {to}");
    }

    /// Undoes [`TestNetwork::cut`].
    ///
    /// # Panics
    /// If the link was not cut.
    pub fn heal(&self, from: usize, to: usize) {
        assert!(self.route("del", from, to), "failed to heal the link from {from} to {to}");
    }

    /// Disconnects a node as a power loss would: all of its packets are dropped silently.
    ///
    /// # Panics
    /// If `ip` fails.
    pub fn unplug(&self, node: usize) {
        assert!(run("ip", &["link", "set", &self.outer(node), "down"]), "failed to unplug node {node}");
    }

    /// Undoes [`TestNetwork::unplug`].
    ///
    /// # Panics
    /// If `ip` fails.
    pub fn plug_in(&self, node: usize) {
        assert!(run("ip", &["link", "set", &self.outer(node), "up"]), "failed to plug in node {node}");
    }

    /// Limits a node's inbound bandwidth to `rate`, such as `"1mbit"`. Packets queued for over a second are dropped.
    ///
    /// # Panics
    /// If `tc` fails.
    pub fn throttle(&self, node: usize, rate: &str) {
        let outer = self.outer(node);
        let shaped = run(
            "tc",
            &["qdisc", "replace", "dev", &outer, "root", "tbf", "rate", rate, "burst", "16kb", "latency", "1s"],
        );
        assert!(shaped, "failed to limit node {node} to {rate}");
    }

    /// Undoes [`TestNetwork::throttle`].
    ///
    /// # Panics
    /// If the node was not throttled.
    pub fn unthrottle(&self, node: usize) {
        assert!(run("tc", &["qdisc", "del", "dev", &self.outer(node), "root"]), "failed to unthrottle node {node}");
    }
}

impl Drop for TestNetwork {
    fn drop(&mut self) {
        // Errors are ignored, since setup may have stopped early. Deleting one end of a veth pair deletes both.
        for node in 0..self.nodes {
            run("ip", &["link", "del", &self.outer(node)]);
            run("ip", &["netns", "del", &self.namespace(node)]);
        }
        run("ip", &["link", "del", &self.name]);
    }
}
