//! Tests of the Raft client against a simulated server, over slow or hanging connections.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use executor::io::{AsyncRead, AsyncWrite, ReadBuf};
use executor::net::{TcpListener, TcpStream};
use executor::sim::{Sim, SimConfig};
use prost::Message as _;
use proto::metapb;
use proto::raft_serverpb::{Done, RaftMessage, SnapshotChunk};
use proto::rpc::{Channel as _, Inbound, Outbound, RawInbound, RawOutbound, Service, Shape};
use raftstore::eraftpb::{Entry, Message, MessageType};

use super::*;

const ADDRESS: &str = "10.0.0.1:20160";
const STORE: StoreId = StoreId(2);
const TICK: Duration = Duration::from_millis(100);
const MIB: usize = 1 << 20;
/// 25 Mbit/s and 640 kbit/s.
const SLOW_LINK: usize = 3 * MIB;
const VERY_SLOW_LINK: usize = 80 << 10;

/// The receiving store and its network.
#[derive(Default)]
struct Receiver {
    /// The rate of each connection; 0 is unlimited.
    bytes_per_second: Cell<usize>,
    connections: Cell<usize>,
    /// The connections that are never read again, numbered in the order of opening.
    hung: RefCell<BTreeSet<usize>>,
    received: RefCell<Vec<MessageType>>,
    frames: Cell<usize>,
}

impl Receiver {
    fn count(&self, kind: MessageType) -> usize {
        self.received.borrow().iter().filter(|found| **found == kind).count()
    }
}

struct Handler(Rc<Receiver>);

impl Service for Handler {
    fn name(&self) -> &'static str {
        "tikvpb.Tikv"
    }

    fn shape(&self, method: &str) -> Option<Shape> {
        Some(if method == "RawPut" { Shape::Unary } else { Shape::ClientStream })
    }

    /// Never responds, so that the request's memory stays in use.
    fn unary(&self, _: &str, _: CallContext, _: Bytes) -> LocalFuture<Result<Bytes, Status>> {
        Box::pin(std::future::pending())
    }

    fn stream(
        &self,
        method: &str,
        _: CallContext,
        mut inbound: Box<dyn RawInbound>,
        outbound: Rc<dyn RawOutbound>,
    ) -> LocalFuture<Result<(), Status>> {
        if method == "Snapshot" {
            return Box::pin(async move {
                let mut chunks = Inbound::new(inbound);
                while crate::snapshot::receive::next_chunk(&mut chunks).await?.is_some() {}
                Outbound::new(outbound).send(&Done::default()).await
            });
        }
        inbound.skip_memory_queue();
        let (receiver, mut batches) = (self.0.clone(), Inbound::<tikvpb::BatchRaftMessage>::new(inbound));
        Box::pin(async move {
            while let Some(batch) = batches.next().await? {
                receiver.frames.update(|frames| frames + 1);
                let kind = |sent: RaftMessage| Message::decode(sent.message).expect("a message").msg_type();
                receiver.received.borrow_mut().extend(batch.msgs.into_iter().map(kind));
            }
            Ok(())
        })
    }
}

/// A socket that is read at the receiver's rate.
struct Throttled {
    socket: TcpStream,
    number: usize,
    receiver: Rc<Receiver>,
    pause: Option<executor::Sleep>,
}

impl AsyncRead for Throttled {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<std::io::Result<()>> {
        if self.receiver.hung.borrow().contains(&self.number) {
            return Poll::Pending;
        }
        if let Some(pause) = &mut self.pause {
            ready!(Pin::new(pause).poll(cx));
        }
        self.pause = None;
        let mut piece = vec![0; out.remaining().min(16 << 10)];
        let mut piece = ReadBuf::new(&mut piece);
        ready!(Pin::new(&mut self.socket).poll_read(cx, &mut piece))?;
        out.put_slice(piece.filled());
        let micros = (piece.filled().len() * 1_000_000).checked_div(self.receiver.bytes_per_second.get());
        self.pause = micros.map(|micros| executor::sleep(Duration::from_micros(micros as u64)));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Throttled {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<std::io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

async fn serve(receiver: Rc<Receiver>) {
    let listener = TcpListener::bind(ADDRESS.parse().expect("an address")).await.expect("a free port");
    let router = Rc::new(net::Router::new().add(Rc::new(Handler(receiver.clone()))));
    let config = net::ServerConfig { core_inbound_bytes: MIB as u64, ..Default::default() };
    let server = Rc::new(net::Server::new(router, None, config, Rc::default()));
    while let Ok((socket, _)) = listener.accept().await {
        let number = receiver.connections.replace(receiver.connections.get() + 1);
        let (server, socket) = (server.clone(), Throttled { socket, number, receiver: receiver.clone(), pause: None });
        executor::spawn_local(Class::Foreground, async move { server.serve_stream(socket, None).await });
    }
}

/// The sending core.
struct Sender {
    client: RaftClient,
    receiver: Rc<Receiver>,
    lost: Rc<Cell<usize>>,
}

impl Sender {
    fn send(&self, kind: MessageType, index: u64, bytes: usize) {
        self.client.send_raft(STORE, message(kind, index, bytes));
    }

    /// Calls `each` on every tick until `count` appends have arrived. Returns the number of ticks.
    async fn ticks_until_appends(&self, count: usize, each: impl Fn()) -> usize {
        let mut ticks = 0;
        while self.receiver.count(MessageType::MsgAppend) < count {
            each();
            executor::sleep(TICK).await;
            ticks += 1;
        }
        ticks
    }
}

fn message(kind: MessageType, index: u64, bytes: usize) -> RaftMessage {
    let entries = vec![Entry { data: vec![7; bytes].into(), ..Default::default() }];
    let message = Message { msg_type: kind as i32, from: 11, to: 12, term: 6, index, entries, ..Default::default() };
    RaftMessage {
        region_id: 1,
        to_peer: Some(metapb::Peer { id: 12, store_id: STORE.0, ..Default::default() }),
        message: message.encode_to_vec().into(),
        ..Default::default()
    }
}

fn simulate<T: 'static>(
    config: ShardConfig,
    bytes_per_second: usize,
    test: impl AsyncFnOnce(Sender) -> T + 'static,
) -> T {
    // Socket buffers as large as Linux allows by default.
    let sim = Sim::new(1, SimConfig { window_bytes: 6 * MIB, short_io_one_in: 0, ..SimConfig::default() });
    let [to, from] = ["10.0.0.1", "10.0.0.2"].map(|ip| sim.add_node(ip, ip.parse().expect("an address")));
    let receiver = Rc::new(Receiver { bytes_per_second: bytes_per_second.into(), ..Default::default() });
    sim.spawn_on(to, serve(receiver.clone()));
    sim.run_for(TICK);
    let test = async move {
        let lost = Rc::new(Cell::new(0));
        let counted = lost.clone();
        let resolve: Resolve = Rc::new(|_, _| Box::pin(std::future::ready(Some(ADDRESS.to_owned()))));
        let on_unreachable: OnUnreachable = Rc::new(move |_, _| counted.set(counted.get() + 1));
        let client = RaftClient::new(
            ClusterId(1),
            resolve,
            on_unreachable,
            Rc::new(|| {}),
            net::ChannelConfig::default(),
            &config,
        );
        test(Sender { client, receiver, lost }).await
    };
    sim.block_on(from, test, Duration::from_secs(120)).expect("everything arrives")
}

#[test]
fn only_appends_wait_behind_a_large_entry() {
    use MessageType::*;
    const KINDS: [MessageType; 10] = [
        MsgHeartbeat,
        MsgHeartbeatResponse,
        MsgAppendResponse,
        MsgRequestPreVote,
        MsgRequestPreVoteResponse,
        MsgRequestVote,
        MsgRequestVoteResponse,
        MsgReadIndex,
        MsgReadIndexResp,
        MsgTimeoutNow,
    ];
    let overtaking = |injected_bug| {
        simulate(
            ShardConfig { testing: crate::TestConfig { injected_bug, ..Default::default() }, ..Default::default() },
            SLOW_LINK,
            async |sender| {
                sender.send(MsgAppend, 5, 6 * MIB);
                sender.send(MsgAppend, 6, 0);
                KINDS.into_iter().for_each(|kind| sender.send(kind, 0, 0));
                assert!(sender.ticks_until_appends(2, || {}).await >= 20, "the link is slow");
                sender.receiver.received.take().into_iter().take_while(|kind| *kind != MsgAppend).collect::<Vec<_>>()
            },
        )
    };
    assert_eq!(overtaking(None), KINDS);
    assert_eq!(overtaking(Some(InjectedBug::HeartbeatsQueuedBehindEntries)), []);
}

#[test]
fn votes_with_long_bounds_delay_no_other_message() {
    use MessageType::*;
    for (votes, bound_bytes, delivered) in [(500, 7000, 500), (10, 3 * MIB, 2)] {
        simulate(ShardConfig::default(), SLOW_LINK, async move |sender| {
            let bound = Bytes::from(vec![b'k'; bound_bytes]);
            let vote = RaftMessage { start_key: bound.clone(), end_key: bound, ..message(MsgRequestPreVote, 0, 0) };
            (0..votes).for_each(|_| sender.client.send_raft(STORE, vote.clone()));
            let others = [MsgHeartbeat, MsgRequestVote, MsgAppend];
            others.into_iter().for_each(|kind| sender.send(kind, 0, 0));
            executor::sleep(TICK).await;
            assert_eq!(others.map(|kind| sender.receiver.count(kind)), [1; 3]);
            executor::sleep(100 * TICK).await;
            assert_eq!(sender.receiver.count(MsgRequestPreVote), delivered, "the queue is bounded in bytes");
        });
    }
}

#[test]
fn a_round_of_a_thousand_regions_is_one_frame_in_each_direction() {
    for kind in [MessageType::MsgAppend, MessageType::MsgAppendResponse] {
        simulate(ShardConfig::default(), 0, async move |sender| {
            for region_id in 1..=1000 {
                let bytes = if kind == MessageType::MsgAppend { 500 } else { 0 };
                sender.client.send_raft(STORE, RaftMessage { region_id, ..message(kind, 5, bytes) });
            }
            executor::sleep(TICK).await;
            assert_eq!((sender.receiver.count(kind), sender.receiver.frames.get()), (1000, 1));
        });
    }
}

#[test]
fn a_probe_is_not_repeated_while_it_is_in_flight() {
    simulate(ShardConfig::default(), SLOW_LINK, async |sender| {
        let probe = || sender.send(MessageType::MsgAppend, 5, 6 * MIB);
        sender.ticks_until_appends(1, probe).await;
        executor::sleep(100 * TICK).await;
        let copies = sender.receiver.count(MessageType::MsgAppend);
        assert!(copies <= 2, "{copies} copies");
        // The follower may have dropped it.
        probe();
        sender.ticks_until_appends(copies + 1, || {}).await;
    });
}

#[test]
fn a_full_data_queue_drops_appends_but_no_heartbeats() {
    let config = ShardConfig { raft_queue_bytes: 0, entry_max_bytes: MIB as u64, ..Default::default() };
    simulate(config, SLOW_LINK, async |sender| {
        for index in 1..=10 {
            sender.send(MessageType::MsgAppend, index, MIB);
            sender.send(MessageType::MsgHeartbeat, 0, 0);
        }
        sender.ticks_until_appends(2, || {}).await;
        assert_eq!((sender.lost.get(), sender.receiver.count(MessageType::MsgHeartbeat)), (8, 10));
    });
}

#[test]
fn a_very_slow_connection_is_kept() {
    simulate(ShardConfig::default(), VERY_SLOW_LINK, async |sender| {
        sender.send(MessageType::MsgAppend, 5, 4 * MIB);
        sender.ticks_until_appends(1, || sender.send(MessageType::MsgHeartbeat, 0, 0)).await;
        assert_eq!((sender.lost.get(), sender.receiver.connections.get()), (0, 2));
    });
}

/// Returns the ticks until the next append arrives after the `hung` connections stall. Connection 0 is for control.
fn ticks_to_recover(hung: &'static [usize], bytes: usize) -> usize {
    simulate(ShardConfig::default(), 0, async move |sender| {
        let index = Cell::new(0);
        let replicate = || {
            sender.send(MessageType::MsgHeartbeat, 0, 0);
            sender.send(MessageType::MsgAppend, index.replace(index.get() + 1), bytes);
        };
        sender.send(MessageType::MsgHeartbeat, 0, 0);
        executor::sleep(TICK).await;
        sender.ticks_until_appends(10, replicate).await;
        sender.receiver.hung.borrow_mut().extend(hung);
        sender.ticks_until_appends(11, replicate).await
    })
}

#[test]
fn connections_that_hang_are_replaced() {
    let (both, data_alone) = (ticks_to_recover(&[0, 1], MIB / 2), ticks_to_recover(&[1], 100));
    assert!((2..=23).contains(&both) && (2..=23).contains(&data_alone), "after {both} and {data_alone} ticks");
}

#[test]
fn a_slow_snapshot_arrives_and_delays_no_append() {
    simulate(ShardConfig::default(), VERY_SLOW_LINK, async |sender| {
        let channel = sender.client.snapshot_channel(STORE).await.expect("an address");
        let (chunks, done) = tikvpb::TikvClient::new(channel).snapshot(CallContext::default()).await.expect("a call");
        chunks.send(&SnapshotChunk { data: vec![7; 3 * MIB].into(), ..Default::default() }).await.expect("a chunk");
        chunks.close();
        executor::sleep(TICK).await;
        sender.send(MessageType::MsgAppend, 5, 100);
        assert_eq!(sender.ticks_until_appends(1, || {}).await, 1);
        done.one().await.expect("a slowly arriving chunk must not time out");
    });
}

#[test]
fn heartbeats_are_read_while_clients_use_all_memory_for_requests() {
    simulate(ShardConfig::default(), 0, async |sender| {
        let client = net::Channel::new(ADDRESS.into(), net::ChannelConfig::default());
        let put = client.unary("/tikvpb.Tikv/RawPut", CallContext::default(), vec![0; 2 * MIB].into());
        executor::spawn_local(Class::Foreground, put);
        // Twice the stream's window.
        for _ in 0..20 {
            executor::sleep(TICK).await;
            (0..200).for_each(|_| sender.send(MessageType::MsgHeartbeat, 0, 1 << 10));
        }
        executor::sleep(TICK).await;
        assert_eq!(sender.receiver.count(MessageType::MsgHeartbeat), 4000);
    });
}
