"""A heavy client stays within the node's memory quotas, and stops no other."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from client.answers import is_empty
from client.batch import Stream
from client.calls import commit, pessimistic_lock, prewrite, put
from client.crowds import Callers, Unread, connect, outcome
from client.patience import wait_for
from client.process import stopped
from client.protos import kv

MIB = 1 << 20
# The quotas of a node with the limit below: 8 MiB for requests, and 5 MiB for responses.
CONFIG = "memory-usage-limit = '256MiB'\nraftstore.raft-entry-max-size = '8MiB'\n"
REQUESTS, RESPONSES = "basalt_net_inbound_bytes", "basalt_service_answer_bytes"
CLOSED = "basalt_net_stalled_total"


@pytest.fixture(scope="module")
def small_node(start):
    with start("fair-memory", cores=1, config=CONFIG) as cluster:
        yield cluster.client(b"k")


@pytest.fixture
def node(small_node):
    yield small_node
    wait_for("all charges to end", lambda: small_node.store.metric(REQUESTS) + small_node.store.metric(RESPONSES) == 0)


def scan_of(node, rows):
    """A scan of this many values of 64 KiB."""
    for number in range(rows):
        assert is_empty(node.ask(kv.RawPutRequest(key=b"row%02d" % number, value=bytes(64 << 10))))
    return node.filled(kv.RawScanRequest(start_key=b"row", limit=rows))


def test_a_client_that_stops_reading_blocks_no_other_scan(node):
    scan, closed = scan_of(node, 8), node.store.metric(CLOSED)
    with Unread(node.store.address, [scan] * 64):
        wait_for("unread responses", lambda: node.store.metric(RESPONSES) > 2 * MIB)
        for _ in range(5):
            assert len(node.ask(scan).kvs) == 8
            assert node.store.metric(RESPONSES) < 6 * MIB
        assert node.store.metric(CLOSED) == closed


def test_stalled_connections_that_fill_the_quota_are_closed_for_another_scan(node):
    scan = scan_of(node, 48)
    with ExitStack() as stack:
        for _ in range(2):
            stack.enter_context(Unread(node.store.address, [scan] * 16))
        wait_for("an unread response", lambda: node.store.metric("basalt_net_outbound_bytes") > 2 * MIB)
        # These connections would time out after 30 s, and the scan after 5 s.
        wait_for("a complete scan", lambda: len(node.ask(scan).kvs) == 48, 20)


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
    request, charged = node.filled(kv.RawPutRequest(key=b"k", value=bytes(MIB))), []
    with ExitStack() as stack:
        streams = [stack.enter_context(Callers(node.store.address, request, 40)) for _ in range(4)]

        def have_all_stored():
            charged.append(node.store.metric(REQUESTS))
            return all(stream.outcomes["ok"] >= 5 for stream in streams)

        wait_for("puts of every stream", have_all_stored)
    assert MIB < max(charged) < 12 * MIB


def test_concurrent_large_calls_on_few_connections_are_all_stored(node):
    request = node.filled(kv.RawPutRequest(key=b"k", value=bytes(4 * MIB))).SerializeToString()
    with ExitStack() as stack, ThreadPoolExecutor(24) as pool:
        channels = [stack.enter_context(connect(node.store.address)) for _ in range(4)]

        def store(number):
            call = channels[number % 4].unary_unary("/tikvpb.Tikv/RawPut", None, kv.RawPutResponse.FromString)
            return wait_for("a stored put", lambda: outcome(call(request, timeout=60)) == "ok", 120)

        assert all(pool.map(store, range(24)))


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


def test_bulk_writes_do_not_queue_before_small_ones(start):
    with start("bulk-lane", cores=1) as cluster:
        client, queued = cluster.client(b"k"), []
        with Callers(client.store.address, client.filled(kv.RawPutRequest(key=b"k", value=bytes(2 * MIB))), 12) as bulk:
            while bulk.outcomes["ok"] < 30 and len(queued) < 5000:
                assert is_empty(client.ask(kv.RawPutRequest(key=b"small", value=b"v")))
                queued.append(client.store.metric("basalt_shard_inbox_bytes"))
        assert bulk.outcomes["ok"] >= 30 and max(queued[len(queued) // 2 :]) < 3 * MIB


def test_unread_values_of_locks_stay_within_the_quota(node):
    keys = [b"txn%03d" % number for number in range(100)]
    assert is_empty(node.ask(prewrite(10, *(put(key, bytes(4000)) for key in keys))))
    assert node.ask(commit(10, 11, *keys)).commit_version == 11
    lock = node.filled(pessimistic_lock(30, 30, *keys, return_values=True))
    with Unread(node.store.address, [lock] * 100):
        wait_for("unread responses", lambda: node.store.metric(RESPONSES) > 2 * MIB)
        # This one waits for the same latches, behind the others.
        for _ in range(20):
            assert [len(value) for value in node.ask(lock).values] == [4000] * 100
        assert node.store.metric(RESPONSES) < 6 * MIB


def test_responses_beyond_the_first_attempt_are_complete(node):
    keys = [b"big%d" % number for number in range(6)]
    for number, key in enumerate(keys):
        assert is_empty(node.ask(prewrite(10, put(key, bytes([number]) * (MIB // 2)))))
        assert node.ask(commit(10, 11, key)).commit_version == 11
    values = node.ask(pessimistic_lock(30, 30, *keys, return_values=True)).values
    assert list(values) == [bytes([number]) * (MIB // 2) for number in range(6)]

    puts = [put(b"locked%03d" % number, b"v") for number in range(500)]
    first = prewrite(40, *puts)
    first.primary_lock = bytes(4000)
    assert is_empty(node.ask(first))
    assert len(node.ask(prewrite(41, *puts)).errors) == 500


def test_a_batch_get_of_large_values_returns_them_in_order(node):
    sizes = {b"a": 600 << 10, b"b": 10, b"c": 600 << 10, b"d": 10, b"e": 600 << 10}
    for key, size in sizes.items():
        assert is_empty(node.ask(kv.RawPutRequest(key=b"batch" + key, value=key * size)))
    keys = [b"a", b"-", b"b", b"c", b"-", b"c", b"d", b"e", b"b", b"a", b"-"]
    # The second round finds the small rows in the row cache.
    for _ in range(2):
        pairs = node.ask(kv.RawBatchGetRequest(keys=[b"batch" + key for key in keys])).pairs
        assert [pair.value for pair in pairs] == [key * sizes[key] for key in keys if key in sizes]


@pytest.mark.parametrize("kind", ["prewrite", "lock"])
def test_the_copies_of_a_long_primary_are_charged(node, kind):
    keys = [kind.encode().ljust(4000, b"!"), *(b"%s%03d" % (kind.encode(), number) for number in range(999))]
    request = prewrite(60, *(put(key, b"") for key in keys)) if kind == "prewrite" else pessimistic_lock(60, 60, *keys)
    with Callers(node.store.address, node.filled(request), 4) as callers:
        wait_for("a charge for the locks", lambda: node.store.metric(RESPONSES) >= 1000 * 4000)
        wait_for("the locks", lambda: callers.outcomes["ok"] > 0)


@pytest.mark.parametrize("try_one_pc", [False, True])
def test_locks_are_refused_before_they_copy_a_long_primary(node, try_one_pc):
    request = prewrite(50, *(put(b"many%05d" % number, b"") for number in range(20_000)))
    request.primary_lock, request.try_one_pc, request.max_commit_ts = bytes(4000), try_one_pc, 1
    assert node.ask(request).region_error.raft_entry_too_large.entry_size == 20_000 * 4000
