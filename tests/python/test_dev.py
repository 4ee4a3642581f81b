"""The size of the cluster that `make run` starts."""

import json
import urllib.request

import pytest
from client.ctl import Ctl
from client.patience import wait_for
from client.process import dev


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
