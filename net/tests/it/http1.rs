//! Tests of HTTP/1.1 on the gRPC port.

use crate::common::{TestServer, io_backends, server};
use executor::net::TcpListener;
use executor::sim::{Sim, SimConfig};
use net::ServerConfig;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

/// Sends `request` in pieces of `step` bytes, and returns all that the server sends until it closes.
fn exchange(server: &TestServer, request: &[u8], step: usize) -> String {
    let mut stream = TcpStream::connect(server.address).expect("the server accepts");
    stream.set_nodelay(true).expect("a socket");
    stream.set_read_timeout(Some(Duration::from_secs(30))).expect("a socket");
    for piece in request.chunks(step) {
        if stream.write_all(piece).is_err() {
            break;
        }
    }
    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response);
    String::from_utf8_lossy(&response).into_owned()
}

fn on_each(config: ServerConfig, test: impl Fn(&TestServer)) {
    for io in io_backends() {
        let server = TestServer::start(io, config.clone());
        test(&server);
        server.wait_for("connections", |open| open == 0);
    }
}

fn body_of(response: &str) -> &str {
    response.split_once("\r\n\r\n").expect("a head").1
}

#[test]
fn requests_are_served_under_any_fragmentation() {
    on_each(ServerConfig::default(), |server| {
        let get = b"GET /pd/api/v1/members?a=b HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
        let chunked = b"POST /config HTTP/1.1\r\nTransfer-Encoding: chunked\r\nConnection: close\r\n\r\n3\r\nabc\r\n4;x=y\r\ndefg\r\n0\r\nTrailer: z\r\n\r\n";
        let known = b"POST /config HTTP/1.1\r\nContent-Length: 5\r\nConnection: close\r\n\r\nhello";
        for step in [1, 2, 7, 1000] {
            assert_eq!(body_of(&exchange(server, get, step)), "GET /pd/api/v1/members \"a=b\" ");
            assert_eq!(body_of(&exchange(server, chunked, step)), "POST /config \"\" abcdefg");
            assert_eq!(body_of(&exchange(server, known, step)), "POST /config \"\" hello");
        }
        let old = exchange(server, b"GET / HTTP/1.0\r\n\r\n", 100);
        assert!(old.starts_with("HTTP/1.0 200 OK\r\n") && old.contains("Connection: close"), "{old}");
        let head = exchange(server, b"HEAD / HTTP/1.0\r\n\r\n", 100);
        assert!(head.contains("Content-Length: 9") && body_of(&head).is_empty(), "{head}");
        let expects = b"POST / HTTP/1.1\r\nExpect: 100-continue\r\nContent-Length: 1\r\nConnection: close\r\n\r\nx";
        let continued = exchange(server, expects, 1000);
        assert!(continued.starts_with("HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\n"), "{continued}");
    });
}

#[test]
fn a_connection_serves_many_requests_pipelined_or_not() {
    on_each(ServerConfig::default(), |server| {
        let mut requests = Vec::new();
        for i in 0..100 {
            requests.extend(format!("GET /{i} HTTP/1.1\r\nHost: x\r\n\r\n").into_bytes());
        }
        requests.extend(b"GET /last HTTP/1.1\r\nConnection: close\r\n\r\n");
        let responses = exchange(server, &requests, 100);
        assert_eq!(responses.matches("HTTP/1.1 200 OK").count(), 101);
        let offsets: Vec<_> = (0..100).map(|i| responses.find(&format!("GET /{i} ")).expect("a response")).collect();
        assert!(offsets.is_sorted());
        assert_eq!(server.metric("http1_requests_total"), 101);
    });
}

#[test]
fn bad_requests_get_their_status() {
    let config = ServerConfig { http1_body_bytes_max: 1000, ..ServerConfig::default() };
    on_each(config, |server| {
        let long = format!("GET /{} HTTP/1.1\r\n\r\n", "x".repeat(20_000));
        let many = format!("GET / HTTP/1.1\r\n{}\r\n", "a: b\r\n".repeat(200));
        let chunks = format!("POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n3e9\r\n{}", "x".repeat(1001));
        let cases: [(&str, &[u8], &str); 14] = [
            ("fragment", b"DELETE /name/a#b HTTP/1.1\r\nConnection: close\r\n\r\n", "400"),
            ("only gzip", b"POST / HTTP/1.1\r\nTransfer-Encoding: gzip\r\n\r\n", "501"),
            ("only empty lines", &[b'\n'; 20_000], "431"),
            ("no HTTP", b"hello there\r\n\r\n", "400"),
            ("long head", long.as_bytes(), "431"),
            ("many headers", many.as_bytes(), "431"),
            ("large body", b"POST / HTTP/1.1\r\nContent-Length: 1001\r\n\r\n", "413"),
            ("huge length", b"POST / HTTP/1.1\r\nContent-Length: 99999999999999999999\r\n\r\n", "400"),
            ("signed length", b"POST / HTTP/1.1\r\nContent-Length: +5\r\n\r\nhello", "400"),
            ("two lengths", b"POST / HTTP/1.1\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nxx", "400"),
            (
                "smuggling",
                b"POST / HTTP/1.1\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
                "400",
            ),
            ("large chunks", chunks.as_bytes(), "413"),
            ("bad chunk", b"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\nxyz\r\n", "400"),
            ("bad coding", b"POST / HTTP/1.1\r\nTransfer-Encoding: gzip, chunked\r\n\r\n", "501"),
        ];
        for (name, request, status) in cases {
            let response = exchange(server, request, 100_000);
            assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{name}: {response}");
        }
        assert_eq!(server.metric("http1_requests_total"), 0);
    });
}

#[test]
fn a_partial_request_gets_408_and_an_idle_connection_closes() {
    let config = ServerConfig {
        half_sent_timeout: Duration::from_millis(200),
        http1_idle_timeout: Duration::from_millis(200),
        ..ServerConfig::default()
    };
    on_each(config, |server| {
        let half = exchange(server, b"POST / HTTP/1.1\r\nContent-Length: 10\r\n\r\nhal", 1000);
        assert!(half.starts_with("HTTP/1.1 408 "), "{half}");
        let idle = exchange(server, b"GET / HTTP/1.1\r\n\r\n", 1000);
        assert!(idle.starts_with("HTTP/1.1 200 "), "{idle}");
        assert_eq!(idle.matches("HTTP/1.1").count(), 1);
    });
}

#[test]
fn pipelined_requests_get_the_same_checks_and_timeouts() {
    let config = ServerConfig {
        half_sent_timeout: Duration::from_millis(500),
        http1_idle_timeout: Duration::from_secs(300),
        ..ServerConfig::default()
    };
    let valid = "GET / HTTP/1.1\n\n\
        POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n3\r\n\n\na\r\n0\r\n\r\n\
        \r\nPOST / HTTP/1.1\r\nContent-Length: 2\r\n\r\nab";
    let smuggled = "POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\ncontent-length: 5\r\n\r\n0\r\n\r\n";
    on_each(config, |server| {
        for (last, status) in [("GET / HTTP/1.1\r\nHo", "408"), (smuggled, "400")] {
            for step in [7, 1000] {
                let responses = exchange(server, format!("{valid}{last}").as_bytes(), step);
                let statuses: Vec<_> = responses.split("HTTP/1.1 ").skip(1).map(|rest| &rest[..3]).collect();
                assert_eq!(statuses, ["200", "200", "200", status], "{responses}");
                assert!(!responses.contains("Date:"), "{responses}");
            }
        }
        assert_eq!(server.metric("stalled_total"), 2);
    });
}

#[test]
fn a_body_over_the_memory_quota_gets_503() {
    on_each(ServerConfig { core_inbound_bytes: 4, ..ServerConfig::default() }, |server| {
        let response = exchange(server, b"POST / HTTP/1.1\r\nContent-Length: 5\r\n\r\nhello", 1000);
        assert!(response.starts_with("HTTP/1.1 503 "), "{response}");
    });
}

#[test]
fn a_client_that_does_not_read_its_response_is_dropped() {
    let config = ServerConfig {
        http1_body_bytes_max: 32 << 20,
        stalled_write_timeout: Duration::from_millis(200),
        ..ServerConfig::default()
    };
    on_each(config, |server| {
        let mut stream = TcpStream::connect(server.address).expect("the server accepts");
        let request = format!("POST / HTTP/1.1\r\nContent-Length: {}\r\n\r\n{}", 32 << 20, "x".repeat(32 << 20));
        stream.write_all(request.as_bytes()).expect("the server reads");
        server.wait_for("stalled_total", |count| count == 1);
        server.wait_for("connections", |open| open == 0);
    });
}

#[test]
fn fetch_in_the_simulator_is_deterministic() {
    const ADDRESS: &str = "10.0.0.1:7000";
    let run = || {
        let sim = Sim::new(3, SimConfig::default());
        let [node, client] = ["10.0.0.1", "10.0.0.2"].map(|ip| sim.add_node(ip, ip.parse().expect("an address")));
        sim.start(node, 1, |_| {
            Box::pin(async {
                let listener = TcpListener::bind(ADDRESS.parse().expect("an address")).await.expect("a free port");
                let (stream, _) = listener.accept().await.expect("a client");
                server(Default::default(), ServerConfig::default(), Default::default()).serve(stream).await;
            })
        });
        let limit = Duration::from_secs(30);
        let fetch = net::fetch(ADDRESS, None, ("POST", "/config?a=b"), b"{}", limit);
        let response = sim.block_on(client, fetch, limit).expect("done within the limit").expect("a response");
        assert_eq!((response.status, &response.body[..]), (200, &b"POST /config \"a=b\" {}"[..]));
        sim.event_hash()
    };
    assert_eq!(run(), run());
}
