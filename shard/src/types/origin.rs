//! Who has sent a request.

/// The client of a request, for metering and for its share of memory. The default is the node itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Origin {
    /// The node's number for the client's user, or 0.
    pub user: u32,
    /// The client's address.
    pub host: Option<std::net::IpAddr>,
    /// The client's port.
    pub port: u16,
    /// Whether the node has made the request as a part of one that the client sent.
    pub is_nested: bool,
}

impl Origin {
    /// Returns the origin of a client at `address`, without its user.
    pub fn at(address: Option<std::net::SocketAddr>) -> Origin {
        let (host, port) =
            (address.map(|address| address.ip().to_canonical()), address.map_or(0, |address| address.port()));
        Origin { host, port, ..Origin::default() }
    }

    /// Returns the origin of the requests that the node makes to serve one from this origin.
    pub fn nested(self) -> Origin {
        Origin { is_nested: true, ..self }
    }
}
