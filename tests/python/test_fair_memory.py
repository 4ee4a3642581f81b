"""A heavy client stays within the node's memory quotas, and stops no other."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from client.answers import is_empty
from client.batch import Stream
from client.crowds import Callers, Unread, connect, outcome
from client.patience import wait_for
from client.process import stopped
from client.protos import kv

MIB = 1 << 20
# The quotas of a node with the limit below: 17 MiB for requests, and 11 MiB for responses.
CONFIG = "memory-usage-limit = '256MiB'\nraftstore.raft-entry-max-size = '8MiB'\n"
REQUESTS, RESPONSES = "basalt_net_inbound_bytes", "basalt_service_answer_bytes"


@pytest.fixture(scope="module")
def small_node(start):
    with start("fair-memory", cores=1, config=CONFIG) as cluster:
        yield cluster.client(b"k")


@pytest.fixture
def node(small_node):
    yield small_node
    wait_for("all charges to end", lambda: small_node.store.metric(REQUESTS) + small_node.store.metric(RESPONSES) == 0)


def test_a_client_that_stops_reading_blocks_no_other_scan(node):
    for number in range(32):
        assert is_empty(node.ask(kv.RawPutRequest(key=b"row%02d" % number, value=bytes(64 << 10))))
    scan = kv.RawScanRequest(start_key=b"row", limit=32)
    with Unread(node.store.address, [node.filled(scan)] * 64):
        wait_for("unread responses", lambda: node.store.metric(RESPONSES) > 4 * MIB)
        for _ in range(5):
            assert len(node.ask(scan).kvs) == 32
            assert node.store.metric(RESPONSES) < 16 * MIB


def test_unread_small_responses_limit_the_commands_that_start(node):
    assert is_empty(node.ask(kv.RawPutRequest(key=b"k", value=bytes(4000))))
    get = kv.RawGetRequest(key=b"k")
    with ExitStack() as stack:
        for _ in range(20):
            stack.enter_context(Unread(node.store.address)).send_together([node.filled(get)] * 2000)
        wait_for("commands that cannot start", lambda: node.store.metric("basalt_service_read_ahead_bytes") > 2 * MIB)
        assert 4 * MIB < node.store.metric(REQUESTS) < 30 * MIB
        assert len(node.ask(get).value) == 4000


def test_deep_streams_of_large_puts_are_slowed_down(node):
    put, charged = node.filled(kv.RawPutRequest(key=b"k", value=bytes(MIB))), []
    with ExitStack() as stack:
        streams = [stack.enter_context(Callers(node.store.address, put, 40)) for _ in range(4)]

        def have_all_stored():
            charged.append(node.store.metric(REQUESTS))
            return all(stream.outcomes["ok"] >= 5 for stream in streams)

        wait_for("puts of every stream", have_all_stored)
    assert MIB < max(charged) < 20 * MIB


def test_concurrent_large_calls_on_few_connections_are_all_stored(node):
    request = node.filled(kv.RawPutRequest(key=b"k", value=bytes(4 * MIB))).SerializeToString()
    with ExitStack() as stack, ThreadPoolExecutor(24) as pool:
        channels = [stack.enter_context(connect(node.store.address)) for _ in range(4)]

        def put(number):
            call = channels[number % 4].unary_unary("/tikvpb.Tikv/RawPut", None, kv.RawPutResponse.FromString)
            return wait_for("a stored put", lambda: outcome(call(request, timeout=60)) == "ok", 120)

        assert all(pool.map(put, range(24)))


def test_the_queue_of_one_key_leaves_its_connection_memory_for_others(start):
    with start("hot-key-memory", nodes=3, cores=1, config=CONFIG + "basalt.election-delay = '10s'\n") as cluster:
        wait_for("three replicas", lambda: len(cluster.place(b"hot").region.peers) == 3)
        client = cluster.client(b"hot")
        assert is_empty(client.ask(kv.RawPutRequest(key=b"other", value=b"v")))
        hot = client.filled(kv.RawPutRequest(key=b"hot", value=bytes(64 << 10), for_cas=True))
        followers = [store.pid for store in cluster.stores if store is not client.store]
        with Stream(client.store) as stream, stopped(*followers):
            *_, last = (stream.send([hot]) for _ in range(400))
            assert outcome(*stream.receive(last)) == "too many requests wait for one key"
