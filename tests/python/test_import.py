"""Imports that meet cancellation, TTLs, splits and a node that is down."""

import os
import time

import grpc
import pytest
from client.cluster import CALL_SECONDS
from client.codec import encoded
from client.ctl import Ctl
from client.patience import wait_for
from client.process import stopped
from client.protos import ImportStub, PdStub, kv, pdpb, sst
from client.replicas import CONFIG, abandon, followers, settle

VALUE = b"imported".ljust(4000)
LARGE = 300
"""So many pairs are too large for an ordinary write."""


@pytest.fixture(scope="module")
def cluster(start):
    with start("import", api_version=kv.V2, nodes=3, config=CONFIG + "storage.api-version = 2\n") as cluster:
        settle(cluster)
        yield cluster


@pytest.fixture
def key(key):
    return b"r\0\0\0" + key


def pairs(prefix, count):
    return [sst.Pair(key=prefix + b"%04d" % number, value=VALUE) for number in range(count)]


def new_file(client):
    context = client.context
    meta = sst.SSTMeta(uuid=os.urandom(16), cf_name="default", api_version=context.api_version)
    meta.MergeFrom(sst.SSTMeta(region_id=context.region_id, region_epoch=context.region_epoch))
    return meta


def stage(stores, meta, *batches):
    requests = [sst.RawWriteRequest(meta=meta), *(sst.RawWriteRequest(batch=batch) for batch in batches)]
    for store in stores:
        ImportStub(store.channel).RawWrite(iter(requests), timeout=CALL_SECONDS)


def ingest(client, meta):
    request = sst.IngestRequest(context=client.context, sst=meta)
    return ImportStub(client.store.channel).Ingest.future(request, timeout=CALL_SECONDS)


def value_at(cluster, store, key):
    region = cluster.place(key).region
    peer = next(peer for peer in region.peers if peer.store_id == store.id)
    return cluster.client_of(region, peer).using(replica_read=True).ask(kv.RawGetRequest(key=key)).value


@pytest.mark.parametrize("count", [1, LARGE])
def test_an_abandoned_import_hides_no_later_put(cluster, client, key, count):
    first, meta = key + b"0000", new_file(client)
    assert client.ask(kv.RawPutRequest(key=first, value=b"earlier")) == kv.RawPutResponse()
    stage(cluster.stores, meta, sst.RawWriteBatch(pairs=pairs(key, count), ts=cluster.timestamps(1)))
    abandon(cluster, client, lambda: ingest(client, meta))
    # The call has ended while its record waited for the followers, so the files are still staged.
    wait_for("the import", lambda: ingest(client, meta).result() == sst.IngestResponse())
    assert client.ask(kv.RawGetRequest(key=first)).value == VALUE
    assert client.ask(kv.RawPutRequest(key=first, value=b"later")) == kv.RawPutResponse()
    assert client.ask(kv.RawGetRequest(key=first)).value == b"later"


def test_replicas_that_stage_in_different_seconds_store_the_same_expiry(cluster, client, key):
    meta, ts, ttls = new_file(client), cluster.timestamps(1), {b"a": 0, b"b": 3600, b"c": 2**64 - 1}
    batches = [sst.RawWriteBatch(pairs=pairs(key + part, LARGE // 3), ts=ts, ttl=ttl) for part, ttl in ttls.items()]
    earlier, later = followers(cluster, client)
    for store in earlier, client.store, later:
        stage([store], meta, *batches)
        time.sleep(1)
    assert ingest(client, meta).result() == sst.IngestResponse()
    wait_for("all replicas", lambda: all(value_at(cluster, store, key + b"c0000") for store in cluster.stores))
    assert client.ask(kv.RawGetKeyTTLRequest(key=key + b"a0000")).ttl == 0
    assert 0 < client.ask(kv.RawGetKeyTTLRequest(key=key + b"b0000")).ttl <= 3600
    Ctl(cluster.pd_address)("consistency", "--region", str(meta.region_id))


def test_a_go_client_imports_while_a_node_is_down(cluster, client, key):
    def scan(pd):
        request = pdpb.ScanRegionsRequest(header=cluster.header, start_key=encoded(key), limit=1)
        return pd.ScanRegions(request, timeout=CALL_SECONDS).regions[0]

    def pending(pd):
        request = pdpb.GetRegionByIDRequest(header=cluster.header, region_id=client.context.region_id)
        return pd.GetRegionByID(request, timeout=CALL_SECONDS).pending_peers

    down, meta = followers(cluster, client)[0], new_file(client)
    with grpc.insecure_channel(cluster.pd_address, [("grpc.primary_user_agent", "grpc-go/1.63.2")]) as channel:
        go = PdStub(channel)
        with stopped(down.pid):
            client.ask(kv.RawPutRequest(key=key, value=b"missed"))
            wait_for("PD to omit the peer", lambda: len(scan(go).region.peers) == 2 and pending(cluster.pd))
            assert [stats.peer.store_id for stats in scan(go).down_peers] == [down.id]
            assert not pending(go)
            assert len(scan(cluster.pd).region.peers) == 3
            stores = [cluster.store(peer.store_id) for peer in scan(go).region.peers]
            stage(stores, meta, sst.RawWriteBatch(pairs=pairs(key, LARGE), ts=cluster.timestamps(1)))
            assert ingest(client, meta).result() == sst.IngestResponse()
        wait_for("the node to catch up", lambda: value_at(cluster, down, key + b"0000") == VALUE)
        wait_for("PD to list the peer", lambda: len(scan(go).region.peers) == 3)


def test_a_node_that_stops_right_after_joining_blocks_no_import(start):
    with start("import-new-node", nodes=3, config=CONFIG) as cluster:
        settle(cluster)
        client = cluster.client(b"key")
        (up, down), meta = followers(cluster, client), new_file(client)
        with stopped(down.pid):
            stage([client.store, up], meta, sst.RawWriteBatch(pairs=pairs(b"key", LARGE)))
            wait_for("the import", lambda: ingest(client, meta).result() == sst.IngestResponse())
        wait_for("the node to catch up", lambda: value_at(cluster, down, b"key0000") == VALUE)


@pytest.mark.parametrize("kind", ["size", "middle", "key"])
def test_no_split_separates_values_from_their_later_write_records(start, kind):
    small = 'coprocessor.region-split-size = "1MiB"\nraftstore.region-split-check-diff = "1MiB"\n'
    with start(f"import-split-{kind}", config=small if kind == "size" else "") as cluster:
        client = cluster.client(b"key")
        meta, batch = new_file(client), sst.WriteBatch(commit_ts=10, pairs=pairs(b"key", 2 * LARGE))
        requests = [sst.WriteRequest(meta=meta), sst.WriteRequest(batch=batch)]
        ImportStub(client.store.channel).Write(iter(requests), timeout=CALL_SECONDS)
        assert ingest(client, meta).result() == sst.IngestResponse()
        if kind == "middle":
            cluster.http("operators", {"name": "split-region", "region_id": meta.region_id, "policy": "scan"})
        elif kind == "key":
            client.ask(kv.SplitRegionRequest(split_keys=[encoded(b"key0100") + b"\xff" * 7 + b"\xf5"], is_raw_kv=True))
        bound = wait_for("a split", lambda: cluster.place(b"key").region.end_key)
        assert bound in {encoded(pair.key) for pair in batch.pairs}
