//! The addresses that a node registers in PD. A wildcard host such as 0.0.0.0 is never one of them.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use executor::net::TcpStream;

use crate::{NodeConfig, NodeError};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the addresses to advertise for the gRPC port and the status port, which are bound to `grpc` and `status`.
pub(super) async fn addresses(
    config: &NodeConfig,
    grpc: SocketAddr,
    status: SocketAddr,
) -> Result<(String, String), NodeError> {
    let mut address = configured_or_bound(&config.advertise, grpc);
    if let Some(port) = wildcard_port(&address) {
        let ip = if grpc.ip().is_unspecified() { own_ip(&config.pd, grpc).await? } else { grpc.ip() };
        address = SocketAddr::new(ip, port).to_string();
        tracing::warn!(address, "a wildcard address cannot be advertised; set --advertise-addr if this one is wrong");
    }
    let status_address = status_address(&config.advertise_status, status, &address);
    config.server.tls.iter().for_each(|tls| tls.advertise(&[&address, &status_address]));
    Ok((address, status_address))
}

fn configured_or_bound(configured: &str, bound: SocketAddr) -> String {
    if configured.is_empty() { bound.to_string() } else { configured.to_owned() }
}

/// Returns the status address to advertise. A wildcard host becomes that of the advertised gRPC address.
fn status_address(configured: &str, bound: SocketAddr, grpc_address: &str) -> String {
    let address = configured_or_bound(configured, bound);
    match (wildcard_port(&address), host_and_port(grpc_address)) {
        (Some(port), Some((host, _))) if bound.ip().is_unspecified() => format!("{host}:{port}"),
        (Some(port), _) => SocketAddr::new(bound.ip(), port).to_string(),
        (None, _) => address,
    }
}

/// Splits `host:port`, which may have a scheme. An IPv6 host keeps its brackets.
fn host_and_port(address: &str) -> Option<(&str, u16)> {
    let plain = address.split_once("://").map_or(address, |(_, rest)| rest);
    let (host, port) = plain.trim_end_matches('/').rsplit_once(':')?;
    Some((host, port.parse().ok()?))
}

fn parse_ip(host: &str) -> Option<IpAddr> {
    host.trim_matches(['[', ']']).parse().ok()
}

/// Returns the port of `address` if its host is a wildcard.
fn wildcard_port(address: &str) -> Option<u16> {
    let (host, port) = host_and_port(address)?;
    parse_ip(host)?.to_canonical().is_unspecified().then_some(port)
}

/// Returns the IP address from which this node reaches PD, in a family that the listener at `bound` accepts.
async fn own_ip(endpoints: &[String], bound: SocketAddr) -> Result<IpAddr, NodeError> {
    for (host, port) in endpoints.iter().filter_map(|endpoint| host_and_port(endpoint)) {
        let ips = match parse_ip(host) {
            Some(ip) => vec![ip],
            None => executor::lookup_host(host).await.unwrap_or_default(),
        };
        for ip in ips.into_iter().filter(|ip| ip.is_ipv4() || bound.is_ipv6()) {
            let connected = executor::timeout(CONNECT_TIMEOUT, TcpStream::connect(SocketAddr::new(ip, port))).await;
            if let Ok(Ok(local)) = connected.map(|stream| stream?.local_addr()) {
                return Ok(local.ip());
            }
        }
    }
    Err(NodeError::Pd(format!("no connection shows which address to advertise for {bound}; set --advertise-addr")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_status_address_takes_a_real_host() {
        for (configured, bound, grpc, expected) in [
            ("", "0.0.0.0:7", "node-1.example:6", "node-1.example:7"),
            ("", "[::]:7", "http://[fd00::1]:6/", "[fd00::1]:7"),
            ("0.0.0.0:8", "0.0.0.0:7", "10.0.0.1:6", "10.0.0.1:8"),
            ("[0:0::0]:8", "127.0.0.1:7", "10.0.0.1:6", "127.0.0.1:8"),
            ("", "127.0.0.1:7", "10.0.0.1:6", "127.0.0.1:7"),
            ("proxy:9", "0.0.0.0:7", "10.0.0.1:6", "proxy:9"),
        ] {
            assert_eq!(status_address(configured, bound.parse().expect(bound), grpc), expected);
        }
    }
}
