//! Addresses, written as `host:port` or as a URL.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};

use anyhow::{Context as _, Result, ensure};

/// Returns `address` without its scheme and final slash.
pub(super) fn authority(address: &str) -> &str {
    let plain = ["http://", "https://"].iter().find_map(|scheme| address.strip_prefix(scheme));
    plain.unwrap_or(address).trim_end_matches('/')
}

/// Returns the host and the port. An IPv6 host keeps its brackets.
pub(super) fn split(address: &str) -> Result<(&str, u16)> {
    let form = || format!("`{address}` is not an address; write it as host:port, like 10.0.1.1:20160 or [::1]:20160");
    let (host, port) = authority(address).rsplit_once(':').with_context(form)?;
    let is_name = |letter: char| letter.is_ascii_alphanumeric() || "-_.".contains(letter);
    let is_ipv6 = host.starts_with('[') && host.ends_with(']');
    ensure!(is_ipv6 || !host.is_empty() && host.chars().all(is_name), form());
    Ok((host, port.parse().ok().with_context(form)?))
}

/// Returns whether `address` has a host such as 0.0.0.0, to which nobody else can connect.
pub(super) fn is_wildcard(address: &str) -> bool {
    let ip = split(address).ok().and_then(|(host, _)| host.trim_matches(['[', ']']).parse::<IpAddr>().ok());
    ip.is_some_and(|ip| ip.to_canonical().is_unspecified())
}

/// Returns the socket address to listen on. A host name prefers its IPv4 address.
pub(super) fn resolve(address: &str) -> Result<SocketAddr> {
    split(address)?;
    let found = authority(address).to_socket_addrs().with_context(|| format!("failed to resolve `{address}`"))?;
    found.min_by_key(SocketAddr::is_ipv6).with_context(|| format!("`{address}` has no IP address"))
}
