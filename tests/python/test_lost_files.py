"""A node or PD whose data directory has lost a part serves all of its data, or refuses and names the remedy."""

import json
import re
import shutil
from contextlib import ExitStack, closing, contextmanager

import pytest
from client.cluster import Cluster
from client.patience import wait_for
from client.process import stopped
from client.protos import kv
from client.servers import Server, start_node
from test_encryption import etcd, key_file, settings
from test_released_data import ask

CONFIG = 'basalt.log-segment-size = "512KiB"\nbasalt.replay-cap = "4MiB"\nstorage.reserve-space = 0\n'
REMEDY = re.compile("put back the current files|start from the original directory")
KEYS = [b"first", b"second", b"third"]


class Refused(Exception):
    pass


def ready(server):
    try:
        return server.ready()
    except RuntimeError:
        assert server.process.wait(60) == 1, server.log.read_text()
        raise Refused(server.log.read_text().splitlines()[-1]) from None


@contextmanager
def running(root, cores=2, stops=False):
    """An encrypted PD and node on the directories in `root/data`. They are killed at the end, unless `stops` is set."""
    encryption = settings(key=key_file(root, "master"))
    (root / "pd.toml").write_text(encryption)
    with ExitStack() as stack:
        flags = ["--addr=127.0.0.1:0", f"--data-dir={root / 'data/pd'}", f"--config={root / 'pd.toml'}"]
        pd = Server(stack, root / "pd.log", "pd", *flags)
        address = ready(pd)["address"]
        node = start_node(stack, root, root / "data/node", address, CONFIG + encryption, cores)
        with closing(Cluster({"pd": address, "pd_pid": pd.process.pid, "nodes": [ready(node)]})) as cluster:
            yield cluster
        for server in (node, pd) if stops else ():
            server.process.terminate()
            assert server.process.wait(60) == 0


def write(cluster, key, value=b"kept"):
    assert not ask(cluster, key, kv.RawPutRequest(key=key, value=value)).error
    etcd(cluster, "Put", key, b"kept")


def remove(path, _=None):
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def empty(path, _):
    if path.is_dir():
        remove(path)
        path.mkdir()
    else:
        path.write_bytes(b"")


def replace(path, source):
    remove(path)
    (shutil.copytree if source.is_dir() else shutil.copy)(source, path)


def content(path):
    if path.is_dir():
        return {entry.name: content(entry) for entry in path.iterdir()}
    return path.read_bytes() if path.exists() else None


def damages(current, older):
    """Each entry with each damage that changes it. The second shard has the same kinds of files as the first."""
    for entry in sorted(path.relative_to(current) for path in current.glob("*/**/*")):
        if "shard-001" not in entry.parts[:-2]:
            now, before = content(current / entry), content(older / entry)
            yield entry, remove
            if now:
                yield entry, empty
            if before not in (None, now):
                yield entry, replace


def outcome(root, entry):
    try:
        with running(root) as cluster:
            if not all(b"kept" in etcd(cluster, "Range", key) for key in KEYS):
                return "PD has lost keys"
            for key in KEYS:
                request = kv.RawGetRequest(key=key)
                if entry.suffix == ".sst":
                    # The node starts, so that other replicas can repair it. Until then, the file's keys fail.
                    answer = cluster.client(key).ask(request)
                    if answer.error or answer.HasField("region_error"):
                        continue
                if ask(cluster, key, request).value != b"kept":
                    return f"the node has lost {key}"
            return "whole"
    except Refused as refusal:
        return "refused" if REMEDY.search(str(refusal)) else str(refusal)


def test_each_entry_is_removed_emptied_and_rolled_back(tmp_path):
    data, older, current = (tmp_path / name for name in ("data", "older", "current"))
    # The first two keys end up in SSTs, and the last only in the Raft log.
    for key in KEYS:
        with running(tmp_path, stops=key != KEYS[-1]) as cluster:
            write(cluster, key)
        replace(older if key == KEYS[0] else current, data)
    outcomes = {}
    for entry, damage in damages(current, older):
        replace(data, current)
        damage(data / entry, older / entry)
        outcomes[f"{damage.__name__} {entry}"] = outcome(tmp_path, entry)
    assert {case: found for case, found in outcomes.items() if found not in ("whole", "refused")} == {}
    # A shard without data may still have votes.
    assert {outcomes[f"{damage} node/shard-001"] for damage in ("remove", "empty", "replace")} == {"refused"}
    assert outcomes["remove node/shard-000/snap"] == outcomes["remove pd/mark"] == "whole"


@pytest.mark.parametrize("part", ["node/shard-000", "node/shard-000/engine", "pd/journal-0000000000000001"])
def test_a_copy_from_the_last_run_is_refused_every_time_and_nothing_is_lost(tmp_path, part):
    path = tmp_path / "data" / part
    with running(tmp_path, cores=1, stops=True) as cluster:
        write(cluster, b"first")
        with stopped(cluster.pd_pid, cluster.stores[0].pid):
            replace(tmp_path / "older", path)
        # More than the log keeps.
        for _ in range(60):
            write(cluster, b"filler", b"x" * 200_000)
        write(cluster, b"last")
    replace(tmp_path / "current", path)
    replace(path, tmp_path / "older")
    for _ in range(2):
        with pytest.raises(Refused, match="an older copy"), running(tmp_path, cores=1):
            pass
    replace(path, tmp_path / "current")
    with running(tmp_path, cores=1) as cluster:
        assert ask(cluster, b"last", kv.RawGetRequest(key=b"last")).value == b"kept"


def test_only_a_shard_that_was_never_counted_may_be_incomplete(tmp_path):
    node = tmp_path / "data/node"
    with running(tmp_path, cores=3) as cluster:
        write(cluster, b"key")
    # Earlier releases record no marks.
    ident = json.loads((node / "node.json").read_text())
    ident.pop("marks", None)
    (node / "node.json").write_text(json.dumps(ident))
    remove(node / "shard-002/log")
    for cores in (1, 4):
        with pytest.raises(Refused, match="shard-002/log is missing"), running(tmp_path, cores):
            pass
    (node / "node.json").write_text(json.dumps(ident | {"shards": 0}))
    with pytest.raises(Refused, match="does not count it"), running(tmp_path):
        pass
    # As after a crash on the way from one core to three.
    (node / "node.json").write_text(json.dumps(ident | {"shards": 1}))
    with running(tmp_path, cores=1) as cluster:
        assert ask(cluster, b"key", kv.RawGetRequest(key=b"key")).value == b"kept"
        wait_for("the removal of the other shards", lambda: len(list(node.glob("shard-*"))) == 1)
