//! Address parsing, connection setup and reconnect backoff.

use super::driver::Driver;
use super::{Channel, ConnectionHandle, Transport};
use crate::config::{ChannelConfig, ServerConfig};
use crate::memory::{ConnectionMemory, CoreMemory, OutMessage};
use crate::metrics::add;
use crate::socket::wrap_socket;
use crate::tls::Alpn;
use base::Instant;
use bytes::Bytes;
use executor::net::TcpStream;
use executor::{Class, Notify};
use h2::client::SendRequest;
use http::uri::Authority;
use proto::rpc::Status;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::rc::{Rc, Weak};
use std::time::Duration;

/// A parsed server address.
pub(crate) struct Target {
    pub(crate) authority: Authority,
    pub(crate) is_tls: bool,
    pub(super) host: String,
    port: u16,
}

impl Target {
    /// Parses `host:port`, `http://host:port` or `https://host:port`. Only `is_tls` selects TLS; the scheme does not.
    ///
    /// # Errors
    /// Returns UNAVAILABLE for any other form, and for `https` without `is_tls`.
    pub(crate) fn parse(address: &str, is_tls: bool) -> Result<Target, Status> {
        let bad = |why: &str| Status::unavailable(format!("invalid address {address:?}: {why}"));
        if address.starts_with("https://") && !is_tls {
            return Err(bad("https needs TLS, but no certificates are configured"));
        }
        let plain = address.strip_prefix("http://").or_else(|| address.strip_prefix("https://")).unwrap_or(address);
        let plain = plain.trim_suffix('/');
        let authority: Authority = plain.parse().map_err(|_| bad("expected host:port or http(s)://host:port"))?;
        let port = authority.port_u16().ok_or_else(|| bad("missing port"))?;
        let host = authority.host().trim_start_matches('[').trim_end_matches(']').to_owned();
        Ok(Target { authority, is_tls, host, port })
    }

    /// Returns the socket addresses in the order to try them.
    async fn resolve(&self) -> io::Result<Vec<SocketAddr>> {
        if let Ok(ip) = self.host.parse::<IpAddr>() {
            return Ok(vec![SocketAddr::new(ip, self.port)]);
        }
        if self.host == "localhost" {
            let ips: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
            return Ok(ips.map(|ip| SocketAddr::new(ip, self.port)).to_vec());
        }
        let ips = executor::lookup_host(&self.host).await?;
        Ok(ips.into_iter().map(|ip| SocketAddr::new(ip, self.port)).collect())
    }

    pub(super) async fn connect(&self) -> io::Result<TcpStream> {
        let mut last = io::Error::new(io::ErrorKind::NotFound, "the host name resolved to no address");
        for address in self.resolve().await? {
            match TcpStream::connect(address).await {
                Ok(stream) => return Ok(stream),
                Err(error) => last = error,
            }
        }
        Err(last)
    }
}

/// The state of a channel's connection, and its reconnect history.
#[derive(Default)]
pub(crate) struct ConnectionState {
    state: State,
    /// Consecutive failed connection attempts.
    failures: u32,
    /// The id of the newest connection.
    last_id: u64,
}

#[derive(Default)]
enum State {
    #[default]
    Idle,
    Connecting(Rc<Notify>),
    Up(ConnectionHandle),
    Down {
        until: Instant,
        status: Status,
    },
}

impl ConnectionState {
    pub(crate) fn is_up(&self) -> bool {
        matches!(self.state, State::Up(_))
    }

    /// Discards the connection with this id, if it is still the current one.
    pub(crate) fn mark_broken(&mut self, id: u64) {
        if matches!(&self.state, State::Up(connected) if connected.id == id) {
            self.state = State::Idle;
        }
    }

    /// Records a failed attempt, and delays the next one by the backoff.
    fn record_failure(&mut self, status: Status, config: &ChannelConfig) {
        let wait = backoff(self.failures, config, executor::with_rng(|rng| rng.unit()));
        self.failures = self.failures.saturating_add(1);
        self.state = State::Down { until: executor::now() + wait, status };
    }
}

/// Returns the delay after `failures` earlier failures. It grows by a factor of 1.6 per failure. `jitter`, from 0 to 1,
/// varies it by up to 20% in either direction.
fn backoff(failures: u32, config: &ChannelConfig, jitter: f64) -> Duration {
    let grown = config.backoff_min.as_secs_f64() * 1.6f64.powi(failures.min(64) as i32);
    let wait = grown.min(config.backoff_max.as_secs_f64());
    Duration::from_secs_f64(wait * (0.8 + 0.4 * jitter))
}

impl Channel {
    /// Returns the current connection, and connects first if there is none.
    ///
    /// # Errors
    /// Returns UNAVAILABLE if the attempt fails, or while the backoff of an earlier failure lasts.
    pub(super) async fn connected(&self) -> Result<ConnectionHandle, Status> {
        loop {
            let connecting = {
                let mut connection = self.0.connection.borrow_mut();
                match &connection.state {
                    State::Up(connected) => return Ok(connected.clone()),
                    State::Down { until, status } if executor::now() < *until => return Err(status.clone()),
                    State::Connecting(done) => Rc::clone(done),
                    State::Idle | State::Down { .. } => {
                        let done = Rc::new(Notify::new());
                        connection.state = State::Connecting(Rc::clone(&done));
                        // Connect in a separate task: this call may be dropped while other calls wait for the
                        // connection.
                        executor::spawn_local(Class::Foreground, connect(Rc::downgrade(&self.0), Rc::clone(&done)));
                        done
                    }
                }
            };
            connecting.notified().await;
            let connection = self.0.connection.borrow();
            if let State::Down { status, .. } = &connection.state {
                return Err(status.clone());
            }
        }
    }
}

/// Connects, wakes the waiting calls, and drives the connection until it closes.
async fn connect(channel: Weak<super::Inner>, done: Rc<Notify>) {
    let Some(inner) = channel.upgrade() else { return };
    let connected = handshake(&inner).await;
    done.notify();
    // The connection must not keep its channel alive.
    drop(inner);
    let Some((driver, id)) = connected else { return };
    let started = executor::now();
    let exit = driver.await;
    if let Some(channel) = channel.upgrade() {
        let mut connection = channel.connection.borrow_mut();
        let is_current = matches!(&connection.state, State::Up(connected) if connected.id == id);
        // A server that closes without sending a byte has rejected the connection, so the backoff applies.
        let closed_early = !exit.has_read && executor::now().since(started) < channel.config.backoff_max;
        let needs_tls = exit.error.as_ref().filter(|error| error.reason() == Some(h2::Reason::INADEQUATE_SECURITY));
        if let Some(error) = needs_tls.filter(|_| is_current) {
            connection.record_failure(crate::grpc::status::from_h2(error), &channel.config);
        } else if is_current && closed_early {
            let why = exit.error.map(|error| format!(": {error}")).unwrap_or_default();
            let status = Status::unavailable(format!("the server closed the connection immediately{why}"));
            connection.record_failure(status, &channel.config);
        } else if is_current {
            connection.state = State::Idle;
        }
    }
}

async fn handshake(channel: &Rc<super::Inner>) -> Option<(Driver<Transport>, u64)> {
    let result = attempt(channel).await;
    let mut connection = channel.connection.borrow_mut();
    match result {
        Ok((send, driver)) => {
            connection.last_id += 1;
            connection.failures = 0;
            let id = connection.last_id;
            add(&channel.metrics.connections_total, 1);
            let (memory, open_calls) = (Rc::clone(&driver.memory), Rc::clone(&driver.open_calls));
            connection.state = State::Up(ConnectionHandle { send, memory, open_calls, id });
            Some((driver, id))
        }
        Err(status) => {
            connection.record_failure(status, &channel.config);
            None
        }
    }
}

async fn attempt(channel: &super::Inner) -> Result<(SendRequest<OutMessage>, Driver<Transport>), Status> {
    let config = &channel.config;
    let target = channel.target.as_ref().map_err(Clone::clone)?;
    let connect_error =
        |why: String| Status::unavailable(format!("failed to connect to {}:{}: {why}", target.host, target.port));
    let connecting = Transport::connect(Alpn::Http2, target, config.tls.as_ref(), config.user_timeout);
    let stream = executor::timeout(config.connect_timeout, connecting)
        .await
        .map_err(|_| connect_error("timed out".to_owned()))?
        .map_err(|error| connect_error(error.to_string()))?;
    if target.is_tls {
        add(&channel.metrics.tls_handshakes_total, 1);
    }
    // A client uses the server's memory accounting only for outgoing messages, so it reserves no window there.
    let limits = ServerConfig { core_window_bytes: 0, core_outbound_bytes: 128 << 20, ..ServerConfig::default() };
    let core = CoreMemory::new(&limits, Rc::clone(&channel.metrics));
    let memory = ConnectionMemory::new(&core, &limits);
    let (socket, handle) = wrap_socket(stream, Bytes::new(), None, Rc::clone(&channel.metrics));
    handle.bypass_buffers();
    let (send, h2) = h2::client::Builder::new()
        .enable_push(false)
        .initial_window_size(config.stream_window_bytes)
        .initial_connection_window_size(config.connection_window_bytes)
        .max_header_list_size(64 << 10)
        .max_frame_size(256 << 10)
        .max_concurrent_reset_streams(1024)
        .reset_stream_duration(Duration::from_secs(30))
        .max_local_error_reset_streams(None)
        .handshake(socket)
        .await
        .map_err(|error| connect_error(error.to_string()))?;
    Ok((send, Driver::new(h2, handle, memory, Rc::clone(&channel.metrics), config.clone())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_parsed_with_and_without_scheme() {
        for good in ["127.0.0.1:20160", "http://127.0.0.1:20160", "http://127.0.0.1:20160/", "https://127.0.0.1:20160"]
        {
            let target = Target::parse(good, true).expect(good);
            assert_eq!((target.host.as_str(), target.port, target.is_tls), ("127.0.0.1", 20160, true));
            assert_eq!(Target::parse(good, false).is_ok_and(|target| !target.is_tls), !good.starts_with("https"));
        }
        let target = Target::parse("[::1]:2379", false).expect("IPv6");
        assert_eq!((target.host.as_str(), target.port), ("::1", 2379));
        for bad in ["", "host", "https://host:1", "http://host", "a b:1", "host:x", "host:1/path"] {
            assert!(Target::parse(bad, false).is_err(), "{bad}");
        }
    }

    #[test]
    fn backoff_grows_to_its_limit_and_has_jitter() {
        let config = ChannelConfig::default();
        let waits: Vec<_> = (0..10).map(|n| backoff(n, &config, 0.5).as_millis()).collect();
        assert_eq!(waits[..4], [100, 160, 256, 409]);
        assert_eq!(waits[9], 3000);
        assert_eq!(backoff(0, &config, 0.0), Duration::from_millis(80));
        assert_eq!(backoff(u32::MAX, &config, 1.0).as_millis(), 3600);
    }
}
