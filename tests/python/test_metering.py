"""Who uses a node: the records for Top SQL, and the status port's list."""

import copy
import json
import time
import urllib.request
from collections import Counter
from collections.abc import Iterator

import grpc
import pytest
from client.batch import Stream
from client.calls import commit, get, prewrite, put, scan
from client.cluster import CALL_SECONDS, Client, Cluster
from client.metering import FREQUENT_REPORTS, Subscriber
from client.patience import wait_for
from client.protos import MeteringStub, TikvStub, kv, metering

TAGS_MAX = 8
KEYSPACE = b"\x00\x00\x07"


@pytest.fixture(scope="module")
def cluster(start) -> Iterator[Cluster]:
    config = f"{FREQUENT_REPORTS}resource-metering.max-resource-groups = {TAGS_MAX}\nstorage.api-version = 2\n"
    with start("metering", api_version=kv.V2, cores=2, config=config) as cluster:
        wait_for("the split of the default keyspace", lambda: cluster.place(b"x" + KEYSPACE).region.start_key)
        yield cluster


@pytest.fixture(scope="module")
def subscriber(cluster: Cluster) -> Iterator[Subscriber]:
    with Subscriber(cluster.stores[0]) as subscriber:
        client = cluster.client(b"r" + KEYSPACE).using(resource_group_tag=b"first")

        def is_counted() -> bool:
            client.ask(kv.RawGetRequest(key=b"r" + KEYSPACE))
            return subscriber.total(b"first", "network_in_bytes") > 0

        wait_for("the first record", is_counted)
        yield subscriber


@pytest.fixture(scope="module")
def connections(cluster: Cluster) -> Iterator[list]:
    """Connections to both cores, so that the requests of some are forwarded."""
    stores = [copy.copy(cluster.stores[0]) for _ in range(4)]
    for store in stores:
        store.channel = grpc.insecure_channel(store.address, options=[("grpc.use_local_subchannel_pool", 1)])
        store.stub = TikvStub(store.channel)
    yield [Client(store, cluster.client(b"r" + KEYSPACE).context) for store in stores]
    for store in stores:
        store.channel.close()


def usage(cluster: Cluster) -> dict:
    with urllib.request.urlopen(f"{cluster.stores[0].status}/usage", timeout=CALL_SECONDS) as response:
        return json.load(response)


def test_each_tag_gets_its_keys_bytes_and_time(cluster, subscriber, connections):
    raw, txn = ([mode + KEYSPACE + b"%04d" % number for number in range(2000)] for mode in (b"r", b"x"))
    began, hops = int(time.time()), cluster.stores[0].metric("basalt_service_hops_total")
    writer = cluster.client(txn[0]).using(resource_group_tag=b"write")
    start_ts = cluster.timestamps(3)
    assert not writer.ask(prewrite(start_ts, *(put(key, b"v" * 300) for key in txn))).errors
    assert not writer.ask(commit(start_ts, start_ts + 1, *txn)).HasField("error")
    for client in connections:
        raw_reader, putter = (client.using(resource_group_tag=tag) for tag in (b"get", b"put"))
        reader, scanner = (
            Client(client.store, writer.context).using(resource_group_tag=tag) for tag in (b"get", b"scan")
        )
        with Stream(client.store) as stream:
            stream.ask(putter.filled(kv.RawPutRequest(key=key, value=b"12345")) for key in raw[:10])
            stream.ask(raw_reader.filled(kv.RawGetRequest(key=key)) for key in raw[:20])
            stream.ask(reader.filled(get(key, start_ts + 2)) for key in txn[:10])
        putter.ask(kv.RawPutRequest(key=raw[0], value=b"12345"))
        reader.ask(get(txn[0], start_ts + 2))
        assert len(scanner.ask(scan(txn[0], txn[-1], start_ts + 2, limit=1500)).pairs) == 1500
    assert cluster.stores[0].metric("basalt_service_hops_total") > hops

    expected = {b"write": (0, 4000), b"put": (0, 44), b"get": (84, 0), b"scan": (6000, 0)}

    def keys() -> dict:
        return {tag: (subscriber.total(tag, "read_keys"), subscriber.total(tag, "write_keys")) for tag in expected}

    wait_for("the last records", lambda: subscriber.total(b"scan", "network_out_bytes") > 6000 * 300)
    wait_for("the keys of all tags", lambda: keys() == expected)
    assert subscriber.total(b"get", "logical_read_bytes") == 40 * 5 + 44 * 300
    assert subscriber.total(b"write", "logical_write_bytes") > 2000 * 300
    assert subscriber.total(b"write", "network_in_bytes") > 2000 * 300
    assert subscriber.total(b"write", "cpu_time_ms") + subscriber.total(b"scan", "cpu_time_ms") > 0
    for tag in expected:
        seconds = [item.timestamp_sec for item in subscriber.items[tag]]
        assert began <= min(seconds) and max(seconds) <= time.time()


def test_further_tags_and_overlong_ones_count_under_the_empty_tag(cluster, subscriber):
    key, tags = b"r" + KEYSPACE + b"many", [b"many%d" % number for number in range(300)]
    client = cluster.client(key)
    client.using(resource_group_tag=b"many").ask(kv.RawPutRequest(key=key, value=b"v"))
    with Stream(client.store) as stream:
        stream.ask(
            client.using(resource_group_tag=tag).filled(kv.RawGetRequest(key=key)) for tag in [*tags, b"x" * 257]
        )
    wait_for("all reads", lambda: sum(subscriber.total(tag, "read_keys") for tag in [*tags, b""]) == 301)
    named = Counter(item.timestamp_sec for tag in tags for item in subscriber.items[tag])
    assert 0 < max(named.values()) <= TAGS_MAX


def test_the_status_port_tells_clients_without_tags_apart(cluster, connections):
    assert usage(cluster)["store_id"] == cluster.stores[0].id
    for count, client in enumerate(connections, 1):
        for _ in range(count):
            client.using(request_source="apart").ask(kv.RawGetRequest(key=b"r" + KEYSPACE + b"absent"))

    def rows() -> list:
        return [row for row in usage(cluster)["rows"] if row["source"] == "apart"]

    wait_for("a row per connection", lambda: sorted(row["usage"]["requests"] for row in rows()) == [1, 2, 3, 4])
    assert {(row["keyspace_id"], row["host"], row["command"]) for row in rows()} == {(7, "127.0.0.1", "RawGet")}


def test_subscribers_are_limited_and_one_that_leaves_frees_its_place(cluster, subscriber):
    stub, client = (
        MeteringStub(cluster.stores[0].channel),
        cluster.client(b"r" + KEYSPACE).using(resource_group_tag=b"again"),
    )
    calls = [stub.Subscribe(metering.ResourceMeteringRequest(), timeout=CALL_SECONDS) for _ in range(16)]
    refused = wait_for("a refusal", lambda: [call for call in calls if call.done()])
    assert [call.code() for call in refused] == [grpc.StatusCode.RESOURCE_EXHAUSTED]
    for call in calls:
        call.cancel()
    # A response on the same connection shows that the node has read the cancellations.
    client.ask(kv.RawGetRequest(key=b"r" + KEYSPACE))
    with Subscriber(cluster.stores[0]) as later:

        def both_get_records() -> bool:
            client.ask(kv.RawGetRequest(key=b"r" + KEYSPACE))
            return bool(later.items[b"again"] and subscriber.items[b"again"])

        wait_for("records for both subscribers", both_get_records)
