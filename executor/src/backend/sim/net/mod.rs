//! The network: reliable byte streams between nodes, over links that delay, block and reset.

mod conn;
mod link;
mod listener;
mod stream;
mod traffic;

pub(crate) use listener::SimListener;
pub(crate) use stream::{SimHandoff, SimStream};

use conn::Conn;
use link::LinkState;
use listener::Listener;
use std::collections::BTreeMap;

/// Identifies one end of a connection by its table slot, the slot's generation and the side.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EndKey {
    slot: u32,
    generation: u32,
    side: u8,
}

impl EndKey {
    fn other(self) -> EndKey {
        EndKey { side: 1 - self.side, ..self }
    }

    /// Returns the value for the event hash, which omits the generation.
    fn trace_id(self) -> u64 {
        u64::from(self.slot) << 1 | u64::from(self.side)
    }
}

#[derive(Default)]
struct ConnSlot {
    generation: u32,
    conn: Option<Conn>,
}

/// All connections, listeners and links.
#[derive(Default)]
pub(super) struct Net {
    slots: Vec<ConnSlot>,
    free: Vec<u32>,
    /// By node and port.
    listeners: BTreeMap<(usize, u16), Listener>,
    /// Link state by sender and receiver. Missing entries use the defaults.
    links: Vec<Vec<LinkState>>,
}

impl Net {
    fn add(&mut self, conn: Conn) -> EndKey {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(ConnSlot::default());
            (self.slots.len() - 1) as u32
        });
        let entry = &mut self.slots[slot as usize];
        entry.conn = Some(conn);
        EndKey { slot, generation: entry.generation, side: 0 }
    }

    fn conn(&mut self, end: EndKey) -> Option<&mut Conn> {
        let entry = &mut self.slots[end.slot as usize];
        if entry.generation == end.generation { entry.conn.as_mut() } else { None }
    }

    /// Returns the source and destination nodes of the segments that `end` sends.
    fn route(&mut self, end: EndKey) -> Option<(usize, usize)> {
        self.conn(end).map(|conn| (conn.end(end.side).node, conn.end(1 - end.side).node))
    }

    /// Frees the connection's slot once both ends are closed.
    fn release(&mut self, end: EndKey) {
        let gone = self.conn(end).is_some_and(|conn| conn.ends.iter().all(|end| !end.open));
        if gone {
            let entry = &mut self.slots[end.slot as usize];
            entry.conn = None;
            entry.generation = entry.generation.wrapping_add(1);
            self.free.push(end.slot);
        }
    }

    /// Returns every open end with its node, in slot order.
    fn open_ends(&self) -> Vec<(EndKey, usize)> {
        let mut ends = Vec::new();
        for (slot, entry) in (0..).zip(&self.slots) {
            for (side, end) in (0..).zip(entry.conn.iter().flat_map(|conn| &conn.ends)) {
                let generation = entry.generation;
                if end.open {
                    ends.push((EndKey { slot, generation, side }, end.node));
                }
            }
        }
        ends
    }
}
