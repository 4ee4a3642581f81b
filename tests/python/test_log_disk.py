"""Raft logs outside the data directory (`raft-engine.dir`): finding, refusing and moving them."""

import json
import shutil
import subprocess
from contextlib import ExitStack, closing, contextmanager, suppress
from urllib.request import urlopen

import pytest
from client.cluster import Cluster
from client.ctl import Ctl
from client.patience import wait_for
from client.process import dev
from client.protos import kv
from client.servers import start_node, start_pd
from test_encryption import key_file, settings
from test_lost_files import Refused, content, ready
from test_released_data import ask
from test_small_disk import MIB, disk  # noqa: F401

CONFIG = 'basalt.log-segment-size = "512KiB"\nbasalt.replay-cap = "4MiB"\nstorage.reserve-space = "8MiB"\n'


class Site:
    """A PD, and nodes that are killed after each use, so that their last writes are only in their logs."""

    def __init__(self, stack, root):
        self.root, self.data, self.keys, self.extra = root, root / "node", [], ""
        self.pd = start_pd(stack, root).ready()
        self.ctl = Ctl(self.pd["address"])

    @contextmanager
    def node(self, logs="", moves=False, cores=2, data=None):
        config = f'{CONFIG}raft-engine.dir = "{logs}"\nbasalt.move-raft-logs = {str(moves).lower()}\n{self.extra}'
        (self.root / "node.log").unlink(missing_ok=True)
        with ExitStack() as stack:
            node = ready(start_node(stack, self.root, data or self.data, self.pd["address"], config, cores))
            with closing(Cluster({"pd": self.pd["address"], "pd_pid": self.pd["pid"], "nodes": [node]})) as cluster:
                yield cluster, node

    def check(self, cluster):
        """Reads all earlier keys, and writes another."""
        for key in self.keys:
            assert ask(cluster, key, kv.RawGetRequest(key=key)).value == b"secret-value"
        self.keys.append(b"key-%d" % len(self.keys))
        assert not ask(cluster, self.keys[-1], kv.RawPutRequest(key=self.keys[-1], value=b"secret-value")).error

    def run(self, *arguments, **options):
        """Starts the node, checks its data, kills it, and returns its log."""
        with self.node(*arguments, **options) as (cluster, _):
            self.check(cluster)
        return (self.root / "node.log").read_text()

    def refuses(self, message, logs, **options):
        before = content(self.data), content(logs)
        with pytest.raises(Refused, match=message), self.node(logs, **options):
            pass
        assert (content(self.data), content(logs)) == before

    def move(self, to):
        return "move-logs", f"--data-dir={self.data}", f"--to={to}", "--allow-buffered"

    def format(self):
        return json.loads((self.data / "node.json").read_text())["format"]


def log_files(root):
    return list(root.glob("shard-*/log/*.raftlog"))


@pytest.fixture
def site(tmp_path):
    with ExitStack() as stack:
        yield Site(stack, tmp_path)


def test_a_start_without_the_current_logs_is_refused_and_changes_nothing(site, tmp_path):
    logs, aside, older = tmp_path / "logs", tmp_path / "aside", tmp_path / "older"
    site.run(logs)
    assert (site.format(), log_files(site.data)) == (5, [])
    shutil.copytree(logs, older / "logs")
    shutil.copytree(site.data, older / "node")
    site.run(logs)
    logs.rename(aside)
    site.refuses("probably not mounted", logs)
    logs.mkdir()
    site.refuses("probably not mounted", logs, moves=True)
    assert "probably not mounted" in site.ctl.error("check-log", f"--data-dir={site.data}")
    site.refuses("were last in", tmp_path / "typo")
    site.refuses("older copy of this node's Raft logs", older / "logs")
    site.refuses("data directory is an older copy", aside, data=older / "node")
    owner = json.loads((aside / "raft-logs.json").read_text())
    for field in ("store_id", "cluster_id"):
        (logs / "raft-logs.json").write_text(json.dumps(owner | {field: 999}))
        site.refuses("999.*not those of this node", logs)
    # The disk has another mount point now.
    site.run(aside)
    assert "raft-engine.dir is not set" in site.run()
    assert {shard["state"] for shard in site.ctl.json("check-log", f"--data-dir={site.data}")} == {"whole"}
    shutil.rmtree(aside / "shard-001")
    site.refuses("shard-001/log is missing or empty", aside)


def test_a_new_node_takes_only_a_free_directory(site, tmp_path):
    logs, other, used = tmp_path / "logs", tmp_path / "other", tmp_path / "used"
    site.run(logs)
    site.refuses("already has Raft logs of store", logs, data=other)
    used.mkdir()
    (used / "0000000000000001.raftlog").touch()
    site.refuses("is not empty", used, data=other)
    site.refuses("that the node manages", other / "shard-000/log", data=other)
    assert not (other / "node.json").exists()
    shutil.copytree(site.data, tmp_path / "twin")
    with site.node(logs) as (cluster, _):
        assert "another process uses" in site.ctl.error(*site.move(used))
        with pytest.raises(Refused), site.node(logs, data=tmp_path / "twin"):
            pass
        site.check(cluster)


def test_existing_logs_stay_until_they_are_moved(site, tmp_path):
    first, second = tmp_path / "first", tmp_path / "second"
    site.extra = settings(key=key_file(tmp_path, "master"))
    site.run()
    usual = site.format()
    assert "and stay there; to move them" in site.run(first)
    assert (site.format(), first.exists()) == (usual, False)
    for place, how in [(first, "ctl"), (second, "start"), (site.data, "ctl"), (first, "start"), (site.data, "start")]:
        if how == "ctl":
            site.ctl(*site.move(place))
        assert "stay there" not in site.run(place, moves=how == "start")
        assert [root for root in (first, second, site.data) if log_files(root)] == [place]
        assert not any(b"secret-value" in path.read_bytes() for path in log_files(place))
        assert site.format() == (usual if place == site.data else 5)
    assert content(first) == content(second) == {"LOCK": b""}


def test_a_killed_move_loses_nothing(site, tmp_path):
    logs = tmp_path / "logs"
    site.run()
    for place, pattern in [(logs, "raft-logs.json"), (site.data, "*/log/*.raftlog"), (logs, "shard-001/log/*.raftlog")]:
        with subprocess.Popen([*site.ctl.command, *site.move(place)], stdout=subprocess.DEVNULL) as mover:
            for _ in range(10**6):
                if mover.poll() is not None or any(place.glob(pattern)):
                    break
            mover.kill()
        site.run()
        assert len([root for root in (logs, site.data) if log_files(root)]) == 1
        site.ctl(*site.move(place))
    site.run(logs)


def test_shards_are_added_and_drained_in_the_log_directory(site, tmp_path):
    logs = tmp_path / "logs"
    site.run(logs, cores=1)
    site.run(logs, cores=2)
    assert any((logs / "shard-001/log").iterdir())
    with site.node(logs, cores=1) as (cluster, _):
        wait_for("the drain", lambda: not (logs / "shard-001").exists() and not (site.data / "shard-001").exists())
        site.check(cluster)
    site.run(logs, cores=2)


def test_dev_gives_each_node_its_own_directory(tmp_path):
    with dev(tmp_path / "dev", nodes=2, config=f'raft-engine.dir = "{tmp_path / "logs"}"\n'):
        assert [bool(log_files(root)) for root in (tmp_path / "logs").iterdir()] == [True, True]


def test_a_full_log_disk_stops_writes_but_not_a_restart(site, disk):  # noqa: F811
    def is_refused(cluster):
        return cluster.client(b"").ask(kv.RawPutRequest(key=b"k", value=b"v")).region_error.HasField("disk_full")

    def fill():
        with (disk / "ballast").open("ab", buffering=0) as file, suppress(OSError):
            for _ in range(shutil.disk_usage(disk).total // MIB):
                file.write(bytes(MIB))

    logs = disk / "logs"
    site.extra = 'raftstore.pd-store-heartbeat-tick-interval = "500ms"\n'
    with site.node(logs, cores=1) as (cluster, node):
        site.check(cluster)
        wait_for("the reserve file", lambda: (logs / "reserve").exists() and (logs / "reserve").stat().st_size > 0)
        fill()
        wait_for("the release of the reserve", lambda: not (logs / "reserve").exists())
        fill()
        wait_for("a refused write", lambda: is_refused(cluster))
        wait_for("the notice", lambda: "disk of its Raft logs is full" in site.ctl.run("health").stdout)
        with urlopen(node["status"] + "/metrics") as response:
            metrics = response.read().decode().splitlines()
        assert {"basalt_log_disk_full_level 3", "basalt_disk_full_level 3"} <= set(metrics)
    with site.node(logs, cores=1) as (cluster, _):
        (disk / "ballast").unlink()
        wait_for("an accepted write", lambda: not is_refused(cluster))
        site.check(cluster)
    # A move to a disk without space leaves the logs where they are.
    site.ctl(*site.move(site.data))
    fill()
    assert "No space left" in site.ctl.error(*site.move(logs))
    assert "stay where they are" in site.run(logs, moves=True, cores=1)
