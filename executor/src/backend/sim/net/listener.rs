//! Listening sockets and their backlogs.

use super::conn::{Conn, End};
use super::stream::SimStream;
use super::{EndKey, Net};
use crate::backend::sim::context;
use crate::backend::sim::node::Node;
use crate::backend::sim::world::{TraceKind, World};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::task::{Poll, Waker};

/// The lowest ephemeral port, used for binds to port 0 and for outgoing connections.
const FIRST_FREE_PORT: u16 = 32_768;

pub(super) struct Listener {
    ip: IpAddr,
    backlog: VecDeque<EndKey>,
    wakers: Vec<Waker>,
}

/// A bound port. Dropping it closes the connections in its backlog.
pub(crate) struct SimListener {
    world: Rc<World>,
    node: usize,
    generation: u32,
    address: SocketAddr,
}

/// The outcome of a connection attempt (SYN).
pub(super) enum SynOutcome {
    /// No response, because the link is blocked or the backlog is full.
    Lost,
    /// No listener is bound to the address.
    Refused,
    /// Holds the client's end. The server's end waits in the backlog.
    Accepted(SimStream),
}

impl Node {
    /// Returns a port that no listener of this node uses.
    fn free_port(&self, net: &Net) -> io::Result<u16> {
        for _ in FIRST_FREE_PORT..=u16::MAX {
            let port = self.next_port.get().max(FIRST_FREE_PORT);
            self.next_port.set(port.wrapping_add(1));
            if !net.listeners.contains_key(&(self.index, port)) {
                return Ok(port);
            }
        }
        Err(ErrorKind::AddrInUse.into())
    }
}

impl Net {
    /// Removes all listeners of a node.
    pub(super) fn take_listeners(&mut self, node: usize) -> Vec<Listener> {
        self.listeners.extract_if((node, 0)..=(node, u16::MAX), |_, _| true).map(|(_, listener)| listener).collect()
    }
}

impl SimListener {
    /// Binds to the current node's address, the unspecified address or a loopback address. Port 0 picks a free port.
    ///
    /// # Errors
    /// `AddrInUse`, or `AddrNotAvailable` for an address of another node.
    pub(crate) async fn bind(address: SocketAddr) -> io::Result<SimListener> {
        let core = context::current();
        let (world, node) = (&core.world, &core.node);
        let ip = address.ip();
        if ip != node.ip && !ip.is_unspecified() && !ip.is_loopback() {
            return Err(ErrorKind::AddrNotAvailable.into());
        }
        let mut net = world.net.borrow_mut();
        let port = match address.port() {
            0 => node.free_port(&net)?,
            port => port,
        };
        if net.listeners.contains_key(&(node.index, port)) {
            return Err(ErrorKind::AddrInUse.into());
        }
        world.record(TraceKind::Bind, (node.index as u64) << 16 | u64::from(port));
        let listener = Listener { ip, backlog: VecDeque::new(), wakers: Vec::new() };
        net.listeners.insert((node.index, port), listener);
        Ok(SimListener {
            world: world.clone(),
            node: node.index,
            generation: core.generation,
            address: SocketAddr::new(ip, port),
        })
    }

    pub(crate) fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    /// Waits for a connection. Several tasks may wait at once.
    pub(crate) async fn accept(&self) -> io::Result<(SimStream, SocketAddr)> {
        let end = poll_fn(|cx| {
            let mut net = self.world.net.borrow_mut();
            let Some(listener) = net.listeners.get_mut(&(self.node, self.address.port())) else {
                return Poll::Pending; // the node is dead
            };
            if let Some(end) = listener.backlog.pop_front() {
                return Poll::Ready(end);
            }
            if !listener.wakers.iter().any(|waker| waker.will_wake(cx.waker())) {
                listener.wakers.push(cx.waker().clone());
            }
            Poll::Pending
        })
        .await;
        self.world.record(TraceKind::Accept, end.trace_id());
        let stream = SimStream::new(&self.world, end);
        let peer = stream.peer_addr()?;
        Ok((stream, peer))
    }
}

impl Drop for SimListener {
    fn drop(&mut self) {
        if self.world.node(self.node).generation.get() != self.generation {
            return; // the listener died with its process, and the next process may own the port
        }
        let key = (self.node, self.address.port());
        let listener = self.world.net.borrow_mut().listeners.remove(&key);
        for end in listener.iter().flat_map(|listener| &listener.backlog) {
            self.world.close(*end);
        }
    }
}

impl World {
    /// Returns the node that `address` refers to for a client on node `from`.
    pub(super) fn resolve(&self, from: &Node, address: SocketAddr) -> Option<usize> {
        if address.ip().is_loopback() || address.ip() == from.ip {
            return Some(from.index);
        }
        let nodes = self.nodes.borrow();
        nodes.iter().find(|node| node.ip == address.ip()).map(|node| node.index)
    }

    /// Delivers a connection attempt from `from` to node `to`.
    pub(super) fn deliver_syn(self: &Rc<Self>, from: &Node, to: usize, address: SocketAddr) -> io::Result<SynOutcome> {
        let mut net = self.net.borrow_mut();
        if net.is_partitioned(from.index, to) {
            return Ok(SynOutcome::Lost);
        }
        let reaches = |bound: IpAddr| bound.is_unspecified() || bound == address.ip();
        let listener = net.listeners.get(&(to, address.port())).filter(|listener| reaches(listener.ip));
        let Some(listener) = listener else { return Ok(SynOutcome::Refused) };
        if listener.backlog.len() >= self.config.backlog {
            return Ok(SynOutcome::Lost);
        }
        let ip = if address.ip().is_loopback() { address.ip() } else { from.ip };
        let local = SocketAddr::new(ip, from.free_port(&net)?);
        let end = net.add(Conn::new([End::new(from.index, local), End::new(to, address)]));
        let mut wakers = Vec::new();
        if let Some(listener) = net.listeners.get_mut(&(to, address.port())) {
            listener.backlog.push_back(end.other());
            wakers.append(&mut listener.wakers);
        }
        self.record(TraceKind::Connect, end.trace_id());
        drop(net);
        wakers.into_iter().for_each(Waker::wake);
        Ok(SynOutcome::Accepted(SimStream::new(self, end)))
    }
}
