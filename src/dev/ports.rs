//! Keeps a node from getting a free port that PD has for another store. PD would refuse that node.

use std::net::SocketAddr;
use std::time::Duration;

use basalt::config::Config;
use socket2::{Domain, Socket, Type};

use super::replicas;

/// Time for PD to elect a leader. Without a quorum, the first node must soon get to say so.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Binds the local addresses of all stores, so that the kernel hands out other ports until the sockets are dropped.
pub(super) async fn reserve_registered(pd_addresses: &str, config: &Config) -> Vec<Socket> {
    // A new cluster has no stores to list.
    let stores = replicas::stores(pd_addresses, config, TIMEOUT).await.unwrap_or_default();
    let addresses = stores.iter().filter_map(|store| store.address.parse::<SocketAddr>().ok());
    // A port that is in use needs no reservation.
    addresses.filter(|address| address.ip().is_loopback()).filter_map(|address| reserve(address).ok()).collect()
}

/// The socket does not listen, so a peer that tries the old address is refused at once.
fn reserve(address: SocketAddr) -> std::io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    // The store's last connections may be in TIME_WAIT, which can end before the nodes have started.
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    Ok(socket)
}
