//! Tests of mutual TLS: accepted and rejected peers, the refusal log, and certificate reloading.

use crate::common::certificates::Files;
use crate::common::{HandlerCounts, TestServer, io_backends, server};
use bytes::Bytes;
use executor::Class;
use executor::net::TcpListener;
use executor::sim::{Sim, SimConfig};
use net::{Channel, ChannelConfig, Reload, ServerConfig, Tls};
use proto::rpc::{CallContext, Channel as _, Code, Metadata, Status};
use rustls::pki_types::ServerName;
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, ClientConnection, StreamOwned};
use std::assert_matches;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use test_certificates::{Authority, CertificateSpec, Identity};
use test_support::raw;

const GET: &[u8] = b"GET /page HTTP/1.1\r\nHost: x\r\n\r\n";
const PAGE: &str = "GET /page \"\" ";
const LIMIT: Duration = Duration::from_secs(300);

type Client = StreamOwned<ClientConnection, TcpStream>;

/// A CA, and the identity and files of a node that it has signed.
struct Fixture {
    authority: Authority,
    node: Identity,
    files: Files,
}

impl Fixture {
    fn new() -> Fixture {
        let authority = Authority::new("test authority");
        let node = authority.sign(&CertificateSpec::default());
        let files = Files::new(&authority, &node);
        Fixture { authority, node, files }
    }

    /// Starts a server that accepts the names in `allowed`, or any client of the CA if the list is empty.
    fn serve(&self, io: executor::IoChoice, allowed: &[&str]) -> TestServer {
        TestServer::start(io, secured(self.files.tls(allowed)))
    }
}

fn secured(tls: Tls) -> ServerConfig {
    ServerConfig { tls: Some(tls), handshake_timeout: Duration::from_secs(20), ..ServerConfig::default() }
}

/// Connects with an independent TLS client, without starting the handshake.
fn dial(address: SocketAddr, config: &Arc<ClientConfig>) -> Client {
    let socket = TcpStream::connect(address).expect("the server accepts");
    socket.set_read_timeout(Some(Duration::from_secs(30))).expect("a socket");
    let name = ServerName::try_from("localhost").expect("a name");
    StreamOwned::new(ClientConnection::new(Arc::clone(config), name).expect("settings"), socket)
}

/// Sends `GET`, and returns the response or the error.
fn get_page(client: &mut Client) -> Result<String, String> {
    client.write_all(GET).map_err(|error| error.to_string())?;
    let mut response = Vec::new();
    while !response.ends_with(PAGE.as_bytes()) {
        let mut bytes = [0; 1000];
        match client.read(&mut bytes).map_err(|error| error.to_string())? {
            0 => return Err("EOF".to_owned()),
            read => response.extend_from_slice(&bytes[..read]),
        }
    }
    Ok(String::from_utf8(response).expect("ASCII"))
}

fn secure_channel(address: &str, tls: Tls) -> Channel {
    Channel::new(address.to_owned(), ChannelConfig { tls: Some(tls), ..ChannelConfig::default() })
}

async fn echo(channel: &Channel, message: impl Into<Bytes>) -> Result<Bytes, Status> {
    let cx = CallContext { metadata: Metadata::new(), ..CallContext::default() };
    channel.unary("/test.Test/Echo", cx, message.into()).await
}

/// Returns the status of a call that must fail.
fn failed(io: executor::IoChoice, channel: impl FnOnce() -> Channel + Send + 'static) -> Status {
    executor::run_one(io, || async move { echo(&channel(), "x").await.expect_err("the handshake fails") })
}

#[test]
fn a_channel_uses_tls_for_every_address_form() {
    let fixture = Fixture::new();
    for io in io_backends() {
        let server = fixture.serve(io, &["node"]);
        let (port, tls) = (server.address.port(), fixture.files.tls(&[]));
        executor::run_one(io, move || async move {
            for form in ["localhost:", "127.0.0.1:", "http://localhost:", "https://127.0.0.1:"] {
                let channel = secure_channel(&format!("{form}{port}"), tls.clone());
                for size in [0, 1, 16_384, 100_000, 16 << 20] {
                    let message = Bytes::from((0..size).map(|i| (i % 251) as u8).collect::<Vec<_>>());
                    assert!(echo(&channel, message.clone()).await == Ok(message), "{form} {size}");
                }
                assert_eq!(channel.metrics().tls_handshakes_total.get(), 1);
            }
        });
        assert_eq!(server.metric("tls_handshakes_total"), 4);
        assert_eq!(server.metric("tls_refused_total"), 0);
        server.wait_for("connections", |open| open == 0);
    }
}

#[test]
fn calls_go_over_tls_in_the_simulator() {
    const ADDRESS: &str = "10.0.0.1:7000";
    let fixture = Fixture::new();
    let authority = &fixture.authority;
    let files =
        Files::new(authority, &authority.sign(&CertificateSpec { hosts: &["10.0.0.1"], ..CertificateSpec::default() }));
    for seed in 0..5 {
        let sim = Sim::new(seed, SimConfig::default());
        let node = sim.add_node("server", "10.0.0.1".parse().expect("an address"));
        let client = sim.add_node("client", "10.0.0.2".parse().expect("an address"));
        let config = secured(files.tls(&[]));
        sim.start(node, 1, move |_| {
            let config = config.clone();
            Box::pin(async move {
                let listener = TcpListener::bind(ADDRESS.parse().expect("an address")).await.expect("a free port");
                let server = server(Arc::new(HandlerCounts::default()), config, Rc::default());
                loop {
                    if let Ok((stream, _)) = listener.accept().await {
                        let server = server.clone();
                        executor::spawn_local(Class::Foreground, async move { server.serve(stream).await });
                    }
                }
            })
        });
        let tls = files.tls(&[]);
        let calls = async move {
            let channel = secure_channel(ADDRESS, tls);
            for size in [1, 1000, 300_000] {
                let message = Bytes::from(vec![7; size]);
                assert_eq!(echo(&channel, message.clone()).await, Ok(message));
            }
        };
        sim.block_on(client, calls, LIMIT).expect("done within the limit");
    }
}

#[test]
fn http1_keep_alive_works_over_tls_12_and_13() {
    let fixture = Fixture::new();
    for io in io_backends() {
        let server = fixture.serve(io, &[]);
        for version in [&TLS12, &TLS13] {
            let mut client = dial(server.address, &fixture.authority.client(Some(&fixture.node), &[version]));
            for _ in 0..3 {
                let response = get_page(&mut client).expect("a page");
                assert!(response.starts_with("HTTP/1.1 200 OK\r\n"), "{response}");
            }
            assert_eq!(client.conn.protocol_version(), Some(version.version));
            client.conn.send_close_notify();
            let mut rest = Vec::new();
            client.read_to_end(&mut rest).expect("the server sends close_notify");
            assert!(rest.is_empty());
        }
        server.wait_for("connections", |open| open == 0);
    }
}

#[test]
fn fetch_offers_only_the_protocol_that_it_speaks() {
    let fixture = Fixture::new();
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let (address, tls) = (listener.local_addr().expect("bound").to_string(), fixture.files.tls(&[]));
    let server = std::thread::spawn(move || {
        let (mut socket, _) = listener.accept().expect("a client");
        let mut acceptor = rustls::server::Acceptor::default();
        loop {
            assert_ne!(acceptor.read_tls(&mut socket).expect("a record"), 0);
            if let Some(accepted) = acceptor.accept().map_err(|(error, _)| error).expect("a valid hello") {
                return accepted.client_hello().alpn().into_iter().flatten().map(<[u8]>::to_vec).collect::<Vec<_>>();
            }
        }
    });
    let is_refused = executor::run_one(executor::IoChoice::Epoll, move || async move {
        net::fetch(&address, Some(&tls), ("GET", "/"), b"", LIMIT).await.is_err()
    });
    assert!(is_refused);
    assert_eq!(server.join().expect("the server ends"), [b"http/1.1"]);
}

#[test]
fn unauthorized_clients_are_refused_and_logged() {
    let fixture = Fixture::new();
    let (ours, other_ca) = (&fixture.authority, Authority::new("stranger"));
    let foreign = other_ca.sign(&CertificateSpec::default());
    let expired = ours.sign(&CertificateSpec { is_expired: true, ..CertificateSpec::default() });
    let unnamed =
        ours.sign(&CertificateSpec { common_name: "guest", hosts: &["guest.example"], ..CertificateSpec::default() });
    let by_host =
        ours.sign(&CertificateSpec { common_name: "guest", hosts: &["tidb.example"], ..CertificateSpec::default() });
    let cases: [(&str, Option<&Identity>, Option<&str>); 6] = [
        ("no certificate", None, Some("no certificates")),
        ("wrong authority", Some(&foreign), Some("UnknownIssuer")),
        ("expired", Some(&expired), Some("expired")),
        ("name not allowed", Some(&unnamed), Some(r#"["guest", "guest.example"] are not among the allowed"#)),
        ("name allowed by its host", Some(&by_host), None),
        ("name allowed", Some(&fixture.node), None),
    ];
    for io in io_backends() {
        for version in [&TLS12, &TLS13] {
            for (name, identity, reason) in &cases {
                let server = fixture.serve(io, &["node", "tidb.example"]);
                let mut client = dial(server.address, &ours.client(*identity, &[version]));
                let peer = client.sock.local_addr().expect("connected");
                let response = get_page(&mut client);
                assert_eq!(response.is_ok(), reason.is_none(), "{name}: {response:?}");
                assert_eq!(server.metric("tls_refused_total"), u64::from(reason.is_some()), "{name}");
                let Some(reason) = reason else { continue };
                let error = response.expect_err("checked above");
                assert!(error.contains("fatal alert"), "{name}: the client gets an alert: {error}");
                let line = server.log.line_about(peer);
                assert!(line.contains("WARN") && line.contains(reason), "{name}: {line}");
                assert_eq!(server.metric("http1_requests_total"), 0, "{name}");
                // Other clients are unaffected.
                let good = ours.client(Some(&fixture.node), &[version]);
                get_page(&mut dial(server.address, &good)).expect("a page");
            }
        }
    }
}

#[test]
fn invalid_handshakes_are_refused_and_logged() {
    let fixture = Fixture::new();
    let mut hello = Vec::new();
    let name = ServerName::try_from("localhost").expect("a name");
    let mut session = ClientConnection::new(fixture.authority.client(None, &[&TLS13]), name).expect("settings");
    session.write_tls(&mut hello).expect("memory takes it");
    let half = &hello[..hello.len() / 2];
    let garbage = [&hello[..], &[0xff; 3000]].concat();
    let plain = "it does not speak TLS";
    let cases: [(&str, &[u8], &str); 6] = [
        ("HTTP/2", raw::PREFACE, plain),
        ("HTTP/1", GET, plain),
        ("noise", &[0; 100], plain),
        ("garbage after the ClientHello", &garbage, "corrupt message"),
        ("half a ClientHello, then silence", half, "timed out"),
        ("a ClientHello, then silence", &hello, "timed out"),
    ];
    for io in io_backends() {
        for (name, bytes, reason) in cases {
            let config =
                ServerConfig { handshake_timeout: Duration::from_millis(500), ..secured(fixture.files.tls(&[])) };
            let server = TestServer::start(io, config);
            let mut socket = TcpStream::connect(server.address).expect("the server accepts");
            let peer = socket.local_addr().expect("connected");
            socket.set_read_timeout(Some(Duration::from_secs(30))).expect("a socket");
            socket.write_all(bytes).expect("sent");
            let mut response = Vec::new();
            // A reset also counts as closed.
            let end = socket.read_to_end(&mut response);
            let is_open = end.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock);
            assert!(!is_open, "{name}: the connection stays open");
            let line = server.log.line_about(peer);
            assert!(line.contains("WARN") && line.contains(reason), "{name}: {line}");
            assert_eq!(server.metric("tls_refused_total"), 1, "{name}");
            assert_eq!(server.metric("tls_handshakes_total"), 0, "{name}");
            server.wait_for("connections", |open| open == 0);
        }
    }
}

#[test]
fn tls_to_a_port_without_certificates_is_refused_and_plain_bytes_are_not() {
    let fixture = Fixture::new();
    for io in io_backends() {
        let server = TestServer::start(io, ServerConfig::default());
        let mut client = dial(server.address, &fixture.authority.client(Some(&fixture.node), &[&TLS13]));
        let peer = client.sock.local_addr().expect("connected");
        get_page(&mut client).expect_err("the server has no certificates");
        let line = server.log.line_about(peer);
        assert!(line.contains("no certificates are configured"), "{line}");
        assert_eq!(server.metric("tls_refused_total"), 1);
        let mut socket = TcpStream::connect(server.address).expect("the server accepts");
        socket.write_all(b"GET /page HTTP/1.1\r\nConnection: close\r\n\r\n").expect("sent");
        let mut response = String::new();
        socket.read_to_string(&mut response).expect("a response");
        assert!(response.ends_with(PAGE), "{response}");
    }
}

#[test]
fn the_refusal_log_is_rate_limited_and_counts_suppressed_lines() {
    let fixture = Fixture::new();
    let server = fixture.serve(executor::IoChoice::Epoll, &[]);
    let connect = || {
        let mut socket = TcpStream::connect(server.address).expect("the server accepts");
        socket.write_all(GET).expect("sent");
        let _ = socket.read(&mut [0; 10]);
        socket.local_addr().expect("connected")
    };
    let first = connect();
    let others: Vec<_> = (0..20).map(|_| connect()).collect();
    server.wait_for("tls_refused_total", |refused| refused == 21);
    std::thread::sleep(Duration::from_millis(1100));
    let last = connect();
    server.log.line_about(first);
    let logged = others.iter().filter(|&&peer| server.log.find(peer).is_some()).count();
    assert!(logged <= 1, "{logged} of 20 within about a second");
    let last_line = server.log.line_about(last);
    assert!(logged == 1 || last_line.contains("suppressed=20"), "{last_line}");
}

#[test]
fn a_channel_rejects_untrusted_servers() {
    let fixture = Fixture::new();
    let (ours, other_ca) = (&fixture.authority, Authority::new("stranger"));
    let foreign = Files::new(&other_ca, &other_ca.sign(&CertificateSpec::default()));
    // A certificate that has expired already would not load.
    let lifetime = Duration::from_secs(3);
    let expired = Files::new(ours, &ours.sign_for(&CertificateSpec::default(), lifetime));
    let elsewhere =
        Files::new(ours, &ours.sign(&CertificateSpec { hosts: &["elsewhere.example"], ..CertificateSpec::default() }));
    let cases = [
        ("wrong authority", foreign.tls(&[]), "UnknownIssuer: no trusted CA has signed it"),
        ("expired", expired.tls(&[]), "it expired at 2"),
        ("another host's certificate", elsewhere.tls(&[]), "not valid for name"),
    ];
    std::thread::sleep(lifetime + Duration::from_secs(1));
    for io in io_backends() {
        for (name, tls, reason) in &cases {
            let server = TestServer::start(io, secured(tls.clone()));
            let (address, tls) = (server.address.to_string(), fixture.files.tls(&[]));
            let status = failed(io, move || secure_channel(&address, tls));
            assert_eq!(status.code, Code::Unavailable, "{name}: {status}");
            assert!(status.message.contains("TLS: ") && status.message.contains(reason), "{name}: {status}");
            server.wait_for("tls_refused_total", |refused| refused == 1);
        }
    }
}

#[test]
fn a_channel_reports_why_the_server_rejected_it() {
    let fixture = Fixture::new();
    let guest = Files::new(
        &fixture.authority,
        &fixture.authority.sign(&CertificateSpec { common_name: "guest", ..CertificateSpec::default() }),
    );
    for io in io_backends() {
        let server = fixture.serve(io, &["tidb"]);
        let (address, tls) = (server.address.to_string(), guest.tls(&[]));
        let status = failed(io, move || secure_channel(&address, tls));
        assert_eq!(status.code, Code::Unavailable, "{status}");
        assert!(status.message.contains("fatal alert: CertificateUnknown"), "{status}");

        let address = server.address.to_string();
        let status = failed(io, move || Channel::new(address, ChannelConfig::default()));
        assert_eq!(status.code, Code::Unavailable, "plaintext to a TLS port: {status}");
        assert!(status.message.starts_with("this port requires TLS"), "{status}");

        let plain = TestServer::start(io, ServerConfig::default());
        let (address, tls) = (plain.address.to_string(), fixture.files.tls(&[]));
        let status = failed(io, move || secure_channel(&address, tls));
        assert_eq!(status.code, Code::Unavailable, "TLS to a plain port: {status}");
        assert!(status.message.contains("plain text during the TLS handshake"), "{status}");

        let address = format!("https://{}", plain.address);
        let status = failed(io, move || Channel::new(address, ChannelConfig::default()));
        assert!(status.message.contains("no certificates are configured"), "{status}");
    }
}

#[test]
fn a_connection_over_the_limit_gets_a_tls_alert() {
    let fixture = Fixture::new();
    for io in io_backends() {
        let server = TestServer::start(io, ServerConfig { connections_max: 1, ..secured(fixture.files.tls(&[])) });
        let config = fixture.authority.client(Some(&fixture.node), &[&TLS13]);
        let mut first = dial(server.address, &config);
        get_page(&mut first).expect("a page");
        let error = get_page(&mut dial(server.address, &config)).expect_err("over the connection limit");
        assert!(error.contains("InternalError"), "{error}");
        get_page(&mut first).expect("a page");
    }
}

#[test]
fn both_sides_name_the_connection_limit() {
    let fixture = Fixture::new();
    for tls in [None, Some(fixture.files.tls(&[]))] {
        let config = ServerConfig { connections_max: 1, tls: tls.clone(), ..ServerConfig::default() };
        let server = TestServer::start(executor::IoChoice::Epoll, config);
        let _first = TcpStream::connect(server.address).expect("the server accepts");
        server.wait_for("connections", |open| open == 1);
        let second = TcpStream::connect(server.address).expect("the server accepts");
        assert!(server.log.line_about(second.local_addr().expect("connected")).contains("its connection limit"));
        let address = server.address.to_string();
        let status =
            failed(executor::IoChoice::Epoll, || Channel::new(address, ChannelConfig { tls, ..Default::default() }));
        assert!(
            status.message.contains("its connection limit") && status.message.contains("max-connections"),
            "{status}"
        );
    }
}

#[test]
fn new_connections_see_new_certificates_and_old_ones_stay() {
    let fixture = Fixture::new();
    let config = fixture.authority.client(Some(&fixture.node), &[&TLS13]);
    for io in io_backends() {
        let files = Files::new(&fixture.authority, &fixture.node);
        let tls = files.tls(&[]);
        let server = TestServer::start(io, secured(tls.clone()));
        let seen_by =
            |client: &Client| client.conn.peer_certificates().expect("a server certificate")[0].clone().into_owned();
        let mut old = dial(server.address, &config);
        get_page(&mut old).expect("a page");
        assert_eq!(seen_by(&old), fixture.node.der());

        let second = fixture.authority.sign(&CertificateSpec::default());
        files.replace(&second);
        // The server also checks the files, and may have reloaded them already.
        assert_matches!(tls.reload_if_changed(), Reload::Swapped | Reload::Unchanged);
        get_page(&mut old).expect("the connection still works");
        let mut new = dial(server.address, &config);
        get_page(&mut new).expect("a page");
        assert_eq!(seen_by(&new), second.der());

        files.write("key.pem", "-----BEGIN NONSENSE-----\n");
        std::thread::sleep(Duration::from_millis(1100));
        let mut third = dial(server.address, &config);
        get_page(&mut third).expect("broken files change nothing");
        assert_eq!(seen_by(&third), second.der());
        assert_eq!(tls.reload_if_changed(), Reload::Unchanged, "the third connection has checked the files");

        // The server reloads automatically within about a second.
        let last = fixture.authority.sign(&CertificateSpec::default());
        files.replace(&last);
        std::thread::sleep(Duration::from_millis(1100));
        let mut newest = dial(server.address, &config);
        get_page(&mut newest).expect("a page");
        assert_eq!(seen_by(&newest), last.der());
        for client in [&mut old, &mut new, &mut third] {
            get_page(client).expect("the connection still works");
        }
    }
}

#[test]
fn a_tls_client_that_does_not_read_is_dropped() {
    let fixture = Fixture::new();
    let config = fixture.authority.client(Some(&fixture.node), &[&TLS13]);
    for io in io_backends() {
        let timeout = Duration::from_secs(1);
        let limits = ServerConfig { stalled_write_timeout: timeout, ..secured(fixture.files.tls(&[])) };
        let server = TestServer::start(io, limits);
        let mut client = dial(server.address, &config);
        let window = 0x7fff_ffffu32;
        // Setting 4 is the initial stream window. With 2 GiB windows, only the socket holds the response back.
        let settings = [&4u16.to_be_bytes()[..], &window.to_be_bytes()].concat();
        let mut block = raw::call("/test.Test/Large");
        block.extend(raw::header("bytes", "16777216"));
        let request = [
            raw::PREFACE.to_vec(),
            raw::frame(raw::SETTINGS, 0, 0, &settings),
            raw::frame(raw::WINDOW_UPDATE, 0, 0, &0x7fff_0000u32.to_be_bytes()),
            raw::frame(raw::HEADERS, raw::END_HEADERS, 1, &block),
            raw::frame(raw::DATA, raw::END_STREAM, 1, &raw::message(b"")),
        ];
        client.write_all(&request.concat()).expect("sent");
        server.wait_for("stalled_total", |count| count == 1);
        server.wait_for("connections", |open| open == 0);
        server.wait_for("outbound_bytes", |bytes| bytes == 0);
    }
}
