"""Nodes whose file system really runs out of space. Needs root, to mount a tmpfs."""

import itertools
import os
import shutil
import subprocess
from contextlib import ExitStack, suppress

import pytest
from client.cluster import Cluster
from client.ctl import Ctl
from client.patience import wait_for
from client.process import dev
from client.protos import kv
from client.servers import start_node, start_pd

MIB = 1 << 20
CONFIG = """
storage.reserve-space = "8MiB"
raftstore.region-compact-check-interval = "500ms"
basalt.log-segment-size = "1MiB"
"""


def is_allocated(path):
    return path.exists() and path.stat().st_size > 0


class Node:
    """The only node of a cluster, on a disk of its own."""

    def __init__(self, stack, root, config):
        self.config = config
        self.stack, self.root, self.disk = stack, root, root / "disk"
        self.pd = start_pd(stack, root).ready()
        self.launch()
        self.connect()
        wait_for("the reserve file", lambda: is_allocated(self.disk / "reserve"))

    def launch(self):
        self.server = start_node(self.stack, self.root, self.disk, self.pd["address"], self.config)

    def connect(self):
        cluster = Cluster({"pd": self.pd["address"], "pd_pid": self.pd["pid"], "nodes": [self.server.ready()]})
        self.stack.callback(cluster.close)
        self.client = cluster.client(b"")

    def accepts(self, request):
        return not self.client.ask(request).HasField("region_error")

    def write(self, request):
        wait_for("a write", lambda: self.accepts(request))

    def get(self, key):
        self.write(kv.RawGetRequest(key=key))
        return self.client.ask(kv.RawGetRequest(key=key)).value

    def fill_disk(self):
        with (self.disk / "ballast").open("ab", buffering=0) as file, suppress(OSError):
            for _ in range(shutil.disk_usage(self.disk).total // MIB):
                file.write(bytes(MIB))


@pytest.fixture
def disk(tmp_path):
    disk = tmp_path / "disk"
    disk.mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=96m", "tmpfs", disk], check=False).returncode:
        pytest.skip("mounting a tmpfs needs root")
    yield disk
    subprocess.run(["umount", disk], check=True)


@pytest.fixture
def node(tmp_path, disk, request):
    with ExitStack() as stack:
        yield Node(stack, tmp_path, CONFIG + getattr(request, "param", "basalt.replay-cap = '8MiB'"))


def large_put(number):
    """The keys are scattered, so that SSTs overlap and compactions must rewrite them."""
    return kv.RawPutRequest(key=b"k%02d/%d" % (number % 16, number), value=os.urandom(MIB // 8))


def write_until_background_error(node):
    numbers = itertools.count()

    def has_failed():
        for number in itertools.islice(numbers, 8):
            node.accepts(large_put(number))
        return node.client.store.metric("basalt_shard_background_errors_total")

    wait_for("a compaction to fail", has_failed)
    return numbers


def test_disk_is_emptied_after_a_compaction_ran_out_of_space(node):
    numbers = write_until_background_error(node)
    node.write(large_put(next(numbers)))
    assert not all(node.accepts(large_put(number)) for number in itertools.islice(numbers, 96 * 8))
    node.write(kv.RawDeleteRangeRequest(start_key=b"k", end_key=b"l"))
    wait_for("free space", lambda: shutil.disk_usage(node.disk).free > 48 * MIB)
    node.write(large_put(0))


@pytest.mark.parametrize("node", ["basalt.flush-min-size = '4MiB'"], indirect=True)
def test_writes_resume_after_a_flush_ran_out_of_space(node):
    """With the default replay cap, the largest possible memtable exceeds the disk."""
    links = [node.disk / "shard-000" / "engine" / f"{number:06}.sst" for number in range(100)]
    for link in links:
        link.symlink_to("/dev/full")
    pairs = [kv.KvPair(key=b"%d" % number, value=bytes(MIB)) for number in range(5)]
    written = node.client.begin(kv.RawBatchPutRequest(pairs=pairs))
    wait_for("a flush to fail", lambda: node.client.store.metric("basalt_shard_background_errors_total"))
    for link in links:
        link.unlink(missing_ok=True)
    written.result()
    node.write(large_put(0))
    assert node.get(b"0") == bytes(MIB)


def test_node_restarts_repeatedly_with_zero_bytes_free(node):
    keys = [b"%d" % number for number in range(5)]
    for key in keys:
        node.write(kv.RawPutRequest(key=key, value=b"v"))
    for key in keys:
        node.server.kill()
        node.fill_disk()
        node.launch()
        node.connect()
        assert node.get(key) == b"v"
        node.write(kv.RawDeleteRequest(key=key))
    assert not any(node.get(key) for key in keys)
    (node.disk / "ballast").unlink()
    node.write(large_put(0))
    wait_for("the reserve file", lambda: is_allocated(node.disk / "reserve"))


def test_start_without_reserve_files_waits_for_space(node):
    node.write(kv.RawPutRequest(key=b"k", value=b"v"))
    node.server.kill()
    for file in list(node.disk.glob("reserve*")):
        file.unlink()
    node.fill_disk()
    node.launch()
    wait_for("a warning", lambda: "waiting for disk space" in node.server.log.read_text())
    (node.disk / "ballast").unlink()
    node.connect()
    assert node.get(b"k") == b"v"


def test_a_local_cluster_gets_its_replicas_on_a_disk_that_others_have_nearly_filled(disk):
    (disk / "ballast").write_bytes(bytes(78 * MIB))
    config = 'storage.reserve-space = 0\nbasalt.log-segment-size = "1MiB"\n'
    with dev(disk / "cluster", nodes=3, cores=1, config=config) as about:
        [region] = Ctl(about["pd"]).json("region")["regions"]
        assert [peer["role_name"] for peer in region["peers"]] == ["Voter"] * 3
