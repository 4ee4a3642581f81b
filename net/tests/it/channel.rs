//! Tests of `Channel` against `Server`: on every I/O backend, with and without TLS, and in the simulator.

use crate::common::certificates::Files;
use crate::common::{HandlerCounts, TestServer, io_backends, server};
use bytes::Bytes;
use executor::Class;
use executor::net::TcpListener;
use executor::sim::{Link, Sim, SimConfig, SimNode};
use net::{Channel, ChannelConfig, Health, ServerConfig, Serving};
use proto::health::{HealthCheckRequest, HealthClient};
use proto::rpc::{self, CallContext, Channel as _, Code, Metadata, RawInbound, Shape, Status};
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use test_certificates::{Authority, CertificateSpec};

const ECHO: &str = "/test.Test/Echo";
const LIMIT: Duration = Duration::from_secs(300);

fn context(pairs: &[(&str, &str)], timeout: Option<Duration>) -> CallContext {
    let mut metadata = Metadata::new();
    for (name, value) in pairs {
        metadata.push(name, *value);
    }
    CallContext { metadata, deadline: timeout.map(|timeout| executor::now() + timeout), ..CallContext::default() }
}

async fn echo(channel: &Channel, message: impl Into<Bytes>) -> Result<Bytes, Status> {
    channel.unary(ECHO, context(&[], None), message.into()).await
}

async fn next(inbound: &mut Box<dyn RawInbound>) -> Result<Option<Bytes>, Status> {
    poll_fn(|cx| inbound.poll_message(cx)).await.transpose()
}

async fn send(outbound: &Rc<dyn rpc::RawOutbound>, message: impl Into<Bytes>) -> Result<(), Status> {
    let mut message = Some(message.into());
    poll_fn(|cx| outbound.poll_send(cx, &mut message)).await
}

/// Makes calls of every shape against a running server.
async fn exercise(address: String, config: ChannelConfig) {
    let channel = Channel::new(address, config);
    assert!(!channel.is_connected(), "nothing is sent before the first call");
    for size in [0, 1, 20_000, 5 << 20] {
        let message = Bytes::from(vec![3; size]);
        assert_eq!(echo(&channel, message.clone()).await, Ok(message));
    }
    assert!(channel.is_connected());

    let cx = context(&[("code", "9"), ("message", "später: 5%")], None);
    let cx = CallContext {
        metadata: {
            let mut m = Metadata::new();
            m.push("code", "9");
            m.push("message", "soon: 5%");
            m
        },
        ..cx
    };
    let failed = channel.unary("/test.Test/Fail", cx, Bytes::new()).await;
    assert_eq!(failed, Err(Status::failed_precondition("soon: 5%")));
    let unknown = channel.unary("/test.Test/None", context(&[], None), Bytes::new()).await;
    assert_eq!(unknown.map_err(|status| status.code), Err(Code::Unimplemented));

    let cx = context(&[("millis", "60000")], Some(Duration::from_millis(50)));
    let late = channel.unary("/test.Test/Sleep", cx, Bytes::new()).await;
    assert_eq!(late.map_err(|status| status.code), Err(Code::DeadlineExceeded));

    let mut cx = context(&[("twice", "a"), ("twice", "b")], Some(Duration::from_secs(9)));
    cx.metadata.push("raw-bin", vec![0, 255]);
    let text = channel.unary("/test.Test/Describe", cx, Bytes::new()).await.expect("a response");
    assert_eq!(&text[..], b"raw-bin=[0, 255]\ntwice=[97]\ntwice=[98]\npeer=true\ndeadline=true");

    let cx = context(&[("messages", "300"), ("bytes", "10000")], None);
    let (mut inbound, outbound) = channel.stream("/test.Test/Count", cx).await.expect("a stream");
    send(&outbound, "go").await.expect("sent");
    outbound.close();
    for i in 0..300u32 {
        assert_eq!(next(&mut inbound).await, Ok(Some(Bytes::from(vec![i as u8; 10_000]))));
    }
    assert_eq!(next(&mut inbound).await, Ok(None));
    assert_eq!(next(&mut inbound).await, Ok(None));

    let (mut inbound, outbound) = channel.stream("/test.Test/Bidi", context(&[], None)).await.expect("a stream");
    for i in 0..100u8 {
        send(&outbound, vec![i; 1000]).await.expect("sent");
        assert_eq!(next(&mut inbound).await, Ok(Some(Bytes::from(vec![i; 1000]))));
    }
    drop(outbound);
    assert_eq!(next(&mut inbound).await, Ok(None), "dropping the sender half-closes the stream");

    let cx = context(&[("end-after", "2")], None);
    let (mut inbound, outbound) = channel.stream("/test.Test/Bidi", cx).await.expect("a stream");
    send(&outbound, "a").await.expect("sent");
    send(&outbound, "b").await.expect("sent");
    assert_eq!(next(&mut inbound).await, Ok(Some(Bytes::from("a"))));
    assert_eq!(next(&mut inbound).await, Ok(Some(Bytes::from("b"))));
    assert_eq!(next(&mut inbound).await, Err(Status::aborted("enough")));
    assert!(send(&outbound, "c").await.is_err());

    let clones: Vec<_> = (0..200u32)
        .map(|i| {
            let channel = channel.clone();
            executor::spawn_local(Class::Foreground, async move {
                assert_eq!(echo(&channel, i.to_be_bytes().to_vec()).await, Ok(Bytes::from(i.to_be_bytes().to_vec())));
            })
        })
        .collect();
    for clone in clones {
        clone.await;
    }
    assert_eq!(channel.metrics().connections_total.get(), 1);
    assert_eq!(channel.metrics().streams.get(), 0);
}

#[test]
fn calls_of_all_shapes_over_sockets() {
    let authority = Authority::new("test authority");
    let files = Files::new(&authority, &authority.sign(&CertificateSpec::default()));
    let variants = io_backends().into_iter().flat_map(|io| [(io, None), (io, Some(files.tls(&["node"])))]);
    for (io, tls) in variants {
        let server = TestServer::start(io, ServerConfig { tls: tls.clone(), ..ServerConfig::default() });
        let address = server.address.to_string();
        executor::run_one(io, move || exercise(address, ChannelConfig { tls, ..ChannelConfig::default() }));
        server.wait_for("connections", |open| open == 0);
        assert_eq!(server.metric("connections_total"), 1);
        assert_eq!(server.metric("inbound_bytes"), 0);
    }
}

#[test]
fn a_stream_applies_backpressure_if_the_server_does_not_read() {
    for io in io_backends() {
        let server = TestServer::start(io, ServerConfig::default());
        let address = format!("http://{}", server.address);
        executor::run_one(io, move || async move {
            let channel = Channel::new(address, ChannelConfig::default());
            let (inbound, outbound) = channel.stream("/test.Test/Ignore", context(&[], None)).await.expect("a stream");
            let mut sent = 0u64;
            while sent <= 2 << 20 {
                let more = executor::timeout(Duration::from_secs(30), send(&outbound, vec![0; 100_000])).await;
                more.expect("a window's worth").expect("sent");
                sent += 100_000;
            }
            while executor::timeout(Duration::from_millis(300), send(&outbound, vec![0; 100_000])).await.is_ok() {
                sent += 100_000;
                assert!(sent < 16 << 20, "no backpressure");
            }
            // Other calls are not blocked.
            assert_eq!(echo(&channel, "x").await, Ok(Bytes::from("x")));
            drop(inbound);
            assert!(send(&outbound, "late").await.is_err(), "the call is cancelled");
            // This call flushes the reset, which would otherwise be lost when the executor stops.
            assert_eq!(echo(&channel, "y").await, Ok(Bytes::from("y")));
        });
        server.wait_for("cancelled_total", |count| count == 1);
        assert_eq!(server.handlers.dropped(), 1);
    }
}

#[test]
fn calls_to_an_unreachable_address_fail_fast() {
    for io in io_backends() {
        executor::run_one(io, || async {
            let any = "127.0.0.1:0".parse().expect("an address");
            let listener = TcpListener::bind(any).await.expect("a free port");
            let address = listener.local_addr().expect("bound");
            drop(listener);
            let channel = Channel::new(address.to_string(), ChannelConfig::default());
            for _ in 0..50 {
                assert_eq!(echo(&channel, "x").await.map_err(|status| status.code), Err(Code::Unavailable));
            }
            for bad in ["nonsense", "https://127.0.0.1:1", "no-such-host.invalid:80"] {
                let channel = Channel::new(bad.to_owned(), ChannelConfig::default());
                assert_eq!(echo(&channel, "x").await.map_err(|status| status.code), Err(Code::Unavailable), "{bad}");
            }
        });
    }
}

#[test]
fn health_can_be_watched() {
    executor::run_one(executor::IoChoice::Epoll, || async {
        let any = "127.0.0.1:0".parse().expect("an address");
        let listener = TcpListener::bind(any).await.expect("a free port");
        let address = listener.local_addr().expect("bound").to_string();
        let health = Health::new();
        let router = net::Router::new().add(health.service());
        let server = net::Server::new(Rc::new(router), None, ServerConfig::default(), Rc::default());
        executor::spawn_local(Class::Foreground, async move {
            while let Ok((stream, _)) = listener.accept().await {
                let server = server.clone();
                executor::spawn_local(Class::Foreground, async move { server.serve(stream).await });
            }
        });
        let client = HealthClient::new(Channel::new(address, ChannelConfig::default()));
        let request = HealthCheckRequest { service: "tikv".to_owned() };
        let mut watch = client.watch(CallContext::default(), &request).await.expect("a stream");
        let mut seen = vec![watch.next().await.expect("a message").expect("not the end").status];
        for serving in [Serving::Yes, Serving::Yes, Serving::No, Serving::Unknown] {
            health.set("tikv", serving);
            if serving != Serving::Yes || seen.len() == 1 {
                seen.push(watch.next().await.expect("a message").expect("not the end").status);
            }
        }
        assert_eq!(seen, [3, 1, 2, 0], "unknown service, serving, not serving, unknown");
        let checked = client.check(CallContext::default(), &HealthCheckRequest::default()).await.expect("a response");
        assert_eq!(checked.status, 1);
        health.stop();
        assert_eq!(watch.next().await.expect("a message").expect("not the end").status, 2, "not serving");
        assert_eq!(watch.next().await.map_err(|status| status.code), Err(Code::Unavailable), "the watch ends");
        let checked = client.check(CallContext::default(), &HealthCheckRequest::default()).await.expect("a response");
        assert_eq!(checked.status, 2);
    });
}

#[test]
fn dropping_a_channel_closes_its_connection_and_updates_the_gauge() {
    for io in io_backends() {
        let server = TestServer::start(io, ServerConfig::default());
        let address = server.address.to_string();
        executor::run_one(io, move || async move {
            let metrics: Rc<net::NetMetrics> = Rc::default();
            let new = || Channel::with_metrics(address.clone(), ChannelConfig::default(), Rc::clone(&metrics));
            let (first, second) = (new(), new());
            for channel in [&first, &second] {
                echo(channel, "x").await.expect("a response");
            }
            assert_eq!(metrics.connections.get(), 2);
            drop(first);
            let closed = async {
                while metrics.connections.get() != 1 {
                    executor::sleep(Duration::from_millis(1)).await;
                }
            };
            executor::timeout(Duration::from_secs(30), closed).await.expect("closed");
            echo(&second, "x").await.expect("the other channel still works");
        });
        server.wait_for("connections", |open| open == 0);
    }
}

/// A simulated server and client.
struct SimCluster {
    sim: Sim,
    server: SimNode,
    client: SimNode,
}

const ADDRESS: &str = "10.0.0.1:7000";

impl SimCluster {
    fn new(seed: u64) -> SimCluster {
        let sim = Sim::new(seed, SimConfig::default());
        let server = sim.add_node("server", "10.0.0.1".parse().expect("an address"));
        let client = sim.add_node("client", "10.0.0.2".parse().expect("an address"));
        let cluster = SimCluster { sim, server, client };
        cluster.serve(ServerConfig::default());
        cluster
    }

    fn serve(&self, config: ServerConfig) {
        self.sim.start(self.server, 1, move |_| {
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
    }

    fn run<T: 'static>(&self, future: impl Future<Output = T> + 'static) -> T {
        self.sim.block_on(self.client, future, LIMIT).expect("done within the limit")
    }
}

#[test]
fn simulated_calls_of_all_shapes_are_deterministic() {
    let hash = |seed| {
        let cluster = SimCluster::new(seed);
        cluster.run(exercise(ADDRESS.to_owned(), ChannelConfig::default()));
        cluster.sim.event_hash()
    };
    for seed in 0..5 {
        assert_eq!(hash(seed), hash(seed), "seed {seed}");
    }
    assert_ne!(hash(1), hash(2));
}

#[test]
fn a_channel_outlives_restarts_and_partitions_of_its_server() {
    for seed in 0..20 {
        let cluster = SimCluster::new(seed);
        let channel: Rc<RefCell<Option<Channel>>> = Rc::default();
        let made = Rc::clone(&channel);
        cluster.run(async move {
            let new = Channel::new(ADDRESS.to_owned(), ChannelConfig::default());
            echo(&new, "first").await.expect("a response");
            *made.borrow_mut() = Some(new);
        });
        let channel = channel.borrow().clone().expect("made above");
        cluster.sim.kill(cluster.server);
        let down = channel.clone();
        cluster.run(async move {
            let failed = echo(&down, "x").await.expect_err("the server is down");
            assert_eq!(failed.code, Code::Unavailable, "{failed}");
        });
        cluster.serve(ServerConfig::default());
        let up = channel.clone();
        cluster.run(async move {
            let mut attempts = 0;
            while echo(&up, "x").await.is_err() {
                attempts += 1;
                assert!(attempts < 100, "the channel did not reconnect");
                executor::sleep(Duration::from_millis(100)).await;
            }
        });
        // Keepalive pings detect a silent server in about 13 s, although the call has no deadline.
        cluster.sim.partition(cluster.server, cluster.client);
        let silent = channel.clone();
        cluster.run(async move {
            let started = executor::now();
            let failed = echo(&silent, "x").await.expect_err("the server is partitioned");
            assert_eq!(failed.code, Code::Unavailable, "{failed}");
            let took = executor::now().since(started);
            assert!(took > Duration::from_secs(12) && took < Duration::from_secs(15), "{took:?}");
        });
        cluster.sim.heal(cluster.server, cluster.client);
        cluster.run(async move {
            let mut attempts = 0;
            while echo(&channel, "x").await.is_err() {
                attempts += 1;
                assert!(attempts < 100, "the channel did not reconnect");
                executor::sleep(Duration::from_millis(100)).await;
            }
        });
    }
}

/// The burst makes the windows grow, and ends with a different amount of unreturned credit for each size.
#[test]
fn a_stream_continues_after_a_burst_and_a_quiet_period() {
    const MESSAGE_BYTES: usize = 256 << 10;
    for messages in [96, 112, 128] {
        let cluster = SimCluster::new(1);
        let link = Link { latency: Duration::from_millis(20), jitter: Duration::ZERO, reset_rate: 0.0 };
        cluster.sim.set_link(cluster.client, cluster.server, link);
        cluster.sim.set_link(cluster.server, cluster.client, link);
        cluster.run(async move {
            let channel = Channel::new(ADDRESS.to_owned(), ChannelConfig::default());
            let (mut inbound, outbound) =
                channel.stream("/test.Test/Bidi", context(&[], None)).await.expect("a stream");
            let sender = outbound.clone();
            executor::spawn_local(Class::Foreground, async move {
                for _ in 0..messages {
                    send(&sender, vec![0; MESSAGE_BYTES]).await.expect("sent");
                }
            });
            for _ in 0..messages {
                next(&mut inbound).await.expect("an echo");
            }
            for _ in 0..6 {
                executor::sleep(Duration::from_secs(10)).await;
                send(&outbound, "later").await.expect("sent");
                let echoed = executor::timeout(Duration::from_secs(5), next(&mut inbound)).await;
                assert_eq!(echoed.ok(), Some(Ok(Some("later".into()))), "after {messages} messages");
            }
        });
    }
}

#[test]
fn responses_match_their_calls_over_a_lossy_link() {
    for seed in 0..20 {
        let cluster = SimCluster::new(seed);
        let bad = Link { latency: Duration::from_micros(50), jitter: Duration::from_millis(20), reset_rate: 0.002 };
        cluster.sim.set_link(cluster.client, cluster.server, bad);
        cluster.sim.set_link(cluster.server, cluster.client, bad);
        let (good, failed) = cluster.run(async {
            let channel = Channel::new(ADDRESS.to_owned(), ChannelConfig::default());
            let (good, failed) = (Rc::new(Cell::new(0)), Rc::new(Cell::new(0)));
            let tasks: Vec<_> = (0..20u32)
                .map(|task| {
                    let (channel, good, failed) = (channel.clone(), Rc::clone(&good), Rc::clone(&failed));
                    executor::spawn_local(Class::Foreground, async move {
                        for call in 0..50u32 {
                            let message = Bytes::from([task.to_be_bytes(), call.to_be_bytes()].concat());
                            match echo(&channel, message.clone()).await {
                                Ok(back) => {
                                    assert_eq!(back, message);
                                    good.set(good.get() + 1);
                                }
                                Err(status) => {
                                    assert_eq!(status.code, Code::Unavailable, "{status}");
                                    failed.set(failed.get() + 1);
                                    executor::sleep(Duration::from_millis(50)).await;
                                }
                            }
                        }
                    })
                })
                .collect();
            for task in tasks {
                task.await;
            }
            (good.get(), failed.get())
        });
        assert_eq!(good + failed, 1000);
        assert!(good > 200, "seed {seed}: {good} of 1000");
    }
}

#[test]
fn the_server_drops_a_client_that_ignores_pings() {
    let cluster = SimCluster::new(7);
    cluster.sim.kill(cluster.server);
    let closed = Rc::new(Cell::new(false));
    let config = ServerConfig {
        keepalive_interval: Some(Duration::from_secs(2)),
        keepalive_timeout: Duration::from_secs(1),
        ..ServerConfig::default()
    };
    let seen = Rc::clone(&closed);
    cluster.sim.start(cluster.server, 1, move |_| {
        let (config, seen) = (config.clone(), Rc::clone(&seen));
        Box::pin(async move {
            let listener = TcpListener::bind(ADDRESS.parse().expect("an address")).await.expect("a free port");
            let server = server(Arc::new(HandlerCounts::default()), config, Rc::default());
            let (stream, _) = listener.accept().await.expect("a client");
            server.serve(stream).await;
            seen.set(true);
            std::future::pending::<()>().await;
        })
    });
    let kept = cluster.run(async {
        let channel = Channel::new(ADDRESS.to_owned(), ChannelConfig::default());
        echo(&channel, "x").await.expect("a response");
        channel
    });
    cluster.sim.run_for(Duration::from_secs(20));
    assert!(!closed.get(), "an idle client that acknowledges pings stays connected");
    cluster.sim.partition(cluster.server, cluster.client);
    cluster.sim.run_for(Duration::from_secs(5));
    assert!(closed.get(), "a partitioned client is dropped");
    drop(kept);
}

#[test]
fn shapes_of_the_echo_service() {
    use proto::rpc::Service;
    assert_eq!(net::echo::Echo.shape("Call"), Some(Shape::Unary));
    assert_eq!(net::echo::Echo.shape("Stream"), Some(Shape::Bidi));
    assert_eq!(net::echo::Echo.shape("call"), None);
}
