"""The cluster that `make run` starts: its size, its restarts and its output."""

import fcntl
import json
import os
import shutil
import signal
import subprocess
import time
import urllib.request
from contextlib import contextmanager, suppress
from itertools import pairwise
from pathlib import Path

import pytest
from client.ctl import Ctl
from client.patience import wait_for
from client.process import binary, dev, stopped


def test_three_small_nodes_take_under_300_mb(tmp_path):
    with dev(tmp_path, nodes=3, cores=None, keeps_data=True) as about:
        Ctl(about["pd"])("put", "hello", "world")
        wait_for("the reserve files", lambda: len(list(tmp_path.glob("data/node-*/reserve"))) == 3)
    assert sum(path.stat().st_blocks * 512 for path in tmp_path.rglob("*")) < 300e6


@pytest.mark.parametrize(
    ("cores", "config", "size"), [(None, "", "4MiB"), (None, 'log-segment-size = "1MiB"', "1MiB"), (1, "", "16MiB")]
)
def test_settings_and_cores_override_the_small_size(tmp_path, cores, config, size):
    with dev(tmp_path, cores=cores, config=f"[basalt]\n{config}") as about:
        url = f"{about['nodes'][0]['status']}/config"
        with urllib.request.urlopen(url, timeout=30) as response:
            assert json.load(response)["basalt"]["log-segment-size"] == size


def test_a_cluster_is_ready_with_its_replicas_and_restarts_with_all_nodes(tmp_path):
    with dev(tmp_path, cores=None, keeps_data=True):
        pass
    with dev(tmp_path, nodes=3, cores=None, keeps_data=True) as about:
        [region] = Ctl(about["pd"]).json("region")["regions"]
        assert [peer["role_name"] for peer in region["peers"]] == ["Voter"] * 3
    with dev(tmp_path, nodes=None, cores=None, keeps_data=True) as about:
        assert len(about["nodes"]) == 3
    with dev(tmp_path, nodes=2, cores=None):
        pass
    log = (tmp_path / "log").read_text()
    assert all(text in log for text in ["--nodes starts 2 of 3", " process=node-3\n", " process=pd\n"])


def test_only_a_new_cluster_gets_the_low_space_ratio_of_a_shared_disk(tmp_path):
    for expected in 0.999, 0.9:
        with dev(tmp_path, cores=None, keeps_data=True) as about:
            with urllib.request.urlopen(f"http://{about['pd']}/pd/api/v1/config/schedule", timeout=30) as response:
                assert json.load(response)["low-space-ratio"] == expected
            Ctl(about["pd"])("config", "set", "low-space-ratio", "0.9")
    assert "stored settings" not in (tmp_path / "log").read_text()


@contextmanager
def started(folder, *flags, prefix=(), **streams):
    command = [*prefix, binary(), "dev", "--die-with-parent", "--allow-buffered", "--data-dir", folder, *flags]
    with subprocess.Popen(command, **{"stdout": subprocess.PIPE, "stderr": subprocess.PIPE} | streams) as process:
        try:
            yield process
        finally:
            process.kill()


def open_files(pid):
    with suppress(FileNotFoundError, PermissionError, ProcessLookupError):
        return [path.name for path in Path(f"/proc/{pid}/fd").iterdir()]
    return []


def test_a_restart_takes_the_directories_that_are_left_and_names_the_lost_stores(tmp_path):
    with dev(tmp_path, nodes=3, cores=None, keeps_data=True) as about:
        *lost, kept = [node["store_id"] for node in about["nodes"]]
    for name in "node-1", "node-2":
        shutil.rmtree(tmp_path / "data" / name)
    shutil.copytree(tmp_path / "data/node-3", tmp_path / "data/node-4")
    with dev(tmp_path, nodes=None, cores=None) as about:
        assert [node["store_id"] for node in about["nodes"]] == [kept]
    assert all(f"store delete {store} force" in (tmp_path / "log").read_text() for store in lost)


def test_a_node_that_is_only_left_out_is_not_called_lost(tmp_path):
    for nodes in 2, 1:
        with dev(tmp_path, nodes=nodes, keeps_data=True):
            pass
    log = (tmp_path / "log").read_text()
    assert "--nodes starts 1 of 2" in log and "store delete" not in log


def test_a_node_gets_no_port_that_pd_has_for_another_store(tmp_path):
    unshare = ["unshare", "--net", *(["--map-root-user"] if os.geteuid() else [])]
    if not shutil.which("ip") or subprocess.run([*unshare, "true"], check=False).returncode:
        pytest.skip("network namespaces are not available")

    def ports(reserved):
        script = 'ip link set lo up && echo "$0" >/proc/sys/net/ipv4/ip_local_reserved_ports && exec "$@"'
        with (tmp_path / "log").open("ab") as log:
            prefix = [*unshare, "sh", "-c", script, reserved]
            with started(tmp_path / "data", "--pd-port=2379", "--nodes=3", prefix=prefix, stderr=log) as process:
                line = process.stdout.readline()
                assert line, "the cluster failed to start"
                process.terminate()
                assert process.wait(60) == 0
        return [int(node["address"].rpartition(":")[2]) for node in json.loads(line)["ready"]["nodes"]]

    # A new namespace has the ports 32768 to 60999, and a listener gets one of the lower half if any is free.
    before = ports("")
    edges = [32767, *sorted(before[1:]), 46885]
    others = [f"{low + 1}-{high - 1}" for low, high in pairwise(edges) if high - low > 1]
    assert set(ports(",".join(others))).isdisjoint(before)


def test_a_second_cluster_is_told_which_flag_it_needs(tmp_path):
    with dev(tmp_path) as about:
        port = about["pd"].rpartition(":")[2]
        for folder, pd_port, flag in ("data", "0", b"--data-dir"), ("other", port, b"--pd-port"):
            with started(tmp_path / folder, "--pd-port", pd_port) as second:
                assert flag in second.communicate(timeout=60)[1] and second.returncode == 1


def test_a_stopping_node_keeps_its_directory_locked_until_it_exits(tmp_path):
    with dev(tmp_path, nodes=2) as about, (tmp_path / "data/node-1/LOCK").open() as lock:
        pid = about["nodes"][0]["pid"]
        os.kill(pid, signal.SIGTERM)
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert open_files(pid) == []


def test_a_closed_output_does_not_end_the_cluster(tmp_path):
    with started(tmp_path / "data", "--pd-port=0", "--nodes=3") as process:
        process.stderr.close()
        about = json.loads(process.stdout.readline())["ready"]
        pid = about["nodes"][0]["pid"]
        os.kill(pid, signal.SIGKILL)
        wait_for("the end of the node", lambda: not Path(f"/proc/{pid}").exists())
        time.sleep(0.5)
        Ctl(about["pd"])("put", "hello", "world")
        process.terminate()
        assert process.wait(60) == 0


def test_perf_names_a_frozen_store(tmp_path):
    with dev(tmp_path) as about:
        # PD knows the leader only after its first heartbeat.
        Ctl(about["pd"])("put", "hello", "world")
        command = [binary(), "perf", "run", "get", "--pd", about["pd"], "--keys=100", "--seconds=1"]
        with stopped(about["nodes"][0]["pid"]):
            done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
        assert done.returncode == 1 and f"store {about['nodes'][0]['store_id']};" in done.stderr
