"""Basalt's commands against a mock of a TiKV store, which records the requests that would end a real one."""

import http.server
import json
import socket
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import grpc
import pytest
from client.backups import fails
from client.cluster import Cluster
from client.codec import encoded
from client.ctl import Ctl
from client.mirrors import Site
from client.process import binary
from client.protos import cdc, kv, pdpb
from client.servers import start_pd

Event = cdc.Event


class Store(grpc.GenericRpcHandler):
    def __init__(self):
        self.calls, self.keys, self.rows, self.resolved, self.feeds = [], [], [], 0, 0
        self.storage = {"api-version": 1, "enable-ttl": False}

    def service(self, details):
        method = details.method.rpartition("/")[2]
        self.calls.append(method)
        if method == "EventFeedV2":
            codecs = cdc.ChangeDataRequest.FromString, cdc.ChangeDataEvent.SerializeToString
            return grpc.stream_stream_rpc_method_handler(self.feed, *codecs)
        unary = {"RawScan": self.scan, "RawPut": lambda *_: b""}.get(method)
        return unary and grpc.unary_unary_rpc_method_handler(unary)

    def scan(self, encoded_request, _):
        request = kv.RawScanRequest.FromString(encoded_request)
        found = [{"key": key} for key in self.keys if key >= request.start_key]
        return kv.RawScanResponse(kvs=found[: request.limit]).SerializeToString()

    def feed(self, requests, _):
        for request in requests:
            region, ids = request.region_id, {"request_id": request.request_id}
            yield cdc.ChangeDataEvent(events=[{"region_id": region, "entries": {"entries": self.rows}, **ids}])
            yield cdc.ChangeDataEvent(resolved_ts={"regions": [region], "ts": self.resolved, **ids})

    def page(self, path):
        config, metrics = json.dumps({"storage": self.storage}), f"tikv_cdc_captured_region_total {self.feeds}\n"
        return config if path == "/config" else metrics

    def basalt(self, *words):
        command = [binary(), *words, "--pd", self.cluster.pd_address]
        return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


@pytest.fixture
def tikv(tmp_path):
    store = Store()

    class Status(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response_only(200)
            self.end_headers()
            self.wfile.write(store.page(self.path).encode())

    with ExitStack() as stack:
        status = stack.enter_context(http.server.HTTPServer(("127.0.0.1", 0), Status))
        threading.Thread(target=status.serve_forever, args=[0.05], daemon=True).start()
        stack.callback(status.shutdown)
        server = grpc.server(ThreadPoolExecutor(4), [store])
        ports = {"address": server.add_insecure_port("127.0.0.1:0"), "status_address": status.server_port}
        server.start()
        stack.callback(server.stop, 0)
        pd = start_pd(stack, tmp_path).ready()
        store.cluster = cluster = Cluster({"pd": pd["address"], "pd_pid": pd["pid"], "nodes": []})
        stack.callback(cluster.close)
        meta = {"id": 1, "version": "8.5.0", "git_hash": "5f" * 20}
        meta |= {name: f"127.0.0.1:{port}" for name, port in ports.items()}
        peer = {"id": 3, "store_id": 1}
        region = {"id": 2, "region_epoch": {"version": 1, "conf_ver": 1}, "peers": [peer]}
        cluster.pd.Bootstrap(pdpb.BootstrapRequest(header=cluster.header, store=meta, region=region), timeout=60)
        beat = pdpb.RegionHeartbeatRequest(header=cluster.header, region=region, leader=peer, term=6)
        stack.callback(cluster.pd.RegionHeartbeat(iter([beat])).cancel)
        store.ctl = Ctl(cluster.pd_address)
        yield store


def test_the_api_version_comes_from_the_status_port(tikv, tmp_path):
    refusal = tikv.basalt("backup", "--keyspace=shop", "--mode=txn", "--storage", tmp_path / "backup").stderr
    assert "needs a cluster with storage.api-version = 2" in refusal
    assert "API V1 is in use" in tikv.ctl.error("--keyspace=shop", "get", "k")
    tikv.storage = {"api-version": 2, "enable-ttl": True}
    assert "failed to load the keyspace" in tikv.ctl.error("--keyspace=shop", "get", "k")
    assert tikv.calls == []


def test_no_raw_write_goes_to_a_store_with_a_change_feed(tikv):
    tikv.feeds = 1
    for words in "ctl put k v", "ctl delete k", "perf run put --keys=1 --seconds=1":
        assert "a raw write could end it" in tikv.basalt(*words.split()).stderr
    assert tikv.calls == []
    tikv.feeds = 0
    tikv.ctl("put", "k", "v")


def test_no_copy_goes_to_a_store_whose_change_feeds_are_unknown(tikv, tmp_path):
    cluster = tikv.cluster
    with ExitStack() as stack:
        source = Site(stack, tmp_path, "source")
        source.ctl("put", "k", "v")
        closed = stack.enter_context(socket.socket())
        closed.bind(("127.0.0.1", 0))
        silent = f"127.0.0.1:{closed.getsockname()[1]}"
        meta = {"id": 9, "version": "8.5.0", "git_hash": "5f" * 20, "address": silent, "status_address": silent}
        assert not cluster.pd.PutStore(
            pdpb.PutStoreRequest(header=cluster.header, store=meta), timeout=60
        ).header.error.type
        refusal = fails(
            None, "mirror", "copy", "--from", source.pd_address, "--to", cluster.pd_address, "--retry-timeout=5s"
        )
    assert f"TiKV's status port {silent}, which this machine must reach" in refusal
    assert set(tikv.calls) <= {"RawScan"}


def test_a_watch_refuses_what_tikv_mishandles(tikv):
    tikv.rows, tikv.resolved = [{"type": Event.INITIALIZED}], 2
    watch = "--api-version=1", "--txn", "watch", "--from=1", "--until=2"
    assert "keys that start with `r`" in tikv.ctl.error(*watch, "a")
    tikv.keys = [encoded(b"k%05d" % number) + bytes(8) for number in range(5000)] + [b"z"]
    assert "region 2 has raw keys" in tikv.ctl.error(*watch, "a", "b")
    assert "EventFeedV2" not in tikv.calls
    tikv.keys.pop()
    assert "resolved_ts" in tikv.ctl(*watch, "a", "r")


def test_a_commit_may_precede_its_prewrite_only_during_the_scan(tikv):
    def row(kind, key, value=b""):
        return {"type": kind, "key": key, "value": value, "start_ts": 2, "commit_ts": 3, "op_type": Event.Row.PUT}

    live = [row(Event.COMMIT, b"a"), row(Event.ROLLBACK, b"b"), row(Event.COMMIT, b"c")]
    scanned = [row(Event.PREWRITE, b"a", b"1"), row(Event.PREWRITE, b"b", b"2"), row(Event.COMMITTED, b"c", b"3")]
    tikv.rows, tikv.resolved = [*live, *scanned, {"type": Event.INITIALIZED}], 4
    watch = "--api-version=1", "--txn", "watch", "a", "m", "--from=1", "--until=4"
    assert [json.loads(line).get("value") for line in tikv.ctl(*watch).splitlines()] == ["1", "3", None]
    tikv.rows.append(row(Event.COMMIT, b"b"))
    assert "has no prewrite" in tikv.ctl.error(*watch)
